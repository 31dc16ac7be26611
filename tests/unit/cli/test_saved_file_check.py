"""Tests of the comparison of a script's files with the run's final model."""

from __future__ import annotations

import argparse
import copy
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file
from torch import Tensor, nn

from loscar_cli.script_results.checkpoint_reader import read_tensors
from loscar_cli.script_results.saved_file_check import DifferingFile, find_differing_file


@pytest.fixture
def model() -> nn.Module:
    return nn.Sequential(nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.Linear(40, 40), nn.Linear(40, 40))


def scaled(model: nn.Module, factor: float = 1.02) -> nn.Module:
    other = copy.deepcopy(model)
    with torch.no_grad():
        for parameter in other.parameters():
            parameter.mul_(factor)
    return other


def check(model: nn.Module, *paths: Path) -> DifferingFile | None:
    final = paths[0].with_name("final.safetensors")
    save_file({name: p.detach() for name, p in model.named_parameters()}, final)
    return find_differing_file(read_tensors(final), paths)


def renamed(model: nn.Module, name: str, dtype: torch.dtype = torch.float32) -> dict[str, Tensor]:
    return {name.format(key): p.detach().to(dtype) for key, p in model.named_parameters()}


def with_optimizer(model: nn.Module) -> dict[str, Any]:
    state = {index: {"exp_avg": torch.ones_like(p)} for index, p in enumerate(model.parameters())}
    return {"model": model.state_dict(), "optimizer": {"state": state}, "args": argparse.Namespace(path=Path())}


def as_views(model: nn.Module) -> dict[str, Tensor]:
    return {name: torch.stack([p.detach() + 1, p.detach()], -1)[..., 1] for name, p in model.named_parameters()}


SAVERS: dict[str, Callable[[nn.Module, Path], None]] = {
    "state_dict": lambda model, path: torch.save(model.state_dict(), path),
    "module": torch.save,
    "checkpoint": lambda model, path: torch.save(with_optimizer(model), path),
    "prefix": lambda model, path: torch.save(renamed(model, "_orig_mod.module.{}"), path),
    "other names": lambda model, path: save_file(renamed(model, "{}_value"), path),
    "list": lambda model, path: torch.save({"shadow": list(model.parameters())}, path),
    "bfloat16": lambda model, path: save_file(renamed(model, "{}", torch.bfloat16), path),
    "float16": lambda model, path: torch.save(renamed(model, "{}", torch.float16), path),
    "float64": lambda model, path: torch.save(renamed(model, "{}", torch.float64), path),
    "views": lambda model, path: torch.save(as_views(model), path),
    "one layer": lambda model, path: torch.save(model.get_submodule("3").state_dict(), path),
}


@pytest.mark.parametrize("save", SAVERS.values(), ids=SAVERS)
def test_file_is_reported_only_if_it_has_other_weights(
    model: nn.Module, tmp_path: Path, save: Callable[[nn.Module, Path], None]
) -> None:
    same, other = tmp_path / "same", tmp_path / "other"
    save(model, same)
    save(scaled(model), other)
    assert check(model, same) is None
    differing = check(model, other)
    assert differing is not None
    assert differing.path == other
    assert differing.distance >= 0.015


def test_newest_differing_file_is_reported_with_its_distance(model: nn.Module, tmp_path: Path) -> None:
    paths = [tmp_path / name for name in ("old.pt", "new.pt", "log.txt")]
    torch.save(scaled(model, 1.5).state_dict(), paths[0])
    torch.save(scaled(model, 1.001).state_dict(), paths[1])
    paths[2].write_text("done")
    assert check(model, *paths) == (paths[1], pytest.approx(0.001, rel=0.01))


def test_final_model_beside_other_weights_is_enough(model: nn.Module, tmp_path: Path) -> None:
    last, best, both = (tmp_path / name for name in ("last.pt", "best.pt", "both.pt"))
    torch.save(model.state_dict(), last)
    torch.save(scaled(model).state_dict(), best)
    torch.save({"ema": scaled(model, 1.0001).state_dict(), "model": renamed(model, "{}", torch.bfloat16)}, both)
    assert check(model, last, best) is None
    assert check(model, both) is None


def test_shards_count_together(model: nn.Module, tmp_path: Path) -> None:
    tensors, old = list(renamed(model, "{}").items()), list(renamed(scaled(model), "{}").items())
    first, second, stale = (tmp_path / name for name in ("1", "2", "stale"))
    for path, part in ((first, tensors[:5]), (second, tensors[5:]), (stale, old[5:])):
        save_file(dict(part), path)
    assert check(model, stale, first, second) is None
    assert check(model, first, stale) is not None


def test_files_without_the_model_are_ignored(model: nn.Module, tmp_path: Path) -> None:
    paths = [tmp_path / name for name in ("optimizer", "features", "truncated", "cut", "empty", "missing")]
    torch.save(with_optimizer(model)["optimizer"], paths[0])
    torch.save({"mean": torch.ones(40), "rng": torch.get_rng_state()}, paths[1])
    paths[2].write_bytes(paths[0].read_bytes()[:500])
    save_file(renamed(scaled(model), "{}"), paths[3])
    paths[3].write_bytes(paths[3].read_bytes()[:2000])
    paths[4].touch()
    assert check(model, *paths, tmp_path) is None


def test_reading_a_checkpoint_executes_nothing(tmp_path: Path) -> None:
    class Hostile:
        def __reduce__(self) -> tuple[Any, ...]:
            return exec, (f"open({str(tmp_path / 'executed')!r}, 'w').close()",)

    torch.save({"hostile": Hostile(), "weight": torch.arange(3.0)}, tmp_path / "model.pt")
    assert read_tensors(tmp_path / "model.pt")["weight"].read(1, 5).tolist() == [1, 2]
    assert not (tmp_path / "executed").exists()
