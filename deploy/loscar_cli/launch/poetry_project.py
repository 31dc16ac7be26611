"""Translates the dependencies in Poetry's own table into requirements for pip, with Poetry's parser."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from poetry.core.constraints.version import VersionRange, VersionUnion
from poetry.core.factory import Factory

from loscar_core.errors import ConfigError


def translate_dependency(name: str, entry: Any, project: Path) -> Iterator[str]:
    """Yield a requirement for each alternative of an entry that is not optional. Raises ConfigError."""
    for alternative in entry if isinstance(entry, list) else [entry]:
        try:
            dependency = Factory.create_dependency(name, alternative, root_dir=project.absolute())
        except (ValueError, KeyError, TypeError) as error:
            raise ConfigError(f"pyproject.toml: the dependency {name} is invalid: {error}") from None
        if dependency.is_optional():
            continue

        # pip has no alternatives, so it gets the whole span. A lock file still selects the version.
        if isinstance(union := dependency.constraint, VersionUnion) and "||" in dependency.to_pep_508():
            first, last = union.ranges[0], union.ranges[-1]
            dependency.constraint = VersionRange(first.min, last.max, first.include_min, last.include_max)
        yield dependency.to_pep_508()
