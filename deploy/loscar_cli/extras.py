"""Says which extra of the package is missing."""

from __future__ import annotations

from importlib import metadata

from loscar_core.errors import ConfigError


def require_package(package: str, extra: str, what: str = "this command") -> None:
    """Raises ConfigError saying what to install."""
    try:
        metadata.distribution(package)  # a folder of that name could be imported too
    except metadata.PackageNotFoundError:
        raise ConfigError(f"{what} needs {package}").with_hint(f"pip install 'loscar[{extra}]'") from None


def require_torch() -> None:
    """The same for PyTorch."""
    require_package("torch", "worker")
