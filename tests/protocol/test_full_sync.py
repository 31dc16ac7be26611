"""Dense rounds before checkpoints, and how long they may take."""

from __future__ import annotations

import numpy as np
import pytest
from scripted_server import Desk
from small_sizes import SMALL

from loscar_core.protocol.round_plan import RoundKind
from loscar_core.selection.selectors import SelectionKind


def closed(desk: Desk, rounds: int) -> list[RoundKind]:
    """The kinds of the next so many rounds, to each of which both workers contribute."""
    kinds = []
    for _ in range(rounds):
        assert desk.machine.open_round is not None
        kinds.append(desk.machine.open_round.plan.kind)
        for peer in (1, 2):
            desk.contribute(peer)
        for peer in (1, 2):
            desk.drained(peer)
    return kinds


def sparse(share: float, eval_every: int = 0, **limits: float) -> Desk:
    config = {"selection": SelectionKind.SWEEP, "density": 0.25, "eval_every": eval_every}
    return Desk(config=config, limits={"full_sync_fraction": share, **limits}).start(1, 2)


@pytest.mark.parametrize(("share", "every"), [(0.5, 5), (0.2, 17)])
def test_dense_rounds_take_their_share_and_no_more(share: float, every: int) -> None:
    kinds = closed(sparse(share), 3 * every)
    expected = [RoundKind.TRAIN] * (every - 1) + [RoundKind.FULL_SYNC]
    assert kinds == expected * 3
    values = {RoundKind.TRAIN: 2, RoundKind.FULL_SYNC: 8}
    sent = [values[kind] for kind in kinds]
    assert sent[every - 1] / sum(sent[:every]) == share


@pytest.mark.parametrize("eval_every", [1, 5])
def test_evaluations_do_not_keep_them_away(eval_every: int) -> None:
    """Not even one after each round, or after each that is due to be dense."""
    kinds = closed(sparse(0.5, eval_every), 15)
    assert [kind is RoundKind.FULL_SYNC for kind in kinds] == ([False] * 4 + [True]) * 3


def test_without_a_share_there_are_none() -> None:
    assert set(closed(sparse(0.0), 60)) == {RoundKind.TRAIN}


def test_a_large_model_is_made_whole_in_several_rounds() -> None:
    """They follow each other, and their ranges cover it."""
    config = {"selection": None, "density": 0.1}
    desk = Desk(dimension=40, config=config, sizes=SMALL, limits={"full_sync_fraction": 0.5}).start(1, 2)
    kinds = closed(desk, 60)
    train = kinds.index(RoundKind.FULL_SYNC)
    assert kinds[train : train + 7] == [RoundKind.FULL_SYNC] * 6 + [RoundKind.TRAIN]
    assert desk.machine.replica is not None
    plans = [e.plan for e in desk.machine.replica.history.last(60)[train : train + 6]]
    assert np.concatenate([plan.indices(0, 40) for plan in plans]).size == 40


def test_a_dense_round_makes_the_consensus_whole() -> None:
    desk = sparse(0.5)
    closed(desk, 4)
    assert desk.machine.replica is not None
    before = desk.machine.replica.vector.copy()
    assert closed(desk, 1) == [RoundKind.FULL_SYNC]
    assert np.all(desk.machine.replica.vector != before)


def test_a_dense_round_may_take_as_much_longer_as_it_is_larger() -> None:
    """A worker on a slow link, whose usual rounds take five seconds, is waited for."""
    desk = sparse(0.5, round_timeout_s=1e4)
    for _ in range(4):
        desk.contribute(1)
        desk.tick(desk.now + 5)
        desk.contribute(2)
        for peer in (1, 2):
            desk.drained(peer)
    assert desk.machine.open_round is not None
    assert desk.machine.open_round.plan.kind is RoundKind.FULL_SYNC
    opened, usual = desk.now, 4 * 5.0
    desk.contribute(1)
    desk.tick(opened + 4 * usual - 0.1)
    assert desk.round == 4
    desk.tick(opened + 4 * usual)
    assert desk.round == 5
    assert desk.member(2).stats.rounds_missed == 1
