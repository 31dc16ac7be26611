"""The systems that `compare_systems.py` compares, as adapters for one shared training loop.

Each system is used as its documentation shows. `SYSTEMS` lists the recommended settings and the best ones that we
found.
"""

from __future__ import annotations

import contextlib
import importlib
import itertools
import os
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

TIMEOUT = timedelta(minutes=5)


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """A machine's position in the cluster.

    Attributes:
        number: Index of the machine. 0 is the fastest, and the last is the slowest.
        machines: Number of training machines.
        min_machines: Number of machines that must be present, for fault-tolerant systems.
        slowness: Step time relative to the fastest machine.
        address: IP address of this machine.
        server: HOST:PORT of the server host, with a port that is free for this run.
        first: HOST:PORT of machine 0, with a port that is free for this run.
        run: File through which the machines exchange addresses before training.
    """

    number: int
    machines: int
    min_machines: int
    slowness: float
    address: str
    server: str
    first: str
    run: str


class Alone:
    """Training on a single machine, and the base class of all other systems.

    Args:
        node: This machine's position in the cluster.
        model: Model to train.
        optimizer: Optimizer of the model.
        settings: System-specific settings.
    """

    def __init__(self, node: NodeInfo, model: nn.Module, optimizer: torch.optim.Optimizer, **settings: Any) -> None:
        self.node, self.model, self.optimizer = node, model, optimizer
        self.parameters = list(model.parameters())
        self.steps = 0

    def update(self, loss: Tensor) -> None:
        """Take an optimizer step after the backward pass."""
        self.optimizer.step()
        self.steps += 1


class EveryStep(Alone):
    """Averages gradients with gloo at every step, like DistributedDataParallel."""

    def __init__(self, node: NodeInfo, *args: Any) -> None:
        super().__init__(node, *args)
        torch.distributed.init_process_group(
            "gloo", init_method=f"tcp://{node.first}", rank=node.number, world_size=node.machines, timeout=TIMEOUT
        )

    def average(self, tensors: list[Tensor]) -> None:
        """Replace the tensors with their means over all machines, in one all-reduce."""
        with torch.no_grad():
            flat = torch.cat([tensor.reshape(-1) for tensor in tensors])
            torch.distributed.all_reduce(flat)
            flat /= self.node.machines
            for tensor, mean in zip(tensors, flat.split([t.numel() for t in tensors]), strict=True):
                tensor.copy_(mean.view_as(tensor))

    def update(self, loss: Tensor) -> None:
        self.average([p.grad for p in self.parameters if p.grad is not None])
        super().update(loss)


class LocalSgd(EveryStep):
    """Averages parameters after `every` steps of the fastest machine. Slower machines take fewer steps."""

    def __init__(self, node: NodeInfo, *args: Any, every: int) -> None:
        super().__init__(node, *args)
        self._every = max(1, round(every / node.slowness))

    def update(self, loss: Tensor) -> None:
        Alone.update(self, loss)
        if self.steps % self._every == 0:
            self.average(self.parameters)


class DiLoCo(Alone):
    """torchft's DiLoCo, with the outer SGD of its example: learning rate 0.7 and Nesterov momentum 0.9.

    Args:
        every: Steps of the fastest machine between averages. Slower machines take fewer steps.
        fragments: Number of model fragments, which are averaged in turn.
        delay: Steps for which a fragment is in flight.
        share: Weight of the local values when a delayed average is merged.
    """

    def __init__(
        self, node: NodeInfo, *args: Any, every: int, fragments: int = 1, delay: int = 0, share: float = 0.0
    ) -> None:
        from torch.distributed import TCPStore
        from torchft.local_sgd import DiLoCo as Averaging
        from torchft.manager import Manager
        from torchft.process_group import ProcessGroupGloo

        super().__init__(node, *args)
        modules = [self.model] if fragments == 1 else self._split_parameters(fragments)
        outer = [torch.optim.SGD(module.parameters(), lr=0.7, momentum=0.9, nesterov=True) for module in modules]
        self._store = TCPStore(node.address, 0, is_master=True, wait_for_workers=False)  # Keep the store alive.
        self._manager = Manager(
            pg=ProcessGroupGloo(timeout=TIMEOUT),
            load_state_dict=lambda state: self.model.load_state_dict(state["model"]),
            state_dict=lambda: {"model": self.model.state_dict()},
            min_replica_size=node.min_machines,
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
        self._averaging = Averaging(
            self._manager,
            modules,
            self.optimizer,
            outer,
            sync_every=fragments * max(1, round(every / node.slowness / fragments)),
            use_bucketization=True,
            fragment_sync_delay=round(delay / node.slowness),
            fragment_update_alpha=share,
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
        batch: Batch size of one step.
        samples: Total number of samples, over all machines, between averages.
        matchmaking_s: Seconds that the machines spend looking for peers.
    """

    def __init__(self, node: NodeInfo, *args: Any, batch: int, samples: int, matchmaking_s: float) -> None:
        hivemind = importlib.import_module("hivemind")
        super().__init__(node, *args)
        peers_file, peers = Path(node.run), []
        while node.number and not peers:
            time.sleep(0.1)
            peers = peers_file.read_text(encoding="utf-8").split() if peers_file.exists() else []
        dht = hivemind.DHT(initial_peers=peers, start=True, host_maddrs=[f"/ip4/{node.address}/tcp/0"], use_relay=False)
        if node.number == 0:
            peers_file.write_text(" ".join(map(str, dht.get_visible_maddrs())), encoding="utf-8")
        compression = hivemind.compression.Float16Compression()
        self.optimizer = hivemind.Optimizer(
            dht=dht,
            run_id="race",
            batch_size_per_step=batch,
            target_batch_size=samples,
            optimizer=self.optimizer,
            use_local_updates=True,
            matchmaking_time=matchmaking_s,
            averaging_timeout=20.0,
            state_averaging_compression=compression,
            grad_compression=compression,
            averager_opts={"request_timeout": matchmaking_s / 2, "target_group_size": node.machines},
            tracker_opts={"min_refresh_period": 0.5},
        )


class GradientMail(Alone):
    """Decoupled DiLoCo over a storage bucket.

    GradientMail's `run` owns the training loop. It therefore runs in its own thread, which alternates with the
    training thread.

    Args:
        every: Steps between averages.
        fragments: Number of model fragments, which are averaged in turn.
        keep: Whether a delayed average preserves the steps taken in the meantime.
    """

    def __init__(self, node: NodeInfo, *args: Any, every: int, fragments: int, keep: bool = False) -> None:
        gradientmail = importlib.import_module("gradientmail")
        alignment = gradientmail.Carry() if keep else gradientmail.Overwrite()
        super().__init__(node, *args)
        os.environ |= KEYS
        session = gradientmail.Session(
            self.model,
            algorithm=gradientmail.DiLoCo(sync_every=every, fragments=fragments, alignment=alignment),
            mailbox=gradientmail.S3Mailbox("race", "run", endpoint_url=f"http://{node.server}"),
            node_id=f"machine{node.number}",
        )
        session.join()
        self._turn, self._taken = threading.Semaphore(0), threading.Semaphore(0)
        threading.Thread(target=session.run, args=(self._step, itertools.repeat(None)), daemon=True).start()
        self._turn.acquire()

    def _step(self, _: None) -> int:
        self._turn.release()
        self._taken.acquire()
        return 1

    def update(self, loss: Tensor) -> None:
        super().update(loss)
        self._taken.release()
        self._turn.acquire()


class Forgather(Alone):
    """forgather's worker for custom training loops, as in its DiLoCo documentation.

    Args:
        every: Steps of the fastest machine between averages. Slower machines take fewer steps.
        fragments: Number of model fragments, which are averaged in turn while training continues.
    """

    def __init__(self, node: NodeInfo, *args: Any, every: int, fragments: int = 1) -> None:
        diloco = importlib.import_module("forgather.ml.diloco")
        super().__init__(node, *args)
        worker = diloco.DiLoCoWorker(
            self.model,
            self.optimizer,
            node.server,
            sync_every=max(1, round(every / node.slowness)),
            worker_id=f"machine{node.number}",
            num_fragments=fragments,
        )
        worker.__enter__()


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
        settings: Keyword arguments of the adapter.
        server: Server command, with the placeholders `{listen}`, `{seed}`, `{directory}`, `{machines}` and
            `{min_machines}`.
        joint: Whether one machine processes the batches of all machines at the speed of the slowest. This baseline
            shows the cost of communication.
    """

    label: str
    make: Callable[..., Alone]
    settings: dict[str, Any] = field(default_factory=dict)
    server: str = ""
    joint: bool = False


LIGHTHOUSE = f"{__file__} lighthouse {{listen}} {{min_machines}}"
BUCKET = f"{__file__} bucket {{listen}} {{directory}}"
FORGATHER = f"{__file__} forgather {{listen}} {{machines}} {{seed}} {{directory}}"
LOSCAR = "-m loscar_cli server --listen {listen} --insecure --min-workers {machines} --log-level warning --json"
SYSTEMS = {
    "loscar": System("LOSCAR", Loscar, server=LOSCAR),
    "alone": System("one machine alone", Alone),
    "ideal": System("gradients averaged at every step, without links", Alone, joint=True),
    "every-step": System("gradients averaged at every step", EveryStep),
    "local-sgd": System("Local SGD, every 100 steps", LocalSgd, {"every": 100}),
    "diloco": System("torchft's DiLoCo, every 100 steps", DiLoCo, {"every": 100}, LIGHTHOUSE),
    "diloco-streaming": System(
        "torchft's Streaming DiLoCo, tuned",
        DiLoCo,
        {"every": 40, "fragments": 2, "delay": 10, "share": 0.5},
        LIGHTHOUSE,
    ),
    "hivemind": System("hivemind, as its guide says", Hivemind, {"samples": 525, "matchmaking_s": 3.0}),
    "hivemind-tuned": System("hivemind, tuned", Hivemind, {"samples": 210, "matchmaking_s": 1.5}),
    "gradientmail": System("GradientMail, as its README says", GradientMail, {"every": 100, "fragments": 8}, BUCKET),
    "gradientmail-tuned": System(
        "GradientMail with `Carry`", GradientMail, {"every": 40, "fragments": 2, "keep": True}, BUCKET
    ),
    "forgather": System("forgather, every 100 steps", Forgather, {"every": 100}, FORGATHER),
    "forgather-streaming": System("forgather with fragments", Forgather, {"every": 40, "fragments": 2}, FORGATHER),
}
KEYS = {"AWS_ACCESS_KEY_ID": "race", "AWS_SECRET_ACCESS_KEY": "race-race", "AWS_DEFAULT_REGION": "us-east-1"}


def lighthouse(listen: str, min_machines: str) -> None:
    """Run torchft's lighthouse until the process is killed."""
    from torchft.coordination import LighthouseServer

    server = LighthouseServer(bind=listen, min_replicas=int(min_machines), join_timeout_ms=60_000)
    print(server.address(), flush=True)
    sys.stdin.read()


def bucket(listen: str, directory: str) -> None:
    """Replace this process with a MinIO server, and create the bucket from a forked child."""
    os.environ |= KEYS | {"MINIO_ROOT_USER": "race", "MINIO_ROOT_PASSWORD": "race-race"}
    if os.fork():
        os.execvp("minio", ["minio", "server", f"{directory}/bucket", "--address", listen, "--quiet"])
    client = importlib.import_module("boto3").client("s3", endpoint_url=f"http://{listen}")
    while True:
        with contextlib.suppress(Exception):  # MinIO is not ready yet.
            client.create_bucket(Bucket="race")
            print("ready", flush=True)
            return


def forgather(listen: str, machines: str, seed: str, directory: str) -> None:
    """Run forgather's server, starting from the shared initial model."""
    from benchmarks.speedup._gpt import new_model

    diloco, checkpoints = map(importlib.import_module, ("forgather.ml.diloco", "forgather.ml.sharded_checkpoint"))
    host, port = listen.split(":")
    torch.manual_seed(int(seed))
    first = f"{directory}/first"
    checkpoints.save_checkpoint(first, new_model(), safetensors=True)
    server = diloco.DiLoCoServer(f"{directory}/server", int(machines), from_checkpoint=first, host=host, port=int(port))
    print("ready", flush=True)
    server.run()


if __name__ == "__main__":
    serve: Callable[..., None] = {"lighthouse": lighthouse, "bucket": bucket, "forgather": forgather}[sys.argv[1]]
    serve(*sys.argv[2:])
