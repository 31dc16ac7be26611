"""Draws several runs in common charts, beside a table with their results and the arguments in which they differ."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any, NamedTuple

from loscar_cli.monitor.dashboard.assets import embed_assets, read_asset
from loscar_cli.monitor.dashboard.history import DownsampledSeries
from loscar_cli.monitor.run_state import find_run_state
from loscar_cli.monitor.status_text import NO_VALUE, format_field
from loscar_cli.options import to_arguments
from loscar_cli.run_dir.reader import load_options, read_statuses
from loscar_cli.run_dir.training_records import read_trainings
from loscar_core.server.status import RunStatus
from loscar_core.system.atomic_files import explain_write_error, write_atomic
from loscar_core.system.new_files import reserving_new_file
from loscar_core.units import format_estimate

DEFAULT_FILE = "comparison.html"

ADDRESS_OPTIONS = frozenset({"listen", "dashboard", "advertise", "run_name", "checkpoint_dir", "credentials_dir"})
"""Options in config.toml that differ between any two runs."""


class ComparedRun(NamedTuple):
    """A run, with the `arguments` of its launch and its script. An empty `state` follows from its last status."""

    name: str
    directory: Path
    arguments: Sequence[str]
    state: str = ""
    commit: str = ""

    @classmethod
    def read(cls, directory: Path) -> ComparedRun:
        """Describe a run from its directory alone. Raises ConfigError if that has no run."""
        options = {name: value for name, value in load_options(directory).items() if name not in ADDRESS_OPTIONS}
        script = [word for training in list(read_trainings(directory).values())[:1] for word in training.arguments]
        return cls(str(directory), directory, [*to_arguments(options), *script])


def name_arguments(arguments: Sequence[str]) -> dict[str, str]:
    """Return the values of a command line by the names of their options, or else by their positions.

    Example:
        >>> name_arguments(["train.py", "--lr", "-1e-3", "--fast", "--sizes", "1", "2", "seed=3"])
        {'argument 1': 'train.py', '--lr': '-1e-3', '--fast': 'given', '--sizes': '1 2', 'seed': '3'}
    """
    values: dict[str, list[str]] = {}
    option, position = None, 0
    for word in arguments:
        if match := re.fullmatch(r"(-*[A-Za-z_+][\w.+-]*)=(.*)", word, re.DOTALL):
            option = None
            values.setdefault(match[1], []).append(match[2])
        elif re.match(r"--?[A-Za-z_]", word):
            values.setdefault(option := word, [])
        elif option is not None:
            values[option].append(word)
        else:
            position += 1
            values[f"argument {position}"] = [word]
    return {name: " ".join(words) if words else "given" for name, words in values.items()}


def write_comparison(runs: Sequence[ComparedRun], page: Path | None, directory: Path) -> Path:
    """Write a comparison to `page` and return it. The default is in `directory`, or a new file here if that is missing.

    Raises:
        ConfigError: If a run's metrics are malformed.
        ResourceError: If the page cannot be written.
    """
    settings = [name_arguments(run.arguments) | {"commit": run.commit or NO_VALUE} for run in runs]
    names = dict.fromkeys(name for each in settings for name in each)
    differing = [name for name in names if len({each.get(name) for each in settings}) > 1]
    described = [_describe(run) for run in runs]
    for entry, each in zip(described, settings, strict=True):
        entry["cells"][1:1] = [each.get(name, NO_VALUE) for name in differing]
    headings = ["run", *differing, "state", "steps", "time", "training loss", "validation loss"]
    html = embed_assets(read_asset("comparison.html"), {"headings": headings, "runs": described})

    page = page or (directory / DEFAULT_FILE if directory.is_dir() else None)
    target = reserving_new_file(Path(DEFAULT_FILE)) if page is None else nullcontext(page)
    with explain_write_error(page or DEFAULT_FILE), target as path:
        write_atomic(path, html)
    return path


def _describe(run: ComparedRun) -> dict[str, Any]:
    """Return a run's row of the table, and its curves as points of [seconds, step, loss]."""
    statuses = [status for status in read_statuses(run.directory) if status.elapsed_s >= 0]
    losses, validation_losses = DownsampledSeries(), DownsampledSeries()
    previous = last = RunStatus()
    for last in statuses:
        if last.loss is not None:
            losses.add([last.duration_s, last.step, last.loss])
        if last.validation_loss not in (None, previous.validation_loss):
            validation_losses.add([last.duration_s, last.validation_step or last.step, last.validation_loss])
        previous = last
    results = [
        f"{last.step:,}",
        format_estimate(last.duration_s),
        *(format_field("loss", loss) for loss in (last.loss, last.validation_loss)),
    ]
    cells = [run.name, run.state or find_run_state(last, is_live=False).name, *results]
    return {"name": run.name, "cells": cells, "losses": losses.points, "validation_losses": validation_losses.points}
