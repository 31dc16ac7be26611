"""Saves the dashboard page of a recorded run as one self-contained HTML file.

The statuses in metrics.jsonl are replayed into the dashboard's history, which is embedded in the page together with the
style sheets and the scripts.
"""

from __future__ import annotations

from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import numpy as np

from loscar_cli.monitor.dashboard.assets import embed_assets, read_asset
from loscar_cli.monitor.dashboard.history import DownsampledSeries, StatusHistory
from loscar_cli.monitor.status_text import format_summary, format_title
from loscar_cli.run_dir.reader import load_options, read_hosts, read_loss_curve, read_statuses, read_summary
from loscar_cli.strict_json import dumps
from loscar_core.errors import ConfigError
from loscar_core.project.trainings import find_latest_training
from loscar_core.system.atomic_files import explain_write_error, write_atomic
from loscar_core.system.log_rotation import append_to_series
from loscar_proto.convert.status_json import to_json


def write_report(run_dir: Path, page: Path | None = None) -> Path:
    """Write the report of a finished or unfinished run to `page`, by default report.html in `run_dir`, and return it.

    Raises:
        DataMissingError: If `run_dir` is not a run directory.
        ConfigError: If one of its files is malformed, or the run has not started.
        ResourceError: If the page cannot be written.
    """
    page = page or run_dir / "report.html"
    html = embed_assets(read_asset("page.html"), _build_state(run_dir))
    with explain_write_error(page):
        write_atomic(page, html)
    return page


def add_final_host_states(launch_dir: Path) -> None:
    """Update a run's metrics, summary and report after its server has exited, because a host may have ended later."""
    run_dir = find_latest_training(launch_dir)
    statuses, hosts = read_statuses(run_dir), read_hosts(launch_dir)
    if not statuses or statuses[-1].hosts == hosts:
        return
    append_to_series(run_dir / "metrics.jsonl", to_json(replace(statuses[-1], hosts=hosts)) + "\n", "elapsed_s")
    if (summary := read_summary(run_dir)) is not None:
        write_atomic(run_dir / "summary.json", dumps(summary | {"hosts": list(map(asdict, hosts))}, indent=2) + "\n")
    if statuses[-1].elapsed_s >= 0:
        write_report(run_dir)


def _build_state(run_dir: Path) -> dict[str, Any]:
    """Return the dashboard's state at the end of the run, with the test results under the key "report"."""
    options = load_options(run_dir)
    statuses = [status for status in read_statuses(run_dir) if status.elapsed_s >= 0]
    if not statuses:
        raise ConfigError(f"{run_dir} has no metrics of a started run: there is nothing to report")
    state = StatusHistory(statuses).since(0, is_live=False)
    name = statuses[-1].run_name if statuses[-1].training > 1 else run_dir.resolve().name
    state["run"]["name"] = format_title(replace(statuses[-1], run_name=name, run_id=""))
    state["gain"] = f"{format_summary(statuses[-1], lists_shares=False)}\n{_describe_settings(statuses[-1].config)}"

    summary = read_summary(run_dir) or {}
    tiles = {}
    if summary.get("loss") is not None and summary.get("task") is not None:
        tiles["test loss"] = f"{summary['loss']:.4f}"
    if summary.get("accuracy") is not None:
        tiles["test accuracy"] = f"{summary['accuracy']:.1%}"
    test_losses = DownsampledSeries()
    times_s, steps = np.transpose([(status.elapsed_s, status.step) for status in statuses])
    for point in read_loss_curve(run_dir):
        step = np.interp(point.elapsed_s, times_s, steps)  # An evaluation records only its time.
        test_losses.add([point.elapsed_s, point.loss, round(step)])
    note = "saved report"
    if "churn" in options:
        note += " of a simulation"
    elif "step_time" in options:
        note += " of emulated machines, whose steps are padded with sleep"
    if statuses[-1].phase != "finished":
        note += "; the run had not finished"
    return {**state, "report": {"note": note, "tiles": tiles, "test_losses": test_losses.points}}


def _describe_settings(config: dict[str, Any]) -> str:
    settings = (f"--{name} {config.get(name)}" for name in ("method", "aggregation", "density"))
    return f"Settings: {' '.join(settings)}"
