"""Compare a repeated `loscar launch --hosts` with a `loscar join` that is typed on the host.

Both times run from the start of the command to the host's first step in the run. The script is edited before each
launch. The typed command finds its server running and its files in place. All machines are namespaces with real SSH
servers, which need root and share this machine's cores.

    make bench NAME=launch_time      five minutes
"""

from __future__ import annotations

import itertools
import signal
import statistics
import sys
import tempfile
import time
from pathlib import Path

from benchmarks import _bench
from tests.harness.networks.ssh_hosts import SshHosts, running_hosts
from tests.harness.processes.commands import Process, Processes, wait_until

WAIT_S = 300.0
ROUND_TRIPS_S = 0.002, 0.1
MODES = {"The host": "--main-worker gpu1", "The launching machine": ""}

SCRIPT = """
import pathlib, time, torch
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.AdamW(model.parameters())
for step in range(100_000):
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    pathlib.Path.home().joinpath("has-stepped").touch()
    time.sleep(0.1)
"""


def time_first_step(hosts: SshHosts, command: Process) -> float:
    """Return the seconds until the host's first step, and then interrupt the command that has just started."""
    started_s = time.perf_counter()
    marker = hosts.gpu1.home / "has-stepped"
    wait_until(marker.exists, "the first step", WAIT_S)
    seconds = time.perf_counter() - started_s

    command.signal_group(signal.SIGINT)
    command.wait(WAIT_S)
    wait_until(lambda: not hosts.gpu1.list_user_processes(), "the worker ends", WAIT_S)
    marker.unlink()
    return seconds


def edit_script(hosts: SshHosts) -> None:
    (hosts.project / "train.py").write_text(f"{SCRIPT}# {time.time()}\n")


def time_launch(hosts: SshHosts, options: str) -> float:
    edit_script(hosts)
    return time_first_step(hosts, hosts.launch(f"--hosts gpu1 {options} -- python train.py"))


def time_typed_join(hosts: SshHosts, processes: Processes, *, is_main: bool) -> float:
    edit_script(hosts)
    if is_main:
        options = "--listen 0.0.0.0:50051 --split-work --min-workers 1 --credentials-dir 'my project/.loscar'"
        server = processes.start(*hosts.laptop.make_command(f"exec loscar server {options}"))
    else:
        server = hosts.launch("-- python train.py")
    server.wait_for_output("listening on" if is_main else "joined run", WAIT_S)

    workspace = hosts.gpu1.workspace
    (workspace / "project/train.py").write_text((hosts.project / "train.py").read_text())
    url = (hosts.project / ".loscar/join-url").read_text().strip()
    enter = f"cd {workspace.relative_to(hosts.gpu1.home)}; . environment/bin/activate; cd project"
    join = processes.start(*hosts.gpu1.make_command(f"{enter}; exec loscar join {url} -- python train.py"))
    seconds = time_first_step(hosts, join)
    server.signal(signal.SIGTERM)
    server.wait(WAIT_S)
    return seconds


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--repeats", type=int, default=3, help="pairs of measurements in each row")
    arguments = parser.parse_args()

    rows, runs = [], []
    with tempfile.TemporaryDirectory() as directory:
        processes = Processes(Path(directory, "logs"))
        with running_hosts(Path(directory), processes) as hosts:
            hosts.project.mkdir()
            time_launch(hosts, "")  # The first launch installs the environment.
            for (label, options), round_trip_s in itertools.product(MODES.items(), ROUND_TRIPS_S):
                hosts.network.round_trip_s = round_trip_s
                pairs = [
                    (time_typed_join(hosts, processes, is_main=bool(options)), time_launch(hosts, options))
                    for _ in range(arguments.repeats)
                ]
                typed_s, launch_s = map(statistics.median, zip(*pairs, strict=True))
                ratio = launch_s / typed_s
                runs.append({"main_worker": label, "round_trip_s": round_trip_s, "seconds": pairs})
                rows.append([label, f"{1000 * round_trip_s:g}", f"{typed_s:.1f}", f"{launch_s:.1f}", f"{ratio:.2f}"])

    headings = ["Main worker", "Round trip (ms)", "Typed `join` (s)", "`launch --hosts` (s)", "Ratio"]
    return _bench.finish("launch_time", arguments, {"runs": runs}, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
