"""Parses the `loscar` command line, runs the command, and converts errors to exit codes.

The commands are listed in `loscar_cli.commands`. They import heavy dependencies only when they run, so that
`loscar --help` is fast and does not need PyTorch.
"""

from __future__ import annotations

import argparse
import logging
import os
import re
import signal
import sys
from argparse import ArgumentParser
from collections.abc import Sequence
from difflib import get_close_matches
from importlib import import_module, metadata
from pathlib import Path
from typing import Any, NoReturn

from loscar_cli import log_format
from loscar_cli.commands import COMMANDS, LAB_COMMANDS
from loscar_cli.completion import PrintCompletion
from loscar_cli.interrupts import exit_on_interrupt
from loscar_cli.options import expand_config_file
from loscar_cli.stdio import best_effort_stream, discard_stdout, prepare_streams
from loscar_core.errors import LoscarError, ResourceError, all_errors

log = logging.getLogger("loscar")


class DefaultsHelpFormatter(argparse.HelpFormatter):
    """Appends each option's default to its help."""

    def _get_help_string(self, action: argparse.Action) -> str | None:
        if action.default in (None, False, argparse.SUPPRESS) or not action.option_strings:
            return action.help
        return f"{action.help or ''} (default: {action.default})".strip()


class RedactingParser(ArgumentParser):
    """An argument parser that removes join URLs from its error messages, because they contain a secret."""

    def error(self, message: str) -> NoReturn:
        super().error(re.sub(r"loscar://[^\s'\"]+", "JOIN_URL", message))


class CommandParser(RedactingParser):
    """Parser of a subcommand. Reports unknown arguments with the subcommand's usage and suggests similar options."""

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        parsed, unknown = super().parse_known_args(args, namespace)
        if unknown:
            options = [word.partition("=")[0] for word in unknown if word.startswith("-")]
            suggestions = [
                match for word in options for match in get_close_matches(word, self._option_string_actions, 1)
            ]
            hint = f" (did you mean {', '.join(suggestions)}?)" if suggestions else ""
            # Print only option names if there are any, because a value may be a token.
            self.error(f"unrecognized arguments: {' '.join(options or unknown)}{hint}")
        return parsed, unknown


def build_parser(command: str | None = None) -> ArgumentParser:
    """Build the argument parser. If `command` is given, only that command's options are added, which is faster."""
    parser = RedactingParser(
        prog="loscar",
        description="Train one model on many heterogeneous machines over slow, unreliable networks.",
        epilog=_exit_codes(),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action="version", version=_version())
    completion = "print a completion script for this shell and exit"
    parser.add_argument("--print-completion", action=PrintCompletion, const=build_parser, help=completion)
    commands = parser.add_subparsers(title="commands", metavar="COMMAND", required=True, parser_class=CommandParser)
    for name, summary in COMMANDS.items():
        description = summary[0].upper() + summary[1:] + "."
        subparser = commands.add_parser(
            name, help=summary, description=description, formatter_class=DefaultsHelpFormatter, allow_abbrev=False
        )
        if command in (None, name):
            module = import_module(f"{'loscar_lab' if name in LAB_COMMANDS else 'loscar_cli'}.commands.{name}")
            subparser.set_defaults(handler=module.run)
            subparser.add_argument("--log-level", default="info", choices=["debug", "info", "warning", "error"])
            subparser.add_argument("--config", metavar="FILE", type=Path, help="TOML file with default options")
            subparser.add_argument("--exit-with-parent", action="store_true", help=argparse.SUPPRESS)
            module.add_arguments(subparser)
    return parser


def _version() -> str:
    from loscar_core import PROTOCOL_VERSION

    return f"loscar {metadata.version('loscar')} (protocol {PROTOCOL_VERSION})"


def _exit_codes() -> str:
    codes = {0: "success", 2: "invalid command line"}
    for cls in all_errors():
        codes.setdefault(cls.exit_code, cls.summary)
    return "\n".join(["exit codes:", *(f"  {code:<4} {codes[code]}" for code in sorted(codes))])


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code. `arguments` defaults to `sys.argv[1:]`."""
    prepare_streams()
    sys.stderr = best_effort_stream(sys.stderr)
    if os.getpid() == 1:
        # PID 1 of a container ignores signals that have no handler, and commands install their handlers only after
        # slow imports. Use os._exit, because an import may swallow SystemExit.
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    try:
        with exit_on_interrupt():
            argv = expand_config_file(sys.argv[1:] if arguments is None else arguments)
            args = build_parser(argv[0] if argv else "").parse_args(argv)
        log_format.configure(args.log_level, getattr(args, "log_format", "text") or log_format.default_format())
        if args.exit_with_parent:
            from loscar_cli.launch.processes import exit_with_parent

            exit_with_parent()
        status: int = args.handler(args)
        sys.stdout.flush()
        return status
    except LoscarError as error:
        return _report(error)
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:
        discard_stdout()
        return 141
    except OSError as error:
        log.debug("operating system error", exc_info=error)
        discard_stdout()
        prefix = f"{error.filename}: " if error.filename else ""
        return _report(ResourceError(f"{prefix}{error.strerror or error}"))


def _report(error: LoscarError) -> int:
    log_format.report_error(error)
    return error.exit_code
