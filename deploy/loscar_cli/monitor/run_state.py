"""Tells a user how a run stands, which the server's phase alone does not.

The phase stays `running` after the last worker has left, and becomes `finished` however the training has ended.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from loscar_core.protocol.messages import LeaveReason
from loscar_core.server.status import DepartureStatus, RunStatus
from loscar_core.split_work.ledger import MicroBatchCounts

FAILURE_REASONS = LeaveReason.FAILED, LeaveReason.REJECTED, LeaveReason.DIVERGED
OUTAGE_REASONS = LeaveReason.STREAM_CLOSED, LeaveReason.LEASE_EXPIRED

DIVERGENCE = re.compile(r"(are|is) not finite|are NaN|contain infinity|values (beyond ±|overflow)|has diverged")
"""The messages of `DivergedError`. A departure has only the error's text."""


class RunState(NamedTuple):
    """The state of a run for its user.

    Attributes:
        name: The phase, or else paused, interrupted, failed, diverged, incomplete or unfinished.
        cause: What has led to that state, or an empty string.
    """

    name: str
    cause: str = ""

    @property
    def is_failure(self) -> bool:
        return self.name in ("interrupted", "failed", "diverged", "incomplete")

    @property
    def is_stopped(self) -> bool:
        """Whether the training has ended or paused."""
        return self.is_failure or self.name in ("finished", "paused", "unfinished")

    def __str__(self) -> str:
        return f"{self.name}: {self.cause}" if self.cause else self.name


def list_absences(status: RunStatus) -> dict[str, DepartureStatus]:
    """Return the last departure of each worker that has not returned, by name."""
    present = {member.name for member in status.members}
    return {departure.name: departure for departure in status.departures if departure.name not in present}


def describe_failure(departure: DepartureStatus) -> str:
    return f"worker {departure.name} failed: {departure.detail}"


def find_run_state(status: RunStatus, *, is_live: bool = True) -> RunState:
    """Return the state of a run. `is_live` is false for the last status of a record, which may be long outdated."""
    absences = list_absences(status)
    if status.phase == "finished":
        return _judge_end(status, absences)
    if status.members or not absences or status.elapsed_s < 0 or status.stop_reason:
        if is_live:
            return RunState(status.phase, status.stop_reason)
        return RunState("unfinished", "the run was going on when this report was saved, or its server was killed")

    # The run has lost its workers. The main worker's script is the one that the user has watched.
    departure = absences.get(status.main_worker) or status.departures[-1]
    if departure.reason in FAILURE_REASONS:
        return _judge_failure(departure)
    if departure.reason in OUTAGE_REASONS:
        return RunState("interrupted", f"worker {departure.name} has crashed or lost its connection")
    return RunState("paused")


def _judge_end(status: RunStatus, absences: dict[str, DepartureStatus]) -> RunState:
    """Return the state of a run that has ended. It has succeeded if other workers have made up for a failed one."""
    counts = status.micro_batches
    num_missing = counts.get("never_trained", 0)
    is_incomplete = MicroBatchCounts(counts.get("trained", 0), never_trained=num_missing).is_incomplete
    failures = [departure for departure in absences.values() if departure.reason in FAILURE_REASONS]
    reasons = {departure.reason for departure in absences.values()}
    has_survivor = status.members or reasons - {*FAILURE_REASONS, *OUTAGE_REASONS}

    if failures and (is_incomplete or not has_survivor):
        return _judge_failure(failures[-1])
    if is_incomplete:
        return RunState("incomplete", f"the model lacks {num_missing:,} micro-batches")
    return RunState("finished", status.stop_reason)


def _judge_failure(departure: DepartureStatus) -> RunState:
    name = "diverged" if DIVERGENCE.search(departure.detail) else "failed"
    return RunState(name, f"worker {departure.name}: {departure.detail}")
