"""One rank of a site with a tiny model. Usage: `sharded_script.py SCENARIO KIND [SERVER [VARIANT ...]]`.

KIND is `plain`, `ddp`, `fsdp` or `hsdp`. Without torchrun, the environment must set RANK and WORLD_SIZE, and
LOSCAR_STORE to the path of the rendezvous file. The model has tied weights, buffers, and uneven and empty shards.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor

import loscar
from loscar_lab.trainer import choose_device

NUM_TOKENS, WIDTH = 23, 16
RANK = int(os.environ.get("RANK", 0))
DEVICE = choose_device("auto")
if DEVICE.type != "cpu":
    DEVICE = torch.device(DEVICE.type, RANK % torch.accelerator.device_count())
    torch.accelerator.set_device_index(DEVICE)


class Model(nn.Module):
    """Learns a permutation of the tokens. With `freezes_base`, it trains only a low-rank adapter."""

    def __init__(self, *, freezes_base: bool = False) -> None:
        super().__init__()
        self.embedding = nn.Embedding(NUM_TOKENS, WIDTH)
        self.block = nn.Sequential(nn.Linear(WIDTH, 37), nn.BatchNorm1d(37), nn.ReLU(), nn.Linear(37, WIDTH))
        self.gate = nn.Linear(WIDTH, 1)  # Only the first rank holds any of its single row.
        self.head = nn.Linear(WIDTH, NUM_TOKENS, bias=False)
        self.head.weight = self.embedding.weight
        self.requires_grad_(not freezes_base)
        self.adapter = nn.Sequential(nn.Linear(WIDTH, 7), nn.Linear(7, WIDTH))

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.embedding(tokens)
        x = x + self.block(x) + self.adapter(x)
        return nn.functional.cross_entropy(self.head(x * self.gate(x).sigmoid()), (5 * tokens + 3) % NUM_TOKENS)


def make_model(kind: str, *variants: str) -> Any:
    """Return a distributed model. Unless its base is frozen, each process begins with weights of its own."""
    torch.manual_seed(0 if "frozen" in variants else os.getpid())
    model = Model(freezes_base="frozen" in variants).to(DEVICE)
    torch.manual_seed(os.getpid())
    if kind in ("plain", "ddp"):
        return nn.parallel.DistributedDataParallel(model) if kind == "ddp" else model
    size = dist.get_world_size()
    shape, names = ((2, size // 2), ("replicas", "shards")) if kind == "hsdp" else ((size,), ("shards",))
    mesh = init_device_mesh(DEVICE.type, shape, mesh_dim_names=names)
    if "mixed" in variants:
        fully_shard(model.gate, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, output_dtype=torch.float32))
    for module in (model.block, model):
        fully_shard(module, mesh=mesh)
    assert all(isinstance(parameter, DTensor) for parameter in model.parameters())
    return model


def take_step(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    model(torch.randint(NUM_TOKENS, (32,), device=DEVICE)).backward()
    optimizer.step()
    optimizer.zero_grad()


@torch.no_grad()
def evaluate(model: nn.Module) -> float:
    loss = model.eval()(torch.arange(NUM_TOKENS, device=DEVICE))
    model.train()
    return float(loss)


def gather_state(model: nn.Module) -> dict[str, Tensor]:
    state = getattr(model, "module", model).state_dict()
    return {name: (v.full_tensor() if isinstance(v, DTensor) else v).cpu().clone() for name, v in state.items()}


# --- Scenarios ----------------------------------------------------------------------------------------------


def train(kind: str, server: str, *variants: str) -> None:
    """Train until the run ends, and save the whole model as this rank sees it.

    After an evaluation, the root module of FSDP2 in PyTorch 2.13 keeps complete copies of its parameters, and ignores
    writes to its shards (`_lazy_init` in fsdp/_fully_shard/_fsdp_state.py). So each session call follows one here.
    """
    model = make_model(kind, *variants)
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=0.01)
    first_loss = evaluate(model)
    with loscar.join(server, model) as session:
        while not session.finished:
            take_step(model, optimizer)
            evaluate(model)
            session.step()
            if session.steps % 8 == 3:
                check_global_model(model, session)
        last_loss = evaluate(model)
    result = {"model": gather_state(model), "losses": (first_loss, last_loss, evaluate(model))}
    torch.save(result, f"{Path(os.environ['LOSCAR_STORE']).name}-{RANK}.pt")


def check_global_model(model: nn.Module, session: loscar.Session) -> None:
    local = session.copy_local_values()[: session.layout.num_parameters]
    evaluate(model)
    with session.global_model():
        seen = evaluate(model)
        model.state_dict()  # This drops the complete copies.
        assert seen == evaluate(model), "the evaluation has used the local model"
    assert (session.copy_local_values()[: local.size] == local).all(), "the local model was not restored"


def unchanged(kind: str, *_: str) -> None:
    """Train without any call of LOSCAR, and save this rank's shards after the process group has been destroyed.

    `get_optimizer_state_dict` of PyTorch 2.13 takes a step to create the state of a new optimizer
    (`_init_optim_state` in distributed/checkpoint/state_dict.py), which must not count as the start of the training.
    """
    from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

    model = make_model(kind)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    get_optimizer_state_dict(model, optimizer)
    print("the training begins", file=sys.stderr)
    for _ in range(30):
        take_step(model, optimizer)
    dist.destroy_process_group()
    shards = {name: v.to_local() if isinstance(v, DTensor) else v for name, v in model.state_dict().items()}
    torch.save(shards, f"{kind}-{RANK}.pt")


def schedule_free(kind: str, server: str) -> None:
    """Check that a merge also moves the optimizer's own copy of the weights, which is sharded like them."""
    from schedulefree import SGDScheduleFree

    model = make_model(kind)
    optimizer = SGDScheduleFree(model.parameters(), lr=1e-12, foreach=False)
    optimizer.train()
    with loscar.join(server, model) as session:
        initial = session.copy_local_values()[: session.layout.num_parameters]
        while True:
            take_step(model, optimizer)
            session.step()
            if abs(session.copy_local_values()[: initial.size] - initial).min() > 0.01:
                break
        for parameter in model.parameters():
            torch.testing.assert_close(optimizer.state[parameter]["z"].to_local(), parameter.to_local())
        session.stop_run()


def refusals(_: str, server: str) -> None:
    """Check the refusals on two ranks. Only the run at `server` has drift correction."""
    from torch.distributed.fsdp import FullyShardedDataParallel
    from torch.distributed.pipelining import PipelineStage
    from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

    from loscar.optim import MixVR

    def assert_refused(model: Any, message: str, **options: Any) -> None:
        with pytest.raises(loscar.ConfigError, match=message):
            loscar.join(server, model, **options)

    mesh = init_device_mesh("cpu", (2,))
    assert_refused(FullyShardedDataParallel(nn.Linear(4, 4), device_id="cpu"), "FullyShardedDataParallel, is not")
    assert_refused(parallelize_module(nn.Linear(4, 4), mesh, ColwiseParallel()), "tensor parallelism is not")
    assert_refused(make_model("fsdp"), r"the ranks \[0, 1\] share parameter", process_group=None)
    assert_refused(make_model("fsdp"), "--drift-correction does not work")
    with pytest.raises(loscar.ConfigError, match="mixvr does not work"):
        MixVR(make_model("fsdp"), lr=0.1, minibatch=time.time)
    partitioned = nn.Linear(4, 4)
    partitioned.weight.ds_id = 0  # DeepSpeed 0.20.4 marks it like this (runtime/zero/partition_parameters.py).
    assert_refused(partitioned, "ZeRO-3 is not")
    stage = PipelineStage(nn.Linear(4, 4), RANK, 2, torch.device("cpu"))
    assert_refused(stage.submod, "pipeline parallelism is not")


def start_process_group() -> None:
    backends = {"cpu": "gloo", DEVICE.type: dist.Backend.default_device_backend_map[DEVICE.type]}
    store = os.environ.get("LOSCAR_STORE")
    size = int(os.environ["WORLD_SIZE"])
    dist.init_process_group(
        ",".join(map(":".join, backends.items())), store and f"file://{store}", rank=RANK, world_size=size
    )


if __name__ == "__main__":
    start_process_group()
    {f.__name__: f for f in (train, unchanged, schedule_free, refusals)}[sys.argv[1]](*sys.argv[2:])
    if dist.is_initialized():
        dist.destroy_process_group()  # Otherwise its threads may abort the process at its end.
