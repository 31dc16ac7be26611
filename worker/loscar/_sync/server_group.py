"""Presents the servers of a run as one. Runs in the training thread.

A run usually has one server. A model can also be split into shards, each of which is an ordinary server for a range of
the parameters, with its own rounds, `ModelSync` and `Connection`. Only this module relates them to each other. Shard 0
is the *primary*: it assigns the worker's slot, splits the data, and decides when the run ends.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields, replace
from functools import partial
from itertools import pairwise
from typing import Any

import numpy as np
from torch import nn

from loscar._hooks.script_clock import script_clock
from loscar._sync.communicator import Communicator
from loscar._sync.model_sync import ModelSync, SyncScheduleOverrides
from loscar._sync.status import EngineStatus, SessionStatus, TrafficCounters
from loscar._sync.thread_mailbox import MailboxVersions, wait_for_change
from loscar._sync.training_stats import TrainingStats, describe_device
from loscar._sync.update_observer import SyncObserver
from loscar._sync.work_meter import UNMEASURED_JOIN_S, UNMEASURED_OVERHEAD_S, WorkMeter
from loscar._torch.flat_model import FlatModel
from loscar.client.connection import Connection, ConnectionOptions
from loscar.client.event_loop import call_on_io_thread
from loscar.round_record import RoundRecord
from loscar_core.array_pool import ArrayPool
from loscar_core.errors import ConfigError, RunFinishedError
from loscar_core.protocol.config import FinalRound, RunConfig
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.messages import LeaveReason, WorkerReport
from loscar_core.protocol.model_layout import MAX_NUM_PARAMETERS, tensor_offsets
from loscar_core.protocol.shard import Shard
from loscar_core.protocol.training_policy import TrainingPolicy
from loscar_core.split_work.ranges import Range, merge_ranges, subtract_ranges
from loscar_core.system.critical_section import critical_section
from loscar_core.system.memory import allocate_in_temp_file_or_warn, release_freed_memory
from loscar_core.system.processes import read_core_wait_s
from loscar_core.worker.replica import UnreadParameters
from loscar_core.worker.run_steps import to_run_steps
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_core.worker.sync_schedule import TrainingAction

JOIN_POLL_INTERVAL_S = 0.1
WELCOME_POLL_INTERVAL_S = 0.02

MAX_PACE_CREDIT_S = 0.05
"""Seconds that a paced loop may make up, because a wait can last longer than it was asked to."""

PER_SHARD_SETTINGS = frozenset(("seed", "shard", "rounds", "duration_s", "max_steps", "start_id", "main_worker"))
"""Settings that may differ between the servers of a run. Each server makes its own selections, and only the primary
ends the run."""


@critical_section
class ServerGroup:
    """Synchronizes the complete model by driving one `ModelSync` per server. Only `connect` waits for a server.

    Args:
        flat_model: The complete model.
        model_syncs: The synchronization with each server, in the order of the shards.
        stats: The worker's counters and timers, which all `model_syncs` share.
        connections: The connection to each server. The simulator has none, and delivers the messages itself.

    Attributes:
        finished: Whether the run has ended on all servers and the model has its final values.
        has_left: Whether `disconnect` has been called.
        stop_requested: Whether this worker has asked to end the run because it reached `max_steps`.
    """

    def __init__(
        self,
        flat_model: FlatModel,
        model_syncs: Sequence[ModelSync],
        stats: TrainingStats,
        connections: Sequence[Connection] = (),
    ) -> None:
        self.flat_model = flat_model
        self.model_syncs = model_syncs
        self.primary, *self._secondaries = model_syncs
        self.stats = stats
        stats.tables = _find_tables(flat_model)
        self.connections = connections
        self.finished = False
        self.has_left = False
        self.stop_requested = False
        self._joined_at_start = True
        self._step_began_s = -math.inf  # When the latest step would have begun at exactly the server's pace.
        for sync in self._secondaries:  # Only the primary knows the run's limits.
            sync.communicator.progress_source = self.primary.communicator

    @property
    def primary_connection(self) -> Connection:
        return self.connections[0]

    @property
    def status(self) -> SessionStatus:
        """The worker's state, with the counters of all servers combined. Any thread may read it after joining."""
        communicator = self.primary.communicator
        engine_status = communicator.status
        config = engine_status.config
        stats = self.stats
        traffic = self._sum_traffic()
        measured_rtts_s = [connection.rtt_s for connection in self.connections if connection.rtt_s is not None]
        return SessionStatus(
            name=engine_status.name,
            slot=engine_status.slot,
            incarnation=engine_status.incarnation.hex(),
            run_name=engine_status.run_name,
            run_id=engine_status.run_id.hex(),
            start_id=f"{config.start_id:016x}",
            seed=config.seed,
            method=communicator.method,
            splits_work=config.split_work,
            is_main_worker=engine_status.is_main_worker,
            joined_at_start=self._joined_at_start,
            draining=stats.draining,
            in_final_round=self.in_final_round,
            finished=self.finished,
            steps=stats.steps,
            round=self.primary.round,
            open_round=self.primary.schedule.open_round,
            position=engine_status.position,
            progress=stats.progress,
            loss=stats.losses.mean,
            elapsed_s=stats.elapsed_s,
            idle_s=stats.idle_s,
            idle_fraction=stats.idle_fraction,
            overhead_s=stats.overhead_s,
            bytes_up=traffic.bytes_up,
            bytes_down=traffic.bytes_down,
            contributions=self.count_contributions(),
            connected=all(connection.connected for connection in self.connections),
            reconnects=sum(connection.reconnects for connection in self.connections),
            rtt_s=max(measured_rtts_s, default=None),
        )

    def _sum_traffic(self) -> TrafficCounters:
        by_server = [sync.communicator.status.traffic for sync in self.model_syncs]
        return TrafficCounters(*(sum(counts) for counts in zip(*by_server, strict=True)))

    def count_contributions(self) -> dict[str, int]:
        traffic = self._sum_traffic()
        sent, included, deferred = traffic.sent, traffic.included, traffic.deferred
        return {"sent": sent, "included": included, "deferred": deferred, "outstanding": sent - included - deferred}

    @property
    def in_final_round(self) -> bool:
        return any(sync.schedule.in_final_round for sync in self.model_syncs)

    @property
    def drained(self) -> bool:
        return all(sync.drained for sync in self.model_syncs)

    # --- Joining and leaving --------------------------------------------------------------------------------

    def connect(self, on_poll: Callable[[], None]) -> None:
        """Connect to all servers, receive the initial model, and call `on_poll` periodically until the run starts.

        Raises:
            RunFinishedError: If the worker did not ask for a specific run, and the run had already finished.
            ConfigError: If the servers' settings contradict each other.
        """
        mailboxes = [sync.mailbox for sync in self.model_syncs]
        primary = self.primary.communicator

        def wait_until(is_done: Callable[[], bool], poll_interval_s: float = JOIN_POLL_INTERVAL_S) -> None:
            while True:
                versions = [(mailbox, mailbox.version) for mailbox in mailboxes]  # Read first, to miss no change.
                for mailbox in mailboxes:
                    mailbox.raise_if_failed()
                if is_done():
                    return
                wait_for_change(versions, poll_interval_s)
                on_poll()

        def follow_primary(connection: Connection) -> None:
            connection.engine.restrict_to_run(primary.status.run_id, primary.status.slot)

        accepts_any_run = not primary.status.run_id
        for sync, connection in zip(self.model_syncs, self.connections, strict=True):
            if sync is not self.primary:
                wait_until(lambda: primary.status.welcome is not None, WELCOME_POLL_INTERVAL_S)
                call_on_io_thread(partial(follow_primary, connection))
            connection.start(sync.communicator.deliver_to_training_thread, sync.mailbox.fail)
        wait_until(lambda: all(mailbox.initialized for mailbox in mailboxes))
        release_freed_memory()
        for sync in self.model_syncs:
            sync.communicator.send_ready_message()
        wait_until(lambda: all(box.pending_round is not None or box.run_end is not None for box in mailboxes))
        if accepts_any_run and self.primary.mailbox.run_end is not None:
            _raise_if_joined_after_end(primary.status)
        for sync in self._secondaries:
            check_shard_configs_match(primary.status.config, sync.communicator.status.config)

    def start_training(self, overrides: SyncScheduleOverrides) -> None:
        """Start the timers and sync schedules. Raises ConfigError if the worker's settings do not fit the run."""
        communicator = self.primary.communicator
        self.stats.start_training(lambda: communicator.status)
        status = communicator.status  # A straggler that begins from the initial model counts only its own rounds.
        self._joined_at_start = status.position.round == 0 and not (status.plan and status.plan.kind.is_async)
        for sync in self.model_syncs:
            if sync.communicator.deferred_initialization is not None:
                sync.communicator.initialize_model(sync.communicator.deferred_initialization)
            sync.start_training(overrides)

    def start_drain(self, *, leave_when_drained: bool) -> None:
        """Stop training, and send the local training that has not been averaged yet over the following rounds."""
        for sync in self.model_syncs:
            # A shard that is drained first must stay in its rounds, or they would wait for this worker until it leaves.
            sync.start_drain(leave_when_drained=leave_when_drained and not self._secondaries)

    def disconnect(self, reason: LeaveReason, detail: str) -> None:
        self.has_left = True
        for connection in reversed(self.connections):  # The primary, which decides when the run ends, is left last.
            # `Session.step` has already reported a failure of the I/O side. Closing must not hide that error.
            with contextlib.suppress(Exception):
                connection.close(reason, detail)

    # --- Training -------------------------------------------------------------------------------------------

    def record_step(self) -> None:
        """Count an optimizer step, and ask the server to end the run once `max_steps` is reached."""
        stats = self.stats
        stats.steps += 1
        stats.activity.end_span()
        stats.losses.steps_without_loss += 1
        for sync in self.model_syncs:
            sync.record_step()
        communicator = self.primary.communicator
        status = communicator.status
        max_steps = status.config.max_steps
        run_steps = to_run_steps(stats.steps, status.step_offset)
        has_reached_limit = max_steps is not None and run_steps >= max_steps
        if has_reached_limit and not self.stop_requested:
            communicator.stop_run(f"the run has reached {run_steps} steps")
        self.stop_requested = has_reached_limit  # A restarted server may raise the limit.

    @property
    def is_pace_report_due(self) -> bool:
        """Whether the server needs a heartbeat now to pace the sites: often near the start and the end of the loop."""
        steps, total_steps = self.stats.steps, self.stats.work.total_steps
        is_due = steps < total_steps and 1 in (steps.bit_count(), (total_steps - steps).bit_count())
        return is_due and TrainingPolicy.for_run(self.primary.communicator.status.config).paces_sites

    def pace_delay_s(self) -> float:
        """Return the seconds until the server's pace allows the next step, or 0."""
        min_step_s = self.primary.communicator.status.min_step_s
        if not min_step_s or self.finished or self.stats.steps == self.stats.work.total_steps:
            return 0.0
        return max(0.0, self._step_began_s + min_step_s - self.stats.clock())

    def begin_paced_step(self) -> None:
        now_s = self.stats.clock()
        due_s = self._step_began_s + self.primary.communicator.status.min_step_s
        self._step_began_s = min(now_s, max(due_s, now_s - MAX_PACE_CREDIT_S))

    def request_round(self) -> None:
        """Make `advance` contribute to the open rounds, and return WAIT until the next ones have opened."""
        for sync in self.model_syncs:
            sync.schedule.is_round_requested = True
            sync.copier.discard_buffers()  # The loop may have changed the buffers since a merge saved them.

    def advance(self) -> tuple[TrainingAction, MailboxVersions]:
        """Merge received updates and copy out parameters for open rounds, as far as is due before the next step.

        Returns:
            TRAIN if the next step may be taken or the run has finished, and otherwise WAIT; and the versions to pass to
                `wait_for_change` in that case.
        """
        primary = self.primary
        action, version = primary.advance()
        versions = [(primary.mailbox, version)]
        for sync in self._secondaries:
            if primary.finished:
                sync.stop_stepping()
            shard_action, version = sync.advance()
            versions.append((sync.mailbox, version))
            if shard_action is TrainingAction.WAIT:
                action = TrainingAction.WAIT
        if not primary.finished or self.finished:
            return action, versions
        unfinished = [sync for sync in self._secondaries if not sync.finished]
        for sync in unfinished:  # Repeat the request, because a restarted server may have lost it.
            sync.communicator.stop_run("the run is over at shard 0", relayed=True)
        if unfinished:
            return TrainingAction.WAIT, versions
        for sync in self.model_syncs:
            sync.load_final_model()
        self.stats.end_training()
        self.finished = True
        return TrainingAction.TRAIN, versions

    # --- The global model -----------------------------------------------------------------------------------

    def copy_global_model(self) -> tuple[Floats, Floats]:
        """Return copies of the global model's parameters and buffers, as flat float32 arrays."""
        copies = [call_on_io_thread(sync.communicator.copy_global_model) for sync in self.model_syncs]
        parameters, buffers = zip(*copies, strict=True)
        return _concatenate(parameters), _concatenate(buffers)

    def read_global_values(self, start: int, stop: int) -> Floats:
        """Return a copy of the global model's parameters at the coordinates from `start` to `stop`."""
        parts = []
        for index, sync in enumerate(self.model_syncs):
            offset, _ = Shard(index, len(self.model_syncs)).coordinate_range(self.flat_model.layout.num_parameters)
            coordinates = slice(max(0, start - offset), max(0, stop - offset))
            parts.append(call_on_io_thread(partial(sync.communicator.read_global_values, coordinates)))
        return _concatenate(parts)

    def final_model(self) -> tuple[Floats, Floats] | None:
        """Return the final global parameters and buffers, which must not be changed, or None if there are none."""
        parts = [sync.final_model for sync in self.model_syncs if sync.final_model is not None]
        if len(parts) < len(self.model_syncs):
            return None
        parameters, buffers = zip(*parts, strict=True)
        return _concatenate(parameters), buffers[0]  # Only the primary has buffers.

    @property
    def has_missed_final_model(self) -> bool:
        """Whether the run has ended with a final model that this worker's connection is too slow for."""
        has_final_round = self.primary.communicator.status.config.final_round is FinalRound.DENSE
        return self.finished and has_final_round and self.primary.keeps_own_model

    def free_final_model(self) -> None:
        """Free the host copy of the final global model. Call this only after `disconnect`."""
        for sync in self.model_syncs:
            if sync.final_model is not None:
                sync.final_model = None
                call_on_io_thread(sync.communicator.free_global_model)


def make_server_group(
    flat_model: FlatModel,
    identity: Mapping[str, Any],
    servers: Sequence[ConnectionOptions],
    on_round: Callable[[RoundRecord], None] | None,
    observer: SyncObserver,
) -> ServerGroup:
    """Create the objects of both threads for each of the `servers`, which are in the order of the shards.

    `identity` has the arguments of `WorkerStateMachine` that describe the worker and the run that it requests.

    Raises:
        ConfigError: If the model has fewer parameters than there are servers.
    """
    condition = threading.Condition()
    work = WorkMeter(
        script_clock.read, read_core_wait_s, pass_error_s=UNMEASURED_OVERHEAD_S, fixed_error_s=UNMEASURED_JOIN_S
    )
    stats = TrainingStats(time.perf_counter, describe_device(flat_model.storages[0].device), work)

    def create_io_side(
        shard: Shard, model: FlatModel, parameters: UnreadParameters | Floats, buffers: Floats
    ) -> tuple[Connection, Communicator]:
        array_pool = ArrayPool(allocate_in_temp_file_or_warn)
        engine = WorkerStateMachine(
            layout=model.layout, vector=parameters, buffers=buffers, shard=shard, array_pool=array_pool, **identity
        )
        # No server may wait for this worker until all have accepted it.
        engine.membership.withholds_ready = shard.count > 1
        coordinates = shard.coordinate_range(flat_model.layout.num_parameters)
        connection = Connection(
            engine,
            servers[shard.index],
            lambda: make_shard_report(shard, stats, communicator.publish_status(), coordinates),
        )
        communicator = Communicator(
            engine, model, connection.send, connection.call_soon, connection.call_later, stats, observer, condition
        )
        return connection, communicator

    connections = []
    model_syncs = []
    for index in range(len(servers)):
        shard = Shard(index, len(servers))
        start, _ = shard.coordinate_range(flat_model.layout.num_parameters)
        model = flat_model.range_view(start, shard.slice_layout(flat_model.layout))
        read = model.read_parameters
        parameters = UnreadParameters(model.checksum_parameters(), read) if model.is_thread_safe else read()
        connection, communicator = call_on_io_thread(
            partial(create_io_side, shard, model, parameters, model.read_buffers())
        )
        connections.append(connection)
        model_syncs.append(ModelSync(model, communicator, stats, on_round, index))
    return ServerGroup(flat_model, model_syncs, stats, connections)


def make_shard_report(shard: Shard, stats: TrainingStats, status: EngineStatus, coordinates: Range) -> WorkerReport:
    """Build the report for a heartbeat to the server of `shard`, which has `coordinates`. Called on the I/O thread."""
    report = stats.make_report(status, is_primary=shard.index == 0)
    if shard.count > 1:
        constrained, tables = (_cut_to_shard(ranges, coordinates) for ranges in (report.constrained, report.tables))
        report = replace(report, constrained=constrained, tables=tables)
    # No other server may learn that the worker is done, or it could end its part of the run too early.
    return report if shard.index == 0 else replace(report, done=False, batch_fingerprint=0)


def _cut_to_shard(ranges: Sequence[Range], coordinates: Range) -> tuple[Range, ...]:
    """Return the parts of `ranges` within a shard's coordinates, relative to its first one."""
    first, end = coordinates
    parts = subtract_ranges(ranges, [(0, first), (end, MAX_NUM_PARAMETERS)])
    return tuple((start - first, stop - first) for start, stop in parts)


def _find_tables(model: FlatModel) -> tuple[Range, ...]:
    """Return the coordinates of a model's embedding tables."""
    tables = (module for module in model.module.modules() if isinstance(module, nn.Embedding | nn.EmbeddingBag))
    weight_ids = {id(weight) for table in tables for weight in table.parameters()}
    pairs = zip(model.parameters, pairwise(tensor_offsets(model.layout.parameters)), strict=True)
    return tuple(merge_ranges(span for weight, span in pairs if id(weight) in weight_ids and weight.numel()))


def check_shard_configs_match(primary: RunConfig, other: RunConfig) -> None:
    """Raise ConfigError if the servers of two shards differ in a setting that must be equal."""
    for field in fields(RunConfig):
        expected = getattr(primary, field.name)
        actual = getattr(other, field.name)
        if field.name not in PER_SHARD_SETTINGS and expected != actual:
            name = field.name.removesuffix("_s").replace("_", " ")
            raise ConfigError(
                f"the servers of shards {primary.shard} and {other.shard} have different settings: "
                f"{name} is {expected} and {actual}"
            )


def _raise_if_joined_after_end(status: EngineStatus) -> None:
    """Raise RunFinishedError if the clock of an ended run has not advanced since the server accepted this worker."""
    if status.config.split_work and status.is_main_worker:
        return  # Its earlier process may have failed before it could evaluate and save the final model.
    assert status.welcome is not None
    if status.elapsed_s <= status.welcome.elapsed_s:
        raise RunFinishedError(
            f"run {status.run_name} has finished after {status.position.round} rounds; "
            "its server only serves the final model"
        )


def _concatenate(arrays: Sequence[Floats]) -> Floats:
    """Concatenate the arrays of all shards, without copying if there is only one."""
    return arrays[0] if len(arrays) == 1 else np.concatenate(arrays)
