"""Tests that the reference pages cover the environment variables, the public names and the commands."""

from __future__ import annotations

import ast
import re

from loscar_cli.environment import to_variable
from loscar_cli.main import build_parser
from tests.harness.doc_pages import ROOT

REFERENCE = ROOT / "docs" / "reference"
VARIABLE = re.compile(r"\bLOSCAR_[A-Z_]*[A-Z]\b")


def test_environment_page_lists_exactly_the_variables_in_use() -> None:
    used = set(VARIABLE.findall((ROOT / "compose.yaml").read_text(encoding="utf-8")))
    for directory in ("loscar_core", "proto", "server", "worker", "deploy"):
        for path in (ROOT / directory).rglob("*"):
            # A .env file holds a developer's own settings.
            if path.is_file() and path.suffix not in (".pyc", ".md") and path.name != ".env":
                used.update(VARIABLE.findall(path.read_text(encoding="utf-8", errors="ignore")))
    first_cells = re.findall(r"^\|[^|]*", (REFERENCE / "environment.md").read_text(encoding="utf-8"), re.MULTILINE)
    documented = set(VARIABLE.findall(" ".join(first_cells)))
    options = {to_variable(name) for role in ("server", "join") for name in vars(build_parser(role).parse_args([role]))}
    options.add(to_variable("include"))  # A deployment takes this option from `launch`.
    assert documented == (used - options) | {"LOSCAR_COMMAND", "LOSCAR_BASE_IMAGE", "LOSCAR_LINK"}
    assert len(documented) <= 25, "make the new setting an option of a command"


def test_api_page_lists_every_exported_name() -> None:
    listed = set(re.findall(r"^::: (\S+)$", (REFERENCE / "api.md").read_text(encoding="utf-8"), re.MULTILINE))
    exported: set[str] = set()
    paths = [ROOT / "worker/loscar" / module for module in ("", "methods", "optim")]
    paths += [ROOT / "deploy/loscar_lab" / module for module in ("tasks", "tasks/models")]
    paths += [path.with_suffix("") for path in (ROOT / "worker/loscar/integrations").glob("[!_]*.py")]
    for path in paths:
        source = (path / "__init__.py" if path.is_dir() else path.with_suffix(".py")).read_text(encoding="utf-8")
        [names] = re.findall(r"^__all__ = (\[[^\]]*\])", source, re.MULTILINE)
        prefix = ".".join(path.relative_to(ROOT).parts[1:])
        exported.update(f"{prefix}.{name}" for name in ast.literal_eval(names))
    assert exported - listed == {"loscar.methods.ConfigError"}  # It is listed as loscar.ConfigError.


def test_navigation_lists_every_command_page() -> None:
    listed = re.findall(r"reference/cli/(\S+\.md)", (ROOT / "mkdocs.yml").read_text(encoding="utf-8"))
    assert sorted(listed) == sorted(path.name for path in (REFERENCE / "cli").glob("*.md"))
