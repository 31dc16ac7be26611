"""Finds the model and the optimizers of a script that is about to join, and undoes the side effects of joining."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

import torch
from torch.optim import Optimizer

from loscar._attach.loops.own_checkpoint import digest_optimizer_state
from loscar._attach.model_discovery import find_model, has_stepped, is_in_open_session, trainable_parameters
from loscar._attach.splitting.local_state import POSITION_KEY, find_saved_position, has_trained_alone
from loscar._attach.unfreezing import find_followed
from loscar._hooks.heap import live_instances
from loscar._hooks.optimizer import parameters_of
from loscar._sync.worker import Worker
from loscar._torch.shadow_weights import find_exact_copies
from loscar._torch.sharding import find_fsdp_modules, local_values, reshard
from loscar_core.errors import ConfigError

_optimizer_groups: WeakKeyDictionary[Optimizer, object] = WeakKeyDictionary()
"""Optimizers whose models have joined from this process. Optimizers that joined together map to the same object."""


class FoundTraining:
    """The objects of the training to which `optimizer` belongs. Use it within `single_search`.

    Attributes:
        optimizers: `optimizer`, followed by the script's other optimizers.
        frozen: The parameters of all live modules that are frozen, by ID.
        has_own_checkpoint: Whether the script has loaded a checkpoint before joining.
        state_checksum: A checksum of the state that `optimizer` has loaded, or an empty string if it is new.

    Raises:
        ConfigError: If the model has joined a run already.
    """

    def __init__(self, optimizer: Optimizer, *, is_plain_loop: bool) -> None:
        reshard(find_fsdp_modules(live_instances(torch.nn.Module)))  # The modules then have the optimizer's tensors.
        self.optimizers = [optimizer, *_group_with_live_optimizers(optimizer)]
        if any(is_in_open_session(worker, optimizer) for worker in live_instances(Worker)):
            raise ConfigError("this model has joined a run already through an explicit call").with_hint(
                "use only one of loscar.join, loscar.attach and LoscarCallback"
            )
        parameters = (p for module in live_instances(torch.nn.Module) for p in module.parameters(recurse=False))
        self.frozen = WeakValueDictionary({id(p): p for p in parameters if not p.requires_grad})

        # A loop may load only its weights. Their checksum then tells at which step it has saved them.
        if is_plain_loop and (position := find_saved_position(optimizer)):
            optimizer.param_groups[0].setdefault(POSITION_KEY, position)
        self.state_checksum = digest_optimizer_state(optimizer) if has_stepped(optimizer) else ""
        self.has_own_checkpoint = bool(self.state_checksum) or POSITION_KEY in optimizer.param_groups[0]
        self._may_repeat_steps = has_trained_alone()
        self._checkpoint: list[tuple[torch.Tensor, torch.Tensor]] = []  # Each tensor, and a copy of its values.
        self._optimizer_copies: list[tuple[torch.Tensor, torch.Tensor]] = []  # Each copy, and its parameter.

    @contextmanager
    def prepare_model(self, called_ids: Collection[int], options: Mapping[str, Any]) -> Iterator[torch.nn.Module]:
        """Yield the model, with all parameters that the run should average temporarily unfrozen.

        Args:
            called_ids: The IDs of the outermost modules that the training has called.
            options: The keyword arguments of `loscar.join`.
        """
        # A GAN's critic may be frozen while the generator takes the first step.
        idle = (other for other in self.optimizers[1:] if not trainable_parameters(other))
        unfrozen = [p.requires_grad_(True) for other in idle for p in parameters_of(other)]
        try:
            model = find_model(self.optimizers, called_ids)
            if followed := find_followed(model, self.optimizers, options):
                unfrozen += [p.requires_grad_(True) for p in followed]
                model = find_model(self.optimizers, called_ids)
            self._record_weights(model)
            yield model
        finally:
            for p in unfrozen:
                p.requires_grad_(False)

    def _record_weights(self, model: torch.nn.Module) -> None:
        """Record what depends on the current weights, which joining replaces by the global model."""
        if self.has_own_checkpoint or self._may_repeat_steps:
            tensors = [*(p for p in model.parameters() if p.requires_grad), *model.buffers()]
            self._checkpoint = [(tensor, local_values(tensor).detach().to("cpu", copy=True)) for tensor in tensors]
        if not self.has_own_checkpoint:
            self._optimizer_copies = [pair for owner in self.optimizers for pair in find_exact_copies(owner).items()]

    def restore_checkpoint(self, worker: Worker) -> None:
        """Give the model the weights back that it had before joining."""
        for tensor, values in self._checkpoint:
            local_values(tensor).data.copy_(values)
        worker.flat_model.shadow_weights.reset_to_model(worker.flat_model.storages)

    def update_optimizer_copies(self) -> None:
        """Renew the weights that an optimizer has copied in its constructor. They would take the model back."""
        for copy, parameter in self._optimizer_copies:
            copy.data.copy_(parameter.data)


def _group_with_live_optimizers(optimizer: Optimizer) -> list[Optimizer]:
    """Find the other optimizers that belong to the same training as `optimizer`, record the group, and return them."""
    group = _optimizer_groups.get(optimizer)
    others = [o for o in live_instances(Optimizer) if o is not optimizer and _optimizer_groups.get(o) is group]
    if group is None and not has_stepped(optimizer):
        # Those that have taken steps are probably left over from an earlier notebook cell.
        others = [other for other in others if not has_stepped(other)]
    _optimizer_groups.update(dict.fromkeys([optimizer, *others], group or object()))
    return others
