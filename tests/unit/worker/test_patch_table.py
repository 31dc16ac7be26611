"""Compares the table of patches with the worker's source, and with the installed and the declared libraries."""

from __future__ import annotations

import ast
import io
import pkgutil
import re
from collections import Counter
from collections.abc import Iterator
from functools import cache

import pytest
import torch

from loscar._attach.attach import TRAINERS
from loscar._attach.loops.model_uses import MODEL_READERS
from loscar._torch.patch_table import PATCHES, TESTED_VERSIONS, Patch
from tests.harness.paths import ROOT

MAX_PATCHES = 50

DATA_ATTRIBUTES = {
    "random_numbers": "raw",
    "batch_loading": "_num_yielded _sampler_iter _tasks_outstanding",
    "buffers": "self.key",
    "carried_state": "forward",
    "connection": "is_remote",
    "ranks": "__cause__",
    "flat_model": "buffers is_enabled",
    "huggingface": "best_model_checkpoint callbacks eval_on_start gradient_accumulation_steps is_world_process_zero "
    "should_evaluate should_log should_save should_training_stop",
    "last_saves": "__module__",
    "lightning_hooks": "_current_fx_name dirpath should_stop strict",
    "local_state": "param_groups",
    "loop_gate": "__notes__ broadcast_buffers",
    "model_pass": "__class__",
    "output_replay": "training",
    "plateau_schedule": "_last_lr",
    "replayed_loop": "forward index",
    "script_process": "daemon propagate",
    "sitecustomize": "__loader__ loader",  # The imported module gets its own loader back.
    "trackers": "rank",
    "trainer_loops": "_buffered_inputs _step",
    "weight_files": "__module__",
}
"""The settings and values that each module writes to other objects. None of them replaces behavior."""

COMPUTED_NAMES = {
    ("attach", "method"): {method for method, _ in TRAINERS.values()},
    ("end_detector", "name"): {*MODEL_READERS, "reset_running_stats"},
    ("patches", "name"): set(),  # The callers of `Patches.replace` give these names.
}
"""The values of each module's variable that holds the name of a patched attribute."""


@cache
def parse_package(directory: str) -> list[tuple[str, ast.Module]]:
    return [(path.stem, ast.parse(path.read_bytes())) for path in (ROOT / directory).rglob("*.py")]


@cache
def find_own_fields() -> set[str]:
    """Return the names of the data attributes that LOSCAR's classes define, and that are no well-known methods."""
    fields = {"grad"}  # Of parameters, which many modules write.
    for _, tree in parse_package("worker/loscar") + parse_package("loscar_core"):
        for node in ast.walk(tree):
            match node:
                case ast.Attribute(ast.Name("self"), name, ast.Store()) | ast.Attribute(ast.Name(name), "setter"):
                    fields.add(name)
                case ast.ClassDef():
                    fields.update(ast.unparse(field.target) for field in node.body if isinstance(field, ast.AnnAssign))
    classes = torch.nn.Module, torch.optim.Optimizer, torch.Tensor, torch.amp.GradScaler, io.IOBase
    return {name for name in fields if not any(callable(getattr(cls, name, None)) for cls in classes)}


def iter_writes(node: ast.AST, bound: dict[str, ast.expr]) -> Iterator[tuple[str, str, bool]]:
    """Yield the owner and name of each written attribute, and whether it is a plain assignment.

    Args:
        bound: The expressions that constants and loop variables stand for. Loops over known tuples are unrolled.
    """

    def describe(expression: ast.expr) -> str:
        return ast.unparse(bound.get(ast.unparse(expression), expression)).strip("'")

    match node:
        case ast.For() if isinstance(items := bound.get(ast.unparse(node.iter), node.iter), ast.Tuple):
            variables = list(map(ast.unparse, getattr(node.target, "elts", [node.target])))
            for item in items.elts:
                values = dict(zip(variables, getattr(item, "elts", [item]), strict=False))
                for statement in node.body:
                    yield from iter_writes(statement, bound | values)
            return
        case ast.Attribute(owner, name, ast.Store()):
            yield describe(owner), name, True
        case ast.Call(ast.Name("setattr") | ast.Attribute(attr="replace" | "__setattr__"), [owner, key, _]):
            if not isinstance(owner, ast.Constant):  # Otherwise it is `str.replace`.
                yield describe(owner), describe(key), False
        case ast.Subscript(ast.Call(ast.Name("vars"), [owner]) | ast.Attribute(owner, "__dict__"), key, ast.Store()):
            yield describe(owner), describe(key), False
        case ast.Assign([ast.Subscript(owner, key)], ast.Call(ast.Name("property"))):
            yield describe(owner), describe(key), False
    for child in ast.iter_child_nodes(node):
        yield from iter_writes(child, bound)


def find_foreign_writes(tree: ast.Module) -> set[tuple[str, str]]:
    """Return the owner and name of each attribute that a module writes, apart from the fields of LOSCAR's objects."""
    statements = (node for _, module in parse_package("worker/loscar") for node in module.body)
    constants = {ast.unparse(node.targets[0]): node.value for node in statements if isinstance(node, ast.Assign)}
    imported = {(node.asname or node.name).split(".")[0] for node in ast.walk(tree) if isinstance(node, ast.alias)}
    writes = set()
    for owner, name, is_assignment in iter_writes(tree, constants):
        is_instance = re.split(r"\W", owner)[0] not in imported | {"type"}
        if owner != "self" and not (is_assignment and is_instance and name in find_own_fields()):
            writes.add((owner, name))
    return writes


@pytest.mark.extended
def test_table_lists_exactly_the_patches_in_the_source() -> None:
    found: Counter[tuple[str, str]] = Counter()
    for module, tree in parse_package("worker/loscar"):
        for _, written in find_foreign_writes(tree):
            found.update((module, name) for name in COMPUTED_NAMES.get((module, written), [written]))
    listed = Counter((module, split_target(patch)[1]) for patch in PATCHES for module in patch.modules.split())
    data = {(module, name) for module, names in DATA_ATTRIBUTES.items() for name in names.split()}
    assert sorted((found - listed).keys() - data) == [], "these patches are not listed"
    assert sorted((listed - found).keys() | data - found.keys()) == [], "these entries are stale"


@pytest.mark.parametrize(
    "source",
    [
        "patches.replace(model, 'step', handler)",
        "for name in ('step',): setattr(model, name, handler)",
        "import torch; torch.optim.SGD.step = handler",
        "optimizer.step = handler",
        "self._optimizer.step, count = handler, 0",
        "type(optimizer).step = handler",
        "vars(optimizer)['step'] = handler",
        "optimizer.__dict__['step'] = handler",
    ],
)
def test_search_finds_each_form_of_patch(source: str) -> None:
    assert [name for _, name in find_foreign_writes(ast.parse(source))] == ["step"]


def test_number_of_patches_is_limited() -> None:
    assert len(PATCHES) <= MAX_PATCHES


def split_target(patch: Patch) -> tuple[str, str]:
    *_, name = re.split("[.:]", patch.target)
    return patch.target[: -len(name) - 1], name


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("patch", PATCHES, ids=lambda patch: patch.target)
def test_patched_attribute_exists(patch: Patch) -> None:
    owner_name, name = split_target(patch)
    pytest.importorskip(re.split("[.:]", owner_name)[0])
    owner = pkgutil.resolve_name(owner_name)
    assert hasattr(owner, name) or name in owner.__init__.__code__.co_names


@pytest.mark.parametrize("package", TESTED_VERSIONS)
def test_tested_versions_reach_from_the_declared_to_the_pinned_one(package: str) -> None:
    oldest, newest = (".".join(map(str, version)) for version in TESTED_VERSIONS[package])
    name = package.removeprefix("pytorch_")
    assert f'"{name}>={oldest}"' in (ROOT / "pyproject.toml").read_text(encoding="utf-8")
    assert f"\n{name}=={newest}." in (ROOT / "constraints.txt").read_text(encoding="utf-8")
