"""A protocol without I/O and a randomized fault-injection test for it: workers add amounts to a total exactly once.

Run it with `python examples/exactly_once.py`.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Add:
    """A worker's request to add an amount. `number` is the worker's sequence number for the request."""

    worker: str
    number: int
    amount: int


@dataclass(frozen=True)
class Ack:
    """The server's confirmation that the request with this number is included in the total."""

    worker: str
    number: int


@dataclass(frozen=True)
class Save:
    """An instruction to write the total to disk, with the number of each worker's last included request."""

    total: int = 0
    last_numbers: dict[str, int] = field(default_factory=dict)


class Server:
    def __init__(self, saved: Save) -> None:
        self.total, self.last_numbers = saved.total, dict(saved.last_numbers)

    def on_message(self, message: Add) -> list[Save | Ack]:
        if message.number > self.last_numbers.get(message.worker, 0):
            self.total += message.amount
            self.last_numbers[message.worker] = message.number
        return [Save(self.total, dict(self.last_numbers)), Ack(message.worker, message.number)]


class Worker:
    def __init__(self, name: str) -> None:
        self.name = name
        self.number = 0
        self.retry_at_s = 0.0
        self.unsent = 0
        self.sent: Add | None = None  # Unacknowledged: the total may or may not include it.

    def add(self, amount: int, now: float) -> list[Add]:
        self.unsent += amount
        return self.tick(now)

    def on_message(self, message: Ack, now: float) -> list[Add]:
        if self.sent is not None and self.sent.number == message.number:
            self.sent = None
        return self.tick(now)

    def tick(self, now: float) -> list[Add]:
        if self.sent is None and self.unsent:
            self.number += 1
            self.sent = Add(self.name, self.number, self.unsent)
            self.unsent, self.retry_at_s = 0, now
        if self.sent is None or now < self.retry_at_s:
            return []
        self.retry_at_s = now + 1
        return [self.sent]


class Schedule:
    """Runs a server and three workers through a seeded sequence of events and faults, checking after each one."""

    def __init__(self, seed: int, worker: type[Worker] = Worker, server: type[Server] = Server) -> None:
        self.random = random.Random(seed)
        self.now = 0.0
        self.in_flight: list[Add | Ack] = []
        self.workers = {name: worker(name) for name in "abc"}
        self.server_class = server
        self.disk = Save()
        self.server = server(self.disk)
        self.expected_total = 0  # The sum of all amounts added so far.

    def run(self) -> None:
        for _ in range(300):
            self.step(["add", "time", "deliver", "deliver", "duplicate", "drop", "crash"])
        for _ in range(300):
            self.step(["time", "deliver"])
        total = self.disk.total
        assert total == self.expected_total, f"the final total is {total} instead of {self.expected_total}"

    def step(self, events: list[str]) -> None:
        self.now += self.random.random()
        worker = self.random.choice(list(self.workers.values()))
        match self.random.choice(events):
            case "add":
                amount = self.random.randrange(1, 100)
                self.expected_total += amount
                self.in_flight += worker.add(amount, self.now)
            case "time":
                self.in_flight += worker.tick(self.now)
            case "crash":
                self.server = self.server_class(self.disk)
            case event if self.in_flight:
                message = self.in_flight.pop(self.random.randrange(len(self.in_flight)))
                if event == "duplicate":
                    self.in_flight.append(message)
                if event != "drop":
                    self.deliver(message)
        self.check()

    def deliver(self, message: Add | Ack) -> None:
        if isinstance(message, Ack):
            self.in_flight += self.workers[message.worker].on_message(message, self.now)
            return
        for effect in self.server.on_message(message):
            if isinstance(effect, Save):
                self.disk = effect
            else:
                self.in_flight.append(effect)
            if self.random.random() < 0.1:  # The server crashes between two effects.
                self.server = self.server_class(self.disk)
                return

    def check(self) -> None:
        """Assert that every amount is either in the saved total or still held by its worker."""
        total, held = self.disk.total, 0
        for name, worker in self.workers.items():
            held += worker.unsent
            if worker.sent is not None and worker.sent.number > self.disk.last_numbers.get(name, 0):
                held += worker.sent.amount
        assert total + held == self.expected_total, f"{total} + {held} is not {self.expected_total}"


class AcksBeforeSaving(Server):
    def on_message(self, message: Add) -> list[Save | Ack]:
        return super().on_message(message)[::-1]


class ForgetsNumbers(Server):
    def on_message(self, message: Add) -> list[Save | Ack]:
        self.last_numbers.pop(message.worker, None)
        return super().on_message(message)


class ChangesAmountOnRetry(Worker):
    def tick(self, now: float) -> list[Add]:
        if self.sent is not None and now >= self.retry_at_s:
            self.sent, self.unsent = Add(self.name, self.number, self.sent.amount + self.unsent), 0
        return super().tick(now)


class NeverRetries(Worker):
    def tick(self, now: float) -> list[Add]:
        return super().tick(now) if self.sent is None else []


def first_failure(worker: type[Worker] = Worker, server: type[Server] = Server) -> str:
    for seed in range(1000):
        try:
            Schedule(seed, worker, server).run()
        except AssertionError as error:
            return f"schedule {seed} fails: {error}"
    return "1000 schedules pass"


if __name__ == "__main__":
    print("correct protocol:", first_failure())
    for server in AcksBeforeSaving, ForgetsNumbers:
        print(f"{server.__name__}:", first_failure(server=server))
    for worker in ChangesAmountOnRetry, NeverRetries:
        print(f"{worker.__name__}:", first_failure(worker=worker))
