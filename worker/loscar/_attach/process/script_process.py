"""Makes a script's process a worker of the run that `loscar launch`, `loscar join` or `loscar run` has chosen for it.

The process is inside an `attach` block from its import of torch to its exit, so it joins at its first optimizer step.
If the script calls `loscar.join` or `loscar.attach` before that, its own call joins instead. In all three cases, the
join passes through `ScriptProcess`. Each further training gets a new block, and joins a run of its own.
"""

from __future__ import annotations

import _thread
import json
import logging
import math
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from enum import Enum, auto
from pathlib import Path
from types import FrameType, TracebackType
from typing import Any

import torch

from loscar._attach.attach import AttachContext, attached_blocks, log_join
from loscar._attach.main_worker import is_main_worker, record_role
from loscar._attach.process.departure import Departure
from loscar._attach.process.final_model import FinalModelWriter
from loscar._attach.process.further_trainings import TrainingDetector
from loscar._attach.trainers.trackers import mute_future_trackers
from loscar._hooks.heap import hide_existing_objects
from loscar._hooks.patches import Patches
from loscar._hooks.process_exit import EXCEPTHOOK, ExitWatcher, call_before_threads_end
from loscar._join import intercept_joins, internal_join_options
from loscar._sync.group import Group
from loscar._sync.leader import Leader
from loscar._sync.worker import Worker
from loscar._torch.weight_files import watch_weight_files
from loscar.client.early_link import EarlyLink
from loscar.network_options import NetworkOptions
from loscar.session import Session
from loscar_core.errors import ConfigError, IncompleteRunError, LoscarError, ServerLostError, SessionFailedError
from loscar_core.project import file_watcher
from loscar_core.project.earlier_files import reach_boundary
from loscar_core.project.script_report import (
    ATTACH_ENV_VAR,
    PARENT_LOCK_FILE,
    FailureRecord,
    Orders,
    Report,
)
from loscar_core.project.training_identity import choose_training, compute_key, count_trainings, list_arguments
from loscar_core.project.trainings import find_training_dir, name_training
from loscar_core.protocol.messages import LeaveReason
from loscar_core.system.critical_section import is_in_critical_section
from loscar_core.system.log_handler import KEY_FACT, JsonFormatter, TqdmLogHandler
from loscar_core.system.processes import terminate_when_unlocked

log = logging.getLogger("loscar.worker")

FURTHER_TRAINING = "the run belongs to an earlier training of this command"

MAX_SERVER_START_S = 1800.0
RUN_POLL_INTERVAL_S = 0.05
SIGNAL_RETRY_S = 0.01
MAX_UPDATE_WAIT_S = 5.0
"""A signal waits this long for the optimizers of a step. One of them may hang, or take no step this time."""

MAX_RANK_WAIT_S = 20.0
"""A signal waits this long for a step at which all ranks can act on it. After 30 s, torchrun kills them."""


class _Shutdown(Enum):
    """The kind of signal on which the process has acted last."""

    NONE = auto()
    INTERRUPTED = auto()
    TERMINATING = auto()


class ScriptProcess:
    """Applies the supervisor's settings to this process, and reports to the supervisor through files.

    It is created in whichever thread imports torch first, and waits there until the supervisor has reached the server.
    `ScriptWorkers` writes the settings to the environment variable `ATTACH_ENV_VAR`.
    """

    def __init__(self) -> None:
        self._settings = json.loads(os.environ[ATTACH_ENV_VAR])
        self._name: str = self._settings["options"]["name"]
        self._report_dir = Path(self._settings["report_dir"])
        self._report = Report()
        self._pid = os.getpid()  # Forked children inherit the handlers and must ignore them.
        self._stop_signal: int | None = None
        self._first_signal_s = math.inf
        self._shutdown = _Shutdown.NONE
        self._departure = Departure()
        self._joined_training = 0
        self._script_owns_session = False  # Whether the script has called `loscar.join`.
        self._rank_timer = threading.Timer(MAX_RANK_WAIT_S, _thread.interrupt_main)
        self._rank_timer.daemon = True
        self._step_patches = Patches()
        self._json_formatter = self._configure_log()
        watch_weight_files(Patches())
        self._training = count_trainings(self._report_dir)
        self._trains_alone = self._training > 1 and not Orders.read(self._report_dir).training
        if self._trains_alone:
            self._train_alone()
            return
        hide_existing_objects()
        self._wait_for_server()
        record_role(is_main=Orders.read(self._report_dir).may_be_main)
        if not is_main_worker():
            mute_future_trackers(Patches())

        self._step_patches.observe_steps(self)  # First, so that a signal finds the optimizer as the script has set it.
        self._outer_block = self._block = self._enter_block()  # The latter is the block that has the session.
        self._detector = TrainingDetector(self)
        intercept_joins(self._join, self._override)
        self._exit_watcher = ExitWatcher()
        self._previous_excepthook = sys.excepthook
        Patches().assign(EXCEPTHOOK, self._on_uncaught)
        call_before_threads_end(self._at_exit)  # Reconnecting needs a thread pool.

    def _enter_block(self) -> AttachContext:
        return AttachContext(None, exit_on_finish=False, options={"name": self._name}, spans_process=True).__enter__()

    def _train_alone(self) -> None:
        """Leave a further training of the command to itself, because a bare server has only one run."""
        self._block = AttachContext(None, exit_on_finish=False, options={})  # It is never entered.
        record_role(is_main=Orders.read(self._report_dir).may_be_main)
        self._step_patches.observe_steps(self)

        def refuse(*_: object) -> Session:
            raise ConfigError(FURTHER_TRAINING).with_hint("use `loscar launch`, which gives each training a run")

        intercept_joins(refuse, dict)

    def _configure_log(self) -> JsonFormatter | None:
        """Log as the supervisor does, and return the formatter if that is in JSON."""
        formatter = None
        if (context := self._settings["log_context"]) is not None:
            formatter = JsonFormatter()
            formatter.context = {**context, "role": "worker", "worker": self._name}
        handler = TqdmLogHandler()
        handler.detail_file = self._settings["detail_file"] and Path(self._settings["detail_file"])
        handler.setFormatter(formatter or logging.Formatter("%(asctime)s %(message)s", "%H:%M:%S"))
        package_log = logging.getLogger("loscar")
        package_log.addHandler(handler)
        package_log.propagate = False  # Otherwise a script that configures logging shows lines twice.
        package_log.setLevel(self._settings["log_level"].upper())
        # The supervisor prints the server's warnings, from the run's status.
        log.getChild("server").addFilter(lambda record: record.levelno < logging.WARNING)
        return formatter

    def _wait_for_server(self) -> None:
        deadline_s = time.monotonic() + MAX_SERVER_START_S
        while not Orders.read(self._report_dir).is_server_ready:
            if not self._report_dir.exists() or time.monotonic() > deadline_s:
                raise SystemExit("loscar: the process that started this script has no server")
            time.sleep(0.01)

    # --- Further trainings ----------------------------------------------------------------------------------

    def find_joined_block(self) -> AttachContext | None:
        """Return the block around the script if it has joined, and a further training would get a run of its own."""
        has_joined = self._block is self._outer_block and self._block.session is not None
        is_open = has_joined and not (self._script_owns_session or self._stop_signal or self._has_advanced)
        return self._block if is_open and Orders.read(self._report_dir).training else None

    @property
    def _has_advanced(self) -> bool:
        """Whether a further training has begun, and has not joined yet."""
        return self._training > self._joined_training

    def begin_next_training(self) -> None:
        """Leave the run with its final model, and observe the script until it joins the next one."""
        if self._block.stage.has_ended:  # The script may have changed the final model since.
            self._block.close()
        else:
            self._block.exit_block(None)
        self._advance()
        self._outer_block = self._enter_block()

    def _advance(self) -> None:
        self._training += 1
        self._departure = Departure()

    def _ask_for_run(self) -> None:
        """Choose the number of the training that is about to join, and report it. Raises ConfigError."""
        report, has_results = self._report, self._settings["startup"]["has_results"]
        if report.pid != os.getpid():  # The script trains in a fork of the process that has imported PyTorch.
            self._training = count_trainings(self._report_dir)
            # Its siblings have the same arguments, but none of them is a further attempt at its training.
            report = self._report = Report(arguments=[*list_arguments(), f"(process {os.getpid()})"])
        elif not report.arguments:
            report.arguments, report.key = list_arguments(), compute_key()
        try:
            self._training = choose_training(
                self._training, report.key, Orders.read(self._report_dir), is_main=has_results
            )
        finally:  # After a refusal, the command's next training has the next position.
            if self._training not in report.trainings:
                report.trainings.append(self._training)
                report.write(self._report_dir)
        if has_results and (watcher := file_watcher.watcher) is not None:
            with watcher.paused():
                reach_boundary(watcher.record, self._training)

    def _wait_for_run(self) -> Orders:
        """Wait until the server has the run of the current training. Raises ServerLostError."""
        while 0 < (orders := Orders.read(self._report_dir)).training < self._training:
            if orders.is_server_lost:
                raise ServerLostError(f"the main worker has not begun training {self._training} of this command")
            time.sleep(RUN_POLL_INTERVAL_S)
        return orders

    # --- Joining --------------------------------------------------------------------------------------------

    def _join(self, join: Callable[..., Session], arguments: dict[str, Any]) -> Session:
        """Perform a call of `loscar.join`. Raises ConfigError if this process is already training in the run."""
        earlier = self._block.session
        if earlier is not None and not earlier.closed:
            raise ConfigError(f"this script has already joined the run as worker {self._name}").with_hint(
                "call loscar.join or loscar.attach only once, and before the script's first optimizer step"
            )
        # An orphaned script would train on beside the one that the user starts next.
        terminate_when_unlocked(self._report_dir / PARENT_LOCK_FILE)
        arguments_with_options = self._override(arguments)
        self._report.is_joining = True
        self._report.write(self._report_dir)
        while Orders.read(self._report_dir).is_held:
            time.sleep(0.01)
        joining_blocks = (block for block in attached_blocks if block.is_joining)
        self._block = next(joining_blocks, self._outer_block)
        self._script_owns_session = not self._block.is_joining
        self._block.exit_on_finish |= self._settings["exit_on_finish"]
        if self._script_owns_session:
            self._outer_block.close()  # It must not join again at the first optimizer step.
        if arguments.get("name") not in (None, self._name):
            log.warning("this worker is named %s, not %s; use --name to change that", self._name, arguments["name"])
        if arguments["servers"] not in (None, os.environ.get("LOSCAR_JOIN")):
            log.warning("the script's address is ignored, because the `loscar` command that started it selects the run")
        with internal_join_options(
            trains_all_batches=self._script_owns_session, early_link=EarlyLink.read(self._report_dir)
        ):
            session = join(**arguments_with_options)
        if self._script_owns_session:
            self._adopt(session, arguments["model"])
        if not session.status.is_main_worker:
            # A copy on a slow GPU would keep the command running.
            self._block.orders_dir = self._report_dir
        self._joined_training = self._training
        self._detector.on_join(arguments.get("optimizer"), list(session._worker.flat_model.parameters))
        self._report_join(session)
        return session

    def _override(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Wait for the training's run, and return the arguments of `loscar.join` with the command line's options."""
        earlier = self._block.session
        has_left = earlier is not None and earlier.closed and earlier.finished
        if has_left and not self._has_advanced and Orders.read(self._report_dir).training:
            self._advance()  # The script has its own call of `join`, its own block, or its own callback.
        self._ask_for_run()
        orders = self._wait_for_run()

        given = {name: value for name, value in self._settings["options"].items() if value is not None}
        if orders.training > 1:  # With a name, even a run that has finished gives the script its model.
            given["run_name"] = name_training(given.get("run_name", orders.launch_name), self._training)
        given["metadata"] = {**(arguments.get("metadata") or {}), **given.get("metadata", {})}
        given["extra_buffers"] = sorted({*arguments.get("extra_buffers", ()), *given.get("extra_buffers", ())})
        given["network"] = replace(arguments.get("network") or NetworkOptions(), **self._settings["network"])
        return {**arguments, **given, "servers": None}

    def _adopt(self, session: Session, model: torch.nn.Module) -> None:
        """Look after a session that the script has opened, as the block would after its own."""
        self._block.session = session
        log_join(session, model)
        session._worker.exits_on_finish = self._block.exit_on_finish

    def _report_join(self, session: Session) -> None:
        if self._json_formatter is not None:
            self._json_formatter.context |= {"run": session.status.run_name, "run_id": session.status.run_id}
        if self._settings["gpus"] not in (None, os.environ.get("CUDA_VISIBLE_DEVICES")):
            log.warning(
                "the script sets CUDA_VISIBLE_DEVICES, so its copies share a GPU; remove that, or add --workers 1"
            )
        group = session._worker.group
        if (model_file := self._settings["final_model"]) is not None:
            path = model_file["path"] and Path(model_file["path"])
            if path and self._settings["startup"]["has_results"]:
                path = find_training_dir(path.parent, self._training) / path.name
            elif path and self._training > 1:
                path = path.with_stem(f"{path.stem}-{self._training}")
            writer = FinalModelWriter(path, Path(model_file["directory"]), self._report, self._report_dir)
            group.tell(Leader.keep_final_model, writer.write)  # It is saved on arrival, before a crash can lose it.
        self._report.joined_ns, self._report.is_main = time.monotonic_ns(), session.status.is_main_worker
        self._report.write(self._report_dir)

    def _report_failure(self, exit_code: int, message: str) -> None:
        self._report.failure, self._report.failed_ns = FailureRecord(exit_code, message), time.monotonic_ns()
        self._report.write(self._report_dir)

    # --- Leaving --------------------------------------------------------------------------------------------

    def _on_uncaught(self, cls: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
        if not isinstance(error, LoscarError):
            if isinstance(error, Exception) and self._block.lacks_trainer_results and not self._has_advanced:
                # The script went on only to reach its next training, and may have asked for the best checkpoint.
                log.warning("only the main worker runs the rest of the script, which has failed here with %r", error)
                sys.last_value = None
                raise SystemExit(0)
            self._block.stage.explain(error)
            self._previous_excepthook(cls, error, traceback)
            return
        self._report_failure(error.exit_code, str(error))
        if self._json_formatter is not None:
            details = {"hint": error.hint, "exit_code": error.exit_code}
            log.error("%s", error, extra=details, exc_info=error if _needs_traceback(error) else None)
        elif _needs_traceback(error):
            self._previous_excepthook(cls, error, traceback)
        else:  # The server's refusals have their advice in the message.
            hint = "" if error.hint == ConfigError.hint else f"\n  {error.hint}"
            print(f"loscar: {error}{hint}", file=sys.stderr)

    def _at_exit(self) -> None:
        if os.getpid() != self._pid:
            return
        self._departure.cancel()
        session, error = self._outer_block.session, self._exit_watcher.find_failure()
        if session is not None and not (session.finished or session.closed):
            # Scripts cast, move or merge their model to save it. Their training must still reach the final round.
            session._worker.flat_model.reclaim_parameters()
            if self._stop_signal:  # Lightning and many scripts catch the interrupt, and exit with another status.
                error = KeyboardInterrupt()

        # Once an optimizer has imported PyTorch's compiler, even an uncaught interrupt gives the status 1.
        if isinstance(error, KeyboardInterrupt):
            self._report_failure(128 + (self._stop_signal or signal.SIGINT), "the script was interrupted")
        try:
            if session is not None:
                signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl+C now ends any wait. Lightning has disabled it.
                self._outer_block.exit_block(error)
                if error is None:
                    self._require_final_model(session._worker)
        except LoscarError as exit_error:
            self._on_uncaught(type(exit_error), exit_error, exit_error.__traceback__)
            return
        if error is None and self._has_finished:
            self._report.has_succeeded = True
            self._report.write(self._report_dir)

    def _require_final_model(self, worker: Worker) -> None:
        """Raise IncompleteRunError if the script has succeeded, although its results cannot have the final model."""
        is_intended = self._script_owns_session or self._stop_signal or self._settings["final_model"] is None
        if not is_intended and worker.group.tell(Leader.lacks_final_model):
            raise IncompleteRunError(
                "the script has ended without the run's final model, so its files have only this machine's model"
            ).with_hint("take the results from the main worker, or use `loscar fetch` once the run has finished")

    @property
    def _has_finished(self) -> bool:
        return self._block.session is not None and self._block.session.finished

    def prepare_for_signal(self, number: int, frame: FrameType | None) -> bool:
        """Save the training that a terminating signal would lose. Return False if the signal must not act now."""
        session = self._block.session
        if session is None or os.getpid() != self._pid:
            return True
        if self._shutdown is _Shutdown.TERMINATING and number != signal.SIGINT:
            return False  # The supervisor forwards signals that the whole process group may have received.

        # Record the signal for the supervisor and for the training loop.
        if number == signal.SIGINT and self._stop_signal is None:
            self._report.is_interrupted = True
            self._report.write(self._report_dir)
        self._stop_signal = self._stop_signal or number
        if self._departure.postpones(self._block, number):
            return False
        self._block.is_interrupted = True

        self._first_signal_s = min(self._first_signal_s, time.monotonic())
        if self._waits_for_ranks(session._worker, number):
            return False

        # The signal may arrive in the middle of a change to the weights. It is then raised again a little later.
        would_tear_model = self._block.stage.is_updating and time.monotonic() < self._first_signal_s + MAX_UPDATE_WAIT_S
        if would_tear_model or is_in_critical_section(frame):
            threading.Timer(SIGNAL_RETRY_S, _thread.interrupt_main, [number]).start()
            return False

        self._departure.on_signal_acted()
        if number == signal.SIGINT:
            previous, self._shutdown = self._shutdown, _Shutdown.INTERRUPTED
            if self._script_owns_session and previous is _Shutdown.NONE:  # A second Ctrl+C ends the wait.
                self._block.send_remaining_progress()  # An `attach` block does that itself after the KeyboardInterrupt.
        else:
            self._shutdown = _Shutdown.TERMINATING
            self._block.send_remaining_progress()
            session.close(LeaveReason.RESTARTING)  # Otherwise the final round would wait for its last update.
        return True

    def _waits_for_ranks(self, worker: Worker, number: int) -> bool:
        """Return whether a signal is left to `_stop_ranks_together`, because only all ranks can send their training."""
        ranks = worker.group
        is_training = not (worker.finished or worker.closed or ranks.tell(lambda leader: leader.servers.stats.draining))
        if ranks.stops_together or not is_training:
            return False
        if ranks.received_signal is None:
            ranks.received_signal = number
            self._rank_timer.args = [number]
            self._rank_timer.start()
        return time.monotonic() < self._first_signal_s + MAX_RANK_WAIT_S

    def before_step(self, _: object) -> None:
        """Announce a further training, or let ranks act on a signal."""
        if self._trains_alone:
            self._step_patches.close()
            log.info("%s, so this machine runs this one alone", FURTHER_TRAINING, extra=KEY_FACT)
        elif self._block.worker is not None:
            continuation = self._block.stage.continuation
            if continuation is None or not continuation.patience_s:
                self._stop_ranks_together(self._block.worker.group)

    def after_step(self, _: object) -> None:
        """Act on a signal that has waited for this step."""
        self._departure.after_step(self._block.stage)
        worker, continuation = self._block.worker, self._block.stage.continuation
        if worker is None or worker.group.stops_together or continuation is None or not continuation.can_save:
            return
        if worker.group.view.is_leaving:  # The run stands still at this step, so the ranks must not begin the next.
            worker.group.ask("a pause", Leader.announce_signal)
        if worker.group.stop_signal is not None:
            continuation.save()
            self._stop_ranks_together(worker.group)

    def _stop_ranks_together(self, ranks: Group) -> None:
        """Act on the first rank's signal at an optimizer step, which all ranks reach in the same state."""
        if ranks.stop_signal is not None and not self._block.stage.is_updating:
            self._step_patches.close()
            self._rank_timer.cancel()
            ranks.stops_together = True
            # After any signal, torchrun exits with the status 1.
            self._report_failure(128 + ranks.stop_signal, "the script was interrupted")
            signal.raise_signal(ranks.stop_signal)


def _needs_traceback(error: LoscarError) -> bool:
    """Return whether the user asked for debug output, or the error is a bug whose cause only a traceback shows."""
    is_bug = error.exit_code in (LoscarError.exit_code, SessionFailedError.exit_code)
    return is_bug or log.isEnabledFor(logging.DEBUG)
