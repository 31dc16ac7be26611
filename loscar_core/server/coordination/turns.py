"""Gives the workers of a split run the turns that the auto-tuner has chosen (aggregation/trials.py)."""

from __future__ import annotations

from loscar_core.protocol.buckets import Turn
from loscar_core.server.state import ServerState

FAST_LINK_MARGIN = 2.0
"""A worker that needs no turns can send all buckets this many times as fast as the slowest worker sends its own."""


def assign_turns(server: ServerState) -> dict[str, Turn]:
    """Tell the auto-tuner whether the run can have turns, and return those of the workers that take them, by name."""
    scheduler, aggregator = server.split_run.scheduler, server.handler.aggregator
    if aggregator is None:
        return {}
    tuner, trials = aggregator.planner.tuner, aggregator.planner.tuner.turns
    members = [member for member in server.members.workers() if member.straggler_aggregator is None]

    # Workers that share a step's micro-batches make the same progress, which must not be added up.
    is_possible = aggregator.policy.may_take_turns and scheduler.shape.cells_per_step == 1
    # Without training between them, the last updates before a pause would repeat each other's corrections.
    tuner.set_turn_takers(len(members) if is_possible and not scheduler.pause.is_requested else 0)
    if trials.count == 1:
        return {}

    # Only one worker sends every bucket, because several would make the same corrections in each round.
    rates = {member.name: member.stats.link_rate for member in sorted(members, key=lambda member: member.slot)}
    fastest = max(rates, key=rates.__getitem__)
    if rates[fastest] > FAST_LINK_MARGIN * trials.count * min(rates.values()):
        del rates[fastest]
    return {name: Turn(index * trials.count // len(rates), trials.count) for index, name in enumerate(rates)}
