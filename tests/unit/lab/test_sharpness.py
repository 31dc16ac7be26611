"""Tests of the valley width around the average model, on a known loss function and on a simulated run."""

from __future__ import annotations

import json
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from loscar_cli.main import main
from loscar_lab.sharpness import measure_sharpness
from loscar_lab.tasks import load_task
from loscar_lab.tasks.base import ArrayDataset, Task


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


def measure(*positions: tuple[float, float, float]) -> dict[str, Any]:
    models = [Bowl().make_model(0) for _ in positions]
    for model, position in zip(models, positions, strict=True):
        model.load_state_dict({"x": torch.tensor(position)})
    return measure_sharpness(Bowl(), models[0], models)


@pytest.mark.parametrize("distance", [0.01, 0.7, 30.0])
def test_measure_is_minus_the_mean_distance_at_which_the_loss_doubles(distance: float) -> None:
    """The layer's norm is 2, and the distance of the workers from their average does not matter."""
    result = measure((distance, 0, 2), (-distance, 0, 2), (0, distance, 2), (0, -distance, 2))
    assert result["training_loss"] == pytest.approx(1.0)
    assert result["valleys"] == pytest.approx([0.5, 0.5, 0.25, 0.25], rel=2e-3)
    assert result["inverse_mean_valley"] == pytest.approx(-0.375, rel=2e-3)


def test_flat_direction_and_worker_at_average_have_no_width() -> None:
    result = measure((0, 0, 1), (0, 0, -1), (0, 0, 0))
    assert (result["valleys"], result["inverse_mean_valley"]) == ([None, None, None], None)


def test_rescaling_layers_without_changing_the_function_keeps_the_measure() -> None:
    torch.manual_seed(0)
    task = load_task("digits")
    models: Any = [nn.Sequential(nn.Linear(64, 8), nn.ReLU(), nn.Linear(8, 10, bias=False)) for _ in range(3)]
    rescaled = deepcopy(models)
    for model in rescaled:
        for parameter, factor in zip(model.parameters(), (16, 16, 1 / 16), strict=True):
            parameter.data *= factor
    expected = measure_sharpness(task, models[0], models)
    assert all(expected["valleys"])
    assert measure_sharpness(task, models[0], rescaled) == expected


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
    assert result["inverse_mean_valley"] < 0
    assert main(["evaluate", str(out), "--sharpness"]) == 0
    assert "Inverse Mean Valley -" in capsys.readouterr().out
    assert main(["evaluate", str(out / "model.safetensors"), "--task", "digits", "--sharpness"]) == 3
    assert "needs a run directory" in capsys.readouterr().err
    assert main(["simulate", "--keep-models"]) == 3
    assert "--keep-models needs --output" in capsys.readouterr().err
