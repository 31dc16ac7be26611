"""Measure throughput over a link with a high bandwidth-delay product: 1 Gbit/s and 100 ms.

By default, Linux keeps at most 4 MB in flight per connection, so one TCP stream cannot saturate such a link. The
measurement is repeated with larger buffers and with a short round trip. The columns are:

    TCP         raw bytes over one TCP connection
    gRPC        the same bytes in gRPC messages, as LOSCAR sends them
    join        a worker joins a run whose model has that size, including all work before and after the transfer
    4 shards    the same join with four servers on one host, and therefore four connections

    sudo python benchmarks/links/high_bandwidth.py      four minutes; needs root and two idle cores
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

from benchmarks import _bare_transfer, _bench
from benchmarks._netns import Network
from loscar_netem.link_spec import parse_links

BARE = _bare_transfer.__file__
SERVE = f"""
import socket, sys
listening = socket.create_server((sys.argv[1], 0))
print(listening.getsockname()[1], flush=True)
taken, _ = listening.accept()
for _ in range(int(sys.argv[2]) // {_bare_transfer.MESSAGE_BYTES}):
    taken.sendall(bytes({_bare_transfer.MESSAGE_BYTES}))
"""
FETCH = """
import socket, sys, time
started, buffer = time.perf_counter(), bytearray(1 << 20)
stream = socket.create_connection((sys.argv[1], int(sys.argv[2])))
while stream.recv_into(buffer):
    pass
print(time.perf_counter() - started)
"""
JOIN = """
import sys, time, torch, loscar, loscar._join
torch.set_num_threads(1)
model = torch.nn.ParameterList([torch.randn(int(sys.argv[2]) // 4)])
started = time.perf_counter()
loscar.join(sys.argv[1], model)
print(time.perf_counter() - started, flush=True)
sys.stdin.read()
"""
MIN_THROUGHPUT_RATIO = 0.6
"""Minimum throughput with a long round trip and larger buffers, relative to a short round trip."""


class Hosts(ExitStack):
    """A server host and a host behind the link. Their processes are killed when the context exits."""

    def __init__(self, link: str, buffers: str | None) -> None:
        super().__init__()
        self._network = Network(parse_links(link, 1), mtu=60_000)
        self.enter_context(self._network.running())
        self.server = self._network.address(0)
        for host in (0, 1) if buffers else ():
            for kind in ("wmem", "rmem"):
                command = ["sysctl", "-w", f"net.ipv4.tcp_{kind}={buffers}"]
                subprocess.run(self._network.command(host, command), check=True, capture_output=True)

    def start(self, host: int, command: Sequence[str]) -> Any:
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        process = self.enter_context(subprocess.Popen(self._network.command(host, command), **pipes))
        self.callback(process.kill)
        return process

    def stream_s(self, size: int) -> float:
        port = self.start(0, [sys.executable, "-c", SERVE, self.server, str(size)]).stdout.readline().strip()
        return float(self.start(1, [sys.executable, "-c", FETCH, self.server, port]).stdout.readline())

    def grpc_s(self, size: int) -> float:
        bare = [sys.executable, BARE, "--host", self.server]
        port = self.start(0, bare).stdout.readline().strip()
        return float(self.start(1, [*bare, "--from", port, "--bytes", str(size)]).stdout.readline())

    def join_s(self, size: int, shards: int) -> float:
        """Return the seconds that a worker behind the link needs to join a run that an idle worker has started."""
        flags = ["server", "--listen", f"{self.server}:0", "--insecure", "--json", "--log-level", "error"]
        flags += ["--run-name", "line", "--min-workers", "1", "--local-steps", "1"]
        started = [self.start(0, _bench.loscar([*flags, "--shard", f"{i}/{shards}"])) for i in range(shards)]
        addresses = ";".join(json.loads(server.stdout.readline())["listening"] for server in started)
        for host in (0, 1):
            started.append(self.start(host, [sys.executable, "-c", JOIN, addresses, str(size)]))
            seconds = float(started[-1].stdout.readline())
        for process in reversed(started):
            process.kill()
        return seconds


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--megabytes", type=int, default=400, help="size of each transfer (default 400)")
    parser.add_argument("--rate", default="1000mbit", help="link rate (default 1000mbit)")
    parser.add_argument(
        "--buffers", default="4096 131072 67108864", help="larger buffers, in the format of net.ipv4.tcp_wmem"
    )
    options = parser.parse_args()
    size = options.megabytes * 1_000_000 // _bare_transfer.MESSAGE_BYTES * _bare_transfer.MESSAGE_BYTES
    rows, all_rates = [], []
    for rtt, buffers in (("2ms", None), ("100ms", None), ("100ms", options.buffers)):
        with Hosts(f"rtt={rtt},rate={options.rate}", buffers) as hosts:
            times_s = hosts.stream_s(size), hosts.grpc_s(size), hosts.join_s(size, 1), hosts.join_s(size, 4)
        rates = [size / 1e6 / seconds for seconds in times_s]
        all_rates.append(rates)
        rows.append([rtt, "larger" if buffers else "default", *(f"{rate:.0f}" for rate in rates)])
    headings = ["round trip", "buffers", "TCP, MB/s", "gRPC", "join", "4 shards"]
    result = {
        "megabytes": options.megabytes,
        "rate": options.rate,
        "buffers": options.buffers,
        "found": all_rates,
    }
    ratio = min(far / near for near, far in zip(all_rates[0], all_rates[-1], strict=True))
    target = _bench.Target("share of a short way's", ratio, "at least", MIN_THROUGHPUT_RATIO)
    return _bench.finish("fat_line", options, result, headings, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
