"""A worker that causes the traffic of a real worker, but has no model, so that hundreds fit into one process.

It uses a real worker's connection, follows the server's round plans, and reports a steady rate of steps, so the server
tunes and aggregates as in a real run. It sends Gaussian noise, and discards the aggregates and the model's download.
"""

from __future__ import annotations

import asyncio
import os
import time
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from loscar._sync.connection import Connection, ConnectionOptions
from loscar_core.compression.dtypes import WireDtype, encode
from loscar_core.compression.index_coding import encode_indices
from loscar_core.protocol import messages as m
from loscar_core.protocol.blocks import count_values
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.model_layout import Layout
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.protocol.shard import Shard
from loscar_core.protocol.term_history import Position
from loscar_core.worker.effects import RunEnded, WorkerEffect
from loscar_core.worker.state_machine import WorkerStateMachine

SCRIPT_NAME = "loscar loadtest"
"""The script that synthetic workers report, by which a later load test recognizes their run."""

NUM_NOISE_VARIANTS = 8
"""Number of different updates that the workers share to save memory. With top-k, each worker has its own."""


class RoundSample(NamedTuple):
    """One round as one worker saw it: the seconds from its contribution to the commit, and the payload bytes."""

    plan: RoundPlan
    seconds: float
    bytes_up: int
    bytes_down: int


@lru_cache(maxsize=8192)
def _encode_noise(seed: int, wire_dtype: WireDtype, size: int, top_k_count: int) -> tuple[bytes, bytes]:
    """Return the encoded values and indices of a bucket of `size` coordinates. Only top-k buckets have indices."""
    rng = np.random.default_rng(seed)
    values = bytes(encode(np.float32(1e-3) * rng.standard_normal(top_k_count or size, np.float32), wire_dtype))
    return values, encode_indices(np.sort(rng.choice(size, top_k_count, replace=False)), size) if top_k_count else b""


class SyntheticWorker(WorkerStateMachine):
    """One worker's stream to one server. The base class handles the membership, and this class replaces its rounds.

    Args:
        initial_model: The shard's initial parameters, flat float32. All workers share the array and never change it.
        step_s: Duration of the optimizer steps that the worker reports.

    Attributes:
        samples: The rounds to which the worker has contributed since the list was last cleared.
        num_missed: Number of rounds that were committed without the worker's complete contribution.
    """

    def __init__(
        self, index: int, shard: Shard, layout: Layout, initial_model: Floats, step_s: float, options: ConnectionOptions
    ) -> None:
        super().__init__(f"load-{index}", os.urandom(16), layout, initial_model, np.empty(0, np.float32), shard=shard)
        self.index = index
        self.connection = Connection(self, options, self._make_report)
        self.samples: list[RoundSample] = []
        self.num_missed = 0
        self._step_s = step_s
        self._started_s = time.perf_counter()
        self._position = Position()
        self._values_to_download = 0
        self._sent_s: float | None = None
        self._round_bytes_up = self._round_bytes_down = 0
        self._is_included = True

    def _make_report(self) -> m.WorkerReport:
        elapsed_s = time.perf_counter() - self._started_s
        return m.WorkerReport(int(elapsed_s / self._step_s), elapsed_s=elapsed_s, work=m.WorkReport(script=SCRIPT_NAME))

    def make_heartbeat(self, timestamp_ns: int, report: m.WorkerReport) -> m.Heartbeat:
        return m.Heartbeat(timestamp_ns, self._position.round, report)

    def on_message(self, message: m.ServerMessage) -> list[WorkerEffect]:
        match message:
            case m.AggregateChunk():
                self._round_bytes_down += len(message.values) + len(message.indices)
                self._is_included &= bool(self.replica.mask_of_own_included_buckets([message.included]))
            case m.Commit():
                self._finish_round(message.round)
                return self._open_round(message.plan, message.elapsed_ms / 1000, message.pause_ms)
            case m.CatchUp():
                self.plan = None
                self._position = message.position
                self._values_to_download = count_values(message.stale)
                self._enter_rounds_if_ready()
            case m.SnapshotChunk():
                self._values_to_download -= message.decoded_values.size
                self._enter_rounds_if_ready()
            case _:
                return super().on_message(message)
        return []

    def _enter_rounds_if_ready(self) -> None:
        if self._values_to_download <= 0:
            self.connection.send([m.Ready(self._position)])
            self._contribute(self.plan)

    def _finish_round(self, round_: int) -> None:
        plan, self.plan = self.plan, None
        self._position = Position(self.progress.term, round_)
        if plan is not None and self._sent_s is not None and self._is_included:
            seconds = time.perf_counter() - self._sent_s
            self.samples.append(RoundSample(plan, seconds, self._round_bytes_up, self._round_bytes_down))
        else:
            self.num_missed += 1
            self._enter_rounds_if_ready()

    def _open_round(self, plan: RoundPlan, elapsed_s: float, pause_ms: int) -> list[WorkerEffect]:
        if plan.kind is RoundKind.END:
            self.connection.leave(m.LeaveReason.FINISHED)
            return [RunEnded(None, None)]
        assert self.run.welcome is not None
        self.progress.on_round_opened(self.run.welcome.term, elapsed_s, pause_ms / 1000)
        self.plan = plan
        self._sent_s = None
        self._round_bytes_up = self._round_bytes_down = 0
        self._is_included = True
        local_steps = self.run.require_config().local_steps
        pause_s = pause_ms / 1000 if local_steps is None else local_steps * self._step_s
        asyncio.get_running_loop().call_later(pause_s, self._contribute, plan)
        return []

    def _contribute(self, plan: RoundPlan | None) -> None:
        if plan is None or plan is not self.plan or self._sent_s is not None or self._values_to_download > 0:
            return
        self._sent_s = time.perf_counter()
        seed, size = self.run.require_config().seed, self.layout.num_parameters
        steps = 1 + int((self._sent_s - self._started_s) / self._step_s)
        update_steps = self.builder.unsent_steps.steps_in(plan.count, steps)
        self.builder.unsent_steps.on_included(plan.count, steps)
        variant = self.index if plan.is_top_k else self.index % NUM_NOISE_VARIANTS
        for bucket in plan.buckets(seed, size):
            # The server insists on exactly k values in all buckets together.
            count = plan.count * bucket.stop // size - plan.count * bucket.start // size if plan.is_top_k else 0
            is_empty = plan.is_top_k and not count
            values, indices = (b"", b"") if is_empty else _encode_noise(variant, plan.wire_dtype, bucket.size, count)
            self._round_bytes_up += len(values) + len(indices)
            message = m.Contribution(
                self.progress.term,
                plan.round,
                bucket.index,
                values,
                plan.checksum(seed, size),
                indices=indices,
                count=count,
                total_steps=steps,
                update_steps=update_steps,
            )
            self.connection.send([message])
