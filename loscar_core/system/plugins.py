"""Imports user-defined tasks and methods that are named as `package.module:name`."""

from __future__ import annotations

import importlib
import os
import sys
from importlib.abc import InspectLoader
from itertools import accumulate

from loscar_core.errors import ConfigError
from loscar_core.methods import METHODS, Method, parse_method, parse_options

METHOD_MODULE_MARKER = "loscar.methods"
"""Text that the source of a custom method's module must contain. A worker receives the method's name from the server,
and this check keeps a server from making it import arbitrary modules.
"""


def import_object(text: str, required_marker: str = "") -> object:
    """Import and return the object named `package.module:name`, searching the working directory too.

    Exceptions that the module raises during the import propagate.

    Args:
        required_marker: If not empty, the module is imported only if its source contains this text.

    Raises:
        ConfigError: `text` is malformed.
        ImportError: The module is missing or lacks the marker.
    """
    module, _, name = text.partition(":")
    if not all(component.isidentifier() for component in (*module.split("."), *name.split("."))):
        raise ConfigError(f"{text!r} is not of the form package.module:name")
    # The entry stays on the path, because the module may import sibling modules lazily.
    if os.getcwd() not in sys.path and "" not in sys.path:
        sys.path.insert(0, os.getcwd())
    importlib.invalidate_caches()
    if required_marker and module not in sys.modules and required_marker not in _read_source(module):
        raise ImportError(f"{module} does not import {required_marker}, so it is not a LOSCAR plugin")
    imported: object = importlib.import_module(module)
    for component in name.split("."):
        imported = getattr(imported, component)
    return imported


def _read_source(module: str) -> str:
    """Return a module's source, or an empty string if it has none, without executing it or its parent packages."""
    path = None
    loader = None
    for name in accumulate(module.split("."), "{}.{}".format):
        spec = next(filter(None, (finder.find_spec(name, path) for finder in sys.meta_path)), None)
        if spec is None:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        path = spec.submodule_search_locations
        loader = spec.loader
    return (loader.get_source(module) if isinstance(loader, InspectLoader) else None) or ""


def load_method(text: str) -> Method:
    """Create a method from `NAME` or `package.module:Class`, optionally followed by `:KEY=VALUE,…`.

    Raises:
        ConfigError: The method cannot be loaded, or its options are invalid.
    """
    module, _, rest = text.partition(":")
    name, _, options = rest.partition(":")
    is_built_in = module.strip() in METHODS
    if not name or (is_built_in and "=" in name):
        return parse_method(text)
    spec = f"{module}:{name}"
    try:
        imported = import_object(spec, METHOD_MODULE_MARKER)
    except Exception as error:
        if is_built_in and isinstance(error, ModuleNotFoundError) and error.name == module:
            return parse_method(text)  # Raises an error that explains the invalid options.
        reason = " ".join(f"{type(error).__name__}: {error}".split())
        hint = "the module must be installed, or be in the working directory, on every machine of the run"
        raise ConfigError(f"method {spec} cannot be loaded: {reason}").with_hint(hint) from error
    if not (isinstance(imported, type) and issubclass(imported, Method)):
        raise ConfigError(f"method {spec} is not a subclass of {METHOD_MODULE_MARKER}.Method")
    return parse_options(imported, options)
