"""Reads the packages that a user's project needs in a container or on a remote host."""

from __future__ import annotations

import hashlib
import os
import re
import uuid
from pathlib import Path
from typing import NamedTuple

from loscar_core.backports import tomllib
from loscar_core.errors import ConfigError

REQUIREMENT_FILES = ("*requirements*.txt", "*/*requirements*.txt", "*requirements*/*.txt", "*constraints*.txt")
PACKAGE_FILES = ("pyproject.toml", "setup.py", "setup.cfg")


class Requirements(NamedTuple):
    """Arguments of `pip install` in the project's directory, and a digest that changes when pip must run again."""

    arguments: list[str]
    digest: str


def read_requirements(project: Path) -> Requirements:
    """Return the contents of requirements.txt, or else the dependencies in pyproject.toml.

    Raises:
        ConfigError: If pyproject.toml is malformed.
    """
    files = [file for pattern in REQUIREMENT_FILES + PACKAGE_FILES for file in sorted(project.glob(pattern))]
    contents = b"\n".join(file.read_bytes() for file in files)
    digest = hashlib.sha256(contents).hexdigest()

    if (project / "requirements.txt").is_file():
        # Without `-e`, pip installs a copy of a local directory, which any edit may have made outdated.
        paths = re.findall(rb"^(?:\.|[\w-]+/)[^\s\[;]*", contents, re.MULTILINE)
        if any((project / os.fsdecode(path)).is_dir() for path in paths):
            digest = uuid.uuid4().hex
        return Requirements(["--requirement", "requirements.txt"], digest)

    try:
        metadata = tomllib.loads((project / "pyproject.toml").read_text(encoding="utf-8"))
    except FileNotFoundError:
        return Requirements([], digest)
    except ValueError as error:
        raise ConfigError(f"pyproject.toml: {error}").with_hint("correct the file") from None
    return Requirements(list(metadata.get("project", {}).get("dependencies", [])), digest)
