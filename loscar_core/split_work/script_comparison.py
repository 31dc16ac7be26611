"""Compares the files, arguments and settings of a worker's script with those of another worker."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from loscar_core.split_work.micro_batches import ScriptSetting

SCRIPT_SETTING, SEED_SETTING, AUGMENTATION_SETTING = "the script", "the seed", "the augmentation"
NO_AUGMENTATION = "none"
UNSEEN_BATCHES_SETTING = "unseen batches"
"""A script has this setting if it calls `should_compute` without a batch."""

STATE_SETTING_PREFIX = "the optimizer's state at step "
"""Followed by the step at which a script has started, this names a checksum of the state that it has loaded."""

NO_STATE, OWN_STATE = "new", "from this run"
"""Values of that setting in place of a checksum."""

ALLOWED_PREFIX = "allowed "
"""A setting with this prefix names a key for which the user has allowed a difference."""

DATA_KEY = "data"
"""The key that allows other inputs, another order of the batches and other learning rates."""

CHECKSUM_SEPARATOR = " with checksum "

MACHINE_ARGUMENT = re.compile(
    r"\b((out|log|data|save|work)?dir|directory|folder|resume|devices?|n?gpus?|cuda|mps|accel|cpu|workers|n?threads"
    r"|n?proc|port|host|addr|accum\w*|bs|compile|checkpointing|precision|dtype|bf16|fp16|tf32|pin|prefetch|verbose"
    r"|quiet|tqdm|logging|wandb)\b|batch ?size|micro ?batch|log (every|interval|freq|level)|report to|run name|^[bj]$"
    # These words have other meanings in names such as `drop_out`, `output_scale` and `noise_amp`.
    r"|(\b|data)(root|output|cache)( (path|file|name|prefix|images|latents|data\w*))?$|^out(f| path| file)?$"
    r"|^((local|node|global) )?rank$|^((use|no|native|apex|enable|disable) )?amp\b"
)
"""Matches the words of an argument that suits a machine. The comparison of the loops checks the samples in a step."""

DATA_ARGUMENT = re.compile(r"\b(data|dataset|datapath|save|log)( path| file)?$")
"""Matches the words of an argument for which one machine may need a path, and another none."""

FURTHER_MODEL_ARGUMENT = re.compile(r"\b(teacher|distill\w*|ref|reference|reward|critic|expert|oracle|vae|encoder)\b")
"""Matches the words of an argument that names a model beside the trained one, whose weights are not compared."""

PATH = re.compile(r"^(?![\d./]*\d/[\d.]+$).*[/\\]|^[\w.-]+\.([a-z]\w*|[A-Z]+)$")
"""Matches a path, but neither a fraction nor the name of a class."""

CONFIG_SUFFIXES = ".py", ".yaml", ".yml", ".json", ".toml", ".ini", ".cfg", ".gin", ".ipynb"
KERNEL_FILE_KEY = "f"
"""Jupyter starts its kernel with this argument."""


class SettingDifference(NamedTuple):
    """A setting with two values. `key` names it in `--metadata KEY=`."""

    key: str
    text: str
    must_match: bool


def group_arguments(arguments: Iterable[str]) -> dict[str, list[str]]:
    """Return the values of each option of a command line, and each positional argument by its number."""
    values: dict[str, list[str]] = {}
    option = None
    for number, argument in enumerate(arguments, 1):
        name, equals, value = argument.partition("=")
        if equals and re.fullmatch(r"[\w.+~-]+", name):
            values.setdefault(name, []).append(value)
            option = None
        elif re.match("--?[a-zA-Z]", argument):
            option = argument
            values.setdefault(option, [])
        else:
            values.setdefault(option or str(number), []).append(argument)
    return values


def list_option_keys(arguments: Iterable[str]) -> list[str]:
    """Return the keys that allow the options among `arguments` to differ between machines."""
    return [_find_key(name) for name in group_arguments(arguments) if not name.isdigit()]


def list_allowed_keys(*scripts: Mapping[str, ScriptSetting]) -> set[str]:
    """Return the keys for which the user of any of these scripts has allowed a difference."""
    names = (name for settings in scripts for name in settings)
    return {name.removeprefix(ALLOWED_PREFIX) for name in names if name.startswith(ALLOWED_PREFIX)}


def iter_differences(
    ours: Mapping[str, ScriptSetting], theirs: Mapping[str, ScriptSetting]
) -> Iterator[SettingDifference]:
    """Yield the differences that may change the training, unless the user has allowed them."""
    allowed_keys = list_allowed_keys(ours, theirs)
    for name, setting in {**ours, **theirs}.items() if ours and theirs else ():
        # A missing argument is a difference, whereas a resumed script may be unable to tell its other settings.
        if not (setting.is_argument or (name in ours and name in theirs)):
            continue
        values = [settings[name].value if name in settings else "not given" for settings in (ours, theirs)]
        key = values[0].partition(CHECKSUM_SEPARATOR)[0] if name == SCRIPT_SETTING else _find_key(name)
        is_harmless = not setting.must_match and (key in allowed_keys or _is_harmless(setting, *values))
        if values[0] != values[1] and not is_harmless:
            yield SettingDifference(key, f"{name} is {values[0]} instead of {values[1]}", setting.must_match)


def _find_key(name: str) -> str:
    return name.removeprefix("argument ").removeprefix("file ").lstrip("-")


def _is_harmless(setting: ScriptSetting, ours: str, theirs: str) -> bool:
    if not setting.is_argument:
        # Another seed or augmentation matters only if the batches differ. A script may have another name.
        checksums = {value.rpartition(CHECKSUM_SEPARATOR)[2] for value in (ours, theirs)}
        return setting.name in (SEED_SETTING, AUGMENTATION_SETTING) or len(checksums) == 1

    key = _find_key(setting.name).lower()
    words = re.sub(r"[-_.]", " ", key)
    if MACHINE_ARGUMENT.search(words):
        return True

    # Data and models may be anywhere, because their values are compared. Another file of settings is another training.
    num_paths = sum(bool(PATH.search(value)) for value in (ours, theirs))
    if num_paths < (1 if DATA_ARGUMENT.search(words) else 2):
        return False
    file_names = {re.split(r"[/\\]", path)[-1] for path in (ours, theirs)}
    is_config = any(name.endswith(CONFIG_SUFFIXES) for name in file_names) and key != KERNEL_FILE_KEY
    return len(file_names) == 1 or not (is_config or FURTHER_MODEL_ARGUMENT.search(words))
