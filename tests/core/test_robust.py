"""Medians and trimmed means: what one bad contribution can do, and what it cannot."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from desk import Desk
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from numpy.typing import NDArray

from loscar_core.errors import ConfigError, NonFiniteError
from loscar_core.server.robust import Aggregate, combine, parse_aggregate

Floats = NDArray[np.float32]

LARGEST = float(np.float32(1e30))
A_LITTLE = settings(max_examples=40, deadline=None, suppress_health_check=[HealthCheck.too_slow])
MAGNITUDES = st.floats(-LARGEST, LARGEST, width=32)


@st.composite
def contributions(draw: st.DrawFn, least: int = 1) -> list[Floats]:
    members, size = draw(st.integers(least, 12)), draw(st.integers(1, 5))
    rows = draw(st.lists(st.lists(MAGNITUDES, min_size=size, max_size=size), min_size=members, max_size=members))
    return [np.array(row, np.float32) for row in rows]


def the_rest(kind: Aggregate, trim: float, members: int) -> int:
    """How many members may be liars without any say, by the definitions."""
    return (members - 1) // 2 if kind is Aggregate.MEDIAN else int(members * trim + 1e-9)


# --- robust means -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("mean", (Aggregate.MEAN, 0.1)),
        ("median", (Aggregate.MEDIAN, 0.1)),
        ("trimmed", (Aggregate.TRIMMED, 0.1)),
        ("trimmed:0.25", (Aggregate.TRIMMED, 0.25)),
    ],
)
def test_what_can_be_asked_for(text: str, expected: tuple[Aggregate, float]) -> None:
    assert parse_aggregate(text) == expected


@pytest.mark.parametrize(
    "text", ["", "max", "mean:0.1", "median:", "trimmed:", "trimmed:0", "trimmed:0.5", "trimmed:nan"]
)
def test_what_cannot(text: str) -> None:
    with pytest.raises(ConfigError, match="aggregate"):
        parse_aggregate(text)


@A_LITTLE
@given(contributions())
def test_the_median_is_numpy_s_and_of_no_order(rows: list[Floats]) -> None:
    found = combine(Aggregate.MEDIAN, 0.1, rows)
    assert found.dtype == np.float32
    np.testing.assert_array_equal(found, np.median(np.stack(rows), axis=0))
    np.testing.assert_array_equal(found, combine(Aggregate.MEDIAN, 0.1, rows[::-1]))


@A_LITTLE
@given(contributions(), st.sampled_from([0.1, 0.2, 0.25, 0.3, 0.4, 0.49]))
def test_a_trimmed_mean_leaves_out_as_many_at_both_ends(rows: list[Floats], trim: float) -> None:
    found = combine(Aggregate.TRIMMED, trim, rows)
    assert found.dtype == np.float32
    cut = the_rest(Aggregate.TRIMMED, trim, len(rows))
    kept = np.sort(np.stack(rows).astype(np.float64), axis=0)[cut : len(rows) - cut]
    precision = max(1e-5 * float(np.abs(kept).max()), float(np.finfo(np.float32).smallest_subnormal))
    np.testing.assert_allclose(found, kept.mean(0), rtol=1e-5, atol=precision)
    np.testing.assert_array_equal(found, combine(Aggregate.TRIMMED, trim, rows[::-1]))


def test_a_share_that_is_a_whole_number_of_members_is_not_rounded_down() -> None:
    rows = [np.full(1, 1e6 if i >= 71 else 0, np.float32) for i in range(100)]
    assert 100 * 0.29 < 29  # as floating point has it
    assert combine(Aggregate.TRIMMED, 0.29, rows)[0] == 0


@A_LITTLE
@given(contributions(3), st.sampled_from([(Aggregate.MEDIAN, 0.1), (Aggregate.TRIMMED, 0.4)]), st.data())
def test_liars_stay_within_the_honest_ones(
    rows: list[Floats], how: tuple[Aggregate, float], data: st.DataObject
) -> None:
    """Whatever a tolerated number of members sends, no coordinate leaves the range of the others'."""
    liars = the_rest(*how, len(rows))
    honest = np.stack(rows[liars:])
    lies = [np.float32(data.draw(st.sampled_from([-1e30, 1e30]))) * np.ones_like(r) for r in rows[:liars]]
    found = combine(*how, [*lies, *rows[liars:]])
    slack = 1e-5 * np.abs(honest).max(0)
    assert (found >= honest.min(0) - slack).all()
    assert (found <= honest.max(0) + slack).all()


def test_with_few_members_a_small_share_trims_nobody() -> None:
    """Nine members at 10 %: that is what was asked for, and the page on failures says so."""
    rows = [np.full(2, v, np.float32) for v in [1, 1, 1, 1, 1, 1, 1, 1, 1e6]]
    assert combine(Aggregate.TRIMMED, 0.1, rows)[0] > 1e5
    assert combine(Aggregate.TRIMMED, 0.1, [*rows, rows[0]])[0] == 1
    assert combine(Aggregate.MEDIAN, 0.1, rows[-2:])[0] > 1e5, "of two, nobody can say who lies"
    assert combine(Aggregate.MEDIAN, 0.1, rows[-3:])[0] == 1


# --- on a server --------------------------------------------------------------------------------------------


def moved(desk: Desk) -> Floats:
    assert desk.machine.replica is not None
    change: Floats = desk.machine.replica.vector - desk.vector
    return change


@pytest.mark.parametrize(
    ("limits", "expected"),
    [
        ({"aggregate": Aggregate.MEDIAN}, 2.0),
        ({"aggregate": Aggregate.TRIMMED, "trim": 0.2}, 2.0),
        ({}, (1 + 2 + 3 + 1.5 + 2.5e6) / 5),
    ],
    ids=["median", "trimmed", "mean"],
)
def test_one_delta_a_million_times_too_large(limits: dict[str, Any], expected: float) -> None:
    desk = Desk(limits=limits).start(1, 2, 3, 4, 5)
    for peer, value in enumerate([1.0, 2.0, 3.0, 1.5, 2.5e6], start=1):
        desk.contribute(peer, value)
    assert desk.round == 1
    np.testing.assert_allclose(moved(desk), expected, rtol=0.1)
    assert not desk.closed


@pytest.mark.parametrize("kind", [Aggregate.MEDIAN, Aggregate.TRIMMED])
def test_statistics_are_combined_the_same_way(kind: Aggregate) -> None:
    desk = Desk(statistics=3, limits={"aggregate": kind, "trim": 0.4}).start(1, 2, 3)
    for peer, value in ((1, 1.0), (2, 1e6), (3, 3.0)):
        desk.contribute(peer, value)
    assert desk.machine.replica is not None
    np.testing.assert_array_equal(desk.machine.replica.statistics, 3)
    np.testing.assert_array_equal(moved(desk), 3)


def test_absent_members_have_no_vote_in_a_median() -> None:
    desk = Desk(limits={"aggregate": Aggregate.MEDIAN, "round_cap_s": 20.0}).start(1, 2, 3, 4)
    for peer in (1, 2):
        desk.contribute(peer, 5.0)
    assert desk.round == 0
    desk.tick(desk.now + 20)
    assert desk.round == 1
    np.testing.assert_array_equal(moved(desk), 5)


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_what_is_no_number_does_not_get_as_far_as_the_median(value: float) -> None:
    desk = Desk(limits={"aggregate": Aggregate.MEDIAN}).start(1, 2, 3)
    desk.contribute(1, 1.0)
    desk.send(2, desk.contribution(values=np.full(8, value, np.float32).tobytes()))
    assert isinstance(desk.error(2), NonFiniteError)
    desk.contribute(3, 3.0)
    np.testing.assert_array_equal(moved(desk), 2)
