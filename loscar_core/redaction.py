"""Hides the tokens, keys and passwords among a script's arguments, so that no message or file contains them.

A secret is recognized by the name of its option, by its place in a URL, or by the prefix that its service gives it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence

from loscar_core.split_work.ranges import merge_ranges

PLACEHOLDER = "HIDDEN"

MIN_SEARCHED_LENGTH = 6
"""A shorter secret is not searched for in messages, because it would also match ordinary words."""

_SECRET_NAME = re.compile(
    r"(token|(secret|password|passwd|passphrase|credential|key)s?|pwd|auth|authentication|authorization)\d*\b"
    r"|\b((api|access|hf|hub) tokens|pw|pass|pat|bearer|cookie|sig|signature|webhook)\d*\b"
)
_HARMLESS_NAME = re.compile(
    r"\b(pad|bos|eos|unk|sep|cls|mask|start|end|stop|special|placeholder|image|per|max|min|num) token\b"
    r"|\b(text|label|input|output|target|image|prompt|metric|sort|data|ignore) keys?\b|monkey"
    r"|\b(file|path|dir|dim|size|len|length|limit|budget|count|dropout|heads|type|mode|column|token id)$"
)
_HARMLESS_VALUE = re.compile(r"true|false|none|(?-i:\$\{?[A-Z_]+\}?)|", re.IGNORECASE)

_VALUE = r"""(?:"(?P<double>(?:\\.|[^"\\])*)"|'(?P<single>[^']*)'|(?P<bare>(?!--)(?:\\.|[^\s;&|"'])+))"""
_NAMED_VALUES = (
    re.compile(rf"""(?<![\w.-])(?P<name>[\w.-]+)(?:=|["']?:(?!//)\s*)(?={_VALUE})"""),
    re.compile(rf"(?<![\w.-])(?P<name>-[\w.-]+)[\s\\]+(?={_VALUE})"),
)
_UNNAMED_SECRETS = re.compile(
    r"://([^/\s]+)@"
    r"|loscar://[^/\s]+/([^\s'\"]+)"
    r"|\b(?:Bearer|Basic|wandb login) +([\w.~+/=-]{8,})"
    r"|\b(hf_[A-Za-z0-9]{20,}|(?:sk-|gh[opsu]_|github_pat_|glpat-|xox[bp]-|wandb_v1_)[\w-]{20,}|AKIA[A-Z0-9]{16})"
)


def _is_secret(name: str, value: str) -> bool:
    words = re.sub(r"[\W_]+|(?<=[a-z])(?=[A-Z])", " ", name).strip().lower()
    is_harmless = _HARMLESS_NAME.search(words) or _HARMLESS_VALUE.fullmatch(value)
    return _SECRET_NAME.search(words) is not None and not is_harmless


def _find_in_text(text: str) -> Iterator[tuple[int, int]]:
    """Yield the spans of the secrets in a shell command, a URL, JSON or a message."""
    for match in _UNNAMED_SECRETS.finditer(text):
        yield match.span(match.lastindex or 0)
    for pattern in _NAMED_VALUES:
        for match in pattern.finditer(text):
            value_group = match.lastindex or 0
            if _is_secret(match["name"], match[value_group]):
                yield match.span(value_group)


def _find_in_argument(previous: str, word: str) -> list[tuple[int, int]]:
    """Return the disjoint, ascending spans of the secrets in the argument `word`, which follows `previous`."""
    is_name = re.fullmatch(r"-[\w.-]+|[A-Z_.]+", previous)  # Lists of overrides alternate names and values.
    if is_name and not word.startswith("--") and _is_secret(previous, word):
        return [(0, len(word))]
    name, _, value = word.partition("=")
    is_shell_command = re.fullmatch(r"-[a-z]*c", previous)
    if not is_shell_command and re.fullmatch(r"[\w.+~-]+", name) and _is_secret(name, value):
        return [(len(name) + 1, len(word))]
    return merge_ranges(_find_in_text(word))


def _with_names(command: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield each word after the one that precedes it, or after an option such as `--keys` that takes several values."""
    name = ""
    for word in command:
        yield name, word
        continues_list = re.fullmatch(r"--[\w.-]+[^s]s", name) and _is_secret(name, word) and not word.startswith("-")
        name = name if continues_list else word


def redact_command(command: Sequence[str]) -> list[str]:
    """Return the words of a command with `PLACEHOLDER` for each secret.

    Example:
        >>> redact_command(["train.py", "--hf_token", "abc", "--max-tokens", "5"])
        ['train.py', '--hf_token', 'HIDDEN', '--max-tokens', '5']
    """
    words = list(command)
    for index, (previous, word) in enumerate(_with_names(command)):
        for start, stop in reversed(_find_in_argument(previous, word)):
            words[index] = words[index][:start] + PLACEHOLDER + words[index][stop:]
    return words


def redact_message(text: str, command: Sequence[str], environment: Mapping[str, str]) -> str:
    """Return a script's error message without the secrets that its arguments or its environment contain."""
    variables = (f"{name}={value}" for name, value in environment.items() if name != "PWD")
    pairs = [*_with_names(command), *(("", variable) for variable in variables)]
    secrets = {word[start:stop] for previous, word in pairs for start, stop in _find_in_argument(previous, word)}
    secrets |= {secret.partition(":")[2] for secret in secrets}  # The password of a URL's user.
    for secret in sorted(secrets, key=len, reverse=True):
        if len(secret) >= MIN_SEARCHED_LENGTH:
            text = text.replace(secret, PLACEHOLDER)
    return text
