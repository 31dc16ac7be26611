"""Checks on one of four ranks, without LOSCAR, that FSDP2 behaves as the support for sharded models expects.

Usage: `fsdp_behaviors.py`, with the environment of `sharded_script`. Each check names its source below
torch/distributed in PyTorch 2.13.0, and prints its own name when it has passed.
"""

from __future__ import annotations

from typing import Any

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import Tensor, nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict, get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor

from loscar._torch.sharding import find_held_range
from tests.harness.scripts.sharded_script import RANK, start_process_group

NUM_RANKS = 4
INPUTS = torch.ones(2, 3)


def make_layer(seed: int = 0, shape: tuple[int, ...] = (NUM_RANKS,), **options: Any) -> Any:
    """Return a sharded layer with five rows."""
    torch.manual_seed(seed)
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("replicas", "shards")[-len(shape) :])
    return fully_shard(nn.Linear(3, 5), mesh=mesh, **options)


def take_step(layer: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    layer(INPUTS).sum().backward()
    optimizer.step()
    optimizer.zero_grad()


def gather(value: object) -> list[Any]:
    values: list[Any] = [None] * NUM_RANKS
    dist.all_gather_object(values, value)
    return values


@torch.no_grad()
def root_ignores_writes_after_an_evaluation() -> None:
    """The root keeps complete copies (`_lazy_init` in fsdp/_fully_shard/_fsdp_state.py), so sessions reshard first."""
    layer = make_layer()
    shard, before = layer.bias, layer(INPUTS)
    assert not any(isinstance(parameter, DTensor) for parameter in layer.parameters())
    shard.to_local().add_(8)
    assert torch.equal(layer(INPUTS), before)
    layer.state_dict()
    assert layer.bias is shard
    torch.testing.assert_close(layer(INPUTS), before + 8)


def write_after_a_step_is_seen() -> None:
    """A merge needs no further call (`_get_all_gather_inputs` in fsdp/_fully_shard/_fsdp_param.py reads the shard)."""
    for options in ({}, {"reshard_after_forward": False}, {"mp_policy": MixedPrecisionPolicy(torch.bfloat16)}):
        layer = make_layer(**options)
        take_step(layer, torch.optim.SGD(layer.parameters()))
        with torch.no_grad():
            layer.weight.to_local().zero_()
            layer.bias.to_local().fill_(8)
            assert (layer(INPUTS) == 8).all()


def last_shards_are_short_or_empty() -> None:
    """Rows are divided as by `torch.chunk` (`_init_sharded_param` in fsdp/_fully_shard/_fsdp_param.py)."""
    weight = make_layer().weight
    assert gather(len(weight.to_local())) == [2, 2, 1, 0]
    assert [held.stop - held.start for held in gather(find_held_range(weight))] == [6, 6, 3, 0]
    rebuilt = DTensor.from_local(weight.to_local(), weight.device_mesh, weight.placements)
    assert gather(len(rebuilt)) == [8, 8, 4, 0]


def ranks_with_different_seeds_form_a_stitched_model() -> None:
    """Unlike DDP, `fully_shard` broadcasts nothing (fsdp/_fully_shard/_fully_shard.py), so a join sends the buffers."""
    rows = make_layer(seed=RANK).weight.full_tensor()
    for row, seed in zip(range(5), (0, 0, 1, 1, 2), strict=True):
        torch.manual_seed(seed)
        assert torch.equal(rows[row], nn.Linear(3, 5).weight[row])
    norm = fully_shard(nn.BatchNorm1d(3), mesh=init_device_mesh("cpu", (NUM_RANKS,)))
    norm(INPUTS * RANK)
    assert len(set(gather(float(norm.running_mean[0])))) == NUM_RANKS


def maximum_norm_fails_on_an_empty_shard() -> None:
    """`get_total_norm` (../nn/utils/clip_grad.py) has no identity for it, so no check of a session may use it."""
    layer = make_layer()
    layer(INPUTS).sum().backward()
    if RANK == 3:
        with pytest.raises(RuntimeError, match="empty"):
            nn.utils.get_total_norm([layer.weight.grad], float("inf"))


def replicas_never_repair_a_write_to_one_of_them() -> None:
    """HSDP averages only gradients (`foreach_reduce` in fsdp/_fully_shard/_fsdp_collectives.py), so merges set all."""
    layer = make_layer(shape=(2, 2))
    with torch.no_grad():
        layer.bias.to_local().add_(RANK == 0)
    optimizer = torch.optim.SGD(layer.parameters(), lr=0.1)
    for _ in range(3):
        take_step(layer, optimizer)
    values = gather(float(layer.bias.detach().to_local()[0]))
    assert values[0] - values[2] == pytest.approx(1)


def reading_the_state_of_a_new_optimizer_takes_a_step() -> None:
    """`_init_optim_state` in checkpoint/state_dict.py does so, and an attached script must not join there."""
    layer, steps = make_layer(), []
    optimizer = torch.optim.AdamW(layer.parameters())
    optimizer.register_step_post_hook(lambda *_: steps.append(None))
    state: Any = get_optimizer_state_dict(layer, optimizer)
    assert len(steps) == state["state"]["bias"]["step"] == 1


def checkpoint_restores_another_number_of_shards_exactly() -> None:
    """A script's own checkpoints (checkpoint/state_dict_loader.py) survive a change in its number of ranks."""
    layers = make_layer(shape=(2, 2)), make_layer(seed=1)
    optimizers = [torch.optim.AdamW(layer.parameters()) for layer in layers]
    take_step(layers[0], optimizers[0])
    saved, loaded = (dict(enumerate(get_state_dict(*pair))) for pair in zip(layers, optimizers, strict=True))
    dcp.save({"state": saved}, checkpoint_id="checkpoint")
    dcp.load({"state": loaded}, checkpoint_id="checkpoint")
    set_state_dict(layers[1], optimizers[1], model_state_dict=loaded[0], optim_state_dict=loaded[1])
    results = [
        [tensor.full_tensor() for tensor in (layer.weight, optimizer.state[layer.weight]["exp_avg"])]
        for layer, optimizer in zip(layers, optimizers, strict=True)
    ]
    torch.testing.assert_close(*results, rtol=0, atol=0)


def ranks_with_different_heads_mix_their_gradients() -> None:
    """`post_backward` in fsdp/_fully_shard/_fsdp_param_group.py assumes equal passes, so no rank may skip alone."""

    class Heads(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.heads = nn.ParameterList(torch.zeros(NUM_RANKS) for _ in range(2))

        def forward(self) -> Tensor:
            return (self.heads[RANK % 2] * (10 if RANK % 2 else 1)).sum()

    for is_declared, expected in ((False, [5.5, 5.5]), (True, [0.5, 5.0])):
        model: Any = fully_shard(Heads(), mesh=init_device_mesh("cpu", (NUM_RANKS,)))
        model.set_reduce_scatter_unused_params(is_declared)
        model().backward()
        assert gather(float(model.heads[RANK % 2].grad.to_local()))[:2] == expected


def destroyed_group_is_refused_by_the_public_functions() -> None:
    """A gloo group's own methods still work then, which distributed_c10d.py does not document. Sessions end first."""
    group, value = dist.new_group(backend="gloo"), torch.tensor([RANK])
    dist.destroy_process_group()
    with pytest.raises(ValueError, match=r"not been initialized|not registered"):
        dist.broadcast(value, 0, group)
    group.broadcast(value, 1).wait()
    assert value == 1


CHECKS = (
    root_ignores_writes_after_an_evaluation,
    write_after_a_step_is_seen,
    last_shards_are_short_or_empty,
    ranks_with_different_seeds_form_a_stitched_model,
    maximum_norm_fails_on_an_empty_shard,
    replicas_never_repair_a_write_to_one_of_them,
    reading_the_state_of_a_new_optimizer_takes_a_step,
    checkpoint_restores_another_number_of_shards_exactly,
    ranks_with_different_heads_mix_their_gradients,
    destroyed_group_is_refused_by_the_public_functions,
)

if __name__ == "__main__":
    start_process_group()
    for check in CHECKS:
        check()
        print(check.__name__, flush=True)
