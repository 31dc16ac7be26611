"""Checks that optional dependencies are installed, and names the pip extra that provides them."""

from __future__ import annotations

from importlib import metadata

from loscar_core.errors import ConfigError


def install_hint(extra: str) -> str:
    """Return the advice for installing an extra. LOSCAR is installed from a clone, because it is not on PyPI."""
    return f"in your clone of LOSCAR, run: pip install '.[{extra}]'"


def require_package(package: str, extra: str, feature: str = "this command") -> None:
    """Raise ConfigError if `package`, which `feature` needs and `loscar[extra]` provides, is not installed."""
    try:
        metadata.distribution(package)  # An import would also succeed for any directory of that name.
    except metadata.PackageNotFoundError:
        raise ConfigError(f"{feature} needs {package}").with_hint(install_hint(extra)) from None


def require_torch() -> None:
    require_package("torch", "worker")
