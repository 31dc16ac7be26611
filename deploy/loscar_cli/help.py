"""Argument parsers with a short `--help`, a complete `--help-all`, and usage errors of one message and one hint."""

from __future__ import annotations

import argparse
import re
import sys
from argparse import Action, ArgumentParser, Namespace
from difflib import get_close_matches
from typing import Any, NoReturn

from loscar_cli.commands import COMMAND_GROUPS, Command
from loscar_cli.environment import name_variables, read_environment
from loscar_cli.options import to_arguments
from loscar_core.redaction import redact_command

_MIN_SIMILARITY = 0.75
_COMMON_GUESSES = {
    "--port": "--listen",
    "--host": "--listen",
    "--workers": "--min-workers",
    "--steps": "--max-steps",
    "--delay": "--link",
}
"""Maps option names that users know from other programs to the corresponding option."""
_COMMAND_GUESSES = {"worker": "join", "train": "launch", "start": "launch", "ls": "runs", "list": "runs", "ps": "runs"}

_MAIN_HELP = """\
{description}

usage: loscar COMMAND [OPTIONS]

  first machine:   loscar launch -- python train.py
  other machines:  loscar join loscar://... -- python train.py

{commands}

See also `loscar COMMAND --help`, --version and --print-completion SHELL.
"""


class DefaultsHelpFormatter(argparse.RawDescriptionHelpFormatter):
    """Appends each option's default to its help, and keeps the line breaks of examples."""

    def _get_help_string(self, action: Action) -> str | None:
        if action.default in (None, False, argparse.SUPPRESS) or not action.option_strings:
            return action.help
        return f"{action.help or ''} (default: {action.default})".strip()


class _Parser(ArgumentParser):
    """Reports a usage error like any other error, and removes join URLs from it because they contain a secret."""

    def error(self, message: str) -> NoReturn:
        message = re.sub(r"loscar://[^\s'\"]+", "JOIN_URL", message)
        self.exit(2, f"loscar: {message}\n  see `{self.prog} --help`\n")

    def _check_value(self, action: Action, value: Any) -> None:
        if action.choices is None or value in action.choices:
            return
        if action.option_strings:
            self.error(f"{action.option_strings[-1]} must be one of {', '.join(action.choices)}, got {value!r}")
        suggestions = get_close_matches(_COMMAND_GUESSES.get(value, value), list(action.choices), 1)
        self.error(f"unknown command {value!r}{_did_you_mean(suggestions)}")


class MainParser(_Parser):
    """Parser of `loscar` itself. Its help lists the commands in groups."""

    def format_help(self, formatter: object = None) -> str:
        lines = []
        for title, commands in COMMAND_GROUPS.items():
            lines.append(f"{title}:")
            lines += [f"  {name:<10} {command.summary}" for name, command in commands.items()]
        return _MAIN_HELP.format(description=self.description, commands="\n".join(lines))


class CommandParser(_Parser):
    """Parser of one command. `--help` shows the command's main options, and `--help-all` shows all of them."""

    def __init__(self, command: Command, **kwargs: Any) -> None:
        super().__init__(
            usage=f"%(prog)s {command.arguments}",
            description=f"{command.summary[0].upper()}{command.summary[1:]}.",
            epilog="\n  ".join(["example:", *command.examples]),
            formatter_class=lambda prog: DefaultsHelpFormatter(prog, max_help_position=26),
            allow_abbrev=False,
            add_help=False,
            **kwargs,
        )
        self.register("action", None, _Store)
        self._main_options = command.main_options
        self._reads_environment = command.reads_environment
        self._from_environment: dict[str, Any] = {}
        if command.reads_environment:
            self.epilog = f"Options can also be variables, such as LOSCAR_RUN_NAME for --run-name.\n\n{self.epilog}"
        self.add_argument("-h", "--help", action="help", help="show the main options")
        self.add_argument(
            "--help-all", action=_HelpAll, dest="help", nargs=0, default=argparse.SUPPRESS, help="show all options"
        )

    def format_help(self, formatter: object = None) -> str:
        positionals = [action for action in self._actions if not action.option_strings]
        options = [self._option_string_actions[flag] for flag in (*self._main_options, "--help-all")]
        formatter = self._get_formatter()
        formatter.add_usage(self.usage, [], [])
        formatter.add_text(self.description)
        formatter.start_section("options")
        formatter.add_arguments([*positionals, *options])
        formatter.end_section()
        formatter.add_text(self.epilog)
        return formatter.format_help()

    def error(self, message: str) -> NoReturn:
        super().error(name_variables(message, self._from_environment))

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Parse `args`, with defaults from the environment.

        In the result, `command` holds the words after `--`, and `from_environment` the options that variables set.
        """
        # Separate the training command from the options.
        positionals = {action.dest for action in self._actions if not action.option_strings}
        command = []
        if "command" in positionals and "--" in args:
            # argparse would assign some of these words to JOIN_URL, and some of its versions remove a second `--`.
            separator = args.index("--")
            command = args[separator + 1 :]
            args = args[:separator]

        # Turn variables into leading arguments, which those on the command line then override.
        if self._reads_environment:
            # The server of `launch` or `run` gets all of its options from that command, which reads no variables.
            self._from_environment = {} if "--exit-with-parent" in args else read_environment(self, args)
            self.set_defaults(from_environment=frozenset(self._from_environment))

        parsed, unknown = super().parse_known_args([*to_arguments(self._from_environment), *args], namespace)
        if "command" in positionals:
            if parsed.command and not command:
                self.error(f"put `--` before the training command, as in `{self.prog} ... -- python train.py`")
            unknown = [*parsed.command, *unknown]
            parsed.command = command

        # Explain the arguments that are left over.
        if "--" in unknown:
            self.error("only `launch` and `join` run a script. For emulated machines, see docs/compose.md")
        if unknown:
            options = [word.partition("=")[0] for word in unknown if word.startswith("-")]
            suggestions = [match for option in options for match in self._similar_options(option)]
            # Print only option names if there are any, because a value may be a token.
            shown = options or redact_command(unknown)
            self.error(f"unrecognized arguments: {' '.join(shown)}{_did_you_mean(suggestions)}")
        return parsed, unknown

    def _similar_options(self, option: str) -> list[str]:
        for guess in (f"{option}s", _COMMON_GUESSES.get(option, "")):
            if guess in self._option_string_actions:
                return [guess]
        return get_close_matches(option, self._option_string_actions, 1, _MIN_SIMILARITY)


class _Store(argparse._StoreAction):
    """Stores an option's value. A list such as `NAME[,…]` grows with each repetition, instead of losing its entries."""

    def __call__(
        self, parser: ArgumentParser, namespace: Namespace, values: Any, option_string: str | None = None
    ) -> None:
        earlier = getattr(namespace, self.dest, None)
        if earlier and str(self.metavar).endswith("[,…]"):
            values = [*earlier, *values] if isinstance(values, list) else f"{earlier},{values}"
        super().__call__(parser, namespace, values, option_string)


class _HelpAll(Action):
    """Prints argparse's standard help, which lists every option, and exits."""

    def __call__(
        self, parser: ArgumentParser, namespace: Namespace, values: Any, option_string: str | None = None
    ) -> None:
        parser._print_message(ArgumentParser.format_help(parser), sys.stdout)
        parser.exit(0)


def _did_you_mean(suggestions: list[str]) -> str:
    return f" (did you mean {', '.join(suggestions)}?)" if suggestions else ""
