"""A worker that causes the traffic of a real worker, but has no model, so that hundreds fit into one process.

It uses a real worker's connection, follows the server's round plans, and contributes when a real worker would, so the
server tunes and aggregates as in a real run. It sends Gaussian noise, and discards aggregates and the model's download.
"""

from __future__ import annotations

import asyncio
import math
import os
import time
from dataclasses import replace
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from loscar.client.connection import Connection, ConnectionOptions
from loscar_core.compression.dtypes import WireDtype
from loscar_core.compression.sparse import encode_payload
from loscar_core.protocol import messages as m
from loscar_core.protocol.bitmaps import has_bit
from loscar_core.protocol.blocks import count_values
from loscar_core.protocol.config import DEFAULT_SYNC_INTERVAL_S
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.model_layout import Layout
from loscar_core.protocol.position import Position
from loscar_core.protocol.round_plan import MIN_ROUNDS_PER_STEP_TO_PREFETCH, RoundKind, RoundPlan
from loscar_core.protocol.shard import Shard
from loscar_core.worker.effects import RunEnded, WorkerEffect
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_lab.loadtest.options import LoadTestOptions
from loscar_lab.loadtest.round_cost import RoundCost, measure_round_cost
from loscar_lab.loadtest.synthetic_loop import SyntheticLoop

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
def _encode_noise(seed: int, wire_dtype: WireDtype, size: int, top_k: int | None) -> bytes:
    """Return the payload of a bucket of `size` random values, or of the `top_k` largest among them."""
    values = np.float32(1e-3) * np.random.default_rng(seed).standard_normal(size, np.float32)
    return encode_payload(values, wire_dtype, top_k)


class SyntheticWorker(WorkerStateMachine):
    """One worker's stream to one server. The base class handles the membership, and this class replaces its rounds.

    Args:
        initial_model: The shard's initial parameters, flat float32. All workers share the array and never change it.

    Attributes:
        samples: The rounds to which the worker has contributed since the list was last cleared.
        latest_round_s: Duration of the latest of all its rounds, or None before the first.
        num_missed: Number of rounds that were committed without the worker's complete contribution.
    """

    def __init__(
        self,
        name: str,
        index: int,
        shard: Shard,
        layout: Layout,
        initial_model: Floats,
        options: LoadTestOptions,
        connection_options: ConnectionOptions,
    ) -> None:
        super().__init__(name, os.urandom(16), layout, initial_model, np.empty(0, np.float32), shard=shard)
        self.index = index
        self.connection = Connection(self, connection_options, self._make_report)
        self.loop = SyntheticLoop(self.connection, options.step_time_s, options.start_step)
        self.samples: list[RoundSample] = []
        self.num_missed = 0
        self.latest_round_s: float | None = None
        self._blocked_s = 0.0
        self.builder.unsent_steps.on_included(layout.num_parameters, options.start_step)
        self._options = options
        self._position = Position()
        self._values_to_download = 0
        self._round_task: asyncio.Task[None] | None = None
        self._cost = RoundCost()
        self._captured_s = time.perf_counter()
        self._overhead_s = 0.0
        self._num_sent = 0
        self._slot: int | None = None  # The worker's bit in the open round's bitmaps.
        self._sent_s: float | None = None
        self._round_bytes_up = self._round_bytes_down = 0
        self._is_included = True

    @property
    def waiting_s(self) -> float | None:
        """Seconds for which the worker has waited for the commit of its contribution; None before its first one."""
        if not self._num_sent:
            return None
        return 0.0 if self._sent_s is None else time.perf_counter() - self._sent_s

    @property
    def idle_s(self) -> float:
        """Seconds for which a real worker would have waited for micro-batches, or for rounds that it cannot overlap."""
        return self.loop.idle_s + self._blocked_s

    async def train(self) -> None:
        """Take part in the run until the worker leaves or the run ends. Raises the connection's LoscarError."""
        await self.connection.run(self._after_message)

    def _after_message(self, _: object) -> None:
        if self._num_sent and self.run.require_config().split_work and self.shard.index == 0:
            self.loop.follow_assignments()

    def _make_report(self) -> m.WorkerReport:
        self.loop.advance()
        return m.WorkerReport(
            self.loop.steps,
            idle_s=self.loop.idle_s,
            elapsed_s=self.loop.elapsed_s,
            sent=self._num_sent,
            overhead_s=self._overhead_s,
            work=m.WorkReport(script=SCRIPT_NAME),
        )

    def make_heartbeat(self, timestamp_ns: int, report: m.WorkerReport) -> m.Heartbeat:
        return m.Heartbeat(timestamp_ns, self._position.round, report)

    def on_message(self, message: m.ServerMessage) -> list[WorkerEffect]:
        self.loop.advance()  # The time so far must not be spent on micro-batches that only arrive now.
        match message:
            case m.AggregateChunk():
                self._round_bytes_down += len(message.values)
                self._is_included &= self._slot is not None and has_bit(message.included, self._slot)
            case m.Commit():
                self._finish_round(message.round)
                return self._open_round(message.plan, message.elapsed_ms / 1000, message.pause_ms, self.membership.slot)
            case m.CatchUp():
                self.plan = None
                self._position = message.position
                self._values_to_download = count_values(message.stale)
                self._enter_rounds_if_ready()
            case m.SnapshotChunk():
                self._values_to_download -= message.decoded_values.size
                self._enter_rounds_if_ready()
            case m.LogMessage() if message.is_informational or self.index > 0:
                pass  # The server sends its warnings to all workers.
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
            self.latest_round_s = seconds
            if (overlap_steps := self.run.require_config().overlap_steps) is not None:
                self._blocked_s += max(0.0, seconds - overlap_steps * self.loop.step_s)
            self.samples.append(RoundSample(plan, seconds, self._round_bytes_up, self._round_bytes_down))
        else:
            self.num_missed += 1
            self._enter_rounds_if_ready()

    def _open_round(self, plan: RoundPlan, elapsed_s: float, pause_ms: int, slot: int | None) -> list[WorkerEffect]:
        if plan.kind is RoundKind.END:
            self.connection.leave(m.LeaveReason.FINISHED)
            return [RunEnded(None, None)]
        self._slot = slot
        self.progress.on_round_opened(elapsed_s, pause_ms / 1000)
        self.plan = plan
        self._sent_s = None
        self._round_bytes_up = self._round_bytes_down = 0
        self._is_included = True
        if self._round_task is not None:
            self._round_task.cancel()
        self._round_task = asyncio.create_task(self._contribute_when_due(plan, pause_ms / 1000))
        return []

    async def _contribute_when_due(self, plan: RoundPlan, pause_s: float) -> None:
        """Let the time pass in which a real worker decodes the last aggregate, trains, and encodes its update."""
        await asyncio.sleep(self._cost.decode_s + pause_s)
        self._cost = measure_round_cost(replace(plan, round=1), self.layout.num_parameters)
        now = time.perf_counter()
        steps_per_round = (now - self._captured_s) / self.loop.step_s
        is_frequent = steps_per_round * MIN_ROUNDS_PER_STEP_TO_PREFETCH <= 1
        prefetches = is_frequent and plan.selection.is_cyclic and not self.run.require_config().has_fixed_sync_schedule
        captured_s = now if prefetches else self._find_capture_s(now) + self._cost.copy_s
        await asyncio.sleep(captured_s - now + self._cost.encode_s)
        self._captured_s = captured_s
        if (overhead_s := self._options.sync_overhead_s) is None:
            script_steps = steps_per_round * self.connection.micro_batches.cursor.stride
            overhead_s = self._cost.estimate_overhead_s(script_steps, prefetches=prefetches)
        self._overhead_s += overhead_s
        self._contribute(plan)

    def _find_capture_s(self, now: float) -> float:
        """Return the end of the step after which the training thread would copy the model, as in `SyncSchedule`."""
        config, step_s = self.run.require_config(), self.loop.step_s
        if config.overlap_steps is None:
            self.loop.advance()
            return max(now, self.loop.step_end_s) + (config.local_steps or 0) * step_s
        merged_s = max(now, self._captured_s + config.overlap_steps * step_s)
        if config.local_steps is None:
            return merged_s + math.ceil((config.sync_interval_s or DEFAULT_SYNC_INTERVAL_S) / step_s) * step_s
        return merged_s + config.local_steps * step_s

    def _contribute(self, plan: RoundPlan | None) -> None:
        if plan is None or plan is not self.plan or self._sent_s is not None or self._values_to_download > 0:
            return
        self._sent_s = time.perf_counter()
        seed, size = self.run.require_config().seed, self.layout.num_parameters
        self._num_sent += 1
        self.loop.advance()
        steps = self.loop.steps
        update_steps = self.builder.unsent_steps.steps_in(plan.count, steps)
        self.builder.unsent_steps.on_included(plan.count, steps)
        variant = self.index if plan.top_k else self.index % NUM_NOISE_VARIANTS
        for bucket in plan.buckets(seed, size):
            top_k = plan.top_k * bucket.size // plan.count if plan.top_k else None
            values = _encode_noise(variant, plan.contribution_dtype, bucket.size, top_k) if update_steps else b""
            self._round_bytes_up += len(values)
            message = m.Contribution(
                self._num_sent,
                plan.round,
                bucket.index,
                values,
                plan.checksum(seed, size),
                total_steps=steps,
                update_steps=update_steps,
                wire_dtype=plan.upload_dtype,
            )
            self.connection.send([message])
