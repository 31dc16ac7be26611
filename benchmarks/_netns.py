"""Hosts of their own on one machine: each has an address, and is behind a link with a rate and a delay.

Each host is a Linux network namespace whose only device is a tunnel. A thread carries the packets from one tunnel to
the other, as late and as fast as the links allow. So programs need not know of it, and any protocol works. Needs root.
"""

from __future__ import annotations

import contextlib
import fcntl
import heapq
import os
import select
import shutil
import signal
import struct
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from loscar_netem.link_spec import LinkSpec

DEVICE, NAMES = "eth0", Path("/etc/netns")
MTU = 9000
"""Large packets, so that there are fewer to carry. Beyond 300 Mbit/s they have to be larger still."""
QUEUE_S = 0.4
"""What a link holds; further packets are lost."""
TUNSETIFF, TUN_WITHOUT_HEADER = 0x400454CA, 0x1001  # in linux/if_tun.h


class Way:
    """One direction of a link.

    Args:
        rate: bytes a second; None for any.
        delay_s: from one end to the other.

    Attributes:
        bytes: that have passed, headers included.
    """

    def __init__(self, rate: float | None, delay_s: float) -> None:
        self.bytes = 0
        self._rate, self._delay_s, self._free_s = rate, delay_s, 0.0

    def arrival(self, size: int, now: float) -> float | None:
        """When a packet that is sent now arrives at the other end; None if it is lost."""
        begins = max(now, self._free_s)
        if begins - now > QUEUE_S:
            return None
        self._free_s = begins + (size / self._rate if self._rate else 0.0)
        self.bytes += size
        return self._free_s + self._delay_s


class Network:
    """The hosts: number 0 has a link without a limit, for servers, and the others have those that are given.

    Any two of them are half of the one's and half of the other's round trip apart. Packets have up to `mtu` bytes.
    """

    def __init__(self, links: Sequence[LinkSpec], mtu: int = MTU) -> None:
        self._mtu = mtu
        nearest_s = min(link.rtt_s for link in links)
        self.up = [Way(None, nearest_s / 4), *(Way(link.up.rate_bytes_per_s, link.rtt_s / 4) for link in links)]
        self.down = [Way(None, nearest_s / 4), *(Way(link.down.rate_bytes_per_s, link.rtt_s / 4) for link in links)]
        self._names = [f"race{os.getpid()}-{number}" for number in range(len(self.up))]
        self._tunnels: list[int] = []
        self._over = threading.Event()

    def address(self, host: int) -> str:
        return f"10.77.0.{host + 1}"

    def command(self, host: int, command: Sequence[str]) -> list[str]:
        """The command that runs this one on a host, which has a name that the others know."""
        named = f'echo host{host} > /proc/sys/kernel/hostname && exec "$@"'
        return ["ip", "netns", "exec", self._names[host], "unshare", "--uts", "sh", "-c", named, "sh", *command]

    def kill(self, host: int) -> None:
        """End all processes of a host, also those that others have left behind."""
        found = subprocess.run(["ip", "netns", "pids", self._names[host]], check=False, capture_output=True, text=True)
        for process in map(int, found.stdout.split()):
            with contextlib.suppress(ProcessLookupError):
                os.kill(process, signal.SIGKILL)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Within the block the hosts exist."""
        carrier = threading.Thread(target=self._carry, name="network")
        try:
            for host in range(len(self._names)):
                self._add(host)
            carrier.start()
            yield
        finally:
            self._over.set()
            if carrier.ident is not None:
                carrier.join()
            for tunnel in self._tunnels:
                os.close(tunnel)
            for host, name in enumerate(self._names):
                self.kill(host)
                subprocess.run(["ip", "netns", "delete", name], check=False, capture_output=True)
                shutil.rmtree(NAMES / name, ignore_errors=True)

    def _add(self, host: int) -> None:
        name, device = self._names[host], f"r{os.getpid() % 100000}-{host}"
        (NAMES / name).mkdir(parents=True)  # `ip` puts these names in place of the machine's own
        known = [f"{self.address(number)} host{number}\n" for number in range(len(self._names))]
        (NAMES / name / "hosts").write_text("".join(["127.0.0.1 localhost\n", *known]), encoding="utf-8")
        tunnel = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        self._tunnels.append(tunnel)
        fcntl.ioctl(tunnel, TUNSETIFF, struct.pack("16sH22x", device.encode(), TUN_WITHOUT_HEADER))
        for command in (
            f"ip netns add {name}",
            f"ip link set {device} netns {name}",
            f"ip -n {name} link set {device} name {DEVICE} mtu {self._mtu}",
            f"ip -n {name} address add {self.address(host)}/24 dev {DEVICE}",
            f"ip -n {name} link set {DEVICE} up",
            f"ip -n {name} link set lo up",
        ):
            subprocess.run(command.split(), check=True, capture_output=True)

    def _carry(self) -> None:
        """Carry packets until the network is over: first over the sender's link, then over the receiver's."""
        poll, under_way, count = select.epoll(), list[tuple[float, int, int, bool, bytes]](), 0
        for tunnel in self._tunnels:
            poll.register(tunnel, select.EPOLLIN)
        while not self._over.is_set():
            now = time.monotonic()
            while under_way and under_way[0][0] <= now:
                _, number, host, arrived, packet = heapq.heappop(under_way)
                if arrived:
                    with contextlib.suppress(OSError):  # its process has ended
                        os.write(self._tunnels[host], packet)
                elif (at := self.down[host].arrival(len(packet), now)) is not None:
                    heapq.heappush(under_way, (at, number, host, True, packet))
            wait_s = min(0.1, under_way[0][0] - now) if under_way else 0.1
            for tunnel, _ in poll.poll(max(0.0, wait_s)):
                with contextlib.suppress(BlockingIOError):
                    while True:
                        packet = os.read(tunnel, 1 << 16)
                        to = packet[19] - 1 if packet[0] >> 4 == 4 else -1  # the last byte of its IPv4 address
                        if 0 <= to < len(self._tunnels):
                            at = self.up[self._tunnels.index(tunnel)].arrival(len(packet), time.monotonic())
                            if at is not None:
                                count += 1
                                heapq.heappush(under_way, (at, count, to, False, packet))
