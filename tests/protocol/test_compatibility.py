"""What workers and servers must agree on has a recorded fingerprint, so that nobody changes it without a thought for
those that run already."""

from __future__ import annotations

import re
import zlib
from collections import deque
from typing import Any

import numpy as np
import pytest
from cluster import Cluster, SimWorker
from doc_pages import ROOT

from loscar_core import PROTOCOL_VERSION
from loscar_core.compression.dtypes import WireDtype, decode, encode
from loscar_core.compression.rice_coding import encode_indices
from loscar_core.protocol.config import Aggregation, RunConfig
from loscar_core.protocol.messages import Goodbye
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.selection.topk import top_k
from loscar_proto._generated import parameter_server_pb2 as pb

RECORDED = {
    "messages": "f92cbaf6",
    "values": "3fa97871",
    "indices": "fb9d4a83",
    "selections": "734574ae",
    "conversation": "fa312652",
}

CHANGED = """what workers and servers must agree on has changed: {}

1. Would a worker or a server that people run already misunderstand the new one? Then raise PROTOCOL_VERSION in
   loscar_core/__init__.py, docs/protocol.md and examples/smallest_worker.py. Once is enough for all changes that nobody
   runs yet.
2. Replace these lines of RECORDED in tests/protocol/test_compatibility.py:

{}
"""


class EvenSteps:
    """In place of random steps: multiples of 1/8, which all machines add exactly."""

    def __init__(self, first: int) -> None:
        self.count = first

    def normal(self, size: int) -> np.ndarray:
        self.count += 1
        return np.arange(size) * self.count % 17 / 8 - 1


class Overheard(Cluster):
    """A run of two workers, in which everything happens in turn; keeps what is said."""

    def __init__(self, selection: SelectionKind) -> None:
        config = RunConfig(
            rounds=6,
            seed=5,
            coordinates=10,
            selection=selection,
            wire_dtype=WireDtype.INT8,
            aggregation=Aggregation.MEAN,  # processors differ in the last bit of a length
            local_steps=2,
        )
        super().__init__(2, config, statistics=3)
        self.said: list[str] = []
        for i, worker in enumerate(self.workers):
            worker.live = worker.engine.anchor.vector[:] = np.arange(self.layout.num_parameters, dtype=np.float32)
            worker.rng = EvenSteps(10 * i)  # type: ignore[assignment]

    def hear(self, sender: str, messages: deque[Any]) -> None:
        if messages and not isinstance(messages[0], Goodbye):
            m = messages[0]
            values = zlib.crc32(getattr(m, "values", b""))
            self.said.append(f"{sender} {type(m).__name__} {values} {getattr(m, 'digest', 0)}")

    def deliver_up(self, worker: SimWorker) -> None:
        if worker.stream is not None:
            self.hear(worker.name, worker.stream.up)
        super().deliver_up(worker)

    def deliver_down(self, worker: SimWorker) -> None:
        if worker.stream is not None:
            self.transmit(worker)
            self.hear(f"to {worker.name}", worker.stream.wire)
        super().deliver_down(worker)

    def go_on(self, rounds: int) -> None:
        """Until so many rounds are committed, or the run is over."""
        while self.machine.replica is None or self.machine.replica.position.round < rounds:
            self.drain()
            for worker in self.workers:
                self.train(worker)
            self.pass_time(1.0)


def conversation(selection: SelectionKind) -> str:
    """A run in which a worker is away for a while."""
    run = Overheard(selection)
    run.connect_all()
    run.go_on(2)
    run.cut(run.workers[1])
    for _ in range(5):
        run.drain()
        run.train(run.workers[0])
    run.connect(run.workers[1])
    run.go_on(7)
    run.drain()
    return "\n".join([*run.said, *(str(zlib.crc32(w.settled(run.twin))) for w in run.workers)])


def selections() -> list[int]:
    found = []
    for kind in SelectionKind:
        for round_, dimension, count in ((1, 20, 6), (7, 4813, 2407), (9, 300_010, 100_000)):
            plan = RoundPlan(round_, RoundKind.TRAIN, kind, count, WireDtype.INT8)
            found += [plan.checksum(42, dimension), *(part.stop for part in plan.buckets(42, dimension))]
            if not plan.is_top_k:
                found.append(zlib.crc32(plan.indices(42, dimension).astype("<i8")))
    return [*found, *top_k(np.array([1, -3, 2, 3, 0], np.float32), 2).tolist()]


def present() -> dict[str, str]:
    whole = (np.arange(1300) * 37 % 255 - 127).astype(np.float32)
    values = [(coded := encode(whole, kind)) + decode(coded, kind, whole.size).tobytes() for kind in WireDtype]
    apart = np.cumsum(np.arange(900) % 40 + 1)
    agreed = {
        "messages": pb.DESCRIPTOR.serialized_pb,
        "values": b"".join(values),
        "indices": encode_indices(apart, 1 << 22),
        "selections": repr(selections()).encode(),
        "conversation": "".join(map(conversation, (SelectionKind.SWEEP, SelectionKind.TOPK))).encode(),
    }
    return {what: f"{zlib.crc32(told):08x}" for what, told in agreed.items()}


def test_what_both_sides_agree_on_is_as_recorded() -> None:
    now = present()
    changed = [what for what in now if RECORDED[what] != now[what]]
    if changed:
        pytest.fail(
            CHANGED.format(", ".join(changed), "\n".join(f'    "{w}": "{now[w]}",' for w in changed)), pytrace=False
        )


def test_the_version_is_told_where_others_read_it() -> None:
    page = (ROOT / "docs" / "protocol.md").read_text(encoding="utf-8")
    script = (ROOT / "examples" / "smallest_worker.py").read_text(encoding="utf-8")
    assert re.findall(r"\| `Hello.protocol_version` \| (\d+)", page) == [str(PROTOCOL_VERSION)]
    assert re.findall(r"protocol_version=(\d+)", script) == [str(PROTOCOL_VERSION)]
