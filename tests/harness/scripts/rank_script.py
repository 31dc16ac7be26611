"""One of the two `torch.distributed` ranks that form a worker. Usage: `rank_script.py SCENARIO SERVER`.

The environment must set RANK, and LOSCAR_STORE to the path of the rendezvous file.
"""

from __future__ import annotations

import os
import sys
import zlib
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as Ddp

import loscar
from loscar.optim.mixvr import LossClosure, MixVR
from loscar_lab.trainer import choose_device
from tests.harness.scripts.opposing_script import OpposingLoop

RANK = int(os.environ.get("RANK", 0))
DEVICE = choose_device("auto")
if DEVICE.type != "cpu":
    DEVICE = torch.device(DEVICE.type, RANK)


def model_of(seed: int) -> nn.Module:
    """Return a model with batch normalization, whose buffers differ between ranks during training."""
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(20, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Linear(64, 1)).to(DEVICE)


def same_on_all_ranks(value: Any) -> bool:
    """Return whether all ranks have the same value."""
    values: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return len(set(values)) == 1


def train(session: loscar.Session, model: nn.Module, steps: int | None = None) -> None:
    """Train for `steps` steps or until the run finishes, comparing the ranks' models after every step."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9, weight_decay=0.01)
    schedule = loscar.lr_scheduler(optimizer, session)
    data = torch.Generator().manual_seed(10 * session.slot + RANK)
    until = None if steps is None else session.steps + steps
    while not session.finished and session.steps != until:
        x = torch.randn(16, 20, generator=data).to(DEVICE)
        loss = (model(x) - x[:, :1].sin()).square().mean()
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        session.step(loss=loss)
        values = session.copy_local_values()
        assert same_on_all_ranks(
            (session.finished, session.round, zlib.crc32(values[: session.layout.num_parameters].tobytes()))
        )


# --- scenarios-----------------------------------------------------------------------------------------------


def wrap_first(server: str) -> None:
    """Wrap the model in DDP before joining, starting from different models on the ranks."""
    model = Ddp(model_of(RANK))
    with loscar.join(server, model, name="first") as session:
        assert session.name == "first"
        train(session, model)
        for _ in range(2):  # Steps after the run has finished. Leaving the block undoes the second update.
            session.step()
            with torch.no_grad():
                model.module[0].weight.add_(0.01)  # type: ignore[operator, index]
    print(zlib.crc32(session.copy_local_values().tobytes()))


def join_first(server: str) -> None:
    model = model_of(2 + RANK)
    with loscar.join(server, model) as session:
        train(session, Ddp(model), 10)  # Leaving the block waits for the run to finish.
    print(zlib.crc32(session.copy_local_values().tobytes()))


def uneven(server: str) -> None:
    """Give either rank fewer batches in turn, from before the join until after the end of the run."""
    model = Ddp(model_of(0))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    with loscar.attach(server) as run:
        epoch = num_late_epochs = 0
        while num_late_epochs < 2:
            with model.join():
                for x in torch.randn(4 + (epoch + RANK) % 3, 16, 20).to(DEVICE):
                    (model(x) - x[:, :1].sin()).square().mean().backward()
                    optimizer.step()
                    optimizer.zero_grad()
            epoch += 1
            num_late_epochs += run.finished
        checksum = zlib.crc32(run.session.copy_local_values()[: run.session.layout.num_parameters].tobytes())
    assert checksum == zlib.crc32(run.session.copy_local_values()[: run.session.layout.num_parameters].tobytes())
    print(checksum)


def uneven_split(server: str) -> None:
    model = Ddp(model_of(0))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with loscar.attach(server), model.join():
        for x in torch.randn(4 + RANK, 16, 20).to(DEVICE):
            if loscar.should_compute(x):
                model(x).mean().backward()
            optimizer.step()


def mixvr(server: str) -> None:
    """Train with MixVR, whose two gradients per batch DDP does not average."""
    model = Ddp(model_of(RANK))
    data = torch.Generator().manual_seed(RANK)

    def minibatch() -> LossClosure:
        x = torch.randn(16, 20, generator=data).to(DEVICE)
        return lambda: (model(x) - x[:, :1].sin()).square().mean()

    optimizer = MixVR(model, lr=0.05, minibatch=minibatch)
    with loscar.join(server, model) as session:
        while optimizer.synchronize(session):
            session.step(loss=optimizer.step(minibatch()))
            assert same_on_all_ranks(zlib.crc32(session.copy_local_values()[: session.layout.num_parameters].tobytes()))
    print(zlib.crc32(session.copy_local_values().tobytes()))


def corrected(server: str) -> None:
    """Train against another worker, and check that all ranks get the same drift correction in each step."""
    loop = OpposingLoop(1)
    session = loscar.join(server, loop.model, optimizer=loop.optimizer)
    while not loop.is_corrected:
        loop.step()
        assert same_on_all_ranks(hash(loop.correction))
    session.close()


def check_rank_mismatch(server: str) -> None:
    """Check that rank 1 detects when its model or its calls differ from those of rank 0."""
    model = model_of(0)
    for act, message in ((drift, "with model"), (save_alone, "calls global_model, but rank 0 step")):
        session = loscar.join(server, model)
        if RANK == 0:
            act(session, model)
        else:
            with pytest.raises(loscar.ConfigError, match=message):
                act(session, model)
        session.close()


def interrupted(record: object) -> None:
    """Simulate Ctrl+C. The round callback runs only on rank 0."""
    raise KeyboardInterrupt


def drift(session: loscar.Session, model: nn.Module) -> None:
    """Change the model differently on each rank, as if gradients were not averaged."""
    with torch.no_grad():
        model[0].weight.add_(0.01 * RANK)  # type: ignore[index]
    session.step()


def save_alone(session: loscar.Session, model: nn.Module) -> None:
    """Load the global model on rank 1 alone. Rank 0 would block while it broadcasts that model."""
    if RANK == 1:
        with session.global_model():
            pass
    else:
        session.step()


def errors(server: str) -> None:
    """Check that errors are raised on both ranks. The last case leaves the ranks out of step."""
    with pytest.raises(loscar.ConfigError, match="not the group over which DistributedDataParallel"):
        loscar.join(server, Ddp(model_of(0)), process_group=None)
    with pytest.raises(loscar.ModelMismatchError, match=r"0\.weight"):
        loscar.join(server, nn.Sequential(nn.Linear(20 + RANK, 1)))
    with pytest.raises(loscar.RunMismatchError):
        loscar.join(server, model_of(0), run_name="another")

    model = Ddp(model_of(0))
    session = loscar.join(server, model, name="again")
    train(session, model, 10)
    local_values = session.copy_local_values()
    with session.global_model():
        assert not np.array_equal(session.copy_local_values(), local_values)
        assert same_on_all_ranks(zlib.crc32(session.copy_local_values().tobytes()))
    size = session.layout.num_parameters
    assert np.array_equal(session.copy_local_values()[:size], local_values[:size])
    session.close()
    with pytest.raises(loscar.SessionFailedError, match="was closed"):
        session.step()
    model = Ddp(model_of(1))
    session = loscar.join(server, model, name="again")
    assert (session.name, session.steps) == ("again", 0)
    train(session, model, 10)
    session.close()

    with pytest.raises(KeyboardInterrupt if RANK == 0 else loscar.InterruptedRunError):
        train(loscar.join(server, model, on_round=interrupted), model)

    check_rank_mismatch(server)
    if RANK == 0:
        with pytest.raises(loscar.ConfigError, match="but not all ranks of its worker do"):
            loscar.join(server, model_of(0), network=loscar.NetworkOptions(connect_timeout_s=1))


if __name__ == "__main__":
    backends = {"cpu": "gloo", DEVICE.type: dist.Backend.default_device_backend_map[DEVICE.type]}
    backend = ",".join(map(":".join, backends.items()))
    dist.init_process_group(backend, f"file://{os.environ['LOSCAR_STORE']}", rank=RANK, world_size=2)
    scenarios = {f.__name__: f for f in (wrap_first, join_first, errors, mixvr, corrected, uneven, uneven_split)}
    scenarios[sys.argv[1]](sys.argv[2])
    dist.destroy_process_group()  # otherwise its threads may abort the process at its end
