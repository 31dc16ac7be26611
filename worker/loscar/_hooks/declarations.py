"""The data with which the hooks describe their patches and their private names."""

from __future__ import annotations

import pkgutil
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import torch

from loscar_core.errors import ConfigError


class Patch(NamedTuple):
    """An attribute of other code that `Patches` can replace. That is the last resort, after hooks and callbacks.

    Attributes:
        target: The attribute, in the notation of `pkgutil.resolve_name`.
        reason: What the patch does that no public interface can do.
    """

    target: str
    reason: str

    @property
    def name(self) -> str:
        return self.target.replace(":", ".").rpartition(".")[2]

    @property
    def owner(self) -> Any:
        """The module or class that has the attribute."""
        return pkgutil.resolve_name(self.target.removesuffix(self.name).removesuffix("."))


@dataclass
class Feature:
    """Something that LOSCAR can do only if the installed PyTorch has certain private names.

    Attributes:
        purpose: What the names are needed for.
        names: The names, in the notation of `pkgutil.resolve_name`.
        find_missing_attributes: Checks what only an instance can show.
    """

    purpose: str
    names: tuple[str, ...] = ()
    find_missing_attributes: Callable[[], Iterable[str]] = tuple

    @cached_property
    def obstacle(self) -> str:
        """Why the feature is not available, or an empty string."""
        missing = [name.replace(":", ".") for name in self.names if not _exists(name)]
        missing = missing or list(self.find_missing_attributes())
        return f"PyTorch {torch.__version__} lacks {', '.join(missing)}" if missing else ""

    def require(self) -> None:
        """Raise ConfigError unless the feature is available."""
        if self.obstacle:
            raise ConfigError(f"{self.purpose} is not supported, because {self.obstacle}").with_hint(
                "install PyTorch 2.4 to 2.16, or a newer version of LOSCAR"
            )


def _exists(name: str) -> bool:
    try:
        pkgutil.resolve_name(name)
    except (ImportError, AttributeError):
        return False
    return True
