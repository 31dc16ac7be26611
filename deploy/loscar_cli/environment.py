"""Reads the options of `loscar server` and `loscar join` from the environment.

The variable of an option is `LOSCAR_` and the option's name in upper case: `LOSCAR_MIN_WORKERS=2` means
`--min-workers 2`. An empty variable counts as unset, because Compose and Kubernetes cannot omit one.
"""

from __future__ import annotations

import argparse
import os
import re
from argparse import Action, ArgumentParser
from collections.abc import Collection, Sequence
from difflib import get_close_matches
from typing import Any

from loscar_core.errors import ConfigError

PREFIX = "LOSCAR_"
BOOLEANS = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(("false", "no", "off", "0"), False)

INTERNAL_OPTIONS = frozenset(
    {"help", "exit_with_parent", "failure_dir", "unattended", "muted", "training", "copied_workspace", "copy_dir"}
)

MIN_MISSPELLING_SIMILARITY = 0.85
"""The variables of other commands and of deployments are less similar than this to every option."""


def to_variable(name: str) -> str:
    """Return the variable of an option: "min_workers" becomes "LOSCAR_MIN_WORKERS"."""
    return PREFIX + name.upper()


def list_options(parser: ArgumentParser) -> dict[str, Action]:
    """Return the options of a command that a variable can set, by name."""
    actions = (action for action in parser._actions if action.option_strings)
    return {action.dest: action for action in actions if action.dest not in INTERNAL_OPTIONS}


def read_environment(parser: ArgumentParser, arguments: Sequence[str]) -> dict[str, Any]:
    """Return the options that variables set and `arguments` do not, in the form that `options.to_arguments` takes.

    Raises:
        ConfigError: If the variable of a flag is neither true nor false.
    """
    given = {word.partition("=")[0] for word in arguments}
    settings: dict[str, Any] = {}
    for name, action in list_options(parser).items():
        text = os.environ.get(to_variable(name))
        if not text or given.intersection(action.option_strings):
            continue
        if action.nargs != 0:
            settings[name] = text.split(",") if isinstance(action, argparse._AppendAction) else text
        elif text.lower() in BOOLEANS:
            settings[name] = BOOLEANS[text.lower()]
        else:
            raise ConfigError(f"{to_variable(name)} must be true or false, got {text!r}")
    return settings


def reject_misspellings(names: Collection[str]) -> None:
    """Raise ConfigError if a variable resembles one of the options `names` but sets none of them."""
    for variable, text in os.environ.items():
        name = variable.removeprefix(PREFIX).lower()
        if variable.startswith(PREFIX) and text and name not in names:
            for match in get_close_matches(name, set(names) - INTERNAL_OPTIONS, 1, MIN_MISSPELLING_SIMILARITY):
                raise ConfigError(f"{variable} sets no option (did you mean {to_variable(match)}?)").with_hint(
                    "correct its name, or unset it"
                )


def name_variables(message: str, names: Collection[str]) -> str:
    """Return an error message with the variables behind its options. `names` are the options that variables set."""
    mentioned = dict.fromkeys(flag.replace("-", "_") for flag in re.findall(r"--([a-z][a-z-]*)", message))
    variables = [to_variable(name) for name in mentioned if name in names]
    return f"{message} (set by {' and '.join(variables)})" if variables else message
