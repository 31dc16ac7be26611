"""Tests of the valley width around the average model, on a known loss function and on a simulated run."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.numpy import save_file
from torch import Tensor, nn

from loscar.tasks.base import ArrayDataset, Task
from loscar_cli.main import main
from loscar_core.errors import ConfigError, DataMissingError
from loscar_lab.sharpness import LossLandscape


class Bowl(Task):
    """f(x) = 1 + Σ h x²: the loss doubles at distance 1/√h along an axis."""

    curvatures = torch.tensor([1.0, 4.0, 0.0])

    def __init__(self) -> None:
        data = ArrayDataset(torch.zeros(10, 1), torch.zeros(10, dtype=torch.int64))
        super().__init__("bowl", data, data, batch_size=1, lr=0.1)

    def build_model(self) -> nn.Module:
        class Point(nn.Module):
            def __init__(self) -> None:
                super().__init__()
                self.x = nn.Parameter(torch.zeros(3))

            def forward(self, inputs: Tensor) -> Tensor:
                return (1 + (Bowl.curvatures * self.x**2).sum()).expand(len(inputs))

        return Point()

    def criterion(self, outputs: Tensor, targets: Tensor) -> Tensor:
        return outputs.mean()


def make_landscape(directory: Path, *positions: tuple[float, float, float]) -> LossLandscape:
    models = []
    for i, position in enumerate(positions):
        models.append(directory / f"w{i}.safetensors")
        save_file({"x": np.array(position, np.float32)}, models[-1])
    save_file({"x": np.mean(positions, axis=0).astype(np.float32)}, directory / "model.safetensors")
    return LossLandscape.load(Bowl(), directory / "model.safetensors", models)


@pytest.mark.parametrize("distance", [0.01, 0.7, 30.0])
def test_width_is_distance_at_which_loss_doubles(tmp_path: Path, distance: float) -> None:
    """The width does not depend on the distance of the workers from the average."""
    valley = make_landscape(
        tmp_path, (distance, 0, 0), (-distance, 0, 0), (0, distance, 0), (0, -distance, 0)
    ).measure_valley_width()
    assert valley.training_loss == pytest.approx(1.0)
    assert valley.distances == pytest.approx([distance] * 4)
    assert valley.valleys == pytest.approx([1.0, 1.0, 0.5, 0.5], rel=2e-3)
    assert valley.mean_valley == pytest.approx(0.75, rel=2e-3)
    assert valley.sharpness == pytest.approx(1 / 0.75, rel=2e-3)


def test_flat_direction_and_worker_at_average_have_no_width(tmp_path: Path) -> None:
    valley = make_landscape(tmp_path, (0, 0, 1), (0, 0, -1), (0, 0, 0)).measure_valley_width()
    assert valley.valleys == [None, None, None]
    assert valley.mean_valley is None
    assert valley.sharpness is None


def test_missing_and_foreign_models_are_rejected(tmp_path: Path) -> None:
    make_landscape(tmp_path, (1, 0, 0), (-1, 0, 0))
    with pytest.raises(DataMissingError, match="no workers' models") as missing:
        LossLandscape.load(Bowl(), tmp_path / "model.safetensors", [])
    assert "--keep-models" in missing.value.hint
    save_file({"y": np.zeros(3, np.float32)}, tmp_path / "other.safetensors")
    with pytest.raises(ConfigError, match="which this task's model does not have"):
        LossLandscape.load(Bowl(), tmp_path / "model.safetensors", [tmp_path / "other.safetensors"])


def test_sharpness_of_simulation_with_kept_models(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The kept models are from before the final round, so they lie at the distance that DPPF maintains."""
    out = tmp_path / "run"
    flags = ["--method", "dppf:alpha=0.5,lambda=1", "--rounds", "12", "--local-steps", "2", "--workers", "2"]
    flags += ["--slowdown", "1", "--link", "none", "--keep-models", "--output", str(out)]
    flags += ["--overlap-steps", "0"]
    assert main(["simulate", *flags, "--json", "--log-level", "warning"]) == 0
    summary = json.loads(capsys.readouterr().out)
    assert summary["valley_width"] == pytest.approx(2.0, rel=0.2)
    assert main(["evaluate", str(out), "--sharpness", "--json"]) == 0
    result = json.loads(capsys.readouterr().out)
    assert result["accuracy"] == summary["accuracy"]
    assert result["distances"] == pytest.approx([summary["valley_width"]] * 2, rel=0.3)
    assert result["mean_valley"] > 0
    assert result["sharpness"] == pytest.approx(1 / result["mean_valley"])
    assert main(["evaluate", str(out), "--sharpness"]) == 0
    assert "mean valley" in capsys.readouterr().out
    assert main(["evaluate", str(out / "model.safetensors"), "--task", "digits", "--sharpness"]) == 3
    assert "needs a run directory" in capsys.readouterr().err
    assert main(["simulate", "--keep-models"]) == 3
    assert "--keep-models needs --output" in capsys.readouterr().err
