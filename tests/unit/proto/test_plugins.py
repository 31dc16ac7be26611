"""Tests of loading custom methods by name, and of the modules that a server must not make a worker import."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import pytest

from loscar.methods import Method
from loscar_core.errors import ConfigError
from loscar_core.methods.dppf import Dppf
from loscar_core.system.plugins import load_method

METHOD = """
from loscar.methods import Method

class Still(Method):
    def merge(self, merge_input):
        return None
"""


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working directory, with a package that creates the file `imported` when it is imported."""
    package = tmp_path / "packed"
    package.mkdir()
    (package / "__init__.py").write_text("open('imported', 'w').close()")
    (package / "method.py").write_text(METHOD)
    (package / "other.py").write_text("class Other: pass")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    for name in ("packed", "packed.method", "packed.other", "dppf"):
        monkeypatch.delitem(sys.modules, name, raising=False)
    return tmp_path


def test_method_is_loaded_from_package(directory: Path) -> None:
    method = load_method("packed.method:Still")
    assert method.to_spec() == "packed.method:Still"
    assert load_method(method.to_spec()) == method
    assert (directory / "imported").exists()


def test_module_may_share_name_with_built_in_method(directory: Path) -> None:
    (directory / "dppf.py").write_text(METHOD)
    method = load_method("dppf:Still")
    assert method.to_spec() == "dppf:Still"
    assert load_method(method.to_spec()) == method
    assert load_method("dppf:alpha=0.3") == Dppf(alpha=0.3)


@pytest.mark.parametrize("text", ["packed.other:Other", "packed:Still", "antigravity:fly"])
def test_module_that_is_not_plugin_is_not_imported(text: str, directory: Path) -> None:
    with pytest.raises(ConfigError, match="not a LOSCAR plugin"):
        load_method(text)
    assert not (directory / "imported").exists()
    assert text.partition(":")[0] not in sys.modules


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("nowhere:Still", "method nowhere:Still cannot be loaded: ModuleNotFoundError: No module named 'nowhere'"),
        ("packed.nowhere:Still", "No module named 'packed.nowhere'"),
        ("packed.method:Moving", "has no attribute 'Moving'"),
        ("packed.method:Still.merge", "is not a subclass of loscar.methods.Method"),
        ("packed.method:Still:speed=1", "method packed.method:Still: 'speed=1' is not one of its options: it has none"),
        ("../packed:Still", "not of the form package.module:name"),
        ("still", "method must be one of loscar, "),
        ("dppf:Still", "method dppf: 'Still' is not one of its options"),
    ],
)
def test_invalid_method_spec_has_specific_error(text: str, message: str) -> None:
    with pytest.raises(ConfigError) as raised:
        load_method(text)
    assert message in str(raised.value)


@dataclass(frozen=True)
class WithOptions(Method):
    nesterov: bool = False
    schedule: str = "cosine"
    note: str | None = None
    warmup: int | None = 10
    norm: Literal["l1", "l2"] = "l2"


@pytest.mark.parametrize(
    "method",
    [
        WithOptions(),
        WithOptions(nesterov=True, warmup=None, norm="l1"),
        *(WithOptions(schedule=text, note=text) for text in ("", "none", " a, b=c ", "50%2C", "'quoted'")),
    ],
    ids=str,
)
def test_custom_method_options_round_trip_through_spec(method: Method) -> None:
    assert load_method(method.to_spec()) == method


def test_boolean_and_literal_options_are_parsed_strictly() -> None:
    assert load_method(f"{WithOptions.name}:nesterov=False,schedule=linear") == WithOptions(schedule="linear")
    for option, message in (("nesterov=maybe", "must be true or false"), ("norm=l3", "must be one of l1, l2")):
        with pytest.raises(ConfigError, match=message):
            load_method(f"{WithOptions.name}:{option}")
