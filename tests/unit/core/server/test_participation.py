"""Tests the choice of a worker's participation with a table. The run takes 160 s with the worker."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from loscar_core.server.membership.participation import (
    Measurements,
    Outlook,
    Participation,
    SweepLatency,
    TransferTimes,
    choose_participation,
)

SYNC, ASYNC, TOP_K, NONE = Participation
OUTLOOK = Outlook(total_s=160, remaining_s=300, share=0.5, is_length_known=True, done_s=20, step_s=0.1)
ENDING = OUTLOOK._replace(remaining_s=10)
YOUNG = Outlook(total_s=5, remaining_s=10, share=0.5, is_length_known=False, done_s=10, step_s=0.4)

PROMPT, LATE = SweepLatency(0.2, median_s=0.2), SweepLatency(2.0, median_s=0.2)


def measure(sweep_s: float, download_s: float = 0.0, **fields: Any) -> Measurements:
    """Describe a link by its time for a dense average. Top-k messages take a fifth of that, and avoid the download."""
    defaults = {
        "dense": TransferTimes(sweep_s, download_s, final_s=4 * sweep_s),
        "top_k": TransferTimes(sweep_s / 5, 0.0, final_s=sweep_s / 5),
        "outlook": OUTLOOK,
    }
    return Measurements(**defaults | fields)


CASES: dict[str, tuple[Participation, Measurements, Participation]] = {
    # A worker that has yet to join needs 16 averages.
    "harmless link before the start": (NONE, measure(0.4, outlook=None), SYNC),
    "slower link before the start": (NONE, measure(1, outlook=None), NONE),
    "16 dense averages": (NONE, measure(10), SYNC),
    "15 dense averages": (NONE, measure(10.6), TOP_K),
    "15 dense averages without top-k": (NONE, measure(10.6, top_k=None), NONE),
    "15 dense averages on all links": (NONE, measure(10.6, is_bottleneck=False), SYNC),
    "15 top-k averages": (NONE, measure(53), NONE),
    "nobody else trains": (NONE, measure(1000, is_needed=True), SYNC),
    "short download": (NONE, measure(5, download_s=29), SYNC),
    "long download": (NONE, measure(5, download_s=31), TOP_K),
    "long download without top-k": (NONE, measure(5, download_s=31, top_k=None), SYNC),
    "long download with either messages": (NONE, measure(5, 31, top_k=TransferTimes(1, 31, 1)), SYNC),
    "long download after a restart": (NONE, measure(5, 31, top_k=TransferTimes(1, 31, 1), has_trained=True), TOP_K),
    "download beyond the end": (NONE, measure(5, 300, top_k=TransferTimes(1, 300, 1), has_trained=True), NONE),
    "dense end would prolong the run": (NONE, measure(5, outlook=ENDING), TOP_K),
    "any end would prolong the run": (NONE, measure(15, outlook=ENDING), NONE),
    "young run of unknown length": (NONE, measure(20, outlook=YOUNG), TOP_K),
    # A member with dense messages needs 8.
    "8 dense averages": (SYNC, measure(20), SYNC),
    "7 dense averages": (SYNC, measure(23), TOP_K),
    "7 dense averages of a straggler": (ASYNC, measure(23), TOP_K),
    "7 dense averages without top-k": (SYNC, measure(23, top_k=None), NONE),
    "hopeless link drains with top-k": (SYNC, measure(1000), TOP_K),
    "busy server": (SYNC, measure(1000, is_bottleneck=False), SYNC),
    "last worker": (SYNC, measure(1000, is_needed=True), SYNC),
    "missed round": (SYNC, measure(1, has_fallen_behind=True), TOP_K),
    "missed round without top-k": (SYNC, measure(1, has_fallen_behind=True, top_k=None), ASYNC),
    "missed round at a busy server": (SYNC, measure(1, has_fallen_behind=True, is_bottleneck=False), SYNC),
    # Its latency decides between the synchronous rounds and its own.
    "late": (SYNC, measure(1, latency=LATE), ASYNC),
    "late among two": (SYNC, measure(1, latency=LATE._replace(has_enough_peers=False)), SYNC),
    "late within the pauses": (SYNC, measure(1, latency=LATE._replace(free_s=1.6)), SYNC),
    "late by two steps": (SYNC, measure(1, latency=LATE._replace(step_s=0.9)), SYNC),
    "twice as late": (SYNC, measure(1, latency=LATE._replace(median_s=1.0)), SYNC),
    "twice as late with a limit": (SYNC, measure(1, latency=LATE._replace(median_s=1.0, is_limited=True)), ASYNC),
    "new straggler": (ASYNC, measure(1), ASYNC),
    "prompt straggler": (ASYNC, measure(1, latency=PROMPT), SYNC),
    "late straggler that has lost a peer": (ASYNC, measure(1, latency=LATE._replace(has_enough_peers=False)), ASYNC),
    # A member with top-k messages needs 8 to stay, and 16 dense ones to leave.
    "8 top-k averages": (TOP_K, measure(100), TOP_K),
    "7 top-k averages": (TOP_K, measure(115), NONE),
    "7 top-k averages at a busy server": (TOP_K, measure(115, is_bottleneck=False), TOP_K),
    "7 top-k averages in a run that keeps it": (TOP_K, measure(115, may_exclude=False), TOP_K),
    "recovered in its first rounds": (TOP_K, measure(0.1), TOP_K),
    "recovered": (TOP_K, measure(0.1, latency=PROMPT), SYNC),
    "recovered but late": (TOP_K, measure(0.1, latency=LATE), ASYNC),
    "recovered but late among two": (TOP_K, measure(0.1, latency=LATE._replace(has_enough_peers=False)), SYNC),
    "recovered to 15 dense averages": (TOP_K, measure(10.6, latency=PROMPT), TOP_K),
    "recovered with a long download": (TOP_K, measure(5, download_s=31, latency=PROMPT), TOP_K),
}


@pytest.mark.parametrize("name", CASES)
def test_choice(name: str) -> None:
    current, measured, expected = CASES[name]
    assert choose_participation(current, measured) is expected


def test_unchanged_measurements_never_make_a_worker_go_back_and_forth() -> None:
    sweeps_s = [1.3**exponent for exponent in range(-5, 25)]
    cases = itertools.product(sweeps_s, (0, 40), (OUTLOOK, ENDING, YOUNG, None), (PROMPT, LATE), Participation)
    for sweep_s, download_s, outlook, latency, current in cases:
        measured, history = measure(sweep_s, download_s, outlook=outlook, latency=latency), [current]
        while (choice := choose_participation(history[-1], measured)) is not history[-1]:
            assert choice not in history, (history, measured)
            history.append(choice)
