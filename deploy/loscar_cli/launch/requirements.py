"""Reads the packages that a user's project needs in a container or on a remote host."""

from __future__ import annotations

import hashlib
import os
import re
import uuid
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from importlib.metadata import version
from pathlib import Path
from typing import Any, NamedTuple

from packaging.requirements import InvalidRequirement, Requirement
from packaging.version import Version

from loscar_cli.launch.pins import read_name
from loscar_core.backports import tomllib
from loscar_core.errors import ConfigError
from loscar_core.system.files import read_user_text

PACKAGE_FILES = ("pyproject.toml", "setup.py", "setup.cfg")
LOCK_FILES = "uv.lock", "poetry.lock"

TORCH_PACKAGE = re.compile(r"torch(vision|audio)?|triton|(nvidia|cuda)-.*")

INDEX_KEYS = {"version", "extras", "optional", "python", "platform", "markers", "allow-prereleases"}
"""The keys of an entry of Poetry that pip's own index can satisfy."""

INCLUDE = re.compile(r"(?:-r|-c|--requirement|--constraint)[ =]*(\S+)")
EDITABLE = re.compile(r"(?:-e|--editable)[ =]*([^\s\[]+)")
LOCAL_PATH = re.compile(r"(?:\S+ *@ *)?(?:file:(?://)?)?(?P<path>[^\s\[;]*[./][^\s\[;]*)")
OTHER_LOSCAR = re.compile(r"^loscar(\[.*\])? *@|#egg=loscar(&|$)", re.IGNORECASE)


class Requirements(NamedTuple):
    """What a project needs.

    Attributes:
        arguments: Arguments of `pip install` in the project's directory.
        preferences: Constraints with the versions that the project locks or requires.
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
        if any("--hash" in line for line in lines):
            # The file is complete, but pip would also demand hashes for the dependencies of a host's PyTorch, and for
            # the project's own package. It still checks the given hashes.
            arguments += ["--no-deps", *["--no-require-hashes"] * (Version(version("pip")) >= Version("26.2"))]
    else:
        arguments = lines = _read_pyproject(project)
    if any(map(OTHER_LOSCAR.search, lines)):
        raise ConfigError(
            "the project's requirements name a copy of LOSCAR, as the output of `pip freeze` does"
        ).with_hint("remove that line; LOSCAR is always installed")

    paths = [project / match["path"] for match in map(LOCAL_PATH.match, lines) if match]
    packages = [project, *(project / match[1] for match in map(EDITABLE.match, lines) if match)]
    package_files = (package / name for package in packages for name in PACKAGE_FILES)
    preferences = list(dict.fromkeys(_list_preferences([*_read_locked_versions(project), *lines])))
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
    entries = {name: entry for name, entry in poetry.get("dependencies", {}).items() if name != "python"}
    sources = {read_name(name): source for name, source in (uv.get("sources", {}) | entries).items()}

    # Poetry's own table lists the dependencies only if the standard one does not.
    lines = metadata.get("project", {}).get("dependencies", [])
    if entries and not lines:
        from loscar_cli.launch.poetry_project import translate_dependency

        lines = [line for name, entry in entries.items() for line in translate_dependency(name, entry, project)]
    # The machines bring their own LOSCAR.
    arguments = [
        _apply_source(line, sources.get(read_name(line), {})) for line in sorted(lines) if read_name(line) != "loscar"
    ]

    # A script can import the project's package from any directory only if it is installed.
    package = read_name(metadata.get("project", poetry).get("name", "")).replace("-", "_")
    has_package = any(project.glob("src/*/__init__.py")) or bool(
        package and (project / package / "__init__.py").exists()
    )
    is_package = "build-system" in metadata and has_package and poetry.get("package-mode", uv.get("package", True))
    return ["--editable=.", *arguments] if is_package else arguments


def _apply_source(requirement: str, source: Any) -> str:
    """Return pip's argument for a dependency with an entry in `tool.uv.sources` or `tool.poetry.dependencies`."""
    name = re.split(r"[^\w.\[\],-]", requirement)[0]
    # Each machine needs its own build of PyTorch.
    if TORCH_PACKAGE.fullmatch(read_name(name)) and source and not isinstance(source, str):
        return re.sub(r" *@ *\S+|\+[\w.]+", "", requirement)
    match source:
        case {"path": path}:
            return f"./{path}" if path.endswith((".whl", ".tar.gz")) else f"--editable={path}"
        case {"git": _} | {"url": _} if "@" in requirement:
            return requirement
        case {"git": url}:
            revision = "".join(f"@{source[key]}" for key in ("rev", "tag", "branch") if key in source)
            directory = f"#subdirectory={source['subdirectory']}" if "subdirectory" in source else ""
            return f"{name} @ git+{url.removeprefix('git+')}{revision}{directory}"
        case {"url": url}:
            return f"{name} @ {url}"
    alternatives = source if isinstance(source, list) else [source]
    if all(isinstance(each, str) or each.keys() <= INDEX_KEYS for each in alternatives):
        return requirement
    # Without its source, pip might install an unrelated package of the same name.
    raise ConfigError(f"pyproject.toml: pip cannot follow the source of {name}").with_hint(
        "list the project's packages in requirements.txt, as `uv export` or `poetry export` writes it"
    )


def _read_locked_versions(project: Path) -> Iterator[str]:
    """Yield the versions of the packages that the lock file of uv or Poetry takes from an index."""
    packages = [package for name in LOCK_FILES for package in _read_toml(project / name).get("package", [])]
    counts = Counter(package["name"] for package in packages)
    for package in packages:
        if "registry" not in package.get("source", ["registry"]):
            continue
        # A package may have a version for each platform or Python.
        line, markers = f"{package['name']}=={package['version']}", package.get("markers")
        markers = " or ".join(f"({marker})" for marker in package.get("resolution-markers", [])) or markers
        if counts[package["name"]] == 1:
            yield line
        elif isinstance(markers, str):
            yield f"{line}; {markers}"


def _list_preferences(lines: Iterable[str]) -> Iterator[str]:
    """Yield constraints for the requirements among `lines`. Of PyTorch's packages, only an exact `torch` gets one."""
    for line in lines:
        with suppress(InvalidRequirement):
            requirement = Requirement(re.split(r"\s+(?:--|#|\\)", line)[0])
            name, versions = read_name(line), str(requirement.specifier)
            if name == "torch" and (exact := re.fullmatch(r"(==[\d.]+)(\+.*)?", versions)):
                versions = exact[1]
            elif TORCH_PACKAGE.fullmatch(name) or name == "loscar" or not versions:
                continue
            yield f"{name}{versions}" + (f"; {requirement.marker}" if requirement.marker else "")


def _hash_files(paths: Iterable[Path]) -> str:
    return hashlib.sha256(b"".join(path.read_bytes() for path in paths if os.path.isfile(path))).hexdigest()
