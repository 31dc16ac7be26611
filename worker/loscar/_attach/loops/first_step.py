"""What a script has shown of itself by the time at which it joins."""

from __future__ import annotations

import time
from dataclasses import dataclass, field

from loscar._attach.loops.script_source import Line, current_stack
from loscar._hooks.frames import CallSite, call_site, module_depth


@dataclass(frozen=True, slots=True)
class FirstStep:
    """The defaults describe a loop that is followed from the caller's optimizer step on.

    Attributes:
        setup_stacks: The script's call stacks when it was attached, and when it created its first parameter.
        started_at: The `time.time()` at which it was attached.
        depth: The `module_depth` of the optimizer's step.
        backward_sites: The step's backward calls.
        num_further_losses: Number of those calls that have reused a retained graph.
        num_omitted_steps: Number of earlier steps, which a gradient scaler has omitted because of overflows.
        num_questions: Number of calls of `should_compute`.
        has_unseen_batches: Whether those had no batch, neither as an argument nor from a `DataLoader`.
        is_in_backward: Whether the optimizer steps inside the backward pass.
        state_checksum: A checksum of the state that the optimizer has loaded, or an empty string if it was new.
    """

    setup_stacks: list[list[Line]] = field(default_factory=lambda: [current_stack()])
    started_at: float = field(default_factory=time.time)
    depth: int = field(default_factory=lambda: module_depth(call_site()))
    backward_sites: tuple[CallSite, ...] = ()
    num_further_losses: int = 0
    num_omitted_steps: int = 0
    num_questions: int = 0
    has_unseen_batches: bool = False
    is_in_backward: bool = False
    state_checksum: str = ""
