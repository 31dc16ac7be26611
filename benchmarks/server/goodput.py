"""Compare the server's goodput with a plain gRPC echo that has the same number of clients.

Four synthetic workers in separate processes average 25 M float32 coordinates densely, so each sends and receives 100
MB per round. They use the real protocol with its checks and digests, but no model. The echo uses asyncio gRPC with 1
MiB messages. Two averages without a protocol (`_bare_average.py`) show what is achievable between the two. The
measurements are interleaved, because the speed of a shared machine varies. Target: the median ratio to the echo is
at least 0.85.

    python benchmarks/server/goodput.py      about eight minutes
    python benchmarks/server/goodput.py --params 250e3 --rounds 200
"""

from __future__ import annotations

import asyncio
import json
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from functools import partial
from typing import Any

import grpc
import psutil
import uvloop

from benchmarks import _bench
from benchmarks.server import _bare_average
from benchmarks.server._bare_average import CLIENTS
from loscar_lab.loadtest import echo_baseline
from loscar_lab.loadtest.echo_baseline import METHOD, round_trip
from loscar_proto.rpc.channel import CLIENT_OPTIONS

TARGET = 0.85
MESSAGE_BYTES = 1 << 20
AVERAGES = ("bare", "checked")


DENSE = ("--density", "1", "--selection", "all", "--wire-dtype", "float32")


def ours(
    coordinates: int, rounds: int, server_options: Sequence[str] = DENSE, selection: str = "all", density: float = 1.0
) -> dict[str, float]:
    """Measure LOSCAR's payload bytes per second in both directions, its round time, and its server CPU time per
    round.

    Args:
        server_options: Additional options of the server.
        selection: Selection of the clients, which must match the server's.
        density: Density of the clients, which must match the server's.
    """
    flags = ["server", "--listen", "127.0.0.1:0", "--json", "--log-level", "warning", "--min-workers", str(CLIENTS)]
    flags += [*server_options, "--final-round", "none", "--linger", "0s"]
    server = subprocess.Popen(_bench.loscar(flags), stdout=subprocess.PIPE, text=True)
    assert server.stdout is not None
    try:
        address = json.loads(server.stdout.readline())["listening"]
        client = ["loadtest", "--server", address, "--workers", "1", "--params", str(coordinates)]
        client += [
            "--density",
            str(density),
            "--selection",
            selection,
            "--rounds",
            str(rounds),
            "--no-reference",
            "--json",
        ]
        started = [
            subprocess.Popen(_bench.loscar(client), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
            for _ in range(CLIENTS)
        ]
        outputs = [process.communicate() for process in started]
        for process, (_, error) in zip(started, outputs, strict=True):
            if process.returncode:
                sys.exit(f"a client ended with status {process.returncode}:\n{error.strip()}")
        results = [json.loads(out) for out, _ in outputs]
        times = psutil.Process(server.pid).cpu_times()
        spent = times.user + times.system
    finally:
        server.kill()
        server.communicate()
    return {
        "bytes_per_s": sum(f["payload_bytes_per_s"] for f in results),
        "round_ms": statistics.median(f["round_ms"]["p50"] for f in results),
        # The CPU time includes startup and the warmup rounds.
        "cpu_s": spent / (rounds + max(1, rounds // 10)),
    }


def echo(coordinates: int, rounds: int, average: str = "") -> dict[str, float]:
    """Measure the same metrics as `ours` for the echo, or for one of `AVERAGES`."""
    program = [_bare_average.__file__, str(coordinates), average] if average else ["-m", echo_baseline.__name__]
    server = subprocess.Popen(
        [sys.executable, *program],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert server.stdout is not None
    try:
        port = server.stdout.readline().strip()
        command = [sys.executable, __file__, "--client", port, "--params", str(coordinates), "--rounds", str(rounds)]
        command += ["--average", average] if average else []
        started = [
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) for _ in range(CLIENTS)
        ]
        for process in started:
            assert process.stdout is not None
            process.stdout.readline()  # The client has connected and warmed up its buffers.
        before = psutil.Process(server.pid).cpu_times()
        for process in started:
            assert process.stdin is not None
            process.stdin.write("go\n")
            process.stdin.flush()
        results = [json.loads(process.communicate()[0]) for process in started]
        after = psutil.Process(server.pid).cpu_times()
    finally:
        server.kill()
        server.communicate()
    seconds = max(f["ended"] for f in results) - min(f["began"] for f in results)
    return {
        "bytes_per_s": 2 * CLIENTS * rounds * 4 * coordinates / seconds,
        "round_ms": 1e3 * seconds / rounds,
        "cpu_s": (after.user + after.system - before.user - before.system) / rounds,
    }


async def echo_client(port: str, coordinates: int, rounds: int, average: str | None) -> None:
    """Run one baseline client: connect, wait for a line on standard input, and print the start and end times."""
    num_full, rest = divmod(4 * coordinates, MESSAGE_BYTES)
    payloads = [bytes(MESSAGE_BYTES)] * num_full + ([bytes(rest)] if rest else [])
    channel = grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=CLIENT_OPTIONS)
    call: Any = channel.stream_stream(METHOD)()
    one_round = partial(round_trip, call, payloads)
    if average:
        one_round = partial(_bare_average.Client(coordinates, average == "checked").one_round, call)

    await one_round()
    print("ready", flush=True)
    await asyncio.to_thread(sys.stdin.readline)
    began = time.monotonic()
    for _ in range(rounds):
        await one_round()
    print(json.dumps({"began": began, "ended": time.monotonic()}), flush=True)
    call.cancel()
    await channel.close()


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--params", type=float, default=25e6, help="coordinates (default 25e6)")
    parser.add_argument("--rounds", type=int, default=10, help="rounds per repetition (default 10)")
    parser.add_argument("--pairs", type=int, default=5, help="number of repetitions (default 5)")
    parser.add_argument("--client", metavar="PORT", help="internal: run as a client of this echo server")
    parser.add_argument("--average", choices=AVERAGES, help="internal: with --client, the kind of average")
    arguments = parser.parse_args()
    coordinates, rounds = int(arguments.params), arguments.rounds
    if arguments.client is not None:
        uvloop.run(echo_client(arguments.client, coordinates, rounds, arguments.average))
        return 0
    pairs = []
    for _ in range(arguments.pairs):
        pair = {"ours": ours(coordinates, rounds), "echo": echo(coordinates, rounds)}
        pair |= {f"{average} average": echo(coordinates, rounds, average) for average in AVERAGES}
        pairs.append(pair)
        print(
            {system: {k: round(v, 3) for k, v in f.items()} for system, f in pair.items()}, file=sys.stderr, flush=True
        )
    ratios = {
        system: [pair[system]["bytes_per_s"] / pair["echo"]["bytes_per_s"] for pair in pairs] for system in pairs[0]
    }

    def median(system: str, key: str) -> float:
        return statistics.median(pair[system][key] for pair in pairs)

    rows = [
        [
            system,
            f"{median(system, 'bytes_per_s') / 1e6:.0f}",
            f"{statistics.median(ratios[system]):.2f}",
            f"{median(system, 'round_ms'):.0f}",
            f"{median(system, 'cpu_s'):.2f}",
        ]
        for system in pairs[0]
    ]
    headings = ["", "MB/s in and out", "× the echo", "ms per round", "server CPU s per round"]
    target = _bench.Target("ratio", round(statistics.median(ratios["ours"]), 3), "at least", TARGET)
    result = {"coordinates": coordinates, "ratios": [round(r, 3) for r in ratios["ours"]], "pairs": pairs}
    return _bench.finish("goodput", arguments, result, headings, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
