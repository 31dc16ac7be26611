"""The built-in training methods, and their lookup by name."""

from __future__ import annotations

from loscar_core.errors import ConfigError
from loscar_core.methods.base import Merge, MergeInput, Method, apply_method_config, parse_options
from loscar_core.methods.dppf import Dppf
from loscar_core.methods.local_sgd import LocalSgd
from loscar_core.methods.loscar_sgd import LoscarSgd, PaperLoscarSgd
from loscar_core.methods.mixvr import MixVr

METHODS: dict[str, type[Method]] = {
    method_class.name: method_class for method_class in (LoscarSgd, PaperLoscarSgd, Dppf, MixVr, LocalSgd)
}


def parse_method(text: str) -> Method:
    """Parse a built-in method from `NAME` or `NAME:KEY=VALUE,…`.

    `loscar_core.system.plugins.load_method` also loads custom methods.

    Raises:
        ConfigError: If the method or one of its options is unknown, or a value is invalid.
    """
    name, _, options = text.partition(":")
    method_class = METHODS.get(name.strip())
    if method_class is None:
        raise ConfigError(f"method must be one of {', '.join(METHODS)} or package.module:Class, got {name.strip()!r}")
    return parse_options(method_class, options)


__all__ = ["METHODS", "Merge", "MergeInput", "Method", "apply_method_config", "parse_method", "parse_options"]
