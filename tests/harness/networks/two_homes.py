"""Two homes behind NAT and an internet with a relay, in network namespaces that are not connected to this machine.

    desktop 192.168.1.20 -+- router-a 198.51.100.10 -+- router-b 198.51.100.20 --- friend 192.168.1.10
    laptop  192.168.1.21 -+                          +- internet 198.51.100.1

Both homes use the same private range, and the routers drop all connections from outside. It needs root, iproute2 and
nftables. To try commands by hand:

    python tests/harness/networks/two_homes.py up [--random-ports]
    python tests/harness/networks/two_homes.py exec desktop loscar launch --nat -- python train.py
    python tests/harness/networks/two_homes.py down

`exec` is `ip netns exec homes-MACHINE` with the machine's own host name and with `LOSCAR_RELAY` set to the relay.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

INTERNET_IP = "198.51.100.1"
RELAY_URL = f"http://{INTERNET_IP}:3340"
ROUTER_LAN_IP = "192.168.1.1"
ROUTERS = {"router-a": "198.51.100.10", "router-b": "198.51.100.20"}
MACHINES = {
    "desktop": ("router-a", "192.168.1.20"),
    "laptop": ("router-a", "192.168.1.21"),
    "friend": ("router-b", "192.168.1.10"),
}
HOSTS = ("internet", *ROUTERS, *MACHINES)
SERVICES = Path(__file__).with_name("nat_services.py")
NETNS_DIR = Path("/etc/netns")
"""`ip netns exec` mounts a namespace's files in this directory over those in /etc."""

ROUTER_RULES = """
table ip router {
    chain translate { type nat hook postrouting priority srcnat; oifname "wan" masquerade %s; }
    chain forwarded { type filter hook forward priority filter; iifname "wan" ct state new drop; }
    chain received { type filter hook input priority filter; iifname "wan" ct state new drop; }
}
"""


def is_supported() -> bool:
    """Return whether this process can create network namespaces with NAT."""
    if not all(map(shutil.which, ("ip", "nft", "unshare"))):
        return False
    probe = ["unshare", "--net", "--uts", "--mount", "nft", ROUTER_RULES % ""]
    return subprocess.run(probe, capture_output=True, check=False).returncode == 0


class TwoHomes:
    """The hosts in `HOSTS`, each in the network namespace `PREFIX-HOST`."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self._services: list[subprocess.Popen[bytes]] = []

    def command(self, host: str, *command: str) -> list[str]:
        """Wrap `command` so that it runs on `host`, in the same process."""
        script = f'echo {host} > /proc/sys/kernel/hostname && exec "$@"'
        return ["ip", "netns", "exec", self._namespace(host), "unshare", "--uts", "sh", "-c", script, "sh", *command]

    def run(self, host: str, *command: str) -> None:
        subprocess.run(self.command(host, *command), check=True)

    def up(self, *, random_ports: bool = False) -> None:
        """Create the hosts. With `random_ports`, the routers pick a new port for each peer, which forces relaying."""
        for host in HOSTS:
            namespace = self._namespace(host)
            subprocess.run(["ip", "netns", "add", namespace], check=True)
            (NETNS_DIR / namespace).mkdir(parents=True, exist_ok=True)
            (NETNS_DIR / namespace / "resolv.conf").write_text(f"nameserver {INTERNET_IP}\n", encoding="utf-8")
            self._ip(host, "link set lo up")
        self._add_bridge("internet", INTERNET_IP)
        for router, public_ip in ROUTERS.items():
            self._connect(router, "wan", public_ip, "internet", INTERNET_IP)
            self._add_bridge(router, ROUTER_LAN_IP)
            self.run(router, "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
            self.run(router, "nft", ROUTER_RULES % ("fully-random" if random_ports else ""))
            self.start_service(router, "gateway", ROUTER_LAN_IP, public_ip)
        for machine, (router, private_ip) in MACHINES.items():
            self._connect(machine, "eth0", private_ip, router, ROUTER_LAN_IP)
        self.start_service("internet", "relay", INTERNET_IP, RELAY_URL.rpartition(":")[2])

    def start_service(self, host: str, *arguments: str) -> str:
        """Start a service of nat_services.py on `host`, and return its address once it listens."""
        command = self.command(host, sys.executable, str(SERVICES), *arguments)
        quiet = subprocess.DEVNULL  # A service that outlives this process must not keep its terminal or pipes.
        service = subprocess.Popen(command, stdin=quiet, stdout=subprocess.PIPE, stderr=quiet, start_new_session=True)
        self._services.append(service)
        with service.stdout:
            address = service.stdout.readline().decode().strip()
        assert address, f"{arguments} did not start on {host}"
        return address

    def pids(self, host: str) -> list[int]:
        """Return the IDs of all processes on `host`."""
        listing = subprocess.run(["ip", "netns", "pids", self._namespace(host)], capture_output=True, check=False)
        return [int(pid) for pid in listing.stdout.split()]

    def power_off(self, host: str) -> None:
        """Kill all processes on `host`."""
        for pid in self.pids(host):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def down(self) -> None:
        """Remove the hosts that exist, with their processes."""
        for host in HOSTS:
            self.power_off(host)
            subprocess.run(["ip", "netns", "delete", self._namespace(host)], capture_output=True, check=False)
            shutil.rmtree(NETNS_DIR / self._namespace(host), ignore_errors=True)
        for service in self._services:
            service.wait()

    def _namespace(self, host: str) -> str:
        return f"{self._prefix}-{host}"

    def _ip(self, host: str, *lines: str) -> None:
        subprocess.run(["ip", "-n", self._namespace(host), "-batch", "-"], input="\n".join(lines).encode(), check=True)

    def _add_bridge(self, host: str, address: str) -> None:
        self._ip(host, "link add lan type bridge", f"address add {address}/24 dev lan", "link set lan up")

    def _connect(self, host: str, device: str, address: str, upstream: str, gateway: str) -> None:
        """Plug `host` into the bridge of `upstream`."""
        self._ip(host, f"link add {device} type veth peer name {host} netns {self._namespace(upstream)}")
        self._ip(upstream, f"link set {host} master lan up")
        self._ip(host, f"address add {address}/24 dev {device}", f"link set {device} up")
        self._ip(host, f"route add default via {gateway}")


@contextlib.contextmanager
def running_homes(*, random_ports: bool = False) -> Iterator[TwoHomes]:
    """Create two homes that belong to this process, and remove them when the block exits."""
    homes = TwoHomes(f"homes{os.getpid()}")
    try:
        homes.up(random_ports=random_ports)
        yield homes
    finally:
        homes.down()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--prefix", default="homes", help="prefix of the namespaces' names (default: %(default)s)")
    actions = parser.add_subparsers(dest="action", required=True)
    actions.add_parser("up").add_argument("--random-ports", action="store_true", help="allow only relayed connections")
    actions.add_parser("down")
    execute = actions.add_parser("exec")
    execute.add_argument("host", choices=HOSTS)
    execute.add_argument("command", nargs=argparse.REMAINDER)
    arguments = parser.parse_args()
    homes = TwoHomes(arguments.prefix)
    if arguments.action == "up":
        homes.up(random_ports=arguments.random_ports)
        print(f"The machines are {', '.join(MACHINES)}. The server needs LOSCAR_RELAY={RELAY_URL}")
    elif arguments.action == "down":
        homes.down()
    else:
        os.execvpe("ip", homes.command(arguments.host, *arguments.command), {"LOSCAR_RELAY": RELAY_URL, **os.environ})


if __name__ == "__main__":
    main()
