"""Tests of how far a round moves the global model when the workers' updates agree or differ."""

from __future__ import annotations

from typing import Any

import numpy as np

from loscar_core.compression.dtypes import WireDtype, block_norms, encode
from tests.harness.protocol.scripted_server import ScriptedServer

EAST, NORTH, ZERO = (np.array(direction, np.float32) for direction in ([3, 0], [0, 3], [0, 0]))


def aggregate(*sent: np.ndarray, **config: Any) -> np.ndarray:
    """Return the change of the global model after one round with the updates `sent` on a new server."""
    server = ScriptedServer(num_parameters=2, config=config).start(*range(len(sent)))
    return run_round(server, *sent)


def run_round(server: ScriptedServer, *sent: np.ndarray) -> np.ndarray:
    replica = server.machine.replica
    assert replica is not None
    before = replica.vector.copy()
    for peer, values in enumerate(sent):
        server.send(peer, server.contribution(values=encode(values, WireDtype.FLOAT32)))
    delta: np.ndarray = replica.vector - before
    return delta


def test_identical_updates_are_applied_unchanged() -> None:
    np.testing.assert_allclose(aggregate(EAST, EAST, EAST), EAST, rtol=1e-6)


def test_equal_workers_get_the_plain_mean() -> None:
    np.testing.assert_allclose(aggregate(EAST, NORTH), (EAST + NORTH) / 2, rtol=1e-6)


def test_split_work_has_the_same_rule_as_other_runs() -> None:
    np.testing.assert_array_equal(aggregate(EAST, NORTH, split_work=True), aggregate(EAST, NORTH))


def test_update_stays_whole_if_the_other_workers_leave_its_weights_alone() -> None:
    np.testing.assert_allclose(aggregate(EAST, ZERO, ZERO), EAST, rtol=1e-6)


def test_update_is_not_whole_only_because_the_others_are_much_shorter() -> None:
    np.testing.assert_allclose(aggregate(EAST, EAST / 100, EAST / 100), 0.34 * EAST, rtol=1e-6)


def test_workers_without_steps_keep_their_share_of_the_update() -> None:
    server = ScriptedServer(num_parameters=2).start(0, 1, 2)
    replica = server.machine.replica
    assert replica is not None
    before = replica.vector.copy()
    for peer, values in enumerate((encode(EAST, WireDtype.FLOAT32), b"", b"")):
        server.send(peer, server.contribution(values=values))
    np.testing.assert_allclose(replica.vector - before, EAST / 3, rtol=1e-6)


def test_block_norms_do_not_depend_on_the_alignment_of_the_values() -> None:
    """This test detects a call of BLAS only if NumPy is linked to MKL, as it often is in conda environments."""
    generator = np.random.default_rng(0)
    for size in range(5, 1100, 37):
        values = generator.standard_normal(size, np.float32)
        for offset in range(16):
            shifted = np.empty(offset + size, np.float32)[offset:]
            shifted[:] = values
            assert block_norms(shifted).tobytes() == block_norms(values).tobytes(), (size, offset)
