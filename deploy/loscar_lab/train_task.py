"""A training script for the built-in tasks and for the user's own. It joins its run with `loscar.join`.

`loscar run` starts it once for each emulated machine, and `loscar join --task digits` is short for:

    loscar join -- python -m loscar_lab.train_task --task digits

As for any script, the command that starts it provides the run's address, handles signals and saves the final model.
"""

from __future__ import annotations

import json
import statistics
import time
from argparse import ArgumentParser
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

import torch

import loscar
from loscar.optim.mixvr import add_state_buffers
from loscar.simulation import merge_only_in_step
from loscar_cli.options import add_dataclass_options, read_dataclass_options
from loscar_cli.run_dir.writer import RunDirectory
from loscar_cli.worker_options import TASK_SCRIPT, TaskOptions
from loscar_core.errors import ConfigError, MissingStateError
from loscar_core.system.atomic_files import BestEffortWrites, write_json
from loscar_core.system.log_rotation import append_to_series
from loscar_lab.tasks import Task, load_task
from loscar_lab.tasks.partition import BatchIterator, partition
from loscar_lab.trainer import Trainer, choose_device

MAX_STEP_DURATIONS = 8192


def main(arguments: Sequence[str] | None = None) -> None:
    """Train the task that the command line names until the run finishes.

    Raises:
        LoscarError: If an option is invalid, the task cannot be loaded, or joining or training fails.
    """
    parser = ArgumentParser(prog=f"python -m {TASK_SCRIPT}", allow_abbrev=False)
    add_dataclass_options(parser, TaskOptions)
    options = TaskOptions(**read_dataclass_options(TaskOptions, parser.parse_args(arguments)))
    if options.threads is not None:
        torch.set_num_threads(options.threads)
    task = load_task(options.task, options.data_dir, options.download, options.batch_size, options.lr)
    # The partition is checked before this worker takes a slot in the run.
    partition(task.labels(), options.partition, options.num_partitions, 0, options.seed)
    if options.partition != "iid" and options.num_partitions is None:
        raise ConfigError(f"--partition {options.partition} needs --num-partitions, the number of workers")
    model = task.make_model(options.seed).to(choose_device(options.device))
    # The first optimizer imports PyTorch's compiler, which takes seconds. The run must not wait for that.
    task.make_optimizer(model)

    recorder = WorkerRecorder(options.output)
    with join_run(model, on_round=recorder.on_round) as session:
        trainer = make_trainer(options, task, model, session)
        try:
            while not session.finished:
                if (duration_s := train_step(options, trainer, session)) is not None:
                    recorder.step_durations_s.append(duration_s)
                recorder.write_rounds(session)
        finally:
            recorder.write_result(session)


def join_run(model: torch.nn.Module, servers: str | None = None, **arguments: Any) -> loscar.Session:
    """Call `loscar.join` with these arguments, and add MixVR's buffers to the model if the run needs them."""
    arguments |= {"tune_allocator": True, "process_group": None}
    with suppress(MissingStateError):  # Only the server knows whether the run's method is MixVR.
        return loscar.join(servers, model, **arguments)
    add_state_buffers(model)
    return loscar.join(servers, model, **arguments)


def make_trainer(options: TaskOptions, task: Task, model: torch.nn.Module, session: loscar.Session) -> Trainer:
    """Create the trainer for this worker's partition of the data. Raises ConfigError if its slot has no partition."""
    status = session.status
    indices = partition(task.labels(), options.partition, options.num_partitions, status.slot, options.seed)
    # A worker that takes over a slot later must not repeat the data order of the slot's first worker.
    incarnation = 0 if status.joined_at_start else int.from_bytes(bytes.fromhex(status.incarnation)[:4], "little")
    batches = BatchIterator(
        task.train, indices, task.batch_size, seed=options.seed, slot=status.slot, incarnation=incarnation
    )
    merge_only_in_step(session)  # The pause of --step-time must precede the merge.
    return Trainer(task, model.train(), status.method, batches)


def train_step(options: TaskOptions, trainer: Trainer, session: loscar.Session) -> float | None:
    """Take one step at the emulated machine's speed. Return its seconds, or None if the run has ended before it."""
    if trainer.mixvr is not None and not trainer.mixvr.synchronize(session):
        return None
    started_s = time.perf_counter()
    loss = trainer.step()
    compute_s = time.perf_counter() - started_s
    target_s = (options.step_time_s or compute_s) * options.slowdown
    if target_s > compute_s:
        time.sleep(target_s - compute_s)
    duration_s = time.perf_counter() - started_s
    session.step(loss=loss)
    return duration_s


class WorkerRecorder:
    """Writes a worker's rounds and final metrics into the run directory `output`, or nothing if that is None.

    Raises:
        ConfigError: If the directory contains a finished run or cannot be written.
    """

    def __init__(self, output: Path | None) -> None:
        self.step_durations_s: deque[float] = deque(maxlen=MAX_STEP_DURATIONS)
        self._run_dir = None if output is None else RunDirectory(output, resume=True)
        self._unwritten: list[loscar.RoundRecord] = []
        self._round_writes: BestEffortWrites | None = None

    def on_round(self, record: loscar.RoundRecord) -> None:
        """Keep a round for `write_rounds`. The first may be merged before the worker's name is known."""
        self._unwritten.append(record)

    def write_rounds(self, session: loscar.Session) -> None:
        records, self._unwritten = self._unwritten, []
        if self._run_dir is None or not records:
            return
        path = self._run_dir.worker_rounds(session.name)
        if self._round_writes is None:
            self._round_writes = BestEffortWrites(str(path))
            with self._round_writes:
                path.write_bytes(b"")  # Discard the records of an earlier process.
        with self._round_writes:
            for record in records:
                append_to_series(path, json.dumps(asdict(record)) + "\n", "merged_s")

    def write_result(self, session: loscar.Session) -> None:
        if self._run_dir is None:
            return
        status = session.status
        result = {
            "name": status.name,
            "slot": status.slot,
            "finished": status.finished,
            "steps": status.steps,
            "run_seconds": status.elapsed_s,
            "idle_seconds": status.idle_s,
            "idle_fraction": status.idle_fraction,
            "overhead_seconds": status.overhead_s,
            "step_seconds_median": statistics.median(self.step_durations_s or [0.0]),
            "bytes_up": status.bytes_up,
            "bytes_down": status.bytes_down,
            "contributions": status.contributions,
            "reconnects": status.reconnects,
        }
        path = self._run_dir.worker_result(status.name)
        with BestEffortWrites(str(path)):
            write_json(path, result)


if __name__ == "__main__":
    main()
