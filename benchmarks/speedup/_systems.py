"""The systems that `compare_systems.py` compares, as adapters for one shared training loop.

Each system is used as its documentation shows. `SYSTEMS` lists the settings that tuning starts from and tries.
"""

from __future__ import annotations

import importlib
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks.speedup._gpt import BATCH

TIMEOUT = timedelta(minutes=5)


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """A machine's position in the cluster.

    Attributes:
        number: Index of the machine. 0 is the fastest, and the last is the slowest.
        slowdowns: Step time of each machine, relative to the fastest one.
        address: IP address of this machine.
        server: HOST:PORT of the server host, with a port that is free for this run.
        peers_file: File through which the machines exchange addresses before training.
    """

    number: int
    slowdowns: Sequence[float]
    address: str
    server: str
    peers_file: str


class Alone:
    """Training on a single machine, and the base class of all other systems.

    Args:
        node: This machine's position in the cluster.
        model: Model to train.
        optimizer: Optimizer of the model.
    """

    def __init__(self, node: NodeInfo, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        self.node, self.model, self.optimizer = node, model, optimizer
        self.parameters = list(model.parameters())
        self.steps = 0

    def update(self, loss: Tensor) -> None:
        """Take an optimizer step after the backward pass."""
        self.optimizer.step()
        self.steps += 1


class StreamingDiLoCo(Alone):
    """torchft's Streaming DiLoCo. The two halves of the model are averaged in turn while training continues.

    Args:
        every: Steps of the fastest machine between two averages of a weight. Slower machines take fewer steps.
        outer_lr: Learning rate of the outer SGD.
        momentum: Nesterov momentum of the outer SGD.
        local_weight: Weight of the local values when a delayed average is merged.
    """

    NUM_FRAGMENTS = 2
    DELAY_STEPS = 10
    """Steps of the fastest machine for which a fragment is in flight. They cover its transfer at 20 Mbit/s."""

    def __init__(
        self, node: NodeInfo, *args: Any, every: int, outer_lr: float, momentum: float, local_weight: float
    ) -> None:
        from torch.distributed import TCPStore
        from torchft.local_sgd import DiLoCo
        from torchft.manager import Manager
        from torchft.process_group import ProcessGroupGloo

        super().__init__(node, *args)
        slowdown = node.slowdowns[node.number]
        fragment_steps = max(1, int(every / slowdown / self.NUM_FRAGMENTS))
        modules = self._split_parameters(self.NUM_FRAGMENTS)
        outer = [torch.optim.SGD(module.parameters(), outer_lr, momentum, nesterov=True) for module in modules]
        self._store = TCPStore(node.address, 0, is_master=True, wait_for_workers=False)  # Keep the store alive.
        self._manager = Manager(
            pg=ProcessGroupGloo(timeout=TIMEOUT),
            load_state_dict=lambda state: self.model.load_state_dict(state["model"]),
            state_dict=lambda: {"model": self.model.state_dict()},
            min_replica_size=len(node.slowdowns),
            use_async_quorum=False,
            timeout=TIMEOUT,
            quorum_timeout=TIMEOUT,
            rank=0,
            world_size=1,
            store_addr=node.address,
            store_port=self._store.port,
            hostname=node.address,
            init_sync=False,
            lighthouse_addr=f"http://{node.server}",
            replica_id=f"machine{node.number}",
        )
        self._averaging = DiLoCo(
            self._manager,
            modules,
            self.optimizer,
            outer,
            sync_every=self.NUM_FRAGMENTS * fragment_steps,
            use_bucketization=True,
            fragment_sync_delay=min(round(self.DELAY_STEPS / slowdown), fragment_steps - 1),
            fragment_update_alpha=local_weight,
        )
        self._averaging.__enter__()

    def _split_parameters(self, count: int) -> list[nn.Module]:
        """Split the parameters, in order, into `count` fragments of about equal size."""
        fragments, total, before = (
            [nn.ParameterList() for _ in range(count)],
            sum(p.numel() for p in self.parameters),
            0,
        )
        for parameter in self.parameters:
            fragments[min(count - 1, before * count // total)].append(parameter)
            before += parameter.numel()
        return list(fragments)


class Hivemind(Alone):
    """hivemind's optimizer with local updates.

    Args:
        every: Steps of the fastest machine between two averages.
        matchmaking_s: Seconds that the machines spend looking for peers.
        bits: Bits per value on the wire, 8 or 16.
    """

    def __init__(self, node: NodeInfo, *args: Any, every: int, matchmaking_s: float, bits: int) -> None:
        hivemind = importlib.import_module("hivemind")
        super().__init__(node, *args)
        peers_file, peers = Path(node.peers_file), []
        while node.number and not peers:
            time.sleep(0.1)
            peers = peers_file.read_text(encoding="utf-8").split() if peers_file.exists() else []
        dht = hivemind.DHT(initial_peers=peers, start=True, host_maddrs=[f"/ip4/{node.address}/tcp/0"], use_relay=False)
        if node.number == 0:
            peers_file.write_text(" ".join(map(str, dht.get_visible_maddrs())), encoding="utf-8")
        codecs = {8: hivemind.compression.Uniform8BitQuantization, 16: hivemind.compression.Float16Compression}
        compression = codecs[bits]()
        self.optimizer = hivemind.Optimizer(
            dht=dht,
            run_id="race",
            batch_size_per_step=BATCH,
            target_batch_size=round(sum(BATCH * every / slowdown for slowdown in node.slowdowns)),
            optimizer=self.optimizer,
            use_local_updates=True,
            matchmaking_time=matchmaking_s,
            averaging_timeout=20.0,
            state_averaging_compression=compression,
            grad_compression=compression,
            averager_opts={"request_timeout": matchmaking_s / 2, "target_group_size": len(node.slowdowns)},
            tracker_opts={"min_refresh_period": 0.5},
        )


class Loscar(Alone):
    """LOSCAR with auto-tuned settings."""

    def __init__(self, node: NodeInfo, *args: Any) -> None:
        import loscar

        super().__init__(node, *args)
        self._session = loscar.join(
            node.server, self.model, name=f"machine{node.number}", network=loscar.NetworkOptions(insecure=True)
        )

    def update(self, loss: Tensor) -> None:
        super().update(loss)
        self._session.step(loss=loss)


@dataclass(frozen=True, slots=True)
class System:
    """A system and its settings.

    Attributes:
        label: Name in the result table.
        make: Adapter class.
        server: Server command, with the placeholders `{listen}` and `{machines}`.
        settings: Initial keyword arguments of the adapter.
        changes: Changes that tuning tries in this order. `lr` is the peak learning rate of the local optimizer.
    """

    label: str
    make: Callable[..., Alone]
    server: str = ""
    settings: dict[str, Any] = field(default_factory=dict)
    changes: Sequence[dict[str, Any]] = ()


SYSTEMS = {
    "loscar": System(
        "LOSCAR",
        Loscar,
        server="-m loscar_cli server --listen {listen} --insecure --min-workers {machines} --log-level warning --json",
    ),
    "torchft": System(
        "Streaming DiLoCo (torchft)",
        StreamingDiLoCo,
        server="-m benchmarks.speedup._systems {listen} {machines}",
        settings={"every": 40, "outer_lr": 0.7, "momentum": 0.9, "local_weight": 0.5},
        changes=({"every": 20}, {"outer_lr": 1.2, "momentum": 0.7}, {"local_weight": 0.2}, {"lr": 1.5e-3}),
    ),
    "hivemind": System(
        "Hivemind",
        Hivemind,
        settings={"every": 30, "matchmaking_s": 1.5, "bits": 16},
        changes=({"every": 75}, {"bits": 8}, {"matchmaking_s": 3.0}, {"lr": 1.5e-3}),
    ),
    "alone": System("Fastest machine alone", Alone),
}


def run_lighthouse(listen: str, num_machines: str) -> None:
    """Run torchft's coordination server until the process is killed."""
    from torchft.coordination import LighthouseServer

    server = LighthouseServer(bind=listen, min_replicas=int(num_machines), join_timeout_ms=60_000)
    print(server.address(), flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    run_lighthouse(*sys.argv[1:])
