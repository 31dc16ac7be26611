"""Presents the servers of a run as one, when the model is split into shards with one server each.

Every shard has its own rounds, `ModelSync` and connection. Shard 0 is the primary: its server assigns the worker's
index, splits the data, runs all-reduces, and decides when the run ends. A run with one server has a single shard.
This module runs in the training thread.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from loscar._sync.communicator import Communicator
from loscar._sync.connection import ConnectionOptions
from loscar._sync.connection_runner import ConnectionRunner, JoinRequest
from loscar._sync.model_sync import ModelSync, SyncScheduleOverrides
from loscar._sync.round_reporter import RoundReporter, SessionHooks
from loscar._sync.status import WorkerStatus
from loscar._sync.thread_mailbox import MailboxVersions, wait_for_change
from loscar._sync.training_stats import TrainingStats, describe_device
from loscar._torch.flat_model import FlatModel
from loscar_core.errors import ConfigError, RunFinishedError
from loscar_core.methods import Method
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.messages import LeaveReason
from loscar_core.protocol.model_layout import Shard
from loscar_core.protocol.term_history import Position
from loscar_core.worker.sync_schedule import TrainingAction
from loscar_proto.rpc.address import parse_servers
from loscar_proto.system.memory import release_freed_memory

JOIN_POLL_INTERVAL_S = 0.1
WELCOME_POLL_INTERVAL_S = 0.02

PER_SHARD_SETTINGS = frozenset(("seed", "shard", "rounds", "duration_s", "max_steps", "generation", "generation_round"))
"""Settings that may differ between the servers of a run. Each server makes its own selections, and only the primary
ends the run."""


class ShardedSync:
    """Synchronizes the complete model by driving one `ModelSync` per shard. It neither blocks nor does I/O.

    Properties without a docstring are documented in `Session`, which exposes them.

    Args:
        flat_model: The complete model.
        shards: For each shard in order, its part of the model and its communicator.
        overrides: The worker's own settings for the sync schedule.
        stats: The worker's counters and timers.
        hooks: The user's callbacks.

    Attributes:
        primary: The `ModelSync` of shard 0.
        finished: Whether the run has ended on all shards and the model has its final values.
        stop_requested: Whether this worker has asked to end the run because it reached `max_steps`.
    """

    def __init__(
        self,
        flat_model: FlatModel,
        shards: Sequence[tuple[FlatModel, Communicator]],
        overrides: SyncScheduleOverrides,
        stats: TrainingStats,
        hooks: SessionHooks,
    ) -> None:
        self.model_syncs: list[ModelSync] = []
        for index, (shard_model, communicator) in enumerate(shards):
            communicator.primary = shards[0][1]
            reporter = RoundReporter(stats, hooks, index, reports_waits=index == 0)
            self.model_syncs.append(ModelSync(shard_model, communicator, stats, reporter))
        self.primary, *self._secondaries = self.model_syncs
        self.flat_model = flat_model
        self.stats = stats
        self.finished = False
        self.joined_at_start = True
        self.stop_requested = False
        self._overrides = overrides

    def start_training(self) -> None:
        """Start the timers and sync schedules. Raises ConfigError if the worker's settings do not fit the run."""
        communicator = self.primary.communicator
        self.stats.start_training(lambda: communicator.status)
        self.joined_at_start = self.position.round == 0
        for sync in self.model_syncs:
            sync.start_training(self._overrides)

    def record_step(self) -> None:
        """Count an optimizer step, and ask the server to end the run once `max_steps` is reached."""
        stats = self.stats
        stats.steps += 1
        for sync in self.model_syncs:
            sync.record_step()
        config = self.primary.communicator.status.config
        max_steps = None if config is None else config.max_steps
        if max_steps is not None and stats.steps >= max_steps and not self.stop_requested:
            self.stop_requested = True
            self.primary.communicator.stop_run(f"{self.name} has taken {stats.steps} steps")

    def report_loss(self, loss: Tensor | float) -> None:
        self.stats.losses.add(loss)

    def record_wait(self, waited_s: float) -> None:
        self.stats.record_wait(waited_s)

    def advance(self) -> tuple[TrainingAction, MailboxVersions]:
        """Merge received updates and copy out parameters for open rounds, as far as is due before the next step.

        Returns:
            An action, and each shard's queue from the I/O thread with its change counter. The action is TRAIN if the
                next step may be taken or the run has finished. It is WAIT if the caller must first wait until a
                queue changes.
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
            sync.communicator.stop_run("the run is over at shard 0")
        if unfinished:
            return TrainingAction.WAIT, versions
        for sync in self.model_syncs:
            sync.load_final_model()
        self.stats.end_training()
        self.finished = True
        return TrainingAction.TRAIN, versions

    def disable_merge_time_budget(self) -> None:
        """Complete every merge at once instead of spreading it over several steps."""
        for sync in self.model_syncs:
            sync.time_slicer.enabled = False

    def start_drain(self, *, leave_when_drained: bool) -> None:
        """Stop training, and send the local training that has not been averaged yet over the following rounds.

        Args:
            leave_when_drained: Whether the worker leaves afterward. With several shards it takes part in all rounds
                until then anyway, because a shard that is drained first would otherwise wait for it.
        """
        for sync in self.model_syncs:
            sync.start_drain(leave_when_drained=leave_when_drained and not self._secondaries)

    @property
    def drained(self) -> bool:
        """Whether the worker has stopped and rounds have averaged all of its training, or the run has finished."""
        return all(sync.drained for sync in self.model_syncs)

    @property
    def is_fully_merged(self) -> bool:
        """Whether the model includes every update that has arrived."""
        return all(sync.is_fully_merged for sync in self.model_syncs)

    def final_model(self) -> tuple[Floats, Floats] | None:
        """Return the final global parameters and buffers, which must not be changed, or None if there are none."""
        run_ends = [sync.run_end for sync in self.model_syncs]
        vectors = [run_end.vector for run_end in run_ends if run_end is not None and run_end.vector is not None]
        buffers = None if run_ends[0] is None else run_ends[0].buffers
        if len(vectors) < len(run_ends) or buffers is None:
            return None
        return _concatenate(vectors), buffers

    def restore_final_model(self, *, keep_parameters: bool) -> bool:
        """Load the final global model again, if the run ended with one, and return whether that changed the model."""
        final = self.final_model()
        if final is None:
            return False
        vector, buffers = final
        return self.flat_model.restore(None if keep_parameters else vector, buffers)

    def free_final_model(self) -> None:
        """Free the host copy of the final global model. Call this only after the connections have closed."""
        for sync in self.model_syncs:
            sync.free_final_model()

    def copy_local_values(self) -> Floats:
        return read_model_values(self.flat_model)

    @property
    def status(self) -> WorkerStatus:
        """The latest protocol state for the primary server."""
        return self.primary.communicator.status

    @property
    def name(self) -> str:
        return self.status.name

    @property
    def slot(self) -> int:
        return self.status.slot

    @property
    def run_id(self) -> str:
        return self.status.run_id.hex()

    @property
    def run_name(self) -> str:
        config = self.status.config
        return "" if config is None else config.name or self.run_id

    @property
    def end_marker(self) -> str:
        status = self.status
        return self.run_id if status.config is None else status.config.end_marker(status.run_id).hex()

    @property
    def method(self) -> Method:
        return self.primary.communicator.method

    @property
    def round(self) -> int:
        return self.primary.round

    @property
    def position(self) -> Position:
        return self.status.position

    @property
    def started(self) -> bool:
        return self.stats.started

    @property
    def draining(self) -> bool:
        return self.stats.draining

    @property
    def in_final_round(self) -> bool:
        return any(sync.in_final_round for sync in self.model_syncs)

    @property
    def steps(self) -> int:
        return self.stats.steps

    @property
    def loss(self) -> float | None:
        return self.stats.losses.mean

    @property
    def elapsed_s(self) -> float:
        return self.stats.elapsed_s

    @property
    def progress(self) -> float | None:
        return self.stats.progress

    @property
    def idle_s(self) -> float:
        return self.stats.idle_s

    @property
    def idle_fraction(self) -> float:
        return self.stats.idle_fraction

    @property
    def overhead_s(self) -> float:
        return self.stats.overhead_s

    @property
    def bytes_up(self) -> int:
        return sum(sync.communicator.status.traffic.bytes_up for sync in self.model_syncs)

    @property
    def bytes_down(self) -> int:
        return sum(sync.communicator.status.traffic.bytes_down for sync in self.model_syncs)

    @property
    def contributions(self) -> dict[str, int]:
        counters = [sync.communicator.status.traffic for sync in self.model_syncs]
        sent = sum(traffic.sent for traffic in counters)
        included = sum(traffic.included for traffic in counters)
        deferred = sum(traffic.deferred for traffic in counters)
        return {"sent": sent, "included": included, "deferred": deferred, "outstanding": sent - included - deferred}


class ShardedClient(ShardedSync):
    """A `ShardedSync` with a network connection to the server of each shard.

    Args:
        flat_model: The complete model.
        request: The worker's identity.
        servers: For each shard in order, the addresses and credentials of its server.
        overrides: The worker's own settings for the sync schedule.
        hooks: The user's callbacks.

    Attributes:
        primary_runner: Runs the connection to the server of shard 0.
    """

    def __init__(
        self,
        flat_model: FlatModel,
        request: JoinRequest,
        servers: Sequence[ConnectionOptions],
        overrides: SyncScheduleOverrides,
        hooks: SessionHooks,
    ) -> None:
        condition = threading.Condition()
        stats = TrainingStats(time.perf_counter, describe_device(flat_model.storages[0].device))
        self._runners: list[ConnectionRunner] = []
        shards = []
        for index, options in enumerate(servers):
            shard = Shard(index, len(servers))
            shard_model = flat_model.shard_view(shard)
            runner = ConnectionRunner(
                request,
                shard,
                shard_model,
                options,
                partial(stats.make_report, is_primary=index == 0),
                condition,
                hooks.observer,
                withhold_ready=len(servers) > 1,  # No server may wait for this worker until all have accepted it.
            )
            self._runners.append(runner)
            shards.append((shard_model, runner.communicator))
        super().__init__(flat_model, shards, overrides, stats, hooks)
        self.primary_runner = self._runners[0]

    def connect(self, on_poll: Callable[[], None]) -> None:
        """Connect to all servers, receive the initial model, and block until the run has started.

        Args:
            on_poll: Called periodically while waiting.

        Raises:
            RunFinishedError: If the worker did not ask for a specific run, and the run had already finished.
            ConfigError: If the servers' settings contradict each other or the worker's settings.
        """
        mailboxes = [sync.mailbox for sync in self.model_syncs]

        def wait_until(is_done: Callable[[], bool], poll_interval_s: float = JOIN_POLL_INTERVAL_S) -> None:
            while True:
                versions = [(mailbox, mailbox.version) for mailbox in mailboxes]  # Read first, to miss no change.
                for mailbox in mailboxes:
                    mailbox.raise_if_failed()
                if is_done():
                    return
                wait_for_change(versions, poll_interval_s)
                on_poll()

        is_resumed = self.status.config is not None
        accepts_any_run = not self.status.run_id
        self.primary_runner.start()
        for runner in self._runners[1:]:
            wait_until(lambda: self.status.welcome is not None, WELCOME_POLL_INTERVAL_S)
            runner.start(same_member_as=self.status)
        if not is_resumed:
            wait_until(lambda: all(mailbox.initialized for mailbox in mailboxes))
        release_freed_memory()
        for sync in self.model_syncs:
            sync.communicator.send_ready_message()
        wait_until(lambda: all(box.pending_round is not None or box.run_end is not None for box in mailboxes))
        if accepts_any_run:
            self._raise_if_already_finished()
        for sync in self._secondaries:
            check_shard_configs_match(self.status.config, sync.communicator.status.config)
        self.start_training()

    def _raise_if_already_finished(self) -> None:
        """Raise RunFinishedError if the run has ended and its clock has not advanced since this worker was accepted."""
        if self.primary.mailbox.run_end is None:
            return
        status = self.status
        if status.welcome is not None and status.elapsed_s <= status.welcome.elapsed_s:
            raise RunFinishedError(
                f"run {self.run_name} has finished after {status.position.round} rounds; "
                "its server only serves the final model"
            )

    def disconnect(self, reason: LeaveReason, detail: str) -> None:
        """Leave the servers of all shards. Shard 0, whose server decides when the run ends, is left last."""
        for runner in reversed(self._runners):
            # `Session.step` has already reported a failure of the I/O side. Closing must not hide that error.
            with contextlib.suppress(Exception):
                runner.close(reason, detail)

    def set_address(self, servers: str) -> None:
        for runner, address in zip(self._runners, parse_servers(servers), strict=True):
            runner.connection.address = address

    def report_batch_fingerprint(self, fingerprint: int) -> None:
        """Send the 64-bit fingerprint of the worker's first batches to the server, which compares it with others."""
        self.stats.batch_fingerprint = fingerprint
        self.primary_runner.send_heartbeat()

    def copy_global_model(self) -> tuple[Floats, Floats]:
        """Return copies of the global model's parameters and buffers, as flat float32 arrays."""
        parameters, buffers = zip(*(runner.copy_global_model() for runner in self._runners), strict=True)
        return _concatenate(parameters), _concatenate(buffers)

    def state_dict(self) -> dict[str, Any]:
        """Merge all waiting updates, and return the protocol state of all shards together with the local model."""
        model = self.flat_model
        model.synchronize_devices()
        shards = []
        for sync, runner in zip(self.model_syncs, self._runners, strict=True):
            arrays = None
            while arrays is None:  # Retry if an update arrived between the merge and the export.
                arrays = runner.export_state(sync.merge_pending())
            shards.append({name: torch.from_numpy(array) for name, array in arrays.items()})
        model.constraints.apply()
        return {
            "shards": shards,
            "local_parameters": torch.from_numpy(model.read_parameters()),
            "local_buffers": torch.from_numpy(model.read_buffers()),
            "frozen": [list(spec.fingerprint) for spec in model.fingerprint_frozen_tensors()],
            "steps": self.steps,
        }

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Restore a result of `state_dict`. Call this before `connect`."""
        shards = state_dict["shards"]
        if len(shards) != len(self._runners):
            raise ConfigError(f"state_dict was saved with {len(shards)} shards, but the run has {len(self._runners)}")
        self.stats.steps = state_dict["steps"]
        global_buffers = []
        for runner, tensors in zip(self._runners, shards, strict=True):
            arrays = {name: tensor.numpy() for name, tensor in tensors.items()}
            global_buffers.append(runner.import_state(arrays, state_dict["frozen"], self.steps))
        self.flat_model.load_parameters(state_dict["local_parameters"].numpy())
        self.flat_model.load_buffers(state_dict["local_buffers"].numpy(), global_values=global_buffers[0])

    @property
    def reconnects(self) -> int:
        return sum(runner.connection.reconnects for runner in self._runners)

    @property
    def connected(self) -> bool:
        return all(runner.connection.connected for runner in self._runners)

    @property
    def rtt_s(self) -> float | None:
        measured = [runner.connection.rtt_s for runner in self._runners]
        return max((rtt_s for rtt_s in measured if rtt_s is not None), default=None)


def read_model_values(flat_model: FlatModel) -> Floats:
    """Return the model's parameters followed by its buffers, as a new flat float32 array."""
    return np.concatenate([flat_model.read_parameters(), flat_model.read_buffers()])


def _concatenate(arrays: Sequence[Floats]) -> Floats:
    """Concatenate the arrays of all shards, without copying if there is only one."""
    return arrays[0] if len(arrays) == 1 else np.concatenate(arrays)


def check_shard_configs_match(primary: RunConfig | None, other: RunConfig | None) -> None:
    """Raise ConfigError if the servers of two shards differ in a setting that must be equal."""
    assert primary is not None
    assert other is not None
    for field in fields(RunConfig):
        expected = getattr(primary, field.name)
        actual = getattr(other, field.name)
        if field.name not in PER_SHARD_SETTINGS and expected != actual:
            name = field.name.removesuffix("_s").replace("_", " ")
            raise ConfigError(
                f"the servers of shards {primary.shard} and {other.shard} have different settings: "
                f"{name} is {expected} and {actual}"
            )
