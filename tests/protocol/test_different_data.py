"""Tests of drift correction on the server, and of its effect on simulated workers with different digits."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

import numpy as np
import pytest
from scripted_server import ScriptedServer

from loscar_cli.main import build_parser
from loscar_core.compression.dtypes import decode, encode
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.gradient_blocks import GRADIENT_DTYPE
from loscar_core.protocol.messages import GradientBlock
from loscar_core.server import effects as fx
from loscar_core.server.coordination.gradient_exchange import CORRECTION_STARTED
from loscar_lab.commands.simulate import simulation_plan
from loscar_lab.simulator.result import summarize
from loscar_lab.simulator.simulator import Simulation


class Run(Simulation):
    def __init__(self, flags: str) -> None:
        fleet = "--slowdown 1,2,4,8 --duration 10s --step-time 10ms --link rtt=100ms --wire-dtype int4 --eval-every 0"
        plan = simulation_plan(build_parser("simulate").parse_args(f"simulate {fleet} {flags}".split()))
        super().__init__(plan)
        self.log: list[str] = []
        self.result = self.run()
        self.loss = summarize(plan, self.result)["loss"]
        self.traffic = sum(self.result.wire_up + self.result.wire_down)

    def _on_server_effects(self, effects: Sequence[fx.ServerEffect]) -> None:
        self.log += [effect.text for effect in effects if isinstance(effect, fx.LogLine)]


simulate = cache(Run)


@pytest.mark.slow
@pytest.mark.ci
def test_correction_closes_half_of_the_gap() -> None:
    shuffled = simulate("--partition iid")
    plain = simulate("--partition by-label")
    corrected = simulate("--partition by-label --drift-correction")

    assert corrected.loss < (shuffled.loss + plain.loss) / 2
    assert corrected.traffic < 1.3 * plain.traffic
    assert all(np.array_equal(vector, corrected.result.vectors[0]) for vector in corrected.result.vectors)
    assert corrected.log.count(CORRECTION_STARTED) == 1


@pytest.mark.slow
def test_correction_does_not_harm_shuffled_data() -> None:
    assert simulate("--partition iid --drift-correction").loss < 1.1 * simulate("--partition iid").loss


@pytest.mark.slow
def test_top_k_runs_get_the_correction() -> None:
    flags = "--partition by-label --selection topk --density 0.2"
    assert simulate(f"{flags} --drift-correction").loss < simulate(flags).loss


def gradient(value: float, block: int = 0, size: int = 8) -> GradientBlock:
    return GradientBlock(block, encode(np.full(size, value, np.float32), GRADIENT_DTYPE))


def received_means(server: ScriptedServer, peer: int) -> list[float | None]:
    replies = server.received(peer, GradientBlock)
    return [float(decode(reply.values, GRADIENT_DTYPE, 8)[0]) if reply.values else None for reply in replies]


def test_diverging_gradient_is_left_out_of_the_mean() -> None:
    server = ScriptedServer(config={"drift_correction": True}).start(1, 2, 3)
    for peer, value in ((1, 28), (2, -14), (3, 1e6)):
        server.send(peer, gradient(value))
    assert [received_means(server, peer) for peer in (1, 2, 3)] == [[7], [7], [None]]


def test_worker_with_steadily_larger_gradients_is_included_after_a_while() -> None:
    server = ScriptedServer(config={"drift_correction": True}).start(1, 2)
    for _ in range(3):
        server.send(1, gradient(-7))
        server.send(2, gradient(231))
    assert received_means(server, 1) == [None, None, 112]


def test_worker_without_gradients_delays_the_mean_by_one_exchange() -> None:
    server = ScriptedServer(config={"drift_correction": True}).start(1, 2, 3)
    server.send(1, gradient(14))
    server.send(2, gradient(-14))
    assert received_means(server, 2) == []
    server.send(1, gradient(28))
    assert received_means(server, 2) == [7]


@pytest.mark.parametrize(
    ("is_enabled", "message"),
    [(False, gradient(1)), (True, gradient(1, block=1)), (True, gradient(1, size=4)), (True, GradientBlock(0, b""))],
)
def test_invalid_gradient_ends_only_its_senders_stream(is_enabled: bool, message: GradientBlock) -> None:
    server = ScriptedServer(config={"drift_correction": is_enabled}).start(1, 2)
    server.send(1, message)
    assert isinstance(server.error(1), MalformedMessageError)
    assert server.error(2) is None
