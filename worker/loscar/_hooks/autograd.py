"""The hooks into autograd. They walk graphs, and postpone work for optimizers that step inside a backward pass.

During a backward pass, autograd still needs the weights and buffers of the forward pass, and only some parameters have
been updated. Joining, contributions and merges must therefore wait. The postponed work runs before `backward()`
returns, in the thread that completes the pass, and `backward()` raises its errors.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch.amp import GradScaler
from torch.autograd import Variable

from loscar._hooks.declarations import Feature, Patch
from loscar._hooks.tensors import iter_tensors

BACKWARD = Patch("torch.autograd:backward", "Skips or scales a backward pass.")
RUN_BACKWARD = Patch("torch.autograd:_engine_run_backward", "Finds the loss of a loop that reports none.")
SCALER_SCALE = Patch("torch.amp:GradScaler.scale", "Finds the factor by which the observed loss is scaled.")

OBSERVED_LOSSES = Feature(
    "finding a loop's loss",
    (RUN_BACKWARD.target,),
    lambda: [] if hasattr(GradScaler("cpu"), "_per_optimizer_states") else ["GradScaler._per_optimizer_states"],
)

CUDA_GRAPH_TREES = "torch._inductor.cudagraph_trees"
"""A module that takes seconds to import, so only the tests check it."""


def identify_scaler_step(scaler: GradScaler) -> object:
    """Return an object that `GradScaler.update` replaces after each step. This needs `OBSERVED_LOSSES`."""
    return scaler._per_optimizer_states


class _PostponedActions:
    """The actions that wait for the end of one backward pass, in the order of their latest requests."""

    def __init__(self) -> None:
        self._actions: list[Callable[[], None]] = []

    def add(self, action: Callable[[], None]) -> None:
        if not self._actions:
            Variable._execution_engine.queue_callback(self._on_end_of_pass)
        self._actions = [*(other for other in self._actions if other != action), action]

    def _on_end_of_pass(self) -> None:
        actions, self._actions = self._actions, []
        outer_node = torch._C._current_autograd_node()
        successors = [] if outer_node is None else [node for node, _ in outer_node.next_functions if node is not None]
        if not successors:
            for action in actions:
                action()
            return

        # Reentrant checkpointing runs a pass inside a node of another pass. Callbacks can only be queued for the
        # innermost pass, so the next node of the outer pass takes the actions over.
        def hand_over(_: object) -> None:
            handle.remove()
            for action in actions:
                after_backward(action)

        handle = successors[0].register_prehook(hand_over)


_actions_by_pass: WeakValueDictionary[int, _PostponedActions] = WeakValueDictionary()
"""Only the autograd engine keeps the values alive, so the actions of a pass that fails are discarded."""


def is_in_backward() -> bool:
    """Return whether the autograd engine has called the current code."""
    return torch._C._current_graph_task_id() != -1


def after_backward(action: Callable[[], None]) -> None:
    """Call `action` at the end of the current backward pass, or immediately if there is none.

    Equal actions, such as the same method of the same object, are called once per pass.
    """
    if is_in_backward():
        _actions_by_pass.setdefault(torch._C._current_graph_task_id(), _PostponedActions()).add(action)
    else:
        action()


def iter_graph(tensors: object) -> Iterator[Any]:
    """Yield each autograd node that a backward pass from `tensors` would reach."""
    nodes = list({tensor.grad_fn for tensor in iter_tensors(tensors) if tensor.grad_fn is not None})
    seen = set(nodes)
    for node in nodes:
        yield node
        successors = {other for other, _ in node.next_functions if other is not None} - seen
        seen |= successors
        nodes += successors


def iter_leaves(tensors: object) -> Iterator[torch.Tensor]:
    """Yield the tensors to which a backward pass from `tensors` would give a gradient."""
    return (node.variable for node in iter_graph(tensors) if hasattr(node, "variable"))


def iter_parameters(tensors: object) -> Iterator[torch.Tensor]:
    return (leaf for leaf in iter_leaves(tensors) if isinstance(leaf, torch.nn.Parameter))


@cache
def _list_saved_attributes(node_class: type) -> list[str]:
    return [name for name in dir(node_class) if name.startswith("_raw_saved_")]


def release_saved_tensors(tensors: object) -> None:
    """Free the activations behind `tensors`, as a backward pass would. Otherwise two passes' activations coexist."""
    _cancel_pending_backward()
    for node in iter_graph(tensors):
        for name in _list_saved_attributes(node.__class__):
            with suppress(RuntimeError):  # The tensor is missing, or checkpointing has not kept it.
                saved = getattr(node, name)
                for tensor in saved if isinstance(saved, tuple) else [saved]:
                    with suppress(RuntimeError):
                        tensor.register_hooks(lambda _: None, _raise_released)


def _raise_released(_: None) -> torch.Tensor:
    raise RuntimeError("the backward pass needs a graph that LOSCAR has freed with a skipped micro-batch")


def _cancel_pending_backward() -> None:
    """Tell Inductor that the latest forward pass will have no backward pass.

    It would otherwise keep that pass's memory, and record a further graph for each following forward pass.
    `cudagraph_mark_step_begin` would not do, because after its first call, Inductor depends on it in every pass.
    """
    trees = sys.modules.get(CUDA_GRAPH_TREES)
    if trees is not None and torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        for device_index in range(torch.cuda.device_count()):
            if (manager := trees.get_manager(device_index, create_if_none_exists=False)) is not None:
                manager.set_to_running_backward()
