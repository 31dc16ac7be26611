"""Reads the packages that a user's project needs in a container or on a remote host."""

from __future__ import annotations

import hashlib
import os
import re
import uuid
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

from loscar_core.backports import tomllib
from loscar_core.errors import ConfigError
from loscar_core.system.files import read_user_text

PACKAGE_FILES = ("pyproject.toml", "setup.py", "setup.cfg")
LOCK_FILES = "uv.lock", "poetry.lock"

TORCH_PACKAGE = re.compile(r"torch(vision|audio)?|triton|(nvidia|cuda)-.*")

INCLUDE = re.compile(r"(?:-r|-c|--requirement|--constraint)[ =]*(\S+)")
EDITABLE = re.compile(r"(?:-e|--editable)[ =]*([^\s\[]+)")
LOCAL_PATH = re.compile(r"(?:\S+ *@ *)?(?:file:(?://)?)?(?P<path>[^\s\[;]*[./][^\s\[;]*)")
OTHER_LOSCAR = re.compile(r"^loscar(\[.*\])? *@|#egg=loscar(&|$)", re.IGNORECASE)


class Requirements(NamedTuple):
    """What a project needs.

    Attributes:
        arguments: Arguments of `pip install` in the project's directory.
        preferences: Constraints with the versions in the project's lock file.
        digest: Changes when pip must run again.
        archives_digest: Changes with the contents of local wheels, which pip does not replace at an equal version.
    """

    arguments: list[str]
    preferences: list[str]
    digest: str
    archives_digest: str


def read_requirements(project: Path) -> Requirements:
    """Return the contents of requirements.txt, or else the dependencies in pyproject.toml, as uv and Poetry read it.

    Raises:
        ConfigError: If a file is malformed, pip cannot follow a source, or a requirement is a copy of LOSCAR.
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
    preferences = _read_locked_versions(project)
    digest = hashlib.sha256(ascii([lines, preferences, _hash_files(package_files)]).encode()).hexdigest()
    # Without `-e`, pip installs a copy of a local directory, which any edit may have made outdated.
    if any(map(os.path.isdir, paths)):
        digest = uuid.uuid4().hex
    return Requirements(arguments, preferences, digest, _hash_files(paths))


def _read_lines(file: Path, visited: set[Path]) -> list[str]:
    """Return the lines of a requirements file and of those that it includes. pip reports any that are missing."""
    if file.resolve() in visited or not file.is_file():
        return []
    visited.add(file.resolve())
    lines = [line.strip() for line in read_user_text(file).splitlines()]
    for match in filter(None, [INCLUDE.match(line) for line in lines]):
        lines += _read_lines(file.parent / match[1], visited)
    return [line for line in lines if not line.startswith("#")]


def _read_toml(path: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(read_user_text(path))
    except FileNotFoundError:
        return {}
    except ValueError as error:
        raise ConfigError(f"{path.name}: {error}").with_hint("correct the file") from None


def _read_pyproject(project: Path) -> list[str]:
    metadata = _read_toml(project / "pyproject.toml")
    uv, poetry = (metadata.get("tool", {}).get(name, {}) for name in ("uv", "poetry"))
    sources = {
        _normalize(name): source for name, source in (uv.get("sources", {}) | poetry.get("dependencies", {})).items()
    }

    # Poetry's own table lists the dependencies only if the standard one does not. The machines bring their own LOSCAR.
    lines = metadata.get("project", {}).get("dependencies") or list(poetry.get("dependencies", {}).keys() - {"python"})
    names = {line: _normalize(re.split(r"[^\w.-]", line)[0]) for line in sorted(lines)}
    arguments = [_apply_source(line, sources.get(name, {})) for line, name in names.items() if name != "loscar"]

    # A script can import the project's package from any directory only if it is installed.
    package = _normalize(metadata.get("project", poetry).get("name", "")).replace("-", "_")
    has_package = any(project.glob("src/*/__init__.py")) or bool(
        package and (project / package / "__init__.py").exists()
    )
    is_package = "build-system" in metadata and has_package and poetry.get("package-mode", uv.get("package", True))
    return ["--editable=.", *arguments] if is_package else arguments


def _apply_source(requirement: str, source: Any) -> str:
    """Return pip's argument for a dependency with an entry in `tool.uv.sources` or `tool.poetry.dependencies`."""
    name = re.split(r"[^\w.\[\],-]", requirement)[0]
    if TORCH_PACKAGE.fullmatch(_normalize(name)) and not isinstance(source, str):  # Each machine needs its own build.
        return requirement
    match source:
        case str():
            return f"{requirement}{_translate_version(source)}" if name == requirement else requirement
        case {"path": path}:
            return f"./{path}" if path.endswith((".whl", ".tar.gz")) else f"--editable={path}"
        case {"git": url}:
            revision = "".join(f"@{source[key]}" for key in ("rev", "tag", "branch") if key in source)
            directory = f"#subdirectory={source['subdirectory']}" if "subdirectory" in source else ""
            return f"{name} @ git+{url.removeprefix('git+')}{revision}{directory}"
        case {"url": url}:
            return f"{name} @ {url}"
        case dict() if source.keys() <= {"version", "extras"}:
            extras = f"[{','.join(source['extras'])}]" if source.get("extras") and name == requirement else ""
            return _apply_source(requirement + extras, source.get("version", "*"))
    # Without its source, pip might install an unrelated package of the same name.
    raise ConfigError(f"pyproject.toml: pip cannot follow the source of {name}").with_hint(
        "list the project's packages in requirements.txt, as `uv export` or `poetry export` writes it"
    )


def _translate_version(constraint: str) -> str:
    """Return a version constraint of Poetry in pip's syntax.

    Example:
        >>> [_translate_version(text) for text in ("^1.2.3", "^0.4", "~1.2", "1.2.*", ">=2,<3", "*")]
        ['>=1.2.3,==1.*', '>=0.4,==0.4.*', '>=1.2,==1.2.*', '==1.2.*', '>=2,<3', '']
    """
    if match := re.fullmatch(r"\^ *(((?:0\.)*\d+)\S*)|~ *((\d+(?:\.\d+)?)\S*)", constraint):
        return f">={match[1] or match[3]},=={match[2] or match[4]}.*"
    return "" if constraint == "*" else re.sub(r"^(?=\d)", "==", constraint)


def _read_locked_versions(project: Path) -> list[str]:
    """Return the versions of the packages that the lock file of uv or Poetry takes from an index, without PyTorch's."""
    packages = [package for name in LOCK_FILES for package in _read_toml(project / name).get("package", [])]
    counts = Counter(package["name"] for package in packages)  # A package may have a version for each platform.
    return [
        f"{package['name']}=={package['version']}"
        for package in packages
        if counts[package["name"]] == 1
        and "registry" in package.get("source", ["registry"])
        and not TORCH_PACKAGE.fullmatch(package["name"])
    ]


def _normalize(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def _hash_files(paths: Iterable[Path]) -> str:
    return hashlib.sha256(b"".join(path.read_bytes() for path in paths if os.path.isfile(path))).hexdigest()
