"""Writes the archive format-N.tar.gz with the code of a commit: python tests/stored_runs/make_fixture.py N COMMIT

The commands run on the machines of `ssh_hosts`, so this needs root, sshd, rsync, iproute2 and nftables. README.md
describes the archive.
"""

from __future__ import annotations

import json
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from loscar_proto.formats.version import FORMAT_VERSION
from tests.harness.networks.ssh_hosts import Machine, SshHosts, running_hosts
from tests.harness.processes.commands import Process, Processes, wait_until
from tests.stored_runs.structure import describe_paused_run, describe_types

HERE = Path(__file__).absolute().parent
WAIT_S = 400.0
CODE_PATH = ":".join(f"/home/me/code/{directory}" for directory in ("", "proto", "server", "worker", "deploy"))

OMITTED = re.compile(
    r"^(code|pause|\.ssh|\.cache/(?!loscar-hosts).*)$|(^|/)(__pycache__|environment|(\.loscar-)?wheels|report\.html"
    r"|installation\.log|join-url|local-url|.*\.pem)$"
)
"""Keys, and large files that the next command creates again."""

FORMAT_1_WORKER = """
import itertools, sys, time, torch, loscar_worker
from train import loader, model
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with loscar_worker.join("127.0.0.1:50051", model) as session:
    for inputs, targets in itertools.cycle(loader):
        torch.nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
        optimizer.zero_grad()
        session.step()
        if session.finished:
            break
        time.sleep(0.01)
torch.save(model.state_dict(), sys.argv[1])
"""


class Laptop:
    """Runs the commit's code in a project on the laptop."""

    def __init__(self, hosts: SshHosts, processes: Processes, project: str) -> None:
        self._machine, self._processes, self._project = hosts.laptop, processes, project
        self.directory = hosts.laptop.home / project
        self.directory.mkdir()
        shutil.copy(HERE / "train.py", self.directory)

    def python(self, arguments: str) -> Process:
        self._machine.own_home()
        script = f"cd {shlex.quote(self._project)}; PYTHONPATH={CODE_PATH} exec python {arguments}"
        return self._processes.start(*self._machine.make_command(script))

    def finish(self, arguments: str) -> None:
        process = self.python(arguments)
        assert process.wait(WAIT_S) == 0, process.err

    def pause(self, options: str, main_worker: Machine) -> None:
        (main_worker.home / "pause").touch()
        launch = self.python(f"-m loscar_cli launch {options} -- python train.py")
        launch.wait_for_output("waiting\n", WAIT_S)
        launch.signal_group(signal.SIGINT)
        launch.wait(WAIT_S)
        assert "Saved run-" in launch.err, launch.err


def make_checkpoints(hosts: SshHosts, processes: Processes) -> None:
    """Store runs of format 1, whose release has only a server and explicit joins."""
    project = Laptop(hosts, processes, "local")
    server = "-m loscar_deploy server --workers 1 --density 0.25 --sync-interval 50ms --keep 2"
    worker = f"-c {shlex.quote(FORMAT_1_WORKER)}"
    finished = project.python(f"{server} --run-id done --checkpoints finished --rounds 20 --linger 0s")
    project.finish(f"{worker} model.pt")
    assert finished.wait(WAIT_S) == 0, finished.err

    paused = project.python(f"{server} --run-id night --checkpoints paused --checkpoint-every 1s --pause-on term")
    training = project.python(f"{worker} unused.pt")
    wait_until(lambda: len(list(project.directory.glob("paused/*.safetensors"))) > 1, "two checkpoints", WAIT_S)
    paused.signal(signal.SIGTERM)
    paused.wait(WAIT_S)
    training.signal(signal.SIGKILL)


def make_runs(hosts: SshHosts, processes: Processes) -> None:
    local = Laptop(hosts, processes, "local")
    local.finish("-m loscar_cli launch -- python train.py")
    for path in local.directory.glob("*.pt"):
        path.unlink()
    local.pause("", hosts.laptop)
    Laptop(hosts, processes, hosts.project.name).pause("--hosts gpu1 --main-worker gpu1", hosts.gpu1)


def write_archive(path: Path, hosts: SshHosts) -> None:
    def select(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
        is_omitted = OMITTED.search(entry.name.partition("/")[2])
        return None if is_omitted else entry.replace(uid=0, gid=0, uname="", gname="", deep=False)

    with tarfile.open(path, "x:gz") as archive:
        archive.add(hosts.laptop.home, "laptop", filter=select)
        archive.add(hosts.gpu1.home, "gpu1", filter=select)


def main(version: int, commit: str) -> None:
    path = HERE / f"format-{version}.tar.gz"
    if path.exists():
        sys.exit(f"{path.name} exists. Users may have this format, so give the changed one a new version.")
    with tempfile.TemporaryDirectory() as scratch:
        processes = Processes(Path(scratch, "logs"))
        with running_hosts(Path(scratch), processes) as hosts:
            code = hosts.laptop.home / "code"
            code.mkdir()
            tree = subprocess.check_output(["git", "archive", commit], cwd=HERE.parents[1])
            subprocess.run(["tar", "-xC", code], input=tree, check=True)
            try:
                (make_checkpoints if version == 1 else make_runs)(hosts, processes)
            finally:
                processes.kill_all()
            if version == FORMAT_VERSION:
                structure = {"types": describe_types()}
                structure["paused run"] = describe_paused_run(hosts.laptop.home / "local/.loscar/run-2")
                (hosts.laptop.home / "structure.json").write_text(json.dumps(structure, indent=1))
            write_archive(path, hosts)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2])
