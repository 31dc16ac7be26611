"""Tells the logs, the workers and the count of micro-batches about updates that the aggregation has not taken."""

from __future__ import annotations

from loscar_core.errors import DivergedError
from loscar_core.protocol.config import Aggregation
from loscar_core.protocol.messages import (
    LogMessage,
)
from loscar_core.server.membership.member import Member
from loscar_core.server.rounds.sync_aggregator import SyncAggregator
from loscar_core.server.state import ServerState

MIN_LOGGED_DROP_FRACTION = 0.1
"""Dropped steps are logged if they are this fraction of the worker's total, so that a bad link cannot flood the log."""

MAX_DROPPED_STEPS = 1 << 62
"""Cap on a worker's total of dropped steps, which must fit into a checkpoint even after false reports."""


def report_dropped_steps(server: ServerState, aggregator: SyncAggregator) -> None:
    """Record the steps that were dropped from late updates, and warn the server's and the workers' logs."""
    totals, late_updates = server.ending.dropped_steps, aggregator.weighting.work.late_updates
    while late_updates:
        late = late_updates.pop(0)
        if aggregator.policy.aggregation is Aggregation.MEAN:
            continue  # The plain mean takes every update in full.
        if (member := server.members.names.by_name.get(late.name)) is not None:
            server.split_run.scheduler.ledger.drop(member.stats.count_micro_batches(late.dropped_steps))
        total = min(totals.get(late.name, 0) + late.dropped_steps, MAX_DROPPED_STEPS)
        if late.name in totals or len(totals) < server.limits.max_workers:
            totals[late.name] = total

        if late.dropped_steps < MIN_LOGGED_DROP_FRACTION * total:
            continue
        text = (
            f"dropping {late.dropped_steps} of the {late.steps} steps in a late update of worker {late.name}, "
            f"because the other workers have advanced the model by {late.missed_steps} steps meanwhile"
        )
        server.warn(text, server.members.names.by_name.get(late.name))


def handle_faulty_workers(server: ServerState, aggregator: SyncAggregator) -> None:
    """Tell the workers whose updates are being discarded, and disconnect those that have diverged."""
    guard = aggregator.weighting.guard
    by_name = server.members.names.by_name
    while guard.notices:
        name, text = guard.notices.pop(0)
        server.log(text)
        member = by_name.get(name)
        if member is None:
            continue
        if guard.is_quarantined(name):
            _show_quarantine(server, member, text)
            record = aggregator.weighting.work.records.get(name)
            if record is not None:  # The steps of its trial are discarded too.
                server.split_run.scheduler.ledger.drop(member.stats.count_micro_batches(record.deferred_steps))
        server.send(member, LogMessage(text, is_informational=not guard.is_quarantined(name)))

    for name in guard.find_diverged():
        if name in by_name:
            text = f"worker {name} has diverged: its large updates keep making its loss much worse"
            server.reject_peer(by_name[name].peer, DivergedError(text))


def _show_quarantine(server: ServerState, member: Member, text: str) -> None:
    server.accountant.add_condition(
        lambda: server.takes_part(member) and server.is_quarantined(member), text, topic=("quarantine", member.name)
    )
