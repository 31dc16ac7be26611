"""`loscar evaluate`: tests a saved model on the task's test data."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from pathlib import Path
from typing import Any

from loscar_cli import options
from loscar_cli.extras import require_torch
from loscar_cli.strict_json import print_json
from loscar_core.errors import ConfigError


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument("model", type=Path, help="a run folder or a model.safetensors")
    parser.add_argument("--task", help="needed outside a run folder")
    parser.add_argument("--data-dir", metavar="DIR", type=Path, help="its data")
    parser.add_argument("--sharpness", action="store_true", help="how wide the valley is (runs with --keep-models)")
    parser.add_argument("--surface", metavar="FILE", type=Path, help="draw the loss around the average (the same runs)")
    options.add_json(parser)


def run(args: Namespace) -> int:
    from loscar_cli.run_dir.reader import RUN_DIR_HINT, load_options
    from loscar_cli.run_dir.saved_model import evaluate_model
    from loscar_cli.run_dir.summary import format_test_result
    from loscar_core.errors import DataMissingError

    require_torch()
    path, task, data_dir = args.model, args.task, args.data_dir
    if not path.exists():
        raise DataMissingError(f"there is no model at {path}").with_hint(RUN_DIR_HINT)
    if path.is_dir():
        saved = load_options(path)
        task = task or saved.get("task")
        data_dir = data_dir or (Path(saved["data_dir"]) if "data_dir" in saved else None)
        path = path / "model.safetensors"
    if task is None:
        raise ConfigError("--task is needed to evaluate a model file that is not in a run folder")
    result: dict[str, Any] = dict(evaluate_model(path, task, data_dir))
    if args.sharpness or args.surface is not None:
        result |= _valley(args, path, task, data_dir)
    if args.json:
        print_json(result)
    else:
        print(format_test_result(result))
        if args.sharpness:
            width = result["mean_valley"]
            print(
                f"training loss {result['training_loss']:.4g}; mean valley "
                + (f"{width:.4g}, sharpness {1 / width:.4g}" if width else "not found: the loss never doubles")
            )
    return 0


def _valley(args: Namespace, path: Path, task: str, data_dir: Path | None) -> dict[str, Any]:
    """What is asked about the surroundings of a run's average."""
    from loscar.tasks import load_task
    from loscar_lab.sharpness import Landscape, draw, figures

    if not args.model.is_dir():
        raise ConfigError("--sharpness and --surface need a run folder: the workers' own models are in it")
    models = sorted((path.parent / "workers").glob("*.safetensors"))
    landscape = Landscape.load(load_task(task, data_dir), path, models)
    if args.surface is not None:
        try:
            draw(landscape.surface(0, 1), args.surface)
        except (OSError, ValueError) as error:
            raise ConfigError(f"--surface {args.surface} cannot be written: {error}") from None
    return figures(landscape.valley()) if args.sharpness else {}
