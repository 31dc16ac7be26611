"""Slows down the sites whose loops would end first, because the model would forget their data in the rest of the run.

A site spreads its remaining steps over the time for which the run continues anyway. Each heartbeat renews the plan, and
a worker sends more of them as its end approaches, so errors in the estimates of the speeds do not add up.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from loscar_core.server.membership.member import Member
from loscar_core.server.state import ServerPhase, ServerState

TOLERANCE = 1.05
"""Only a site that is faster than necessary by this factor waits, so that equal sites do not slow each other down."""

MAX_STEP_RATIO, MAX_STEP_RATIO_DIFFERENT_DATA = 8.0, 128.0
"""A site takes at least one step for this many of the slowest site, whose loop may be endless in effect."""

MAX_PACED_STEP_S = 300.0
"""Bounds the effect of a false report."""

LEVELING_HEARTBEATS, MAX_LEVELING_RATIO = 3, 4.0
"""A site gives up its lead in about this many heartbeats, but is at most this many times as slow as the last site."""


class Site(NamedTuple):
    """The progress of a worker's loop.

    Attributes:
        steps: Optimizer steps so far.
        remaining_steps: Steps until the loop ends, or infinity if its length is unknown.
        step_s: Seconds per step at full speed.
        is_stalled: Whether its recent heartbeats have shown no step.
    """

    steps: float
    remaining_steps: float
    step_s: float
    is_stalled: bool


def choose_min_step_s(server: ServerState, member: Member) -> float:
    """Return the seconds that each of a worker's next steps should take at least, or 0 for its full speed."""
    aggregator = server.handler.aggregator
    if aggregator is None or not aggregator.policy.paces_sites or server.phase is not ServerPhase.RUNNING:
        return 0.0
    describe = partial(_describe_site, elapsed_s=member.stats.report.elapsed_s, max_age_s=server.limits.heartbeat_s)
    site, data_differ = describe(member), aggregator.weighting.data_differ
    if site is None or not (data_differ or site.remaining_steps < math.inf):
        return 0.0
    others = (other for other in server.members.workers() if other is not member and not server.is_quarantined(other))
    sites = [site, *filter(None, map(describe, others))]

    remaining_s = min(max(other.remaining_steps * other.step_s for other in sites), _time_to_limit_s(server, sites))
    if remaining_s < math.inf:
        max_ratio = MAX_STEP_RATIO_DIFFERENT_DATA if data_differ else MAX_STEP_RATIO
        min_step_s = min(remaining_s / site.remaining_steps, max_ratio * max(other.step_s for other in sites))
    elif data_differ:
        # Without a known end, the best guess is that all loops have the same number of steps.
        last = min((other for other in sites if not other.is_stalled), key=lambda other: other.steps, default=site)
        lead_s = (site.steps - last.steps) * last.step_s
        min_step_s = last.step_s / max(
            1 / MAX_LEVELING_RATIO, 1 - lead_s / (LEVELING_HEARTBEATS * server.limits.heartbeat_s)
        )
    else:
        return 0.0
    return min(min_step_s, MAX_PACED_STEP_S) if min_step_s > TOLERANCE * site.step_s else 0.0


def _describe_site(member: Member, elapsed_s: float, max_age_s: float) -> Site | None:
    """Return a loop's progress at the run time `elapsed_s`, or None if it has ended or its speed is unknown."""
    report, step_s = member.stats.report, member.stats.speed.step_s
    if report.done or member.is_draining or not step_s:
        return None
    # The recent speed may include an evaluation. A site that has waited for that could not make up the time.
    step_s = min(step_s, (report.compute_s + report.overhead_s) / max(1, report.steps) or step_s)
    steps = report.steps + min(max_age_s, max(0.0, elapsed_s - report.elapsed_s)) / step_s
    total_steps = report.work.total_steps if report.work else 0
    remaining_steps = max(1.0, total_steps - steps) if report.steps <= total_steps else math.inf
    return Site(steps, remaining_steps, step_s, is_stalled=member.stats.speed.steps_per_s == 0)


def _time_to_limit_s(server: ServerState, sites: Sequence[Site]) -> float:
    """Return the seconds until a limit ends the run, or infinity if none will."""
    config, replica, elapsed_s = server.config, server.replica, server.handler.elapsed_s(server.now)
    assert replica is not None
    times_s = [math.inf]
    if config.duration_s is not None:
        times_s.append(config.duration_s - elapsed_s)
    if config.rounds is not None:
        times_s.append(elapsed_s * (config.rounds / max(1, replica.position.round) - 1))
    if config.max_steps is not None:
        steps = config.max_steps - server.run_steps
        times_s += [steps * site.step_s for site in sites if TOLERANCE * site.remaining_steps >= steps]
    return max(0.0, min(times_s))
