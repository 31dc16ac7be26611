"""The training methods by name."""

from __future__ import annotations

from loscar_core.errors import ConfigError
from loscar_core.methods.base import (
    MergeInput,
    Method,
    apply_method_config,
    frozen_dict,
    parse_options,
    require_selection,
)
from loscar_core.methods.baselines import Blend, Cocod, LocalSgd, OverlapLocalSgd, Sparta
from loscar_core.methods.dppf import Dppf
from loscar_core.methods.loscar_sgd import LoscarSgd
from loscar_core.methods.merge import Merge
from loscar_core.methods.mixvr import MixVr

METHODS: dict[str, type[Method]] = {
    kind.name: kind for kind in (LoscarSgd, Dppf, MixVr, LocalSgd, Cocod, OverlapLocalSgd, Blend, Sparta)
}


def parse_method(text: str) -> Method:
    """A built-in method from NAME or NAME:KEY=VALUE,…; `loscar_proto.system.plugins.load_method` also knows people's own.

    Raises:
        ConfigError: naming the known methods, or the method's options.
    """
    name, _, options = text.partition(":")
    kind = METHODS.get(name.strip())
    if kind is None:
        raise ConfigError(f"method {name.strip()!r} is not one of {', '.join(METHODS)}, nor package.module:Class")
    return parse_options(kind, options)


__all__ = [
    "METHODS",
    "Merge",
    "MergeInput",
    "Method",
    "apply_method_config",
    "frozen_dict",
    "parse_method",
    "parse_options",
    "require_selection",
]
