"""Tests of full syncs, the dense rounds before checkpoints, and their deadlines."""

from __future__ import annotations

import numpy as np
import pytest
from scripted_server import ScriptedServer
from small_sizes import SMALL

from loscar_core.protocol.round_plan import RoundKind
from loscar_core.selection.selectors import SelectionKind


def commit_rounds(server: ScriptedServer, rounds: int) -> list[RoundKind]:
    """Commit `rounds` rounds with contributions from both workers, and return their kinds."""
    kinds = []
    for _ in range(rounds):
        assert server.machine.current_round is not None
        kinds.append(server.machine.current_round.plan.kind)
        for peer in (1, 2):
            server.contribute(peer)
        for peer in (1, 2):
            server.drained(peer)
    return kinds


def sparse_server(fraction: float, **limits: float) -> ScriptedServer:
    config = {"selection": SelectionKind.SWEEP, "density": 0.25}
    return ScriptedServer(config=config, limits={"full_sync_fraction": fraction, **limits}).start(1, 2)


@pytest.mark.parametrize(("fraction", "period"), [(0.5, 5), (0.2, 17)])
def test_full_syncs_take_the_configured_fraction_of_the_traffic(fraction: float, period: int) -> None:
    kinds = commit_rounds(sparse_server(fraction), 3 * period)
    expected = [RoundKind.TRAIN] * (period - 1) + [RoundKind.FULL_SYNC]
    assert kinds == expected * 3
    values = {RoundKind.TRAIN: 2, RoundKind.FULL_SYNC: 8}
    sent = [values[kind] for kind in kinds]
    assert sent[period - 1] / sum(sent[:period]) == fraction


def test_fraction_zero_disables_full_syncs() -> None:
    assert set(commit_rounds(sparse_server(0.0), 60)) == {RoundKind.TRAIN}


def test_full_sync_of_a_large_model_takes_several_rounds() -> None:
    """The rounds are consecutive, and their ranges cover the model."""
    config = {"selection": None, "density": 0.1}
    server = ScriptedServer(num_parameters=40, config=config, sizes=SMALL, limits={"full_sync_fraction": 0.5}).start(
        1, 2
    )
    kinds = commit_rounds(server, 60)
    first = kinds.index(RoundKind.FULL_SYNC)
    assert kinds[first : first + 7] == [RoundKind.FULL_SYNC] * 6 + [RoundKind.TRAIN]
    assert server.machine.replica is not None
    plans = [e.plan for e in server.machine.replica.history.last(60)[first : first + 6]]
    assert np.concatenate([plan.indices(0, 40) for plan in plans]).size == 40


def test_full_sync_updates_every_coordinate() -> None:
    server = sparse_server(0.5)
    commit_rounds(server, 4)
    assert server.machine.replica is not None
    before = server.machine.replica.vector.copy()
    assert commit_rounds(server, 1) == [RoundKind.FULL_SYNC]
    assert np.all(server.machine.replica.vector != before)


def test_full_sync_deadline_scales_with_its_size() -> None:
    """The server waits for a worker on a slow link, whose sparse rounds take five seconds."""
    server = sparse_server(0.5, round_timeout_s=1e4)
    for _ in range(4):
        server.contribute(1)
        server.tick(server.now + 5)
        server.contribute(2)
        for peer in (1, 2):
            server.drained(peer)
    assert server.machine.current_round is not None
    assert server.machine.current_round.plan.kind is RoundKind.FULL_SYNC
    opened, sparse_deadline_s = server.now, 4 * 5.0
    server.contribute(1)
    server.tick(opened + 4 * sparse_deadline_s - 0.1)
    assert server.round == 4
    server.tick(opened + 4 * sparse_deadline_s)
    assert server.round == 5
    assert server.member(2).stats.rounds_missed == 1
