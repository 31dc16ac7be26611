"""Reads the packages that a user's project needs in a container or on a remote host."""

from __future__ import annotations

import hashlib
import os
import re
import uuid
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from loscar_core.backports import tomllib
from loscar_core.errors import ConfigError

PACKAGE_FILES = ("pyproject.toml", "setup.py", "setup.cfg")

INCLUDE = re.compile(r"(?:-r|-c|--requirement|--constraint)[ =]*(\S+)")
EDITABLE = re.compile(r"(?:-e|--editable)[ =]*([^\s\[]+)")
LOCAL_PATH = re.compile(r"(?:\S+ *@ *)?(?:file:(?://)?)?(?P<path>[^\s\[;]*[./][^\s\[;]*)")
OTHER_LOSCAR = re.compile(r"^loscar(\[.*\])? *@|#egg=loscar(&|$)", re.IGNORECASE)


class Requirements(NamedTuple):
    """What a project needs.

    Attributes:
        arguments: Arguments of `pip install` in the project's directory.
        digest: Changes when pip must run again.
        archives_digest: Changes with the contents of local wheels, which pip does not replace at an equal version.
    """

    arguments: list[str]
    digest: str
    archives_digest: str


def read_requirements(project: Path) -> Requirements:
    """Return the contents of requirements.txt, or else the dependencies in pyproject.toml.

    Raises:
        ConfigError: If pyproject.toml is malformed, or a requirement would install another copy of LOSCAR.
    """
    if (project / "requirements.txt").is_file():
        arguments = ["--requirement", "requirements.txt"]
        lines = _read_lines(project / "requirements.txt", set())
    else:
        arguments = lines = _read_pyproject(project)
    if any(map(OTHER_LOSCAR.search, lines)):
        raise ConfigError(
            "the project's requirements name a copy of LOSCAR, as the output of `pip freeze` does"
        ).with_hint("remove that line; LOSCAR is always installed")

    paths = [project / match["path"] for match in map(LOCAL_PATH.match, lines) if match]
    packages = [project, *(project / match[1] for match in map(EDITABLE.match, lines) if match)]
    package_files = (package / name for package in packages for name in PACKAGE_FILES)
    digest = hashlib.sha256(ascii([lines, _hash_files(package_files)]).encode()).hexdigest()
    # Without `-e`, pip installs a copy of a local directory, which any edit may have made outdated.
    if any(map(os.path.isdir, paths)):
        digest = uuid.uuid4().hex
    return Requirements(arguments, digest, _hash_files(paths))


def _read_lines(file: Path, visited: set[Path]) -> list[str]:
    """Return the lines of a requirements file and of those that it includes. pip reports any that are missing."""
    if file.resolve() in visited or not file.is_file():
        return []
    visited.add(file.resolve())
    lines = [line.strip() for line in file.read_text(encoding="utf-8", errors="replace").splitlines()]
    for match in filter(None, [INCLUDE.match(line) for line in lines]):
        lines += _read_lines(file.parent / match[1], visited)
    return [line for line in lines if not line.startswith("#")]


def _read_pyproject(project: Path) -> list[str]:
    try:
        metadata = tomllib.loads((project / "pyproject.toml").read_text(encoding="utf-8"))
    except FileNotFoundError:
        return []
    except ValueError as error:
        raise ConfigError(f"pyproject.toml: {error}").with_hint("correct the file") from None

    # A script can import a package in src/ only if the project itself is installed.
    is_package = "build-system" in metadata and any(project.glob("src/*/__init__.py"))
    return ["--editable=."] if is_package else list(metadata.get("project", {}).get("dependencies", []))


def _hash_files(paths: Iterable[Path]) -> str:
    return hashlib.sha256(b"".join(path.read_bytes() for path in paths if os.path.isfile(path))).hexdigest()
