"""A network between namespaces that delays all packets, and drops those of a host that is cut off."""

from __future__ import annotations

import fcntl
import os
import select
import socket
import struct
import threading
import time
from collections import deque
from contextlib import suppress

ROUND_TRIP_S = 0.1

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000


class Network:
    """Routes IPv4 packets between TUN devices. Unlike netem, these exist in every kernel that runs containers.

    Attributes:
        cut_off: The addresses whose packets are dropped.
        secrets: Texts that no packet may contain.
        leaked: The secrets that a packet has contained.
    """

    def __init__(self, round_trip_s: float = ROUND_TRIP_S) -> None:
        self.round_trip_s = round_trip_s
        self.cut_off: set[str] = set()
        self.secrets: list[bytes] = []
        self.leaked: set[bytes] = set()
        self._devices: dict[str, int] = {}
        self._is_closed = False
        self._thread = threading.Thread(target=self._route, daemon=True)
        self._thread.start()

    def add_device(self, address: str) -> str:
        """Create the device that receives the packets for `address`, and return its name."""
        device = os.open("/dev/net/tun", os.O_RDWR)
        reply = fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"loscar%d", IFF_TUN | IFF_NO_PI))
        self._devices[address] = device
        return reply[:16].rstrip(b"\0").decode()

    def _route(self) -> None:
        in_flight: deque[tuple[float, bytes]] = deque()
        while not self._is_closed:
            timeout_s = max(0, in_flight[0][0] - time.monotonic()) if in_flight else 0.1
            for device in select.select(list(self._devices.values()), [], [], timeout_s)[0]:
                in_flight.append((time.monotonic() + self.round_trip_s / 2, os.read(device, 65536)))
            while in_flight and in_flight[0][0] <= time.monotonic():
                packet = in_flight.popleft()[1]
                source, destination = socket.inet_ntoa(packet[12:16]), socket.inet_ntoa(packet[16:20])
                self.leaked.update(secret for secret in self.secrets if secret in packet)
                if destination in self._devices and self.cut_off.isdisjoint((source, destination)):
                    with suppress(OSError):  # The device may not be up yet.
                        os.write(self._devices[destination], packet)

    def close(self) -> None:
        self._is_closed = True
        self._thread.join()
        for device in self._devices.values():
            os.close(device)
