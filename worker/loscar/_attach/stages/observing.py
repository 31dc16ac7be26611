"""The stage of a script before it joins, which happens just before its first optimizer step.

A script may take earlier steps, because a gradient scaler omits the optimizer's step after an overflow.
"""

from __future__ import annotations

import logging
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack
from functools import cached_property, partial
from typing import Any, Protocol
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from loscar._attach.found_training import FoundTraining
from loscar._attach.loops.endless_loop import EndlessLoopCheck
from loscar._attach.loops.first_step import FirstStep
from loscar._attach.loops.loop import LoopStart
from loscar._attach.loops.loop_end import TrainingLoops
from loscar._attach.loops.script_source import current_stack
from loscar._attach.optimizer_roles import OptimizerRoles
from loscar._attach.random_numbers import OwnRandomNumbers, unless_checkpointed
from loscar._attach.stages.joined import Training
from loscar._attach.stages.own_pace import OwnPace
from loscar._attach.stages.sharing import Sharing
from loscar._attach.stages.stage import Block, Stage
from loscar._attach.stages.training_hooks import TrainingHooks, retains_graph
from loscar._attach.unfreezing import FrozenWriteCheck
from loscar._hooks.autograd import after_backward, is_in_backward, iter_leaves, iter_parameters
from loscar._hooks.frames import CallSite, call_site, is_called_from, module_depth
from loscar._hooks.heap import collect_garbage, live_instances, single_search
from loscar._hooks.modules import set_observing
from loscar._hooks.optimizer import parameters_of
from loscar._hooks.trainers import is_tuning
from loscar._join import override_arguments
from loscar._sync.worker import Worker
from loscar._torch.cuda_graphs import refuse_capture
from loscar._torch.model_metadata import dataset_metadata, tokenizer_metadata
from loscar._torch.shadow_weights import unwrap_optimizer
from loscar_core.errors import LoscarError
from loscar_core.project.script_report import no_optimizer_step_error
from loscar_core.system.log_handler import KEY_FACT

log = logging.getLogger("loscar.worker")

MIN_PASSES_WITHOUT_OPTIMIZER = 4
"""From this number of backward passes on, each power of two checks whether the script updates its weights by hand."""


class JoiningBlock(Block, Protocol):
    """A block that has yet to open its session. `AttachContext` documents the members."""

    options: dict[str, Any]

    def join(self, model: nn.Module, metadata: Mapping[str, Any], optimizer: Optimizer) -> Worker: ...


class Observing(Stage):
    """Records the script's first passes, finds its model, joins, and chooses the next stage."""

    def __init__(self, block: JoiningBlock) -> None:
        super().__init__()
        self._block = block
        self._called_ids: set[int] = set()  # Of the outermost modules that the training has called.
        self._has_trainer = False
        self._refusal: LoscarError | None = None  # If the script has joined, but its work cannot be split.
        self._begin()

    def _begin(self) -> None:
        """Record the script's passes from now on. `FirstStep` documents the attributes."""
        self._hooks = TrainingHooks(self._block)
        self._setup_stacks = [current_stack()]
        self._started_at = time.time()
        self._backward_sites: list[CallSite] = []
        self._num_further_losses = 0
        self._num_omitted_steps = 0
        self._num_questions = 0
        self._has_unseen_batches = False
        self._is_graph_retained = False
        self._leaves: WeakValueDictionary[int, Tensor] = WeakValueDictionary()  # That have a gradient, by ID.
        self._probe: tuple[Tensor, Tensor] | None = None  # A parameter and its earlier norm.
        self._asked_pass = self._hooks.patches.enter_context(ExitStack())  # From `should_compute` to `backward`.
        vars(self).pop("_random_numbers", None)
        set_observing(self._on_module_call, observing=True)

    def close(self) -> None:
        set_observing(self._on_module_call, observing=False)
        self._hooks.patches.close()

    # --- The first passes -----------------------------------------------------------------------------------

    @cached_property
    def _random_numbers(self) -> OwnRandomNumbers:
        """The generators for the passes before joining.

        Every machine computes these passes, but dropout draws from another generator on a GPU than on a CPU, and its
        number of draws depends on the micro-batch size.
        """
        return OwnRandomNumbers(0, torch.device("cuda"))

    def on_new_parameter(self) -> None:
        if len(self._setup_stacks) == 1 and not self._backward_sites:
            self._setup_stacks.append(current_stack())

    def should_compute(self, batch: object) -> bool:
        self._num_questions += 1
        self._has_unseen_batches = batch is None and not self._hooks.batches.has_loaded
        self._asked_pass.close()
        self._asked_pass.enter_context(self._random_numbers)
        return True

    def _on_module_call(self, module: nn.Module, _: object) -> AbstractContextManager[None] | None:
        """Return the generators for a call of `module`, or None if the call is no training pass."""
        self._called_ids.add(id(module))
        if self._hooks.is_in_backward or not any(parameter.requires_grad for parameter in module.parameters()):
            return None
        return unless_checkpointed(self._random_numbers, call_site())

    def on_backward(self, backward: Callable[..., None], tensors: Any, *args: Any, **kwargs: Any) -> None:
        site, sites = call_site(), self._backward_sites
        is_further_loss = self._is_graph_retained and sites[:1] not in ([], [site])
        self._is_graph_retained = retains_graph(args, kwargs)
        self._num_further_losses = (self._num_further_losses if sites else 0) + is_further_loss
        self._hooks.batches.early_passes[threading.get_ident()] += not is_further_loss
        sites.append(site)
        self._leaves.update((id(leaf), leaf) for leaf in iter_leaves(tensors))
        self._refuse_updates_by_hand(tensors)
        self._hooks.run_backward(backward, tensors, *args, **kwargs)
        self._asked_pass.close()

    def _refuse_updates_by_hand(self, losses: object) -> None:
        count = len(self._backward_sites)
        if count < MIN_PASSES_WITHOUT_OPTIMIZER or count.bit_count() > 1:
            return
        has_changed = self._probe is not None and not torch.equal(self._probe[0].detach().norm(), self._probe[1])
        if has_changed and not live_instances(Optimizer):
            raise no_optimizer_step_error()
        self._probe = next(((p, p.detach().norm()) for p in iter_parameters(losses)), None)

    def after_scaler_step(self, optimizer: Any) -> None:
        # fastai passes a callback that only records an overflow, and takes the optimizer's step afterward.
        optimizer = unwrap_optimizer(optimizer)
        if isinstance(optimizer, Optimizer) or getattr(optimizer, "skipped", True):
            self._num_omitted_steps += bool(self._backward_sites)
            self._backward_sites.clear()

    # --- Joining --------------------------------------------------------------------------------------------

    def before_step(self, optimizer: Optimizer) -> None:
        refuse_capture()
        optimizer = unwrap_optimizer(optimizer)
        if self._refusal is not None:
            raise self._refusal
        if is_tuning():  # The passes so far are not part of the training.
            self.close()
            self._begin()
        elif is_called_from("torch.distributed.checkpoint.state_dict"):  # It steps to create an optimizer's state.
            return
        elif is_in_backward():
            after_backward(partial(self._join_after_step, optimizer))
        else:
            self._join(optimizer)

    def _join_after_step(self, optimizer: Optimizer) -> None:
        """Join at the end of the first backward pass in which optimizers have stepped, and count it as one step."""
        if self._block.stage is self:
            self._join(optimizer).step_counter.on_optimizer_step(optimizer)

    def join_trainer(
        self, model: nn.Module, optimizer: Optimizer, metadata: Mapping[str, Any], start: LoopStart | None
    ) -> None:
        """Join now, unless only the first optimizer step can show the model or the kind of its loop."""
        self._has_trainer = True
        self._called_ids.add(id(model))
        trains_model = not set(map(id, model.parameters())).isdisjoint(map(id, parameters_of(optimizer)))
        if start is not None and trains_model and not any(map(is_lazy, model.parameters())):
            self._join(optimizer, metadata, start)

    def _join(
        self, optimizer: Optimizer, metadata: Mapping[str, Any] | None = None, trainer: LoopStart | None = None
    ) -> Worker:
        """Find the model that `optimizer` and the script's other optimizers train, and join the run with it."""
        block = self._block
        set_observing(self._on_module_call, observing=False)
        collect_garbage()  # Otherwise discarded models, as from a learning rate search, would join too.
        tokenization = sys.modules.get("transformers.tokenization_utils_base")
        tokenizer_classes = [] if tokenization is None else [tokenization.PreTrainedTokenizerBase]
        with single_search(nn.Module, Optimizer, LRScheduler, Worker, *tokenizer_classes):
            # Find the training.
            found = FoundTraining(optimizer, is_plain_loop=trainer is None)
            detected = dataset_metadata(self._hooks.batches.dataset)
            detected |= tokenizer_metadata(tokenizer for cls in tokenizer_classes for tokenizer in live_instances(cls))

            # Join the run.
            with found.prepare_model(self._called_ids, override_arguments(block.options)) as model:
                worker = block.join(model, {**detected, **(metadata or {})}, optimizer)
            worker.step_counter.began_within_step = trainer is None
            roles = OptimizerRoles(worker, found.frozen, self._leaves)
            roles.warn_about_untrained_inputs(found.optimizers)
            training = Training(block, worker, roles, EndlessLoopCheck(self._find_loops()), FrozenWriteCheck(worker))
            self._asked_pass.close()
            if not worker.status.splits_work:
                self.close()
                block.enter(OwnPace(training, None if self._has_trainer else self._find_loops()))
                found.update_optimizer_copies()
                return worker
            try:
                sharing = Sharing(training, self._hooks, optimizer, self._describe_step(found), trainer)
            except LoscarError as error:
                self._refusal = error
                raise
            block.enter(sharing)

        # Joining has replaced the weights by the global model.
        if found.has_own_checkpoint and sharing.splitter.is_active and sharing.splitter.try_advance_run():
            log.info("continuing from the script's own checkpoint, because the server has no later one", extra=KEY_FACT)
            found.restore_checkpoint(worker)
        elif sharing.continuation is not None and sharing.continuation.has_own_weights:
            found.restore_checkpoint(worker)
        found.update_optimizer_copies()
        return worker

    def _find_loops(self) -> TrainingLoops:
        return TrainingLoops(self._setup_stacks, self._started_at)

    def _describe_step(self, found: FoundTraining) -> FirstStep:
        depth = module_depth(call_site())
        return FirstStep(
            self._setup_stacks,
            self._started_at,
            depth,
            tuple(site for site in self._backward_sites if module_depth(site) <= depth),
            self._num_further_losses,
            self._num_omitted_steps,
            self._num_questions,
            self._has_unseen_batches,
            self._hooks.is_in_backward,
            found.state_checksum,
        )
