"""Parses the `loscar` command line, runs the command, and converts errors to exit codes.

The commands are listed in `loscar_cli.commands`. They import heavy dependencies only when they run, so that
`loscar --help` is fast and does not need PyTorch.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import signal
import sys
from argparse import SUPPRESS, Action, ArgumentParser, Namespace
from collections.abc import Sequence
from contextlib import suppress
from importlib import import_module, metadata
from itertools import chain
from pathlib import Path
from typing import Any

from loscar_cli import log_format
from loscar_cli.commands import COMMAND_GROUPS, LAB_COMMANDS, UNIX_COMMANDS
from loscar_cli.environment import name_variables, reject_misspellings
from loscar_cli.help import CommandParser, MainParser
from loscar_cli.interrupts import exit_on_interrupt
from loscar_cli.stdio import best_effort_stream, discard_stdout, prepare_streams
from loscar_core import PROTOCOL_VERSION
from loscar_core.errors import ConfigError, LoscarError, ResourceError
from loscar_core.system import require_unix

log = logging.getLogger("loscar")

SHELLS = ("bash", "zsh", "fish")


class PrintCompletion(Action):
    """An argparse action that prints the completion script and exits.

    `const` is a function that builds the parser with the options of all commands. The parser that invokes this action
    contains the options of at most one command.
    """

    def __call__(
        self, parser: ArgumentParser, namespace: Namespace, values: Any, option_string: str | None = None
    ) -> None:
        import shtab

        parser = self.const()
        (commands,) = (action for action in parser._actions if isinstance(action, argparse._SubParsersAction))
        for action in chain.from_iterable(command._actions for command in commands.choices.values()):
            if action.type is Path:
                action.complete = shtab.DIRECTORY if action.metavar == "DIR" else shtab.FILE
        print(shtab.complete(parser, values))
        parser.exit(0)


def build_parser(command: str | None = None) -> ArgumentParser:
    """Build the argument parser. If `command` is given, only that command's options are added, which is faster."""
    parser = MainParser(prog="loscar", description="Train one PyTorch model on several machines over slow networks.")
    version = f"loscar {metadata.version('loscar')} (protocol {PROTOCOL_VERSION})"
    parser.add_argument("--version", action="version", version=version)
    text = "print a completion script for this shell and exit"
    parser.add_argument(
        "--print-completion", action=PrintCompletion, const=build_parser, choices=SHELLS, default=SUPPRESS, help=text
    )
    commands = parser.add_subparsers(prog="loscar", metavar="COMMAND", required=True, parser_class=CommandParser)
    for name, spec in chain.from_iterable(group.items() for group in COMMAND_GROUPS.values()):
        subparser = commands.add_parser(name, help=spec.summary, command=spec)
        if command in (None, name):
            module = import_module(f"{'loscar_lab' if name in LAB_COMMANDS else 'loscar_cli'}.commands.{name}")
            subparser.set_defaults(handler=module.run)
            levels = ["debug", "info", "warning", "error"]
            subparser.add_argument("--log-level", default="info", choices=levels, help="lowest level that is logged")
            subparser.add_argument("--exit-with-parent", action="store_true", help=SUPPRESS)
            module.add_arguments(subparser)
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code. `arguments` defaults to `sys.argv[1:]`."""
    prepare_streams()
    sys.stderr = best_effort_stream(sys.stderr)
    if os.getpid() == 1:
        # PID 1 of a container ignores signals that have no handler, and commands install their handlers only after
        # slow imports. Use os._exit, because an import may swallow SystemExit.
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    argv = list(sys.argv[1:] if arguments is None else arguments) or ["--help"]
    args = Namespace()
    try:
        with exit_on_interrupt():
            args = build_parser(argv[0]).parse_args(argv)
        default_format = log_format.default_format(runs_command=hasattr(args, "command"))
        log_format.configure(args.log_level, getattr(args, "log_format", "text") or default_format)
        if hasattr(args, "from_environment") and not args.exit_with_parent:
            reject_misspellings(vars(args))
        if argv[0] in UNIX_COMMANDS:
            require_unix(f"`loscar {argv[0]}`")
        if args.exit_with_parent:
            from loscar_cli.launch.processes import exit_with_parent

            exit_with_parent()
        status: int = args.handler(args)
        sys.stdout.flush()
        return status
    except LoscarError as error:
        if error.hint == ConfigError.hint:  # The error has no advice of its own.
            error.with_hint(f"correct this setting; `loscar {argv[0]} --help-all` describes the options")
        if isinstance(error, ConfigError):
            error.args = (name_variables(str(error), getattr(args, "from_environment", ())),)
        return _fail(error, args)
    except KeyboardInterrupt:
        return 130
    except MemoryError as error:  # NumPy's message has the size.
        failure = ResourceError(f"out of memory: {error}" if str(error) else "out of memory")
        return _fail(failure.with_hint("choose a smaller model or fewer workers, or raise the memory limit"), args)
    except BrokenPipeError:
        discard_stdout()
        return 141
    except OSError as error:
        log.debug("operating system error", exc_info=error)
        prefix = f"{error.filename}: " if error.filename else ""
        status = _fail(ResourceError(f"{prefix}{error.strerror or error}"), args)
        discard_stdout()
        return status


def _fail(error: LoscarError, args: Namespace) -> int:
    """Report the error that ends the command to the user and to a supervising process, and return its exit code."""
    log_format.report_error(error)
    if getattr(args, "exit_with_parent", False):
        with suppress(OSError):
            print(json.dumps({"error": str(error), "hint": error.hint}), flush=True)
    return error.exit_code
