"""The README, the documentation and the examples import only `loscar` and its public submodules."""

from __future__ import annotations

import importlib
import importlib.util
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]

PUBLIC_MODULE = re.compile(r"loscar_lab\.tasks(\.models)?|loscar(\.(optim|methods|integrations\.[a-z]\w*))?")
IMPORT = re.compile(r"^[ >]*(?:from (loscar[\w.]*) import (\([^)]*\)|[\w, ]+)|import (loscar[\w.]*))", re.MULTILINE)

ABOUT_INTERNALS = {"docs/development/architecture.md", "examples/in_memory.py", "examples/smallest_worker.py"}
"""Files that explain the protocol and the state machines."""

FILES = sorted(
    name
    for pattern in ("README.md", "docs/**/*.md", "examples/**/*.md", "examples/**/*.py")
    for path in ROOT.glob(pattern)
    if (name := path.relative_to(ROOT).as_posix()) not in ABOUT_INTERNALS and IMPORT.search(path.read_text("utf-8"))
)


@pytest.mark.parametrize("name", FILES)
def test_file_imports_only_public_names(name: str) -> None:
    for from_module, names, plain_module in IMPORT.findall((ROOT / name).read_text("utf-8")):
        module = from_module or plain_module
        assert PUBLIC_MODULE.fullmatch(module), f"{module} is not a public module"
        if module.startswith("loscar.integrations."):
            # Importing an integration needs its training library, so read the list of exports from the source.
            spec = importlib.util.find_spec(module)
            assert spec is not None
            assert spec.origin is not None
            exported = re.findall(r"\w+", Path(spec.origin).read_text("utf-8").partition("\n__all__ = ")[2])
        else:
            loaded = importlib.import_module(module)
            exported = getattr(loaded, "__all__", [name for name in dir(loaded) if not name.startswith("_")])
        assert set(re.findall(r"\w+", re.sub(r" as \w+", "", names))) <= set(exported)
