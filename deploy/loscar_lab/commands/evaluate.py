"""`loscar evaluate`: tests a saved model on the task's test data."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from pathlib import Path
from typing import Any

from loscar_cli import options
from loscar_cli.extras import require_torch
from loscar_cli.strict_json import print_json
from loscar_core.errors import ConfigError, DataMissingError


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("model", type=Path, help="a run directory or a model.safetensors file")
    parser.add_argument("--task", help="the model's task; required unless the model is a run directory")
    parser.add_argument("--data-dir", metavar="DIR", type=Path, help="directory of the task's data")
    text = "measure DPPF's Inverse Mean Valley (needs `simulate --keep-models`)"
    parser.add_argument("--sharpness", action="store_true", help=text)
    options.add_json_option(parser)


def run(args: Namespace) -> int:
    from loscar_cli.run_dir.reader import RUN_DIR_HINT, load_options
    from loscar_cli.run_dir.summary import format_test_result
    from loscar_lab.saved_model import evaluate_model

    require_torch()
    path, task, data_dir = args.model, args.task, args.data_dir
    if not path.exists():
        raise DataMissingError(f"there is no model at {path}").with_hint(RUN_DIR_HINT)
    if path.is_dir():
        saved_options = load_options(path)
        task = task or saved_options.get("task")
        data_dir = data_dir or saved_options.get("data_dir")
        path = path / "model.safetensors"
    if task is None:
        raise ConfigError("--task is required to evaluate a model file outside a run directory")
    result: dict[str, Any] = dict(evaluate_model(path, task, data_dir))
    text = format_test_result(result)
    if args.sharpness:
        result |= _measure_sharpness(args.model, task, data_dir)
        value = result["inverse_mean_valley"]
        valley = "not found: the loss never doubles" if value is None else f"{value:.4g} (lower is flatter)"
        text += f"\ntraining loss {result['training_loss']:.4g}; Inverse Mean Valley {valley}"
    if args.json:
        print_json(result)
    else:
        print(text)
    return 0


def _measure_sharpness(run_dir: Path, task_name: str, data_dir: Path | str | None) -> dict[str, Any]:
    from loscar_lab.saved_model import load_model
    from loscar_lab.sharpness import measure_sharpness
    from loscar_lab.tasks import load_task

    files = sorted(run_dir.glob("workers/*.safetensors"))
    if not files:
        raise ConfigError("--sharpness needs a run directory from `loscar simulate --keep-models`")
    task = load_task(task_name, data_dir)
    models = {file: task.make_model(0) for file in (run_dir / "model.safetensors", *files)}
    for file, model in models.items():
        load_model(file, model)
    global_model, *workers = models.values()
    return measure_sharpness(task, global_model, workers)
