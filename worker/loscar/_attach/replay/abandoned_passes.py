"""Notices when a plain loop leaves out a batch whose pass has begun, as after an infinite loss or a lack of memory.

Only the machine that computes the batch sees the reason, and the others take an optimizer step. The batch must
therefore count on this machine too, or the machines would mean different batches by the same step. The training thread
owns these objects.
"""

from __future__ import annotations

import ast
from collections.abc import Collection
from types import FrameType

from loscar._attach.loops.loaded_batches import LoadedBatches
from loscar._attach.loops.script_source import LoopNode, enclosing_nodes
from loscar._hooks.bytecode import is_at_instruction
from loscar._hooks.frames import CallSite, iter_callers


class IterationDetector:
    """Tells a loop's next iteration from a further call of the model for the same loss.

    Args:
        backward_sites: The places of the loop's backward calls.
        repeated_sites: The calls of the model that have contributed to one loss several times.
    """

    def __init__(
        self, batches: LoadedBatches, backward_sites: Collection[CallSite], repeated_sites: Collection[CallSite]
    ) -> None:
        self._batches = batches
        self._backward_sites = backward_sites
        self._repeated_sites = repeated_sites
        self._first_site: CallSite | None = None  # Of the latest pass.
        self._first_offsets: list[int] = []  # Of the instructions that have made that call.
        self._has_loaded = False  # Whether a data loader has yielded that pass's batch.

    def on_pass(self, site: CallSite, *, is_fast: bool) -> None:
        """Record the call of the model with which a pass is about to begin."""
        if not (is_fast and site == self._first_site):
            self._first_site = site
            self._first_offsets = [frame.f_lasti for frame in _list_callers()]
        self._has_loaded = self._batches.batch is not None

    def is_next_iteration(self, site: CallSite) -> bool:
        """Return whether a call of the model repeats the beginning of the latest pass with another batch."""
        if site != self._first_site or site in self._repeated_sites:
            return False
        # One line may make several calls, as in `head(body(x))`.
        if not all(map(is_at_instruction, _list_callers(), self._first_offsets)):
            return False
        if self._has_loaded:
            return self._batches.batch is not None
        loops = _find_loops(site)
        return bool(loops) and any(loops <= _find_loops(other) for other in self._backward_sites)


def _list_callers() -> list[FrameType]:
    frames = iter_callers()
    return [frame for frame in frames if not frame.f_globals.get("__name__", "").startswith(("loscar.", "torch."))]


def _find_loops(site: CallSite) -> set[ast.AST]:
    return {loop for filename, line in site for loop in enclosing_nodes(filename, line, LoopNode)}
