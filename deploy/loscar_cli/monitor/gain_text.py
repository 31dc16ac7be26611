"""Describes what a run has gained over its fastest worker alone, for the summary, the terminal and the dashboard."""

from __future__ import annotations

import math

from loscar_cli.log_format import DetailLine
from loscar_core.server.equal_loss import Limit
from loscar_core.server.status import RunStatus, ShareStatus
from loscar_core.units import format_estimate

MAX_LISTED_SHARES = 16

SLOW_MAIN_FACTOR = 3.0
"""A main worker counts as slow if another worker would run the script more than this many times as fast."""

MAX_HELD_BACK_SPEEDUP = 0.9
"""Below this speedup, the usual overhead no longer explains why a run is slower than its fastest worker."""


def format_gain(status: RunStatus, *, lists_shares: bool = True) -> list[str]:
    """Return lines that compare the run with its fastest worker alone; none if only one worker has trained.

    Args:
        lists_shares: Whether to add a line for each worker, in columns that need a monospaced font.
    """
    if len(status.shares) < 2:
        return []
    lines = []
    if status.alone_s is not None:
        work = "these steps" if status.config.get("split_work") else "as many samples"
        lines += [
            f"{status.fastest_worker} alone would need about {format_estimate(status.alone_s)} for {work}.",
            f"The run does {status.speedup:.2f}× as much work per second (throughput, not time to equal loss).",
        ]
    elif status.max_speedup is not None:
        lines += [
            f"The run does {format_speedup(status)} as much work per second as {status.fastest_worker} alone "
            "(throughput, not time to equal loss).",
            DetailLine("This is a range because workers had to wait for a core, or their steps are short or few."),
        ]
    elif status.phase == "finished":
        lines.append("The gain is unknown, because no worker has computed enough steps to measure its speed.")
    lines += _list_equal_loss_lines(status)
    if lists_shares:
        lines += _list_shares(status)
    return [*lines, *advise_on_main_worker(status)]


def _list_equal_loss_lines(status: RunStatus) -> list[str]:
    """Return lines with the estimated speedup to an equal loss, and with what limits it."""
    if status.useful_fraction is None:
        return []
    lines = [f"Estimated speedup to an equal loss: {format_equal_loss_speedup(status)}."]
    if status.limited_by == Limit.SCRIPT:
        assert status.equal_loss_speedup is not None
        busy_fraction = status.equal_loss_speedup / status.useful_fraction * status.shares[0].share_fraction
        if busy_fraction < status.useful_fraction:
            lines.append("The script limits it: the workers share only its training passes, and not the time between.")
        else:
            lines.append("The script limits it: each further worker makes the batches of the others worth less.")
    elif status.limited_by:
        cause = "The server's CPU" if status.limited_by == Limit.SERVER else "A slow connection"
        effect = f"each weight is averaged only every {status.steps_per_average:,.0f} steps"
        if status.top_k_fraction:
            effect += f", and {status.top_k_fraction:.0%} of the steps arrive in top-k messages"
        lines.append(f"{cause} limits it: {effect}.")
    return lines


def format_equal_loss_speedup(status: RunStatus) -> str:
    """Return the estimated speedup to an equal loss, or its upper bound if the throughput is too uncertain."""
    if status.equal_loss_speedup is not None:
        return f"{status.equal_loss_speedup:.1f}×"
    assert status.useful_fraction is not None
    assert status.max_speedup is not None
    return f"at most {status.useful_fraction * status.max_speedup:.1f}×"


def _list_shares(status: RunStatus) -> list[str]:
    shares = status.shares[:MAX_LISTED_SHARES]
    width = max(len(share.name) for share in shares)
    lines = [f"  {share.name:{width}}  {_format_share(share, status)}" for share in shares]
    if num_hidden := len(status.shares) - len(shares):
        lines.append(f"  and {num_hidden} more workers")
    return lines


def format_speedup(status: RunStatus) -> str:
    """Return the speedup, or its range if one number could be false. The range must be known."""
    if status.speedup is not None:
        return f"{status.speedup:.2f}×"
    assert status.min_speedup is not None
    assert status.max_speedup is not None
    # Rounding outward keeps the range true.
    return f"{math.floor(10 * status.min_speedup) / 10:.1f} to {math.ceil(10 * status.max_speedup) / 10:.1f}×"


def advise_on_main_worker(status: RunStatus) -> list[str]:
    """Return a line with the remedy if the main worker is much slower than another, unless the run is fast anyway."""
    speeds = {share.name: share.relative_speed for share in status.shares}
    main, fastest = status.main_worker, status.fastest_worker
    is_held_back = status.config.get("split_work") and (status.min_speedup or 0.0) <= MAX_HELD_BACK_SPEEDUP

    # A small share of the batches proves nothing: a main worker that cannot skip gets few, however fast it is.
    if not is_held_back or (speed := speeds.get(main)) is None or SLOW_MAIN_FACTOR * speed >= 1:
        return []
    return [
        f"The main worker, {main}, has {speed:.0%} of the speed of {fastest}, and the others wait for its loop and its "
        f"evaluations. Launch on {fastest}, or use `--hosts` with `--main-worker {fastest}`."
    ]


def _format_share(share: ShareStatus, status: RunStatus) -> str:
    text = f"{share.share_fraction:4.0%} of the batches"
    if share.helps and share.saved_s is not None:
        text += f", saved about {format_estimate(share.saved_s)}"
    elif share.helps is False:
        text += f", {format_no_help(status)}"
    return f"{text}; alone, it would need about {format_estimate(share.alone_s)}" if share.alone_s else text


def format_no_help(status: RunStatus) -> str:
    return "did not help" if status.phase == "finished" else "does not help"
