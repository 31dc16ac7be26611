"""Kills, pauses and disconnects the processes of a run at random, and audits the result."""

from __future__ import annotations

import sys
from argparse import ArgumentParser

import uvloop

from loscar_cli import log_format, options
from loscar_cli.strict_json import print_json
from loscar_core.errors import LoscarError
from loscar_core.protocol.config import RunConfig
from tests.harness.processes.chaos_run.options import ChaosOptions
from tests.harness.processes.chaos_run.verdict import execute, print_verdict

SETTINGS = ("density", "selection", "wire_dtype", "local_steps", "sync_interval", "overlap_steps", "split_work")
"""Fields of `RunConfig` that the command line can set. The others keep their defaults."""


def main() -> int:
    """Run the chaos test and return the exit code, which is 0 if the audit passed."""
    parser = ArgumentParser(prog=f"python -m {__package__}", description=__doc__)
    parser.add_argument("--log-level", default="info", choices=["debug", "info", "warning", "error"])
    options.add_dataclass_options(parser, ChaosOptions)
    options.add_json_option(parser)
    options.add_dataclass_options(parser.add_argument_group("the run"), RunConfig, *SETTINGS)
    args = parser.parse_args()
    log_format.configure(args.log_level, "text")
    try:
        config = RunConfig(**options.read_dataclass_options(RunConfig, args, *SETTINGS))
        verdict = uvloop.run(execute(ChaosOptions(**options.read_dataclass_options(ChaosOptions, args), config=config)))
    except LoscarError as error:
        log_format.report_error(error)
        return error.exit_code
    if args.json:
        print_json(verdict)
    else:
        print_verdict(verdict)
    return 0 if verdict["passed"] else 1


if __name__ == "__main__":
    sys.exit(main())
