"""Tests that `load_state_dict` accepts model files, and that tensors which cannot be averaged are refused by name."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.testing._internal.two_tensor import TwoTensor

from loscar._torch.flat_model import FlatModel
from loscar_core.errors import ConfigError
from loscar_proto.convert.fields import layout_from_pb, layout_to_pb
from loscar_proto.formats.model_file import model_file_bytes, save_model


class OmitsBuffer(nn.Linear):
    """Removes a persistent buffer from its `state_dict`, and refuses to load it.

    Brevitas 0.13.4 does so with its activation statistics (`ParameterFromRuntimeStatsScaling` in
    brevitas/core/scaling/standalone.py).
    """

    def __init__(self) -> None:
        super().__init__(4, 4)
        self.register_buffer("statistics", torch.rand(4))
        self._register_state_dict_hook(lambda _, state, prefix, __: state.__delitem__(f"{prefix}statistics"))

    def _load_from_state_dict(self, state: Any, prefix: str, *args: Any) -> None:
        super()._load_from_state_dict(state, prefix, *args)
        missing_keys = args[2]
        missing_keys.remove(f"{prefix}statistics")


class RenamesWeight(nn.Linear):
    """Saves and loads its weight under the name `kernel`."""

    def __init__(self) -> None:
        super().__init__(4, 4)

    def _save_to_state_dict(self, state: Any, prefix: str, keep_vars: bool) -> None:
        super()._save_to_state_dict(state, prefix, keep_vars)
        state[f"{prefix}kernel"] = state.pop(f"{prefix}weight")

    def _load_from_state_dict(self, state: Any, prefix: str, *args: Any) -> None:
        state[f"{prefix}weight"] = state.pop(f"{prefix}kernel")
        super()._load_from_state_dict(state, prefix, *args)


def with_frozen_tensors() -> nn.Module:
    return nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8).requires_grad_(False))


def with_tied_tensors() -> nn.Module:
    """Tie a weight, and a buffer that only its first owner saves."""
    first, second = nn.Linear(4, 4), nn.Linear(4, 4)
    second.weight = first.weight
    first.register_buffer("table", torch.rand(3))
    second.register_buffer("table", first.get_buffer("table"), persistent=False)
    return nn.Sequential(first, second)


def wrap(model: nn.Module) -> nn.Module:
    """Wrap the model of a nested `Sequential` at three levels."""
    compiled: Any = torch.compile(model, backend="eager")
    return nn.DataParallel(nn.Sequential(checkpoint_wrapper(nn.Sequential(compiled))))


@pytest.mark.parametrize("is_wrapped", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("make", [OmitsBuffer, RenamesWeight, with_frozen_tensors, with_tied_tensors])
def test_model_file_loads_strictly(make: Callable[[], nn.Module], is_wrapped: bool, tmp_path: Path) -> None:
    source, target = nn.Sequential(nn.Sequential(make())), nn.Sequential(nn.Sequential(make()))
    flat = FlatModel(wrap(source.get_submodule("0.0")) if is_wrapped else source)
    save_model(tmp_path / "model", flat.layout, flat.read_parameters(), flat.read_buffers())
    tensors = load_file(tmp_path / "model")
    assert model_file_bytes(flat.layout) == sum(tensor.nbytes for tensor in tensors.values())
    assert not flat.layout.has_unsaved_state
    target.load_state_dict(tensors)
    torch.testing.assert_close(target.state_dict(), source.state_dict(), rtol=0, atol=0)


class HasExtraState(nn.Linear):
    def get_extra_state(self) -> int:
        return 1


@pytest.mark.parametrize(
    ("model", "sync_frozen"),
    [
        pytest.param(with_frozen_tensors(), False, id="not synchronized"),
        pytest.param(nn.Sequential(nn.Linear(2, 2), nn.Linear(8, 8).requires_grad_(False)), True, id="too large"),
        pytest.param(HasExtraState(2, 2), True, id="extra state"),
    ],
)
def test_layout_tells_the_server_that_model_files_are_incomplete(model: nn.Module, sync_frozen: bool) -> None:
    layout = FlatModel(model, sync_frozen=sync_frozen).layout
    assert layout_from_pb(layout_to_pb(layout)).has_unsaved_state


def test_trained_parameter_is_saved_although_state_dict_omits_it_at_first() -> None:
    """Brevitas 0.13.4 omits a scale until it is initialized (brevitas/core/scaling/standalone.py)."""
    model = nn.Linear(2, 2)
    model._register_state_dict_hook(lambda _, state, *__: state.__delitem__("bias"))
    assert [spec.saved_names for spec in FlatModel(model).layout.parameters] == [("weight",), ("bias",)]


@pytest.mark.parametrize(
    ("convert", "kind"),
    [(lambda t: TwoTensor(t, t), "the tensor subclass TwoTensor"), (Tensor.to_sparse, "the layout")],
)
def test_trainable_tensor_without_plain_values_is_refused_by_name(convert: Callable[[Tensor], Any], kind: str) -> None:
    """torchao 0.18.0 trains int8 weights in a subclass that reports float32 (prototype/quantized_training/int8.py)."""
    model = nn.Sequential(nn.Linear(2, 2))
    model[0].weight = nn.Parameter(convert(torch.eye(2)))
    with pytest.raises(ConfigError, match=f"0.weight has {kind}"):
        FlatModel(model)
    model[0].weight.requires_grad_(False)
    FlatModel(model)
    with pytest.raises(ConfigError, match=f"0.weight has {kind}"):
        FlatModel(model, ["0.weight"])
