"""Pins the wire protocol with recorded checksums, so that no change breaks deployed workers and servers by accident."""

from __future__ import annotations

import re
import zlib
from collections import deque
from typing import Any

import numpy as np
import pytest

from loscar_core import PROTOCOL_VERSION
from loscar_core.compression.dtypes import WireDtype, decode, encode
from loscar_core.compression.sparse import encode_payload
from loscar_core.protocol.config import Aggregation, RunConfig
from loscar_core.protocol.messages import Goodbye
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind, as_indices
from loscar_proto._generated import parameter_server_pb2 as pb
from tests.harness.doc_pages import ROOT
from tests.harness.protocol.cluster import Cluster, SimWorker

RECORDED = {
    "messages": "315bbb91",
    "values": "2993f6b9",
    "indices": "50f284dc",
    "selections": "8dae8e51",
    "conversation": "51e499a6",
}

FAILURE_MESSAGE = """the protocol between workers and servers has changed: {}

1. If a released worker or server would misunderstand the new protocol, increase PROTOCOL_VERSION in
   loscar_core/__init__.py, proto/SPEC.md and examples/smallest_worker.py. One increase covers all unreleased
   changes.
2. Replace these lines of RECORDED in tests/protocol/test_compatibility.py:

{}
"""


class ExactSteps:
    """A replacement for a random generator. Its steps are multiples of 1/8, which every CPU adds exactly."""

    def __init__(self, first: int) -> None:
        self.count = first

    def normal(self, size: int) -> np.ndarray:
        self.count += 1
        return np.arange(size) * self.count % 17 / 8 - 1


class RecordingCluster(Cluster):
    """A deterministic run of two workers that records all messages."""

    def __init__(self, selection: SelectionKind) -> None:
        config = RunConfig(
            rounds=6,
            seed=5,
            density=0.25,
            selection=selection,
            wire_dtype=WireDtype.INT8,
            aggregation=Aggregation.MEAN,  # CPUs differ in the last bit of a norm.
            local_steps=2,
        )
        super().__init__(2, config, buffer_size=3)
        self.transcript: list[str] = []
        for i, worker in enumerate(self.workers):
            worker.live = worker.engine.replica.vector[:] = np.arange(self.layout.num_parameters, dtype=np.float32)
            worker.rng = ExactSteps(10 * i)  # type: ignore[assignment]

    def record(self, sender: str, messages: deque[Any]) -> None:
        if messages and not isinstance(messages[0], Goodbye):
            m = messages[0]
            values = zlib.crc32(getattr(m, "values", b""))
            self.transcript.append(f"{sender} {type(m).__name__} {values} {getattr(m, 'digest', 0)}")

    def deliver_up(self, worker: SimWorker) -> None:
        if worker.stream is not None:
            self.record(worker.name, worker.stream.up)
        super().deliver_up(worker)

    def deliver_down(self, worker: SimWorker) -> None:
        if worker.stream is not None:
            self.transmit(worker)
            self.record(f"to {worker.name}", worker.stream.wire)
        super().deliver_down(worker)

    def run_until_round(self, rounds: int) -> None:
        """Run until `rounds` rounds are committed."""
        while self.machine.replica is None or self.machine.replica.position.round < rounds:
            self.drain()
            for worker in self.workers:
                self.train(worker)
            self.pass_time(1.0)


def conversation(selection: SelectionKind) -> str:
    """Return the transcript of a run in which one worker disconnects and returns."""
    run = RecordingCluster(selection)
    run.connect_all()
    run.run_until_round(2)
    run.cut(run.workers[1])
    for _ in range(5):
        run.drain()
        run.train(run.workers[0])
    run.connect(run.workers[1])
    run.run_until_round(7)
    run.drain()
    return "\n".join([*run.transcript, *(str(zlib.crc32(w.merged_parameters(run.scratch_model))) for w in run.workers)])


def selections() -> list[int]:
    results = []
    for kind in SelectionKind:
        for round_, dimension, count in ((1, 20, 6), (7, 4813, 2407), (9, 300_010, 100_000)):
            plan = RoundPlan(round_, RoundKind.TRAIN, kind, count, WireDtype.INT8)
            results += [plan.checksum(42, dimension), *(bucket.stop for bucket in plan.buckets(42, dimension))]
            results.append(zlib.crc32(as_indices(plan.indexer(42, dimension)).astype("<i8")))
    return results


def current_checksums() -> dict[str, str]:
    integers = (np.arange(1300) * 37 % 255 - 127).astype(np.float32)
    payloads = {kind: bytes(encode(integers, kind)) for kind in WireDtype}
    values = [payload + decode(payload, kind, integers.size).tobytes() for kind, payload in payloads.items()]
    samples = {
        "messages": pb.DESCRIPTOR.serialized_pb,
        "values": b"".join(values),
        "indices": zlib.decompress(encode_payload(integers, WireDtype.INT2, 900)[4:], -zlib.MAX_WBITS),
        "selections": repr(selections()).encode(),
        "conversation": "".join(map(conversation, (SelectionKind.SWEEP, SelectionKind.TOPK))).encode(),
    }
    return {name: f"{zlib.crc32(data):08x}" for name, data in samples.items()}


def test_protocol_matches_the_recorded_checksums() -> None:
    current = current_checksums()
    changed = [name for name in current if RECORDED[name] != current[name]]
    if changed:
        pytest.fail(
            FAILURE_MESSAGE.format(", ".join(changed), "\n".join(f'    "{w}": "{current[w]}",' for w in changed)),
            pytrace=False,
        )


def test_docs_and_example_state_the_current_protocol_version() -> None:
    page = (ROOT / "proto" / "SPEC.md").read_text(encoding="utf-8")
    script = (ROOT / "examples" / "smallest_worker.py").read_text(encoding="utf-8")
    assert re.findall(r"\| `Hello.protocol_version` \| (\d+)", page) == [str(PROTOCOL_VERSION)]
    assert re.findall(r"protocol_version=(\d+)", script) == [str(PROTOCOL_VERSION)]
