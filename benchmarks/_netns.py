"""An emulated network of hosts on one machine, each with its own address and a rate-limited, delayed link.

Each host is a Linux network namespace whose only device is a TUN device. A thread forwards packets between the
devices at the rate and delay of the links. The emulation is therefore transparent to programs and works with any
protocol. It requires root.
"""

from __future__ import annotations

import contextlib
import fcntl
import heapq
import os
import random
import select
import shutil
import signal
import struct
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from loscar_cli.link_spec import LinkSpec

DEVICE, NETNS_DIR = "eth0", Path("/etc/netns")
MTU = 9000
"""Jumbo frames reduce the number of packets to forward. Rates above 300 Mbit/s need an even larger MTU."""
QUEUE_S = 0.4
"""Maximum queueing delay of a link. Further packets are dropped."""
TUNSETIFF, TUN_WITHOUT_HEADER = 0x400454CA, 0x1001  # in linux/if_tun.h


class LinkDirection:
    """One direction of a link.

    Args:
        rate: Bytes per second, or None for no limit.
        delay_s: One-way delay.
        loss: Probability that a packet is dropped.

    Attributes:
        bytes: Number of bytes sent so far, including headers.
    """

    def __init__(self, rate: float | None, delay_s: float, loss: float = 0.0) -> None:
        self._loss = loss
        self.bytes = 0
        self._rate, self._delay_s, self._free_s = rate, delay_s, 0.0

    def arrival(self, size: int, now: float) -> float | None:
        """Enqueue a packet of `size` bytes and return its arrival time, or None if it is dropped."""
        begins = max(now, self._free_s)
        if begins - now > QUEUE_S:
            return None
        self._free_s = begins + (size / self._rate if self._rate else 0.0)
        self.bytes += size
        return None if random.random() < self._loss else self._free_s + self._delay_s


class Network:
    """A set of hosts. Host 0 runs servers and has an unlimited rate; host i + 1 is behind `links[i]`.

    The round-trip time between two hosts is the mean of their links' round-trip times. Packets have at most `mtu`
    bytes.
    """

    def __init__(self, links: Sequence[LinkSpec], mtu: int = MTU) -> None:
        self._mtu = mtu
        nearest_s = min(link.rtt_s for link in links)
        self.up = [
            LinkDirection(None, nearest_s / 4),
            *(LinkDirection(link.up.rate_bytes_per_s, link.rtt_s / 4, link.up.loss) for link in links),
        ]
        self.down = [
            LinkDirection(None, nearest_s / 4),
            *(LinkDirection(link.down.rate_bytes_per_s, link.rtt_s / 4, link.down.loss) for link in links),
        ]
        self._names = [f"race{os.getpid()}-{number}" for number in range(len(self.up))]
        self._tunnels: list[int] = []
        self._stopped = threading.Event()

    def address(self, host: int) -> str:
        return f"10.77.0.{host + 1}"

    def command(self, host: int, command: Sequence[str]) -> list[str]:
        """Wrap `command` so that it runs on `host`, with a hostname that the other hosts can resolve."""
        script = f'echo host{host} > /proc/sys/kernel/hostname && exec "$@"'
        return ["ip", "netns", "exec", self._names[host], "unshare", "--uts", "sh", "-c", script, "sh", *command]

    def kill(self, host: int) -> None:
        """Kill all processes on `host`, including orphans."""
        listing = subprocess.run(
            ["ip", "netns", "pids", self._names[host]], check=False, capture_output=True, text=True
        )
        for process in map(int, listing.stdout.split()):
            with contextlib.suppress(ProcessLookupError):
                os.kill(process, signal.SIGKILL)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Create the hosts, and remove them when the block exits."""
        forwarder = threading.Thread(target=self._forward_packets, name="network")
        try:
            for host in range(len(self._names)):
                self._add(host)
            forwarder.start()
            yield
        finally:
            self._stopped.set()
            if forwarder.ident is not None:
                forwarder.join()
            for tunnel in self._tunnels:
                os.close(tunnel)
            for host, name in enumerate(self._names):
                self.kill(host)
                subprocess.run(["ip", "netns", "delete", name], check=False, capture_output=True)
                shutil.rmtree(NETNS_DIR / name, ignore_errors=True)

    def _add(self, host: int) -> None:
        name, device = self._names[host], f"r{os.getpid() % 100000}-{host}"
        (NETNS_DIR / name).mkdir(parents=True)  # `ip netns exec` mounts these files over the ones in /etc.
        host_entries = [f"{self.address(number)} host{number}\n" for number in range(len(self._names))]
        (NETNS_DIR / name / "hosts").write_text("".join(["127.0.0.1 localhost\n", *host_entries]), encoding="utf-8")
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

    def _forward_packets(self) -> None:
        """Forward packets over the sender's link and then the receiver's link, until the network is stopped."""
        poll, in_flight, count = select.epoll(), list[tuple[float, int, int, bool, bytes]](), 0
        for tunnel in self._tunnels:
            poll.register(tunnel, select.EPOLLIN)
        while not self._stopped.is_set():
            now = time.monotonic()
            while in_flight and in_flight[0][0] <= now:
                _, number, host, arrived, packet = heapq.heappop(in_flight)
                if arrived:
                    with contextlib.suppress(OSError):  # The receiving process has exited.
                        os.write(self._tunnels[host], packet)
                elif (arrival_s := self.down[host].arrival(len(packet), now)) is not None:
                    heapq.heappush(in_flight, (arrival_s, number, host, True, packet))
            wait_s = min(0.1, in_flight[0][0] - now) if in_flight else 0.1
            for tunnel, _ in poll.poll(max(0.0, wait_s)):
                with contextlib.suppress(BlockingIOError):
                    while True:
                        packet = os.read(tunnel, 1 << 16)
                        destination = (
                            packet[19] - 1 if packet[0] >> 4 == 4 else -1
                        )  # Last byte of the IPv4 destination.
                        if 0 <= destination < len(self._tunnels):
                            arrival_s = self.up[self._tunnels.index(tunnel)].arrival(len(packet), time.monotonic())
                            if arrival_s is not None:
                                count += 1
                                heapq.heappush(in_flight, (arrival_s, count, destination, False, packet))
