"""Tests that a worker is refused only for a difference that changes what the weights mean."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import loscar
from loscar_core.errors import MetadataMismatchError, ModelMismatchError
from tests.harness.processes.commands import Processes, wait_until


def with_buffers(**buffers: Tensor) -> nn.Module:
    model = nn.Linear(4, 4)
    for name, values in buffers.items():
        model.register_buffer(name, values, persistent=False)
    return model


def with_config(**fields: Any) -> nn.Module:
    model: Any = nn.Linear(4, 4)
    model.config = SimpleNamespace(model_type="test", to_dict=lambda: fields)
    return model  # type: ignore[no-any-return]


def frequencies(base: float) -> Tensor:
    return base ** -torch.linspace(0, 1, 8)


def test_non_persistent_buffers_are_compared_only_where_two_workers_have_them(processes: Processes) -> None:
    """Transformers 5.23 gives Llama the non-persistent buffer `original_inv_freq`, which is an attribute in 4.57.6
    (models/llama/modeling_llama.py). It lacks GPT-2's `bias` and `masked_bias` (models/gpt2/modeling_gpt2.py)."""
    address = processes.server("--min-workers", "1").address
    old = with_buffers(masked_bias=torch.tensor(-1e4), cache=torch.zeros(2))
    new = with_buffers(inv_freq=frequencies(1e4), original_inv_freq=frequencies(1e4), cache=torch.ones(3))
    with closing(loscar.join(address, old, name="old")), closing(loscar.join(address, new, name="new")):
        loscar.join(address, with_buffers(inv_freq=frequencies(1e4)).bfloat16(), name="rounded").close()
        other = with_buffers(inv_freq=frequencies(5e5))
        with pytest.raises(MetadataMismatchError, match=r"inv_freq float32\[8\] has other values.*its key is inv_freq"):
            loscar.join(address, other, name="other")
        loscar.join(address, other, name="excluded", metadata={"inv_freq": None}).close()
    assert torch.equal(other.get_buffer("inv_freq"), frequencies(5e5))


def test_other_non_persistent_buffers_may_differ_with_a_warning_and_change_once(
    processes: Processes, caplog: pytest.LogCaptureFixture
) -> None:
    address = processes.server("--min-workers", "1").address
    first, second = (with_buffers(fixed_z=torch.randn(8), mean=torch.zeros(4), mask=torch.ones(4)) for _ in range(2))
    with closing(loscar.join(address, first, name="a")), closing(loscar.join(address, second, name="b")) as session:
        wait_until(lambda: "buffer fixed_z" in caplog.text, "the worker reports the difference")
        second.get_buffer("mean").add_(1)
        session.step()
    [differs] = (message for message in caplog.messages if "`extra_buffers`" in message)
    assert "buffer fixed_z float32[8] has other values" in differs


def test_kernel_switches_and_paths_may_differ_but_the_architecture_may_not(
    processes: Processes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Transformers 5.23 keeps `rope_theta` and `rope_scaling` of 4.57.6 in `rope_parameters` (modeling_rope_utils.py).

    Jamba has the switch `use_mamba_kernels` in both versions (models/jamba/configuration_jamba.py).
    """
    monkeypatch.chdir(tmp_path)
    Path("models/clip").mkdir(parents=True)
    harmless: dict[str, tuple[Any, Any]] = {
        "use_flash_attn": (True, False),
        "use_mamba_kernels": (True, False),
        "fused_mlp": (True, False),
        "bf16": (True, False),
        "attn_config": ({"attn_impl": "triton"}, {"attn_impl": "torch"}),
        "cache_dir": ("a", "b"),
        "vision_tower": ("/data/clip", r"C:\models\clip"),
        "text_tower": ("openai/clip", "models/clip"),
    }
    architecture = {"rope_theta": 1e4, "conv_kernels": [3], "kernel_type": "rbf", "encoder": "org/a", "use_bias": True}
    first = with_config(**architecture, **{key: values[0] for key, values in harmless.items()})
    second = with_config(**architecture, **{key: values[1] for key, values in harmless.items()})
    address = processes.server("--min-workers", "1").address
    with closing(loscar.join(address, first, name="first")):
        loscar.join(address, second, name="second").close()
        for key, fields in (
            ("rope_theta", {"rope_parameters": {"rope_theta": 5e5}}),
            ("conv_kernels", {"conv_kernels": [5]}),
            ("kernel_type", {"kernel_type": "linear"}),
            ("encoder", {"encoder": "org/b"}),
            ("use_bias", {"use_bias": False}),
        ):
            with pytest.raises(MetadataMismatchError, match=f"config.{key} is"):
                loscar.join(address, with_config(**fields), name=key)


class Adapted(nn.Module):
    """A trainable layer after a frozen base that is too large to send, and a small frozen scale that is sent."""

    def __init__(self, dtype: torch.dtype, seed: int = 0) -> None:
        super().__init__()
        generator = torch.Generator().manual_seed(seed)
        self.base = nn.Parameter(torch.randn(16, 16, generator=generator) / 4, requires_grad=False)
        self.scale = nn.Parameter(1 + torch.rand(16, generator=generator), requires_grad=False)
        self.head = nn.Linear(16, 2)
        self.to(dtype)

    def loss(self) -> Tensor:
        features = torch.randn(16, 16, dtype=self.base.dtype) @ self.base * self.scale
        return nn.functional.mse_loss(self.head(features), features[:, :2] / 3)


@pytest.mark.parametrize("dtypes", [(torch.float32, torch.bfloat16), (torch.bfloat16, torch.float32)], ids=str)
def test_workers_with_different_precisions_train_one_model(
    processes: Processes, dtypes: tuple[torch.dtype, torch.dtype]
) -> None:
    server = processes.server("--min-workers", "1", "--linger", "0s")
    models = [Adapted(dtype) for dtype in dtypes]
    scale = models[0].scale.detach().float().clone()
    sessions = [loscar.join(server.address, model, name=f"w{index}") for index, model in enumerate(models)]
    with pytest.raises(ModelMismatchError, match="frozen base"):
        loscar.join(server.address, Adapted(dtypes[1], seed=1), name="another base")

    def train(model: Adapted, session: loscar.Session) -> None:
        optimizer = torch.optim.SGD(model.head.parameters(), 0.1)
        with session:
            while not session.finished:
                optimizer.zero_grad()
                model.loss().backward()  # type: ignore[no-untyped-call]
                optimizer.step()
                session.step()
                if all(other.steps >= 500 and other.round >= 5 for other in sessions):
                    session.stop_run()

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(train, models, sessions))
    wide, narrow = sorted(models, key=lambda model: -model.base.itemsize)
    assert torch.equal(wide.head.weight.bfloat16(), narrow.head.weight)
    assert wide.loss() < Adapted(torch.float32).loss() / 10
    assert torch.equal(wide.scale, scale), "the other worker's rounding errors are no changes to average"
