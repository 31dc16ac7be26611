"""Records the sequence of a loop's calls, and decides which of its steps take the fast path.

The *general path* finds out what a script does. It walks the call stack for the loops around a step and for wrapped
optimizers, and looks for new optimizers, modules and backward calls. These results
depend only on where a call comes from. So the general path records which call has followed which, and a step
takes the *fast path* as long as each of its calls has followed the previous one before. The first call that has not
returns the step to the general path, before that call runs.

Both paths run the same code to assign, skip, replay, scale and count a step. The fast path only leaves out these
searches, so a step can change its path at any call.

Some checks read all weights or all modules, or wait for a GPU. They run only in *audits*, which take the general path:

- the loop's first steps, and after a new call, the next step that begins and the first computed ones
- each step whose number is a multiple of `AUDIT_INTERVAL_STEPS`, so that all machines compare the same batches
- a computed step after that many without an audit, because another machine may own all of those multiples

The training thread owns these objects.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer

from loscar._hooks.frames import CallSite, call_site, describe_site
from loscar._hooks.optimizer import find_enclosing_optimizers
from loscar_core.split_work.micro_batches import AUDIT_INTERVAL_STEPS, NUM_FIRST_STEPS

log = logging.getLogger("loscar.worker")

NUM_VERIFIED_STEPS = 8
"""Number of computed steps that are audited after a new call."""

MAX_RECORDED_CALLS = 4096
"""A longer record begins anew, because a script may create optimizers or change its call stack without end."""

NUM_UNREPORTED_GENERAL_STEPS = 64
"""A loop that takes the general path in this many steps in a row is told why."""


_LoopCall = tuple[Any, ...]
"""The site of a call of a trained module, of `backward` or of `step`. A step adds a reference to its optimizer."""


class CallRecord:
    """Compares a loop's calls with its record, and chooses the path of each step.

    Attributes:
        is_fast: Whether the current step has been on the fast path so far.
        is_audited: Whether the current step is an audit.
    """

    def __init__(self) -> None:
        self.is_fast = False
        self.is_audited = True
        self._pairs: set[tuple[_LoopCall | None, _LoopCall]] = set()  # Each call, with a call that has preceded it.
        self._previous: _LoopCall | None = None
        self._has_new_call = False  # Since the latest step began. A closure's step begins after the call of `step`.
        self._num_steps = 0
        self._steps_until_audit = -NUM_VERIFIED_STEPS  # In computed steps. Several are due while it is negative.
        self._num_general_steps = 0  # In a row.
        self._reason = ""  # Why the loop has last left the fast path.
        self._has_reported = False

    def begin_step(self, step: int, may_compute: Callable[[int], bool]) -> None:
        """Choose the path of the script's `step`, before its first pass.

        Args:
            may_compute: Returns whether this worker may compute a pass of the given step.
        """
        self._num_general_steps = 0 if self.is_fast else self._num_general_steps + 1
        if self._num_general_steps >= NUM_UNREPORTED_GENERAL_STEPS and not self._has_reported:
            self._has_reported = True
            log.info("each step takes a few milliseconds longer than necessary, because %s", self._reason)

        self._num_steps += 1
        is_common_audit = self._num_steps <= NUM_FIRST_STEPS or step % AUDIT_INTERVAL_STEPS == 0
        self.is_audited = is_common_audit or self._has_new_call or (self._steps_until_audit <= 0 and may_compute(step))
        self._has_new_call = False
        self.is_fast = not self.is_audited

    def count_computed_step(self) -> None:
        """Record that this worker has computed a pass of the current step."""
        if not self.is_audited:
            self._steps_until_audit -= self._steps_until_audit > 0
        elif self._steps_until_audit < -1:
            self._steps_until_audit += 1
        else:
            self._steps_until_audit = AUDIT_INTERVAL_STEPS - 1

    def follow_call(self, site: CallSite, *optimizer: weakref.ref[Optimizer]) -> bool:
        """Compare the script's next call with the record, and return whether that call is on the fast path."""
        call = site, *optimizer
        pair, self._previous = (self._previous, call), call
        if pair not in self._pairs:
            self._leave(pair)
        return self.is_fast

    def follow_step(self, optimizer: Optimizer) -> bool:
        """Like `follow_call`, for a step of any optimizer that the training thread is about to take."""
        return self.follow_call(call_site(), weakref.ref(optimizer))

    def _leave(self, pair: tuple[_LoopCall | None, _LoopCall]) -> None:
        """Return to the general path for the rest of the step, and record a new pair of calls if that is possible."""
        self.is_fast = False
        site, *optimizer = pair[1]

        # The observers must tell each inner step from its outer one, which only the general path can do.
        if optimizer and find_enclosing_optimizers():
            self._reason = "the script's optimizer calls the `step` of another optimizer or of its parent class"
            return

        self._reason = f"the script keeps changing the order or the origin of its calls, as at {describe_site(site)}"
        self._has_new_call = True
        self._steps_until_audit = -NUM_VERIFIED_STEPS
        if len(self._pairs) >= MAX_RECORDED_CALLS:
            self._pairs.clear()
        self._pairs.add(pair)
