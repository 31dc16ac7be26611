"""Finds the environment variables that a project reads, and chooses those that the hosts get without `--env`.

Without a setting such as `MODEL=gpt2`, a host would train with the script's default. A leak cannot be undone, however,
so a variable is passed only if its name, its value and its use all suit a setting.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from loscar_core.redaction import PLACEHOLDER, redact_command
from loscar_core.system.files import read_user_text

_PYTHON_USE = re.compile(
    r"""(?:environ\[|environ\.(?:get|setdefault)\(|getenv\()\s*["'](?P<name>\w+)"""
    r"""(?P<choice>["']\s*(?:,\s*(?:default\s*=\s*)?|[)\]]\s*(?:or|[=!]=|in)\s*)(?!None|default|""|'')[\w"'(\[{])?"""
)
_SHELL_USE = re.compile(r"\$\{(?P<name>\w+):?[-=](?P<choice>[^}])?")
_YAML_USE = re.compile(r"\$\{(?:oc\.)?env:(?P<name>\w+)(?P<choice>,\s*(?!null)\w)?")
VARIABLE_USES = {".py": _PYTHON_USE, ".sh": _SHELL_USE, ".yaml": _YAML_USE, ".yml": _YAML_USE}
"""By file suffix. The group `choice` matches if the file has another value, as a default or in a comparison."""

OWN_VARIABLE = re.compile(
    r"(LOSCAR|CUDA|OMP|MKL|NCCL|SLURM|PBS|CONDA|MASTER|LC|XDG|SSH)_.*|(PYTHON|LD_LIBRARY_|)PATH|"
    r"(LOCAL_|NODE_)?(RANK|WORLD_SIZE)|HOME|USER|(USER|LOG|HOST)NAME|SHELL|LANG|PWD|TERM|TMPDIR|DISPLAY|PYTHON"
)
"""Variables for which each machine has its own value."""

HARDWARE_VARIABLE = re.compile(r"GPU|CUDA|DEVICE|THREADS|(^|_)(CPUS?|PORT)$")
DEVICE_VALUE = re.compile(r"cuda|mps|xpu|cpu")

PRIVATE_NAME = re.compile(
    r"PASS(?!ES)|PWD|SECRET|CRED|LOGIN|PROXY|(^|_)(PW|OTP|USER|ACCOUNT|PIN(?!_MEM)|SALT|CONN\w*|DSN|HOST|ADDR)(_|$)"
)
SETTING_NAME = re.compile(
    r"MODEL|ARCH|BACKBONE|TOKENIZER|DATASET|CONFIG|OPTIM|SCHED|LOSS|TASK|VARIANT|PRESET|METHOD|PRETRAINED|EXPERIMENT"
)

NUMBER_OR_SWITCH = re.compile(r"[+-]?\d{0,9}\.?\d{1,9}(e[+-]?\d+)?|true|false|yes|no|on|off", re.IGNORECASE)
"""Values that are too simple for a token."""

PLAIN_WORD = re.compile(r"(?:[A-Z]?[a-z]{2,16}){0,4}[A-Za-z]{0,5}(?:\d{1,6}[a-zA-Z]{0,3}\d{0,3})?")
"""Matches a part of a name, such as `ResNet50` or `8B`, but hardly a random token."""

MAX_WORD_LENGTH, MAX_VALUE_LENGTH = 24, 200

MAX_SEARCHED_SOURCE_BYTES = 1 << 20


class ProjectVariables:
    """The variables of this process that the project's `files` read by a literal name.

    Attributes:
        names: Their sorted names, without those for which each machine has its own value.
    """

    def __init__(self, files: Iterable[Path]) -> None:
        uses: list[re.Match[str]] = []
        for path in files:
            with suppress(OSError):
                if path.suffix in VARIABLE_USES and path.stat().st_size < MAX_SEARCHED_SOURCE_BYTES:
                    uses += VARIABLE_USES[path.suffix].finditer(read_user_text(path, "replace"))
        self.names = select_passable({use["name"] for use in uses})
        self._choices = {use["name"] for use in uses if use["choice"]}

    def list_settings(self) -> list[str]:
        """Return the names of the variables that are no secrets, and mean the same on every machine."""
        return [name for name in self.names if self._is_setting(name, os.environ[name])]

    def _is_setting(self, name: str, value: str) -> bool:
        is_hardware = HARDWARE_VARIABLE.search(name) or DEVICE_VALUE.fullmatch(value)
        if is_hardware or PRIVATE_NAME.search(name) or PLACEHOLDER in redact_command([f"{name}={value}"])[0]:
            return False
        if NUMBER_OR_SWITCH.fullmatch(value):
            return True

        # A password may look like a model's name. Unlike a setting, it has no alternative in the project's files.
        is_choice = name in self._choices or SETTING_NAME.search(name) is not None
        return is_choice and _is_plain(value)


def _is_plain(value: str) -> bool:
    """Return whether a value consists of words and short numbers, and is neither a URL nor a path of this machine."""
    if len(value) > MAX_VALUE_LENGTH or value.startswith(("/", "..")):
        return False
    return all(len(word) <= MAX_WORD_LENGTH and PLAIN_WORD.fullmatch(word) for word in re.split(r"[-_./,+ ]", value))


def select_passable(names: Iterable[str]) -> list[str]:
    """Return the sorted names that are variables of this process, and may have the same value on a host."""
    return sorted(name for name in names if name.isupper() and name in os.environ and not OWN_VARIABLE.fullmatch(name))
