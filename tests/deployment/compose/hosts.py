"""Several hosts on this machine, each with its own container engine, network stack, processes and home directory.

Every packet between them passes through `Network`, which delays it, and drops it while a host is cut off.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil

from tests.deployment.compose.engine import BUILD_TIMEOUT_S, ROOT, call, wait_until
from tests.deployment.compose.stack import Deployment
from tests.harness.networks.tun_network import Network
from tests.harness.processes.commands import Process, Processes

SUBNET = "10.78.0"
HOME = "/mnt"
"""Every host has its home directory at this path, so no host finds another's files by their name."""


BOOT = f"""
set -e
hostname "$1"
mount -t tmpfs tmpfs /run
mount --bind "$2" {HOME}
ip link set lo up
echo ready
cat; true
"""
"""A host's first process. It ends when the test process closes its input, and the kernel then ends all others."""


class Host(Deployment):
    """A machine with a running engine. Its status is that of the server on this engine.

    Attributes:
        home: The test process's path of the directory that the host sees at `HOME`.
        root: The test process's path of the host's root directory.
    """

    def __init__(self, name: str, number: int, directory: Path, network: Network) -> None:
        super().__init__()
        self.name = name
        self.address = f"{SUBNET}.{number}"
        self.home = directory / "home"
        self.home.mkdir(parents=True)
        self._directory = directory
        namespaces = ("--net", "--uts", "--mount", "--pid")
        command = ("unshare", *namespaces, "--fork", "--mount-proc", "bash", "-c", BOOT, "boot", name, str(self.home))
        self._init = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._init.stdout.readline() == b"ready\n"
        pid = str(psutil.Process(self._init.pid).children()[0].pid)
        self.root = Path(f"/proc/{pid}/root")
        self._enter = ("nsenter", "--target", pid, *namespaces, "env", "-u", "DOCKER_HOST", f"HOME={HOME}")
        self.docker = (*self._enter, "docker")
        call("ip", "link", "set", network.add_device(self.address), "netns", pid, "name", "eth0")
        self.run(f"ip address add {self.address}/24 dev eth0 && ip link set eth0 up txqueuelen 10000")
        self.start_engine()

    def run(self, script: str) -> str:
        """Run shell commands, and return their standard output."""
        return call(*self._enter, "bash", "-ec", script).stdout

    def start(self, processes: Processes, script: str, **environment: str) -> Process:
        """Start shell commands in the clone, as a user would type them."""
        cleared = {name: "" for name in os.environ if name.startswith(("LOSCAR_", "COMPOSE_"))}
        return processes.start(*self._enter, "bash", "-ec", f"cd ~/loscar\n{script}", **(cleared | environment))

    def start_engine(self) -> None:
        # The images are in memory, where they load much faster and vanish with the host. Three hosts take 6 GB.
        self.run(f"setsid dockerd --data-root /run/engine >>{self._directory}/engine.log 2>&1 </dev/null &")
        wait_until(lambda: call(*self.docker, "info", check=False).returncode == 0, f"{self.name}'s engine starts")

    def restart_engine(self) -> None:
        """Restart the engine as an upgrade or `systemctl restart docker` does."""
        self.run("pid=$(cat /run/docker.pid); kill $pid; tail --pid $pid -f /dev/null")
        self.start_engine()

    def load_image(self, image: str) -> None:
        """Copy an image from this machine's engine, unless the host has it."""
        if not self.run(f"docker images --quiet {image}"):
            call("bash", "-c", f'docker save {image} | "$@" load', "load", *self.docker, timeout_s=BUILD_TIMEOUT_S)

    def reset(self) -> None:
        """Leave only the images, and a clone with the files that a deployment needs."""
        self.stop_watching()
        self._watches.clear()
        self.run("docker swarm leave --force || true; docker ps -aq | xargs -r docker rm -f || true")
        self.run(f"docker volume ls -q | xargs -r docker volume rm -f; find {HOME} -mindepth 1 -delete")
        shutil.copytree(
            ROOT / "deploy", self.home / "loscar/deploy", ignore=shutil.ignore_patterns(".loscar", "join-url")
        )

    def running(self, service: str) -> str | None:
        listed = call(*self.docker, "ps", "--quiet", "--filter", f"name=loscar[-_]{service}", check=False)
        return next(iter(listed.stdout.split()), None)

    def logs(self) -> str:
        return self.run("docker ps -a; docker ps -aq | xargs -rn1 docker logs 2>&1 || true")

    def close(self) -> None:
        self.stop_watching()
        self._init.communicate()


class Hosts:
    """Starts each host when a test first asks for it."""

    def __init__(self, directory: Path) -> None:
        self.network = Network()
        self.started: dict[str, Host] = {}
        self._directory = directory

    def get(self, name: str, *images: str) -> Host:
        """Return the host with this name, which has at least `images`."""
        if name not in self.started:
            self.started[name] = Host(name, len(self.started) + 1, self._directory / name, self.network)
            self.started[name].reset()
        for image in images:
            self.started[name].load_image(image)
        return self.started[name]

    @contextmanager
    def cut_off(self, host: Host) -> Iterator[None]:
        """Drop all packets to and from a host during the block."""
        self.network.cut_off.add(host.address)
        try:
            yield
        finally:
            self.network.cut_off.clear()

    def close(self) -> None:
        self.network.close()
        for host in self.started.values():
            host.close()
