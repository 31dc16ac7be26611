"""How far a round moves the consensus: as far as a worker where all agree, and not less where they differ."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from scripted_server import Desk

from loscar_core.compression.dtypes import WireDtype, encode
from loscar_core.protocol.config import Aggregation
from loscar_core.server.aggregation.update_rule import EXTRAPOLATION_EXPONENT

EAST, NORTH, NOWHERE = (np.array(direction, np.float32) for direction in ([3, 0], [0, 3], [0, 0]))
DIFFERENT = 2 ** (EXTRAPOLATION_EXPONENT / 2)
"""Two unrelated vectors have a mean that is shorter by √2."""


def moved(*sent: np.ndarray, stops: bool = False, **config: Any) -> np.ndarray:
    """By how much a round with these contributions changes the consensus."""
    desk = Desk(dimension=2, config=config).start(*range(len(sent)))
    return change(desk, *sent, stops=stops)


def change(desk: Desk, *sent: np.ndarray, stops: bool = False) -> np.ndarray:
    if stops:
        desk.stop()
        for peer in range(len(sent)):  # the open round is an ordinary one
            desk.contribute(peer, 0.0)
            desk.drained(peer)
    state = desk.machine.replica
    assert state is not None
    before = state.vector.copy()
    for peer, values in enumerate(sent):
        desk.send(peer, desk.contribution(values=encode(values, WireDtype.FLOAT32)))
    found: np.ndarray = state.vector - before
    return found


def test_what_all_agree_on_is_taken_as_it_is() -> None:
    np.testing.assert_allclose(moved(EAST, EAST, EAST), EAST, rtol=1e-6)


def test_where_they_differ_the_mean_is_longer() -> None:
    np.testing.assert_allclose(moved(EAST, NORTH), DIFFERENT * (EAST + NORTH) / 2, rtol=1e-6)


def test_opposing_updates_are_not_extrapolated() -> None:
    np.testing.assert_allclose(moved(EAST, -0.99 * EAST), 0.005 * EAST, rtol=1e-4)


@pytest.mark.parametrize("workers", [9, 32, 128])
def test_the_aggregate_of_many_unrelated_updates_is_no_longer_than_one_of_them(workers: int) -> None:
    desk = Desk(dimension=workers).start(*range(workers))
    assert np.linalg.norm(change(desk, *np.eye(workers, dtype=np.float32))) == pytest.approx(1, rel=1e-3)


def test_who_has_nothing_to_say_does_not_differ() -> None:
    np.testing.assert_allclose(moved(EAST, NOWHERE, NOWHERE), EAST / 3, rtol=1e-6)


@pytest.mark.parametrize(
    "plain",
    [{"aggregation": Aggregation.MEAN}, {"method": "cocod"}, {"method": "dppf:alpha=0.1"}, {"stops": True}],
    ids=["asked for", "cocod", "dppf", "the final round"],
)
def test_elsewhere_it_is_the_mean(plain: dict[str, Any]) -> None:
    np.testing.assert_allclose(moved(EAST, NORTH, **plain), (EAST + NORTH) / 2, rtol=1e-6)
