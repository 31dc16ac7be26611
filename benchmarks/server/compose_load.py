"""Measure round times and training accuracy of the Compose stack over slow and lossy links.

Each worker has its own emulated link (`deploy/compose.links.yaml`) with a round trip of 0, 50 or 200 ms, or 50 ms
with 1 % packet loss. For each link, `loscar loadtest` runs eight synthetic workers against the server container.
Then three workers with 0.6, 0.3 and 0.15 cores train `digits`. netfilter drops packets between the containers, below
TCP, and the emulator adds delays above TCP. If packets cannot be dropped, each worker's connections are reset every
ten seconds instead. Targets: the global model has an accuracy of at least 0.9, and no worker is idle for more than 5
% of its time.

    make bench NAME=compose_load                  five minutes plus image builds; needs root and a container engine
    make bench NAME=compose_load ARGS=--resets    connection resets instead of packet loss
"""

from __future__ import annotations

import contextlib
import json
import sys
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np
from engine import Engine, EngineUnavailableError, call, remove_orphans, wait_until
from stack import Stack, packet_rules

from benchmarks import _bench

MIN_ACCURACY, MAX_IDLE_FRACTION = 0.9, 0.05
SYNTHETIC_WORKERS, DIMENSION, DENSITY = 8, 1_000_000, 0.01
WORKERS = 3
LIMIT_S = 900.0
"""Time limit for all cases, excluding the image builds."""
TRAINING_S = 300.0
EVENTS = "/var/lib/loscar/checkpoints/events.jsonl"
PERCENTILES = (50, 95, 99)
DISCONNECT_REASONS = ("stream-closed", "lease-expired")
EVALUATE = (
    "loscar fetch server:50051 --output /tmp/model.safetensors >&2 && "
    "loscar evaluate /tmp/model.safetensors --task digits --json"
)


@dataclass(frozen=True, slots=True)
class Case:
    """A network condition.

    Attributes:
        label: Name in the result table.
        link: Link specification for the emulator.
        loss: Fraction of the packets between containers that are dropped.
    """

    label: str
    link: str
    loss: float = 0.0


PLAIN = (Case("0 ms", "none"), Case("50 ms", "rtt=50ms"), Case("200 ms", "rtt=200ms"))
LOSSY = Case("50 ms, 1 % of packets lost", "rtt=50ms", 0.01)
RESET = Case("50 ms, reset every 10 s", ",".join(["rtt=50ms", *(f"reset@{t}s" for t in range(10, 300, 10))]))


@contextlib.contextmanager
def lossy(stack: Stack, case: Case) -> Iterator[None]:
    """Drop packets between the stack's containers at the rate `case.loss` within the block."""
    if not case.loss:
        yield
        return
    network = json.loads(call("docker", "network", "inspect", f"{stack.project}_run").stdout)[0]
    subnet = network["IPAM"]["Config"][0]["Subnet"]
    chance = ("-m", "statistic", "--mode", "random", "--probability", str(case.loss))
    with packet_rules(("-s", subnet, "-d", subnet, *chance, "-j", "DROP")):
        yield


def can_lose_packets() -> bool:
    """Return whether netfilter supports random drops here, by adding a rule that matches no packet."""
    rule = ("-s", "127.0.0.2", "-d", "127.0.0.3", "-m", "statistic", "--mode", "random", "--probability", "0.01")
    try:
        with packet_rules((*rule, "-j", "DROP")):
            return True
    except (AssertionError, OSError):
        return False


@contextlib.contextmanager
def stack_with(engine: Engine, **settings: str) -> Iterator[Stack]:
    stack = Stack(engine, ("links",), settings)
    try:
        yield stack
    finally:
        stack.close()


def load(engine: Engine, case: Case, rounds: int) -> dict[str, Any]:
    """Run `loscar loadtest` in a worker container against the server container."""
    flags = f"--min-workers {SYNTHETIC_WORKERS} --density {DENSITY} --final-round none"
    with stack_with(engine, LOSCAR_ROUNDS="1000000", LOSCAR_SERVER_ARGS=flags) as stack:
        stack.up("server")
        stack.wait_for_status(lambda s: True, "the server replies")
        with lossy(stack, case):
            done = stack.compose(
                "run", "--rm", "-T", "--no-deps", "worker", "loadtest", "server:50051", "--json",
                "--workers", str(SYNTHETIC_WORKERS), "--params", str(DIMENSION), "--density", str(DENSITY),
                "--rounds", str(rounds), "--link", case.link,
            )  # fmt: skip
    result: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    return {key: result[key] for key in ("rounds", "seconds", "round_ms", "payload_bytes_per_s")}


def train(engine: Engine, case: Case, rounds: int) -> dict[str, Any]:
    """Train digits on three workers with different CPU limits, and return the metrics."""
    links = dict.fromkeys(("LOSCAR_LINK", "LOSCAR_LINK_SLOW", "LOSCAR_LINK_SLOWER"), case.link)
    cpus = {"LOSCAR_CPUS": "0.6", "LOSCAR_CPUS_SLOW": "0.3", "LOSCAR_CPUS_SLOWER": "0.15"}
    flags = f"--min-workers {WORKERS} --event-log {EVENTS}"
    with stack_with(
        engine, LOSCAR_ROUNDS=str(rounds), LOSCAR_LINGER="10m", LOSCAR_SERVER_ARGS=flags, **links, **cpus
    ) as stack:
        stack.up()
        last: dict[str, Any] = {}

        def finished_status() -> dict[str, Any] | None:
            status = stack.status()
            if status is None:
                return None
            if len(status["members"]) == WORKERS and status["phase"] == "running":
                last.update(status)
            return status if status["phase"] == "finished" else None

        with lossy(stack, case):
            end = wait_until(finished_status, f"{rounds} rounds over {case.label}", TRAINING_S)
        written = stack.execute(stack.container("server"), "cat", EVENTS).stdout
        tested = stack.compose("run", "--rm", "-T", "--no-deps", "--entrypoint", "sh", "worker", "-c", EVALUATE)
    events = [json.loads(line) for line in written.splitlines()]
    times = [1e3 * event["seconds"] for event in events if event["event"] == "round"]
    reports = last["members"]
    return {
        "rounds": end["round"],
        "seconds": end["elapsed_s"],
        "round_ms": {f"p{p}": round(float(np.percentile(times, p)), 1) for p in PERCENTILES},
        "payload_bytes_per_s": round((end["bytes_in"] + end["bytes_out"]) / end["elapsed_s"]),
        "idle_fractions": [round(r["idle_s"] / max(r["elapsed_s"], 1e-9), 4) for r in reports],
        "steps": [r["steps"] for r in reports],
        "lost_connections": sum(e["event"] == "gone" and e["reason"] in DISCONNECT_REASONS for e in events),
        "accuracy": json.loads(tested.stdout.splitlines()[-1])["accuracy"],
    }


def row(case: Case, loaded: dict[str, Any], trained: dict[str, Any]) -> list[str]:
    def times(percentiles: dict[str, float]) -> str:
        return " / ".join(f"{value:.0f}" for value in percentiles.values())

    return [
        case.label,
        times(loaded["round_ms"]),
        f"{loaded['payload_bytes_per_s'] / 1e6:.2f}",
        times(trained["round_ms"]),
        f"{trained['payload_bytes_per_s'] / 1e3:.1f}",
        f"{max(trained['idle_fractions']):.1%}",
        f"{trained['accuracy']:.3f}",
    ]


HEADINGS = [
    "link",
    f"load test, {SYNTHETIC_WORKERS} workers: round ms p50/p95/p99",
    "goodput, MB/s",
    f"training, {WORKERS} workers: round ms p50/p95/p99",
    "goodput, kB/s",
    "idle at most",
    "accuracy",
]


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--rounds", type=int, default=40, help="rounds of each load test (default 40)")
    parser.add_argument("--training-rounds", type=int, default=40, help="rounds of each training (default 40)")
    parser.add_argument("--resets", action="store_true", help="reset connections in place of losing packets")
    arguments = parser.parse_args()
    try:
        engine = Engine.find()
        remove_orphans()
        engine.build()
    except EngineUnavailableError as missing:
        sys.exit(f"cannot run the container load test: {missing}")
    resets = arguments.resets or not can_lose_packets()
    started = time.monotonic()
    runs, rows = [], []
    for case in (*PLAIN, RESET if resets else LOSSY):
        if time.monotonic() > started + LIMIT_S:
            sys.exit(f"not done within {LIMIT_S:g} s: {case.label} was next")
        loaded = load(engine, case, arguments.rounds)
        trained = train(engine, case, arguments.training_rounds)
        print(case.label, loaded, trained, file=sys.stderr, flush=True)
        runs.append({**asdict(case), "load": loaded, "training": trained})
        rows.append(row(case, loaded, trained))
    targets = [
        _bench.Target("accuracy", min(run["training"]["accuracy"] for run in runs), "at least", MIN_ACCURACY),
        _bench.Target(
            "idle", max(max(run["training"]["idle_fractions"]) for run in runs), "at most", MAX_IDLE_FRACTION
        ),
    ]
    result = {
        "synthetic": {"workers": SYNTHETIC_WORKERS, "coordinates": DIMENSION, "density": DENSITY},
        "wall_seconds": round(time.monotonic() - started, 1),
        "runs": runs,
    }
    return _bench.finish("compose_load", arguments, result, HEADINGS, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
