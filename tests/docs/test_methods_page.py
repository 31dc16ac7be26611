"""Checks the methods in docs/algorithm.md against the code, and runs the example of a custom method."""

from __future__ import annotations

import json
import re
import sys
from enum import Enum
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from loscar_cli.main import main
from loscar_core.errors import ConfigError
from loscar_core.methods import METHODS, MergeInput
from loscar_core.system.plugins import load_method
from tests.harness.paths import ROOT

Capture = pytest.CaptureFixture[str]
PAGE = (ROOT / "docs" / "algorithm.md").read_text(encoding="utf-8")


def documented_methods() -> dict[str, list[str]]:
    """Return the options, fixed settings and default settings of each method in the page's table."""
    rows = re.findall(r"^\| `([\w-]+)` \|(.*)\|(.*)\|(.*)\|$", PAGE, re.MULTILINE)
    return {name: [cell.strip() for cell in cells] for name, *cells in rows}


def format_value(value: Any) -> str:
    if value is None:
        return "auto"
    return f"{value:g}" if isinstance(value, float) else str(value.value if isinstance(value, Enum) else value)


def format_settings(settings: dict[str, Any]) -> str:
    return ", ".join(f"{name.replace('_', ' ')} {format_value(value)}" for name, value in settings.items())


def test_table_lists_every_method_with_its_options_and_settings() -> None:
    rows = documented_methods()
    assert list(rows) == list(METHODS)
    for name, cls in METHODS.items():
        options = ", ".join(f"`{key}={format_value(default)}`" for key, (_, _, default) in cls.options().items())
        assert rows[name] == [options, format_settings(dict(cls.fixed)), format_settings(dict(cls.defaults))], name


def test_custom_method_example_runs_and_matches_its_equation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    guide = (ROOT / "docs" / "experiments.md").read_text(encoding="utf-8")
    section = guide[guide.index("## Define a method") :]
    code, command = (re.search(rf"```{kind}\n(.*?)```", section, re.DOTALL) for kind in ("python", "console"))
    assert code is not None
    assert command is not None
    assert len(code[1].strip().splitlines()) <= 32
    (tmp_path / "elastic.py").write_text(code[1])
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    loscar, *arguments = command[1].removeprefix("$ ").split()
    assert loscar == "loscar"
    assert main([*arguments, "--rounds", "2", "--workers", "2", "--json"]) == 0
    summary = json.loads(capsys.readouterr().out)
    assert (summary["method"], summary["method_options"]) == ("elastic:Elastic", {"pull": 0.3})
    assert (summary["density"], summary["rounds"]) == (1.0, 2)

    method = load_method("elastic:Elastic:pull=0.3")
    assert load_method(method.to_spec()) == method
    live, replica, average, sent = np.random.default_rng(0).normal(size=(4, 10)).astype(np.float32)
    expected = live + np.float32(0.3) * (average - (replica + sent))
    merge = method.merge(MergeInput(replica, average, sent))
    assert merge is not None
    np.testing.assert_allclose(merge(live), expected, rtol=1e-5, atol=1e-6)
    with pytest.raises(ConfigError, match=r"^method elastic:Elastic: pull=2 is outside"):
        load_method("elastic:Elastic:pull=2")
