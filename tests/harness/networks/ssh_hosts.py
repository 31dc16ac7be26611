"""A laptop and hosts with real SSH servers, in namespaces that are not connected to this machine's network.

    laptop 10.79.0.1 --- delay -+- gpu1 10.79.0.2
                                +- router 10.79.0.3 --- NAT --- box 192.168.7.2

Each machine has its own processes, /tmp and /home, and a user without privileges. The laptop reaches `box` only with
the router as a jump host. This needs root, sshd, rsync, iproute2 and nftables.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import psutil

from tests.harness.networks import two_homes
from tests.harness.networks.tun_network import Network
from tests.harness.paths import ROOT
from tests.harness.processes.commands import Process, Processes, wait_until

SSHD = "/usr/sbin/sshd"
PYTHON = Path(sys.executable)
PYTHON_310 = ROOT / ".venv-python310/bin/python"

SSH_CONFIG = """
Host gpu1 gpu1-*
    HostName 10.79.0.2
Host box
    HostName 192.168.7.2
    ProxyJump 10.79.0.3
"""


def is_supported() -> bool:
    return all(map(os.path.exists, (SSHD, "/dev/net/tun", shutil.which("rsync") or ""))) and two_homes.is_supported()


def make_boot_script(name: str, directory: Path) -> str:
    """Return the commands of a machine's first process, which ends when the test process closes its input."""
    # The clone and the interpreters may lie in root's home. An empty directory covers it, and gets only these trees.
    interpreters = [path for path in (PYTHON, PYTHON_310) if path.exists()]
    # The environment may name its interpreter through a link, such as the one that pyenv has for a minor version.
    trees = sorted({ROOT, Path(sys.prefix), Path(sys.base_prefix), *(p.resolve().parents[1] for p in interpreters)})
    private = {parent for tree in trees for parent in tree.parents if not parent.stat().st_mode & 0o001}
    binds = [(directory / part, Path("/", part)) for part in ("home", "etc/passwd", "etc/ssh")]
    binds += [(tree, tree) for tree in trees]

    commands = [["hostname", name], ["ip", "link", "set", "lo", "up"]]
    for covered in sorted({Path("/run"), Path("/tmp"), *private}):
        commands += [["mkdir", "-p", covered], ["mount", "-t", "tmpfs", "tmpfs", covered]]
    for descriptor, (source, target) in enumerate(binds, start=20):
        commands += [["mkdir", "-p", target]] * source.is_dir()
        commands.append(["mount", "--no-canonicalize", "--bind", f"/proc/self/fd/{descriptor}", target])
    opening = [
        f"exec {descriptor}<{shlex.quote(str(source))}" for descriptor, (source, _) in enumerate(binds, start=20)
    ]
    return "\n".join([*opening, *(shlex.join(map(str, words)) for words in commands), "echo ready; cat; true"])


class Machine:
    """A set of namespaces with the user `me`.

    Attributes:
        home: The test process's path of that user's home directory.
        address: Its IP address, once it has one.
    """

    def __init__(self, name: str, uid: int, directory: Path, *, is_host: bool = True) -> None:
        self.uid = uid
        self.address = ""
        self.home = directory / "home/me"
        self._etc = directory / "etc"
        (self.home / ".ssh").mkdir(parents=True)
        (self._etc / "ssh").mkdir(parents=True)
        users = ["root:*:0:0::/:/bin/sh", "sshd:*:100:100::/:/bin/false", f"me:*:{uid}:{uid}::/home/me:/bin/sh"]
        (self._etc / "passwd").write_text("\n".join(users) + "\n")

        # The tests signal the laptop's processes, so only the hosts have their own process IDs.
        namespaces = ["--net", "--uts", "--mount", *["--pid"] * is_host]
        command = ["unshare", *namespaces, "--fork", "--mount-proc", "bash", "-ec", make_boot_script(name, directory)]
        self._init = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._init.stdout.readline() == b"ready\n"
        self.pid = psutil.Process(self._init.pid).children()[0].pid
        self._enter = ["nsenter", f"--target={self.pid}", *namespaces]

    def run_as_root(self, script: str) -> str:
        return subprocess.check_output([*self._enter, "bash", "-ec", script], text=True)

    def make_command(self, script: str) -> list[str]:
        """Return a command that runs shell commands as the user, in the home directory and the tests' environment."""
        user = ["setpriv", f"--reuid={self.uid}", f"--regid={self.uid}", "--clear-groups"]
        variables = ["HOME=/home/me", f"PATH={PYTHON.parent}:/usr/bin:/bin", "OMP_NUM_THREADS=1", "LANG=C.UTF-8"]
        return [*self._enter, *user, "env", "-i", *variables, "bash", "-ec", f"cd; {script}"]

    def own_home(self) -> None:
        """Give the user the files that the test process has created."""
        subprocess.run(["chown", "-hR", f"{self.uid}:{self.uid}", self.home], check=True)

    def connect(self, network: Network, address: str) -> None:
        self.address = address
        device = network.add_device(address)
        subprocess.run(["ip", "link", "set", device, "netns", str(self.pid), "name", "wan"], check=True)
        self.run_as_root(f"ip address add {address}/24 dev wan; ip link set wan up txqueuelen 10000")

    def start_sshd(self, authorized_key: str, python: Path) -> str:
        """Start a server whose sessions find `python` as python3, and return the host's line for known_hosts."""
        (self.home / ".ssh/authorized_keys").write_text(authorized_key)
        self.own_home()
        variables = f"PATH={python.parent}:/usr/bin:/bin OMP_NUM_THREADS=1 PIP_NO_INDEX=1"
        (self._etc / "ssh/sshd_config").write_text(f"HostKey /etc/ssh/key\nSetEnv {variables}\n")
        public_key = make_key(self._etc / "ssh/key")
        self.run_as_root(f"mkdir -m 755 /run/sshd; {SSHD}")
        wait_until(lambda: self.run_as_root("ss -Hltn"), "sshd listens")
        return f"{self.address} {public_key}"

    def list_user_processes(self) -> dict[psutil.Process, str]:
        """Return the command line of each living process of the user."""
        network = os.readlink(f"/proc/{self.pid}/ns/net")
        commands = {}
        for process in psutil.process_iter():
            with suppress(psutil.Error, OSError):
                if process.uids().real == self.uid and os.readlink(f"/proc/{process.pid}/ns/net") == network:
                    commands[process] = " ".join(process.cmdline())
        return commands

    def kill_user_processes(self, prefix: str = "") -> None:
        for process, command in self.list_user_processes().items():
            if command.startswith(prefix):
                with suppress(psutil.Error):
                    process.kill()

    @property
    def workspace(self) -> Path:
        """The directory of the only project that has been launched on this host."""
        (directory,) = self.home.glob(".cache/loscar-hosts/*")
        return directory

    def close(self) -> None:
        self.kill_user_processes()
        self._init.communicate()


def make_key(path: Path) -> str:
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "", "-f", path], check=True)
    return path.with_suffix(".pub").read_text()


class SshHosts:
    """The machines of this module's diagram. `box` has Python 3.10 if the suite `python310` has installed it.

    Attributes:
        project: The test process's path of the directory in which the laptop launches. The test creates it.
    """

    def __init__(self, directory: Path, processes: Processes, stack: ExitStack) -> None:
        self._processes = processes
        self.laptop, self.gpu1, self.router, self.box = (
            stack.enter_context(closing(Machine(name, uid, directory / name, is_host=name != "laptop")))
            for uid, name in enumerate(("laptop", "gpu1", "router", "box"), start=2001)
        )
        self.project = self.laptop.home / "my project"
        self.network = stack.enter_context(closing(Network()))
        for number, machine in enumerate((self.laptop, self.gpu1, self.router), start=1):
            machine.connect(self.network, f"10.79.0.{number}")

        # Put `box` behind the router.
        self.box.address = "192.168.7.2"
        pair = f"ip link add lan netns {self.router.pid} type veth peer name eth0 netns {self.box.pid}"
        subprocess.run(pair.split(), check=True)
        self.router.run_as_root(
            "ip address add 192.168.7.1/24 dev lan; ip link set lan up; echo 1 >/proc/sys/net/ipv4/ip_forward;"
            "nft 'table ip nat { chain out { type nat hook postrouting priority srcnat; oifname wan masquerade; }; }'"
        )
        self.box.run_as_root(
            "ip address add 192.168.7.2/24 dev eth0; ip link set eth0 up; ip route add default via 192.168.7.1"
        )

        # The user has connected to each host before.
        ssh = self.laptop.home / ".ssh"
        key = make_key(ssh / "id_ed25519")
        pythons = {self.gpu1: PYTHON, self.router: PYTHON, self.box: PYTHON_310 if PYTHON_310.exists() else PYTHON}
        (ssh / "known_hosts").write_text("".join(host.start_sshd(key, python) for host, python in pythons.items()))
        (ssh / "config").write_text(SSH_CONFIG)

    def block_server(self, host: Machine, server: Machine | None = None) -> None:
        """Let the firewall of the server's machine, by default the laptop, drop a host's connections except SSH."""
        rule = f"ip saddr {host.address} tcp sport != 22 drop"
        chain = f"type filter hook input priority filter; {rule};"
        (server or self.laptop).run_as_root(f"nft 'table ip firewall {{ chain received {{ {chain} }}; }}'")

    def launch(self, arguments: str, *, before: str = ":") -> Process:
        """Run `loscar launch` in the laptop's project, after the shell commands `before`."""
        return self.loscar(f"launch {arguments}", before=before)

    def loscar(self, arguments: str, *, before: str = ":") -> Process:
        self.laptop.own_home()
        return self._processes.start(*self.laptop.make_command(f"cd 'my project'; {before}; exec loscar {arguments}"))


@contextmanager
def running_hosts(directory: Path, processes: Processes) -> Iterator[SshHosts]:
    with ExitStack() as stack:
        yield SshHosts(directory, processes, stack)
