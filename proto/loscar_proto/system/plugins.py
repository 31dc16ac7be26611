"""People's own code by name: tasks and methods as `package.module:name`, found in the current folder first."""

from __future__ import annotations

import importlib
import os
import sys
from importlib.abc import InspectLoader
from itertools import accumulate

from loscar_core.errors import ConfigError
from loscar_core.methods import METHODS, Method, parse_method, parse_options

METHOD_MODULE_MARKER = "loscar_core.methods"
"""The source of a module with a method names it. A worker learns the method from its server, and imports no other."""


def import_object(text: str, required_marker: str = "") -> object:
    """The object that `package.module:name` names.

    Args:
        required_marker: the module is imported only if its source has this text.

    Raises:
        ConfigError: the text is not of this form.
        Exception: whatever the module raises.
    """
    module, _, name = text.partition(":")
    if not all(piece.isidentifier() for piece in (*module.split("."), *name.split("."))):
        raise ConfigError(f"{text!r} is not of the form package.module:name")
    # Never removed from the path: the module may import its neighbours later, inside a function.
    if os.getcwd() not in sys.path and "" not in sys.path:
        sys.path.insert(0, os.getcwd())
    importlib.invalidate_caches()
    if required_marker and module not in sys.modules and required_marker not in _source(module):
        raise ImportError(f"{module} does not import {required_marker}, so it was not written for this")
    found: object = importlib.import_module(module)
    for piece in name.split("."):
        found = getattr(found, piece)
    return found


def _source(module: str) -> str:
    """A module's source text, without running it or its packages; empty if it has none."""
    path, loader = None, None
    for name in accumulate(module.split("."), "{}.{}".format):
        spec = next(filter(None, (finder.find_spec(name, path) for finder in sys.meta_path)), None)
        if spec is None:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        path, loader = spec.submodule_search_locations, spec.loader
    return (loader.get_source(module) if isinstance(loader, InspectLoader) else None) or ""


def load_method(text: str) -> Method:
    """A method from NAME or package.module:Class, each with :KEY=VALUE,… or without.

    Raises:
        ConfigError: there is none, or it has other options.
    """
    module, _, rest = text.partition(":")
    name, _, options = rest.partition(":")
    built_in = module.strip() in METHODS
    if not name or (built_in and "=" in name):
        return parse_method(text)
    spec = f"{module}:{name}"
    try:
        found = import_object(spec, METHOD_MODULE_MARKER)
    except Exception as error:
        if built_in and isinstance(error, ModuleNotFoundError) and error.name == module:
            return parse_method(text)  # which says what is wrong with its options
        reason = " ".join(f"{type(error).__name__}: {error}".split())
        hint = "every machine of the run needs its file, in the folder where the command starts or installed"
        raise ConfigError(f"method {spec} cannot be loaded: {reason}").with_hint(hint) from error
    if not (isinstance(found, type) and issubclass(found, Method)):
        raise ConfigError(f"method {spec} is no subclass of {METHOD_MODULE_MARKER}.Method")
    return parse_options(found, options)
