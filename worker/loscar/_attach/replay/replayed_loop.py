"""Skips the passes of an unchanged loop, by replaying the model's outputs and omitting the backward calls.

A backward call counts as training once an optimizer step has followed its call site. Other backward calls, such as
those of an adversarial evaluation, always run.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from loscar._attach.loops.loop import RunBackward, ScriptHistory, ScriptLoop
from loscar._attach.replay.output_replay import CallSite, OutputReplay
from loscar._attach.splitting.batch_fingerprint import count_samples
from loscar._attach.splitting.work_splitting import ASK_REMEDY
from loscar._torch.patches import Patches
from loscar._torch.private_api import disable_dynamo
from loscar.session import Session

log = logging.getLogger("loscar.worker")

FORWARD_CHECK_PASSES = 20
"""Number of skipped passes after which the worker checks whether they avoid the forward computation."""

WEIGHT_CHECK_INTERVAL = 32
"""The weights' values are compared after each of this many first computed passes, and then after one in this many."""


class ReplayedLoop(ScriptLoop):
    """A loop that knows nothing of the run."""

    skip_note = (
        "This error occurred in a skipped micro-batch, which LOSCAR leaves to another machine. The model then returns "
        "its previous output, and neither its hooks nor the backward pass run. If the script needs them, "
        f"{ASK_REMEDY} (docs/guides/split-work.md)."
    )
    log_note = (
        "in a batch that this machine skips, the script sees the loss and metrics of its last computed batch, and no "
        "gradient, so clip_grad_norm_ may return 0. For measured values only, log under `if loscar.should_compute():`"
    )

    def __init__(self, session: Session, optimizer: Optimizer, patches: Patches, history: ScriptHistory) -> None:
        super().__init__(session, optimizer, patches, history)
        if session.status.splits_work:
            self._start_at_saved_position().slow_skip_remedy = ASK_REMEDY
        self._parameters = list(session.internals.flat_model.parameters)
        self._training_sites: set[CallSite] = set()
        self._is_decided = False  # Whether `_weight` belongs to the current pass.
        self._recent_lengths: deque[int] = deque(maxlen=2)  # The last step of an epoch may be short.
        self._total_computed = 0
        self._total_skipped = 0
        self._version: int | None = None  # Of a parameter, at the end of the last pass of the current step.
        self._weight_sums: list[float] | None = None  # At the same moment, if a check is due.
        self._zero_gradients: dict[Tensor, Tensor | None] = {}  # A template if the gradient is sparse.
        self._filled: list[Tensor] = []  # The parameters that have received zeros in the current step.
        self._stepped: list[Optimizer] = []  # The optimizers that have used the latest gradients.
        self._leaders: list[Optimizer] = []  # Each optimizer that has been the first to use a step's gradients.
        self._computed_calls_at_step = 0
        self._replay = OutputReplay(
            self._parameters,
            should_skip=lambda inputs: not self._pass_weight(inputs),
            needs_recording=lambda: self.splitter is None or not self.splitter.owns_next_step,
            is_training=lambda: not session.finished,
            random_numbers=self.random_numbers,
            on_call=self._on_read,
        )
        patches.callback(self._replay.close)
        patches.replace(torch.autograd, "grad", self._on_grad)

    @disable_dynamo
    def _on_grad(self, grad: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._replay.has_outputs and not self._replay.is_suspended:
            self.refuse("it calls torch.autograd.grad, which needs the graph of a skipped forward pass")
            self._patches.close()  # The run has finished, and the session undoes the remaining steps instead.
            self._session.internals.step_counter.is_step_skipped = False
        return grad(*args, **kwargs)

    # --- Passes ---------------------------------------------------------------------------------------------

    @property
    def _per_step(self) -> int:
        return max(self._recent_lengths, default=1)

    @property
    def may_fail_from_skipping(self) -> bool:
        index, length = self._history.loader_position or (0, 0)
        is_between_epochs = index + 1 == length and not self._has_new_passes
        return super().may_fail_from_skipping and not is_between_epochs

    @property
    def has_called_model(self) -> bool:
        return self._replay.has_outputs

    def _pass_weight(self, inputs: object = None) -> float:
        """Return the factor for the gradient of the current pass, which is 0 if the pass is skipped."""
        if not self._is_decided:
            has_changed = self._weight_sums is not None and self._weight_sums != self._sum_weights()
            if has_changed or self._version not in (None, self._parameters[0]._version):
                self.refuse("it changes the weights between two backward passes of one step, as SAM and FGM do")
            self._decide(inputs, count_samples(inputs))
            self._is_decided = True
            self.is_skipping = not self._weight
            while self._weight and self._filled:
                self._filled.pop().grad = None  # The optimizer must not move a parameter that no pass has used.
        return self._weight

    def _sum_weights(self) -> list[float]:
        """Return a checksum of the weights. Their version counters miss changes through `.data`."""
        sums = [storage.sum(dtype=torch.float32) for storage in self._session.internals.flat_model.storages]
        return torch.stack([value.to(sums[0].device) for value in sums]).nan_to_num().tolist()

    def on_backward(self, run: RunBackward, site: CallSite) -> None:
        replay = self._replay
        if not (replay.was_called or site in self._training_sites):
            self._history.backward_sites.append(site)
            with replay.suspend():
                run(1.0)
            replay.end_pass(was_training=False)
            return

        if replay.has_training_calls and not replay.has_outputs:
            self.refuse("it calls backward more than once for one forward pass")
        weight = self._pass_weight()
        if self.splitter is not None and not replay.was_called:
            self.splitter.ignore_pass_duration()  # The server would take this worker for an extremely fast one.
        if replay.was_skipped:
            self._fill_missing_gradients()
            self._count_skipped_pass()
        else:
            # A skipped pass gets here until its calls are known. The backward pass finds them and frees their graph.
            with replay.suspend():
                run(1.0 if self.splitter is None else weight)
        self._total_computed += weight > 0
        is_due = self._total_computed < WEIGHT_CHECK_INTERVAL or self._total_computed % WEIGHT_CHECK_INTERVAL == 0
        has_next_pass = self._index < self._per_step
        self._weight_sums = self._sum_weights() if weight and is_due and has_next_pass else None
        self._version = self._parameters[0]._version
        self._is_decided = False
        replay.end_pass(was_training=True)
        self._may_have_ended = True  # The last micro-batches may not make up a step.
        if not replay.can_replay:
            self.refuse(
                "the model's forward pass cannot be skipped, because the script does not call a module that returns "
                "tensors, or calls it inside a compiled function"
            )

    def _count_skipped_pass(self) -> None:
        """Count a skipped pass, and warn once if most of them have needed the model's true outputs."""
        self._total_skipped += 1
        is_due = self._total_skipped == FORWARD_CHECK_PASSES and self.splitter is not None
        if is_due and 2 * self._replay.reasons_to_compute.total() > FORWARD_CHECK_PASSES:
            [(reason, _)] = self._replay.reasons_to_compute.most_common(1)
            log.warning(
                "every machine computes all forward passes, and only the backward passes are split, because %s. If a "
                "batch does not depend on the passes of the others, %s",
                reason,
                ASK_REMEDY,
            )

    def _fill_missing_gradients(self) -> None:
        """Give the parameters zero gradients, which logging code expects, unless the step has real ones already."""
        if self._num_computed:
            return
        for parameter, sparse_zeros in self._zero_gradients.items():
            if parameter.grad is None and parameter.requires_grad:
                parameter.grad = torch.zeros_like(parameter) if sparse_zeros is None else sparse_zeros.clone()
                self._filled.append(parameter)

    # --- Optimizer steps ------------------------------------------------------------------------------------

    def on_step(self, optimizer: Optimizer) -> bool:
        unknown_sites = self._history.backward_sites
        if self._stepped and not self._index and not unknown_sites and optimizer not in self._stepped:
            self._stepped.append(optimizer)
            return super().on_step(optimizer)
        if optimizer in self._leaders[:-1]:
            self.refuse("its optimizers take turns, as in a GAN, so its passes depend on each other")
        if self._leaders[-1:] != [optimizer]:
            self._leaders.append(optimizer)
        if not self._index:
            if not unknown_sites:
                self.refuse("it takes an optimizer step without a call of backward()")
            self._training_sites.update(unknown_sites)
            if not self.is_first_step:
                for _ in unknown_sites:  # Every machine has computed these passes, but only their owner applies them.
                    self._decide(None, 0)
        if self._num_computed or self.is_first_step:
            self._zero_gradients |= {
                p: torch.zeros_like(p.grad) if p.grad.is_sparse else None
                for p in self._parameters
                if p.grad is not None and p not in self._zero_gradients
            }
        self._recent_lengths.append(max(1, self._index or len(unknown_sites)))
        applies = super().on_step(optimizer)
        has_run_model = self._replay.num_computed_calls != self._computed_calls_at_step
        self.has_run_model = has_run_model or not self._replay.has_training_calls
        self._computed_calls_at_step = self._replay.num_computed_calls
        self._step += 1
        self._stepped = [optimizer]
        self._filled.clear()
        self._index = 0
        self._version = self._weight_sums = None
        return applies

    def finish(self) -> None:
        self._may_have_ended = False
        if self.splitter is not None:
            self._replay.compute_kept()  # No further pass would do so.
        super().finish()
