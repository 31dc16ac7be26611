"""The systems of the race: what each adds to the same training loop, and with which settings it runs.

Each is used as its own documentation shows. `SYSTEMS` has the settings that they recommend, and the best that were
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
class Seat:
    """What a machine knows of the race.

    Attributes:
        number: 0 is the fastest, the last one the slowest.
        machines: how many train.
        least: how many have to be there, for systems that can lose some.
        slowness: how many times as long as the fastest it takes for a step.
        address: its own.
        server: the address of the host for servers, with a port that is free for this run.
        first: the same of machine 0.
        run: a file for what machines have to tell each other beforehand.
    """

    number: int
    machines: int
    least: int
    slowness: float
    address: str
    server: str
    first: str
    run: str


class Alone:
    """One machine by itself; the others derive from it.

    Args:
        seat: of this machine.
        model, optimizer: to train.
        settings: the system's.
    """

    def __init__(self, seat: Seat, model: nn.Module, optimizer: torch.optim.Optimizer, **settings: Any) -> None:
        self.seat, self.model, self.optimizer = seat, model, optimizer
        self.parameters = list(model.parameters())
        self.steps = 0

    def update(self, loss: Tensor) -> None:
        """The gradients are there: take the step."""
        self.optimizer.step()
        self.steps += 1


class EveryStep(Alone):
    """Gradients are averaged at every step, by gloo, as DistributedDataParallel does."""

    def __init__(self, seat: Seat, *of: Any) -> None:
        super().__init__(seat, *of)
        torch.distributed.init_process_group(
            "gloo", init_method=f"tcp://{seat.first}", rank=seat.number, world_size=seat.machines, timeout=TIMEOUT
        )

    def average(self, tensors: list[Tensor]) -> None:
        """Replace the tensors by their means over the machines, with one message."""
        with torch.no_grad():
            joined = torch.cat([tensor.reshape(-1) for tensor in tensors])
            torch.distributed.all_reduce(joined)
            joined /= self.seat.machines
            for tensor, mean in zip(tensors, joined.split([t.numel() for t in tensors]), strict=True):
                tensor.copy_(mean.view_as(tensor))

    def update(self, loss: Tensor) -> None:
        self.average([p.grad for p in self.parameters if p.grad is not None])
        super().update(loss)


class LocalSgd(EveryStep):
    """Parameters are averaged after so many steps of the fastest machine; slower ones take fewer, so nobody waits."""

    def __init__(self, seat: Seat, *of: Any, every: int) -> None:
        super().__init__(seat, *of)
        self._every = max(1, round(every / seat.slowness))

    def update(self, loss: Tensor) -> None:
        Alone.update(self, loss)
        if self.steps % self._every == 0:
            self.average(self.parameters)


class DiLoCo(Alone):
    """torchft's DiLoCo: outer SGD with a rate of 0.7 and a Nesterov momentum of 0.9, as in its example.

    Args:
        every: steps of the fastest machine from one average to the next; slower ones take fewer.
        fragments: that are averaged in turn.
        delay: steps that a fragment is in flight for.
        share: of the local values that a late average leaves.
    """

    def __init__(
        self, seat: Seat, *of: Any, every: int, fragments: int = 1, delay: int = 0, share: float = 0.0
    ) -> None:
        from torch.distributed import TCPStore
        from torchft.local_sgd import DiLoCo as Averaging
        from torchft.manager import Manager
        from torchft.process_group import ProcessGroupGloo

        super().__init__(seat, *of)
        parts = [self.model] if fragments == 1 else self._cut(fragments)
        outer = [torch.optim.SGD(part.parameters(), lr=0.7, momentum=0.9, nesterov=True) for part in parts]
        self._store = TCPStore(seat.address, 0, is_master=True, wait_for_workers=False)  # ends when nobody refers to it
        self._manager = Manager(
            pg=ProcessGroupGloo(timeout=TIMEOUT),
            load_state_dict=lambda state: self.model.load_state_dict(state["model"]),
            state_dict=lambda: {"model": self.model.state_dict()},
            min_replica_size=seat.least,
            use_async_quorum=False,
            timeout=TIMEOUT,
            quorum_timeout=TIMEOUT,
            rank=0,
            world_size=1,
            store_addr=seat.address,
            store_port=self._store.port,
            hostname=seat.address,
            init_sync=False,
            lighthouse_addr=f"http://{seat.server}",
            replica_id=f"machine{seat.number}",
        )
        self._averaging = Averaging(
            self._manager,
            parts,
            self.optimizer,
            outer,
            sync_every=fragments * max(1, round(every / seat.slowness / fragments)),
            use_bucketization=True,
            fragment_sync_delay=round(delay / seat.slowness),
            fragment_update_alpha=share,
        )
        self._averaging.__enter__()

    def _cut(self, count: int) -> list[nn.Module]:
        """Fragments of about equal size, in the model's order."""
        found, total, before = [nn.ParameterList() for _ in range(count)], sum(p.numel() for p in self.parameters), 0
        for parameter in self.parameters:
            found[min(count - 1, before * count // total)].append(parameter)
            before += parameter.numel()
        return list(found)


class Hivemind(Alone):
    """hivemind's optimizer with local updates: parameters are averaged whenever all have learned from `samples`.

    Args:
        samples: all machines' together.
        matchmaking_s: how long machines look for each other.
    """

    def __init__(self, seat: Seat, *of: Any, batch: int, samples: int, matchmaking_s: float) -> None:
        hivemind = importlib.import_module("hivemind")
        super().__init__(seat, *of)
        known, peers = Path(seat.run), []
        while seat.number and not peers:
            time.sleep(0.1)
            peers = known.read_text(encoding="utf-8").split() if known.exists() else []
        table = hivemind.DHT(
            initial_peers=peers, start=True, host_maddrs=[f"/ip4/{seat.address}/tcp/0"], use_relay=False
        )
        if seat.number == 0:
            known.write_text(" ".join(map(str, table.get_visible_maddrs())), encoding="utf-8")
        narrow = hivemind.compression.Float16Compression()
        self.optimizer = hivemind.Optimizer(
            dht=table,
            run_name="race",
            batch_size_per_step=batch,
            target_batch_size=samples,
            optimizer=self.optimizer,
            use_local_updates=True,
            matchmaking_time=matchmaking_s,
            averaging_timeout=20.0,
            state_averaging_compression=narrow,
            grad_compression=narrow,
            averager_opts={"request_timeout": matchmaking_s / 2, "target_group_size": seat.machines},
            tracker_opts={"min_refresh_period": 0.5},
        )


class GradientMail(Alone):
    """Decoupled DiLoCo over a storage bucket.

    Args:
        every: steps from one average to the next.
        fragments: that are averaged in turn.
        keep: whether late averages keep the steps that were taken meanwhile.

    Its `run` owns the loop, so that has a thread of its own, which waits while a step is computed, and the other way
    round.
    """

    def __init__(self, seat: Seat, *of: Any, every: int, fragments: int, keep: bool = False) -> None:
        gradientmail = importlib.import_module("gradientmail")
        alignment = gradientmail.Carry() if keep else gradientmail.Overwrite()
        super().__init__(seat, *of)
        os.environ |= KEYS
        session = gradientmail.Session(
            self.model,
            algorithm=gradientmail.DiLoCo(sync_every=every, fragments=fragments, alignment=alignment),
            mailbox=gradientmail.S3Mailbox("race", "run", endpoint_url=f"http://{seat.server}"),
            node_id=f"machine{seat.number}",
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
    """forgather's worker for a loop of one's own, as its documentation on DiLoCo shows it.

    Args:
        every: steps of the fastest machine from one average to the next; slower ones take fewer, so nobody waits.
        fragments: that are averaged in turn, while training goes on.
    """

    def __init__(self, seat: Seat, *of: Any, every: int, fragments: int = 1) -> None:
        diloco = importlib.import_module("forgather.ml.diloco")
        super().__init__(seat, *of)
        worker = diloco.DiLoCoWorker(
            self.model,
            self.optimizer,
            seat.server,
            sync_every=max(1, round(every / seat.slowness)),
            worker_id=f"machine{seat.number}",
            num_fragments=fragments,
        )
        worker.__enter__()


class Loscar(Alone):
    """LOSCAR with the settings that its server chooses."""

    def __init__(self, seat: Seat, *of: Any) -> None:
        import loscar

        super().__init__(seat, *of)
        self._session = loscar.join(seat.server, self.model, name=f"machine{seat.number}", insecure=True)

    def update(self, loss: Tensor) -> None:
        super().update(loss)
        self._session.step(loss=loss)


@dataclass(frozen=True, slots=True)
class System:
    """An entry in the race.

    Attributes:
        what: as the table calls it.
        make: its class.
        settings: arguments for that.
        server: the command of its server, with `{listen}` for its address, the race's `{seed}`, a `{folder}`, and
            `{machines}` and `{least}` as in `Seat`.
        joint: whether one machine takes everybody's samples, as fast as the slowest could: what the links cost.
    """

    what: str
    make: Callable[..., Alone]
    settings: dict[str, Any] = field(default_factory=dict)
    server: str = ""
    joint: bool = False


LIGHTHOUSE = f"{__file__} lighthouse {{listen}} {{least}}"
BUCKET = f"{__file__} bucket {{listen}} {{folder}}"
FORGATHER = f"{__file__} forgather {{listen}} {{machines}} {{seed}} {{folder}}"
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


def lighthouse(listen: str, least: str) -> None:
    """torchft's server, until the process is killed."""
    from torchft.coordination import LighthouseServer

    server = LighthouseServer(bind=listen, min_replicas=int(least), join_timeout_ms=60_000)
    print(server.address(), flush=True)
    sys.stdin.read()


def bucket(listen: str, folder: str) -> None:
    """A storage bucket of MinIO, which takes this process's place."""
    os.environ |= KEYS | {"MINIO_ROOT_USER": "race", "MINIO_ROOT_PASSWORD": "race-race"}
    if os.fork():
        os.execvp("minio", ["minio", "server", f"{folder}/bucket", "--address", listen, "--quiet"])
    client = importlib.import_module("boto3").client("s3", endpoint_url=f"http://{listen}")
    while True:
        with contextlib.suppress(Exception):  # it is not there yet
            client.create_bucket(Bucket="race")
            print("ready", flush=True)
            return


def forgather(listen: str, machines: str, seed: str, folder: str) -> None:
    """forgather's server, which begins with the first model of the race."""
    from benchmarks.speedup._gpt_worker import new_model

    diloco, checkpoints = map(importlib.import_module, ("forgather.ml.diloco", "forgather.ml.sharded_checkpoint"))
    host, port = listen.split(":")
    torch.manual_seed(int(seed))
    first = f"{folder}/first"
    checkpoints.save_checkpoint(first, new_model(), safetensors=True)
    server = diloco.DiLoCoServer(f"{folder}/server", int(machines), from_checkpoint=first, host=host, port=int(port))
    print("ready", flush=True)
    server.run()


if __name__ == "__main__":
    serve: Callable[..., None] = {"lighthouse": lighthouse, "bucket": bucket, "forgather": forgather}[sys.argv[1]]
    serve(*sys.argv[2:])
