"""`loscar loadtest`: measures a server under many synthetic workers."""

from __future__ import annotations

import math
import sys
from argparse import ArgumentParser, Namespace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from loscar_cli import options
from loscar_cli.commands import silence_grpc_log
from loscar_cli.strict_json import print_json
from loscar_core.errors import ConfigError

FEWER_ROUNDS = "50"
"""Of each test, where there are several."""


def add_arguments(parser: ArgumentParser) -> None:
    from loscar_lab.loadtest.options import LoadPlan

    text = "synthetic workers, all in this process; several numbers are tried one after the other"
    parser.add_argument("--workers", metavar="N[,N…]", default="16", help=text)
    text = "say up to which of the numbers 95 %% of the rounds take less than this"
    parser.add_argument("--limit", metavar="TIME", help=text)
    options.add_fields(parser, LoadPlan, exclude=("workers",))
    text = "write the results as loadtest.json here, and a picture where matplotlib is installed"
    parser.add_argument("--output", metavar="DIR", type=Path, help=text)
    options.add_json(parser)
    options.add_client_security(parser)


def run(args: Namespace) -> int:
    silence_grpc_log()
    import uvloop

    from loscar_lab.loadtest.options import LoadPlan
    from loscar_lab.loadtest.report import answer, lines_of, most_workers, run_load_tests
    from loscar_proto.system.memory import tune_malloc_for_training

    tune_malloc_for_training()  # as real workers do
    limit_s = math.inf if args.limit is None else options.parse_seconds("--limit", args.limit, positive=True)
    counts = args.workers.split(",")
    several = len(counts) > 1 or args.limit is not None
    if several and isinstance(args.rounds, options.Default):
        args.rounds = FEWER_ROUNDS
    measurable = find_spec("psutil") is not None
    args.no_reference |= several or not measurable
    values = [options.read_fields(LoadPlan, Namespace(**{**vars(args), "workers": text})) for text in counts]
    plans = [LoadPlan(**own) for own in sorted(values, key=lambda own: own["workers"])]
    if args.server is not None and len(plans) > 1:
        raise ConfigError("--server is for one number of --workers: each number needs a fresh server")
    if not measurable and args.server is None:
        print("without psutil there are no figures of the server's process: pip install 'loscar[lab]'", file=sys.stderr)
    if args.output is not None:
        _make(args.output)
    results = uvloop.run(run_load_tests(plans, options.read_client_security(args), limit_s))
    told: dict[str, Any] = results[0]
    if several:
        limit = {} if args.limit is None else {"limit_s": limit_s, "most_workers": most_workers(results, limit_s)}
        told = {**limit, "tests": results}
    if args.output is not None:
        _write(args.output, told, results, limit_s)
    if args.json:
        print_json(told)
    elif not several:
        print("\n".join(lines_of(results[0])))
    elif args.limit is not None:
        print(answer(results, plans[0].link, limit_s))
    return 0


def _make(folder: Path) -> None:
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"--output {folder} cannot be written: {error.strerror or error}") from None


def _write(folder: Path, told: dict[str, Any], results: list[dict[str, Any]], limit_s: float) -> None:
    """Write the results, and the picture if matplotlib is there."""
    from loscar_lab.report.plots import load_figure, save
    from loscar_proto.system.atomic_files import write_json

    write_json(folder / "loadtest.json", told)
    if find_spec("matplotlib") is None:
        print("there is no picture without matplotlib: pip install 'loscar[lab]'", file=sys.stderr)
    else:
        save(load_figure(results, limit_s), folder / "loadtest.png")
