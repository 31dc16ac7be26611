"""Passes a script's batches, backward calls and gradient scalers to its current stage.

A script may keep its own references to the patched functions, so these patches outlast the stage in which it joins.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from torch.amp import GradScaler
from torch.nn.modules.module import register_module_parameter_registration_hook

from loscar._attach.loading.batch_loading import BatchLoading
from loscar._attach.loops.loaded_batches import LoadedBatches
from loscar._attach.stages.stage import Block
from loscar._hooks.autograd import BACKWARD
from loscar._hooks.optimizer import SCALER_STEP, SCALER_UNSCALE
from loscar._hooks.patches import Patches
from loscar._hooks.script_clock import script_clock
from loscar._hooks.tensors import disable_dynamo


class TrainingHooks:
    """Patches PyTorch until `patches` is closed.

    Attributes:
        batches: What the script's loaders have yielded.
        loading: Lets them leave out batches.
        is_in_backward: Whether a backward call of the script is running.
    """

    def __init__(self, block: Block) -> None:
        self.patches = Patches()
        self.batches = LoadedBatches()
        self.is_in_backward = False
        self._block = block
        self._num_steps = 0
        self.patches.wrap(BACKWARD, self._on_backward)
        self.patches.wrap(SCALER_STEP, self._on_scaler_step)
        self.patches.wrap(SCALER_UNSCALE, self._on_unscale)
        self.patches.callback(register_module_parameter_registration_hook(self._on_new_parameter).remove)
        all_threads = Patches()  # A script may load its batches in the background.
        self.loading = BatchLoading(all_threads, self.batches, lambda: block.stage.before_loading())
        self.patches.callback(all_threads.close)

    def confine_to_thread(self) -> None:
        """Leave the backward calls and steps of other threads alone."""
        self.patches.thread_id = threading.get_ident()

    def count_step(self) -> None:
        """Record that the stage has seen an optimizer's step."""
        self._num_steps += 1

    def run_backward(self, backward: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Perform a backward call of the script, within which further ones belong to it."""
        self.is_in_backward = True
        try:
            with script_clock.running:
                backward(*args, **kwargs)
        finally:
            self.is_in_backward = False

    def _on_new_parameter(self, *_: object) -> None:
        self._block.stage.on_new_parameter()

    @disable_dynamo
    def _on_backward(self, backward: Callable[..., None], tensors: Any, *args: Any, **kwargs: Any) -> None:
        if self.is_in_backward:  # As with reentrant checkpointing.
            backward(tensors, *args, **kwargs)
        else:
            self._block.stage.on_backward(backward, tensors, *args, **kwargs)

    @disable_dynamo
    def _prepare_scaler(self, scaler: GradScaler, optimizer: Any) -> None:
        if scaler.is_enabled():
            self._block.stage.prepare_scaler(scaler, optimizer)

    def _on_unscale(self, unscale: Callable[..., None], scaler: GradScaler, optimizer: Any) -> None:
        self._prepare_scaler(scaler, optimizer)
        unscale(scaler, optimizer)

    @disable_dynamo(recursive=False)  # The update rule may be compiled.
    def _on_scaler_step(
        self, step: Callable[..., Any], scaler: GradScaler, optimizer: Any, *args: Any, **kw: Any
    ) -> Any:
        """Count the script's step even if the scaler omits the optimizer's step because of an overflow."""
        num_steps = self._num_steps
        self._prepare_scaler(scaler, optimizer)
        result = step(scaler, optimizer, *args, **kw)
        if num_steps == self._num_steps and not self.patches.is_closed:
            self._after_scaler_step(optimizer)
        return result

    @disable_dynamo
    def _after_scaler_step(self, optimizer: Any) -> None:
        self._block.stage.after_scaler_step(optimizer)


def retains_graph(args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Return whether a backward call with these further arguments keeps its graph."""
    return any([*args[1:3], kwargs.get("retain_graph"), kwargs.get("create_graph")])
