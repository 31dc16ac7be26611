"""Each link and direction gets the dtype for which it has room, and the replicas stay equal."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest

from loscar_cli.link_spec import LinkSpec
from loscar_core.compression.dtypes import WireDtype, encode
from loscar_core.errors import MalformedMessageError
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import Contribution
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server import effects as fx
from loscar_core.worker.current_round import WorkerRound
from loscar_lab.simulator.result import SimulationPlan
from loscar_lab.simulator.simulator import Simulation
from loscar_proto.convert.fields import plan_from_pb, plan_to_pb
from loscar_proto.convert.messages import decode_worker_message, encode_worker_message
from tests.harness.protocol.proxy_task import PROXY_SIZE, ProxyTask
from tests.harness.protocol.scripted_server import ScriptedServer

INT2, INT4, INT8 = WireDtype.INT2, WireDtype.INT4, WireDtype.INT8
HOME_LINE = "rtt=40ms,up=5mbit,down=25mbit"
DURATION_S = 400


class TwoMachines(Simulation):
    """A run of 40 million parameters with a machine beside the server. It counts the dtypes of its training rounds."""

    def __init__(self, link: str, **options: Any) -> None:
        config = RunConfig(split_work=True, duration_s=DURATION_S, **options)
        links = LinkSpec.parse("rtt=1ms"), LinkSpec.parse(link)
        super().__init__(SimulationPlan(ProxyTask(), config, 2, links, (0.4, 0.4), payload_scale=4e7 / PROXY_SIZE))
        self.counts: defaultdict[object, Counter[WireDtype]] = defaultdict(Counter)
        self.result = self.run()

    def _on_server_effects(self, effects: Sequence[fx.ServerEffect]) -> None:
        for effect in effects:
            if isinstance(effect, fx.RoundCommitted) and effect.plan.kind is RoundKind.TRAIN:
                self.counts["replies"][effect.plan.wire_dtype] += 1
                for worker in self._workers:
                    if record := worker.session.engine.contribution_log.record:
                        self.counts[worker.index][record.messages[0].wire_dtype or record.plan.wire_dtype] += 1

    def usual(self, sender: object) -> WireDtype:
        ((dtype, count),) = self.counts[sender].most_common(1)
        assert count >= 0.8 * self.counts[sender].total(), self.counts[sender]
        return dtype


@pytest.mark.extended
@pytest.mark.parametrize(
    ("link", "options", "expected"),
    [
        (HOME_LINE, {}, (INT8, INT2, INT4)),
        ("rtt=40ms,rate=5mbit", {}, (INT8, INT2, INT2)),
        (HOME_LINE, {"wire_dtype": INT2}, (INT2, INT2, INT2)),
    ],
)
def test_slow_upload_coarsens_only_what_has_no_room(link: str, options: Any, expected: tuple[WireDtype, ...]) -> None:
    run = TwoMachines(link, **options)
    assert (run.usual(0), run.usual(1), run.usual("replies")) == expected
    assert np.array_equal(*run.result.vectors)
    assert 8 * run.result.wire_up[1] > 0.7 * 5e6 * DURATION_S, "the slow upload is in use"


@pytest.mark.parametrize(("own", "expected"), [(None, INT2), (INT4, INT4), (INT8, INT8)])
def test_worker_remembers_its_contribution_as_the_server_decodes_it(own: WireDtype | None, expected: WireDtype) -> None:
    plan = RoundPlan(1, RoundKind.TRAIN, SelectionKind.ALL, 1000, INT2).with_reply_dtype(INT4)
    assert plan_from_pb(plan_to_pb(plan)) == plan
    delta = np.random.default_rng(0).standard_normal(1000, np.float32)
    record = WorkerRound(plan, 0, 1000, 0).contribute(delta, None, own_dtype=own)

    received = decode_worker_message(encode_worker_message(record.messages[0]))
    assert isinstance(received, Contribution)
    assert received.values == encode(delta, expected)
    vector = plan.make_vector(1000, received.wire_dtype)
    vector.receive(0, 1000, received.values)
    assert np.array_equal(vector.decode(), record.sent)


@pytest.mark.parametrize(("dtype", "is_valid"), [(INT2, True), (INT8, True), (WireDtype.FLOAT32, False)])
def test_server_accepts_a_contribution_of_at_most_eight_bits(dtype: WireDtype, is_valid: bool) -> None:
    server = ScriptedServer(config={"wire_dtype": INT4, "selection": SelectionKind.ALL})
    server.start(1)
    current = server.machine.current_round
    assert current is not None
    values = encode(np.ones(current.plan.count, np.float32), dtype)
    server.send(1, Contribution(1, 1, 0, values, current.checksum, wire_dtype=dtype))
    assert server.round == is_valid
    assert is_valid or isinstance(server.error(1), MalformedMessageError)
