"""Compare whole runs through real SSH tunnels with direct connections, on slow home uplinks.

Two workers train 5 million parameters for a minute with default settings. With `-L`, they share the uplink and each
has a tunnel to the server. With `-R`, the server is behind the uplink and has one tunnel to the workers' host. The
times include the transfer of the initial model and the final rounds. The targets are no reconnect, no lost progress,
equal final models, and at most 1.15 times the direct time. It needs root and OpenSSH.

    python benchmarks/links/ssh_tunnels.py      six minutes; all cases run at the same time
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from itertools import product
from pathlib import Path
from typing import Any

from benchmarks import _bench
from benchmarks._netns import Network
from loscar_lab.netem.link_spec import LinkSpec

PARAMETERS, PORT, MAX_TIME_RATIO = 5_000_000, 50051, 1.15
WORKER = str(Path(__file__).with_name("_noise_worker.py"))
SSHD = shutil.which("sshd", path="/usr/sbin:/usr/local/sbin:/usr/bin")


def read_until(stream: Any, text: str) -> None:
    """Read lines from a process until one contains `text`. Raise RuntimeError if the process ends first."""
    if not any(text in line for line in stream):
        raise RuntimeError(f"a process ended without printing {text!r}")


def measure(mbit: str, direction: str, uses_tunnel: bool) -> dict[str, Any]:
    """Run one case. Host 1 is at home, behind the slow uplink."""
    network = Network([LinkSpec.parse(f"rtt=20ms,up={mbit}mbit,down=50mbit")], mtu=1500)
    server_host, worker_host = (0, 1) if direction == "-L" else (1, 0)
    with tempfile.TemporaryDirectory(prefix="loscar-bench-") as scratch, network.running():

        def start(host: int, *command: str) -> Any:
            pipes: Any = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
            return subprocess.Popen(network.command(host, command), cwd=scratch, text=True, bufsize=1, **pipes)

        flags = [
            "--listen",
            f"0.0.0.0:{PORT}",
            "--insecure",
            "--min-workers",
            "2",
            "--duration",
            "1m",
            "--linger",
            "0s",
        ]
        server = start(server_host, *_bench.loscar(["server", "--json", *flags]))
        read_until(server.stdout, "listening")
        addresses = [f"{network.address(server_host)}:{PORT}"] * 2
        if uses_tunnel:
            for key in ("host", "user"):
                subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], cwd=scratch, check=True)
            settings = (f"AuthorizedKeysFile={scratch}/user.pub", "StrictModes=no", "PidFile=none")
            sshd = start(0, str(SSHD), "-De", "-f", os.devnull, "-h", f"{scratch}/host", *(f"-o{s}" for s in settings))
            read_until(sshd.stderr, "Server listening")
            ports = [6000, 6001] if direction == "-L" else [6000, 6000]
            ssh = [
                "ssh",
                "-vN",
                "-F",
                os.devnull,
                "-i",
                "user",
                "-oStrictHostKeyChecking=no",
                "-oUserKnownHostsFile=known",
            ]
            tunnels = [start(1, *ssh, direction, f"{port}:127.0.0.1:{PORT}", network.address(0)) for port in set(ports)]
            for tunnel in tunnels:
                read_until(tunnel.stderr, "Entering interactive" if direction == "-L" else "remote forward success")
            addresses = [f"127.0.0.1:{port}" for port in ports]
        workers = [
            start(worker_host, sys.executable, WORKER, address, str(index), str(PARAMETERS))
            for index, address in enumerate(addresses)
        ]
        for worker in workers:
            read_until(worker.stdout, "ready")
        for worker in workers:
            worker.stdin.write("\n")
        outputs = [worker.communicate(timeout=1200) for worker in workers]
        if any(worker.returncode for worker in workers):
            raise RuntimeError(f"a worker failed: {outputs}")
        results = [json.loads(out.splitlines()[-1]) for out, _ in outputs]
        return {
            "seconds": round(max(result["seconds"] for result in results), 1),
            "reconnects": sum(result["reconnects"] for result in results),
            "complete": len({r["checksum"] for r in results}) == 1
            and "final model lacks" not in server.communicate()[1],
        }


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--mbit", default="1,2,5", help="comma-separated uplinks in Mbit/s (default %(default)s)")
    arguments = parser.parse_args()
    if SSHD is None or os.geteuid() != 0:
        sys.exit("this benchmark needs root and an SSH server (Debian: apt-get install openssh-server)")
    Path("/run/sshd").mkdir(exist_ok=True)
    cases = list(product(arguments.mbit.split(","), ("-L", "-R"), (False, True)))
    with ProcessPoolExecutor(len(cases)) as pool:
        results = list(pool.map(measure, *zip(*cases, strict=True)))
    rows, ratios = [], []
    for (mbit, direction, _), direct, tunnel in zip(cases[::2], results[::2], results[1::2], strict=True):
        ratios.append(round(tunnel["seconds"] / direct["seconds"], 2))
        rows.append([mbit, f"ssh {direction}", direct["seconds"], tunnel["seconds"], ratios[-1], tunnel["reconnects"]])
    targets = [
        _bench.Target("largest time ratio", max(ratios), "at most", MAX_TIME_RATIO),
        _bench.Target("reconnects", sum(result["reconnects"] for result in results), "exactly", 0),
        _bench.Target("equal and complete models", all(result["complete"] for result in results), "exactly", True),
    ]
    headings = ["uplink, Mbit/s", "tunnel", "direct, s", "through the tunnel, s", "ratio", "reconnects"]
    return _bench.finish("ssh_tunnels", arguments, {}, headings, rows, targets)


if __name__ == "__main__":
    sys.exit(main())
