"""One start of a training command, and what its processes report."""

from __future__ import annotations

import signal
import subprocess
import time
from dataclasses import dataclass, field, replace
from pathlib import Path

import psutil

from loscar_cli.launch.failure_cause import append_cause, explain_signal, read_log_end
from loscar_core.errors import WorkerFailedError
from loscar_core.project.script_report import FailureRecord, Report, find_failure, read_reports
from loscar_core.system.processes import end_shells, forward_signal, is_running, to_exit_status

SIGNAL_STATUS_BASE = 128

TIME_RESOLUTION_S = 2.0
"""Two changes of a directory within this time may leave it with the same modification time."""


@dataclass
class WorkerProcess:
    """A worker's command. `log_file` is None if its output goes to the terminal."""

    name: str
    process: subprocess.Popen[bytes]
    report_dir: Path
    log_file: Path | None
    _programs: list[psutil.Process] = field(default_factory=list)  # Of a shell that a signal has ended.
    _signal: signal.Signals | None = None
    _reports: list[Report] = field(default_factory=list)
    _reports_time_s: float = 0.0

    @property
    def reports(self) -> list[Report]:
        """The reports of its processes. A sweep leaves many, so they are read only after a change."""
        changed_s = self.report_dir.stat().st_mtime if self.report_dir.exists() else 0.0
        if changed_s + TIME_RESOLUTION_S >= self._reports_time_s:
            self._reports_time_s, self._reports = time.time(), read_reports(self.report_dir)
        return self._reports

    def has_exited(self) -> bool:
        return self.process.poll() is not None and not any(map(is_running, self._programs))

    def has_joined(self) -> bool:
        return any(report.joined_ns for report in self.reports)

    def is_joining(self) -> bool:
        return any(report.is_joining for report in self.reports)

    def stop(self, number: signal.Signals) -> None:
        """Pass on a signal that asks the command to leave the run, and to begin no further training."""
        is_first, self._signal = self._signal is None, self._signal or number

        def has_received() -> bool:
            return is_first and any(report.is_interrupted for report in read_reports(self.report_dir))

        if is_first and self.process.poll() is None:
            self._programs = end_shells(self.process.pid, {report.pid for report in self.reports})
        for program in self._programs:
            forward_signal(program, number, has_received)
        if not self._programs:
            forward_signal(self.process, number, has_received)

    def _read_error(self) -> FailureRecord | None:
        """Return the error of LOSCAR that has ended the command, or None if the exit status is the command's own."""
        return find_failure(read_reports(self.report_dir)) if self.process.returncode in (0, 1) else None

    def read_exit_status(self) -> int:
        if self._programs and self._signal is not None:
            return SIGNAL_STATUS_BASE + self._signal
        error = self._read_error()
        return to_exit_status(self.process.returncode if error is None else error.exit_code)

    def describe_failure(self) -> FailureRecord:
        """Return why the command has exited with a status other than 0."""
        status = self.read_exit_status()
        event = f"worker {self.name} exited with status {status}"
        if (error := self._read_error()) is not None:
            return replace(error, message=f"{event}: {error.message}")
        if status - SIGNAL_STATUS_BASE in signal.valid_signals():
            cause = explain_signal(status - SIGNAL_STATUS_BASE)
            return FailureRecord(status, f"{event}: {cause}" if cause else event)
        if self.log_file is None:
            return FailureRecord(WorkerFailedError.exit_code, event, lacks_cause=True)
        message = append_cause(event, read_log_end(self.log_file))
        return FailureRecord(WorkerFailedError.exit_code, message)
