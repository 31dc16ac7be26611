"""Tests of `sync_frozen=False`: workers train one adapter on base models that they store differently."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD

import loscar
from loscar_core.errors import ModelMismatchError
from tests.harness.processes.commands import Processes


class Adapted(nn.Module):
    """A layer with a low-rank adapter. The base weight is either 16-bit floats or integers with a scale."""

    def __init__(self, dtype: torch.dtype) -> None:
        super().__init__()
        torch.manual_seed(0)
        weight = torch.randn(16, 16)
        self.scale: Tensor | float = 1.0
        if not dtype.is_floating_point:
            del self.scale
            self.register_buffer("scale", weight.abs().amax(1, keepdim=True) / 127)
            weight = (weight / self.scale).round()
        self.base = nn.Parameter(weight.to(dtype), requires_grad=False)
        self.down, self.up = nn.Linear(16, 2, bias=False), nn.Linear(2, 16, bias=False)

    def forward(self, inputs: Tensor) -> Tensor:
        out: Tensor = inputs @ (self.base.float() * self.scale).T + self.up(self.down(inputs))
        return out


def test_bases_with_different_dtypes_train_the_same_adapter(processes: Processes) -> None:
    server = processes.server("--min-workers", "3", "--max-steps", "200", "--linger", "0s")

    def work(number: int, dtype: torch.dtype) -> tuple[Tensor, Tensor, Tensor]:
        model, generator = Adapted(dtype), torch.Generator().manual_seed(number)
        before = model.base.clone()
        optimizer = SGD([p for p in model.parameters() if p.requires_grad], 0.01)
        with loscar.join(server.address, model, name=f"w{number}", sync_frozen=False, optimizer=optimizer) as session:
            while not session.finished:
                optimizer.zero_grad()
                model(torch.randn(4, 16, generator=generator)).square().mean().backward()
                optimizer.step()
        adapter = nn.utils.parameters_to_vector([model.down.weight, model.up.weight]).detach()
        return adapter, before, model.base

    with ThreadPoolExecutor(3) as pool:
        results = list(pool.map(work, range(3), [torch.float16, torch.bfloat16, torch.int8]))
    for adapter, before, after in results:
        assert torch.equal(adapter, results[0][0])
        assert torch.equal(before, after)
        assert before.dtype == after.dtype


@pytest.mark.parametrize("first_syncs", [True, False], ids=["first worker syncs", "second worker syncs"])
def test_workers_that_disagree_on_sync_frozen_are_rejected(processes: Processes, first_syncs: bool) -> None:
    server = processes.server("--min-workers", "1")
    rejected = pytest.raises(ModelMismatchError, match="base float16")
    with loscar.join(server.address, Adapted(torch.float16), sync_frozen=first_syncs), rejected as raised:
        loscar.join(server.address, Adapted(torch.float16), sync_frozen=not first_syncs)
    assert "sync_frozen" in raised.value.hint
