"""The command line: one entry point, `loscar`.

The commands are in `loscar_cli.commands`; they import what they need when they run, so that `loscar --help`
answers at once and needs no torch.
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
    """Repeats no ticket in its errors, since logs have them."""

    def error(self, message: str) -> NoReturn:
        super().error(re.sub(r"loscar://[^\s'\"]+", "TICKET", message))


class CommandParser(RedactingParser):
    """Reports what it does not know with its own usage; argparse leaves that to the parser above."""

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        found, unknown = super().parse_known_args(args, namespace)
        if unknown:
            options = [word.partition("=")[0] for word in unknown if word.startswith("-")]
            meant = [match for word in options for match in get_close_matches(word, self._option_string_actions, 1)]
            hint = f" (did you mean {', '.join(meant)}?)" if meant else ""
            # A value may be a token.
            self.error(f"unrecognized arguments: {' '.join(options or unknown)}{hint}")
        return found, unknown


def build_parser(command: str | None = None) -> ArgumentParser:
    """The parser of all commands. If `command` is given, only that one gets its options, which is faster."""
    parser = RedactingParser(
        prog="loscar",
        description="Train one model on many unequal machines that are joined by slow, unreliable links.",
        epilog=_exit_codes(),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action="version", version=_version())
    completion = "print a script for this shell and exit"
    parser.add_argument("--print-completion", action=PrintCompletion, const=build_parser, help=completion)
    commands = parser.add_subparsers(title="commands", metavar="COMMAND", required=True, parser_class=CommandParser)
    for name, text in COMMANDS.items():
        about = text[0].upper() + text[1:] + "."
        sub = commands.add_parser(
            name, help=text, description=about, formatter_class=DefaultsHelpFormatter, allow_abbrev=False
        )
        if command in (None, name):
            module = import_module(f"{'loscar_lab' if name in LAB_COMMANDS else 'loscar_cli'}.commands.{name}")
            sub.set_defaults(handler=module.run)
            sub.add_argument("--log-level", default="info", choices=["debug", "info", "warning", "error"])
            sub.add_argument("--config", metavar="FILE", type=Path, help="more options, as TOML; those given here win")
            sub.add_argument("--exit-with-parent", action="store_true", help=argparse.SUPPRESS)
            module.add_arguments(sub)
    return parser


def _version() -> str:
    from loscar_core import PROTOCOL_VERSION

    return f"loscar {metadata.version('loscar')} (protocol {PROTOCOL_VERSION})"


def _exit_codes() -> str:
    codes = {0: "done", 2: "the command line cannot be read"}
    for cls in all_errors():
        codes.setdefault(cls.exit_code, cls.summary)
    return "\n".join(["exit codes:", *(f"  {code:<4} {codes[code]}" for code in sorted(codes))])


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command; returns its exit code."""
    prepare_streams()
    sys.stderr = best_effort_stream(sys.stderr)
    if os.getpid() == 1:
        # Process 1 of a container ignores signals without a handler, and commands install theirs after slow imports.
        # Those may swallow an exception, such as SystemExit.
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    try:
        with exit_on_interrupt():
            given = expand_config_file(sys.argv[1:] if arguments is None else arguments)
            args = build_parser(given[0] if given else "").parse_args(given)
        log_format.configure(args.log_level, getattr(args, "log_format", "text") or log_format.default_format())
        if args.exit_with_parent:
            from loscar_cli.launch.processes import exit_with_parent

            exit_with_parent()
        status: int = args.handler(args)
        sys.stdout.flush()
        return status
    except LoscarError as error:
        return _say(error)
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:
        discard_stdout()
        return 141
    except OSError as error:
        log.debug("refused here", exc_info=error)
        discard_stdout()
        where = f"{error.filename}: " if error.filename else ""
        return _say(ResourceError(f"{where}{error.strerror or error}"))


def _say(error: LoscarError) -> int:
    log_format.report_error(error)
    return error.exit_code
