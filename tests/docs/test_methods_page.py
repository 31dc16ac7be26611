"""docs/methods.md says what the methods are, and its example is one."""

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
from loscar_proto.system.plugins import load_method

Capture = pytest.CaptureFixture[str]
PAGE = (Path(__file__).resolve().parents[2] / "docs" / "methods.md").read_text(encoding="utf-8")


def table() -> dict[str, list[str]]:
    rows = re.findall(r"^\| `([\w-]+)` \|(.*)\|(.*)\|(.*)\|(.*)\|$", PAGE, re.MULTILINE)
    return {name: [cell.strip() for cell in cells] for name, *cells in rows if not cells[0].strip().startswith("z ←")}


def text(value: Any) -> str:
    return f"{value:g}" if isinstance(value, float) else str(value.value if isinstance(value, Enum) else value)


def words(settings: dict[str, Any]) -> str:
    return ", ".join(f"{name.replace('_', ' ')} {text(value)}" for name, value in settings.items())


def test_the_table_has_every_method_with_its_options_and_settings() -> None:
    found = table()
    assert list(found) == list(METHODS)
    for name, kind in METHODS.items():
        options = ", ".join(f"`{o}={text(default)}`" for o, (_, _, default) in kind.options().items())
        assert found[name][:3] == [options, words(dict(kind.fixed)), words(dict(kind.defaults))], name


def test_the_sources_are_named() -> None:
    for kind in METHODS.values():
        for paper in re.findall(r"arXiv \S+", kind.source):
            if kind.name != "loscar":  # whose page is the algorithm's
                assert paper.strip(",;") in PAGE, kind.name


def test_the_example_is_a_method(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Capture) -> None:
    """Saved as the page says, it runs by the page's command, and is the equation."""
    guide = (Path(__file__).resolve().parents[2] / "docs" / "guides" / "experiments.md").read_text(encoding="utf-8")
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
    live, anchor, average, sent = np.random.default_rng(0).normal(size=(4, 10)).astype(np.float32)
    expected = live + np.float32(0.3) * (average - (anchor + sent))
    merge = method.merge(MergeInput(anchor, average, sent))
    assert merge is not None
    np.testing.assert_allclose(merge(live), expected, rtol=1e-5, atol=1e-6)
    with pytest.raises(ConfigError, match=r"^method elastic:Elastic: pull=2 is outside"):
        load_method("elastic:Elastic:pull=2")
