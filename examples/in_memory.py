"""A complete run in memory: the state machines of a server and three workers, connected only by a message queue.

    python examples/in_memory.py

Each worker pulls all coordinates toward its own goal. Together they converge to the mean of the goals, 3.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

import numpy as np

from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import ServerMessage, WorkerMessage
from loscar_core.protocol.model_layout import Layout, TensorSpec
from loscar_core.server import effects
from loscar_core.server.config import ServerLimits
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.worker import effects as updates
from loscar_core.worker.state_machine import WorkerStateMachine

LAYOUT = Layout((TensorSpec("x", (20,), "float32"),))
NO_BUFFERS = np.empty(0, np.float32)


class Worker:
    def __init__(self, name: str, goal: float) -> None:
        self.goal, self.x = goal, np.zeros(20, np.float32)
        self.engine = WorkerStateMachine(name, name.encode().ljust(16), LAYOUT, self.x.copy(), NO_BUFFERS)

    def on_message(self, message: ServerMessage) -> Iterator[WorkerMessage]:
        """Pass a server message to the worker's state machine, carry out its effects, and yield the replies."""
        for effect in self.engine.on_message(message):
            match effect:
                case updates.SendMessage(reply):
                    yield reply
                case updates.RoundOpened(indexer=indices):
                    for _ in range(10):
                        self.x += 0.05 * (self.goal - self.x)
                    yield from self.engine.make_contribution(effect, self.x[indices].copy(), NO_BUFFERS, 10, 0) or ()
                case updates.AggregateUpdate(indices=indices, aggregate=aggregate, sent=sent):
                    self.x[indices] += aggregate.decode() - (0 if sent is None else sent.decode())
                case updates.RunEnded(vector=vector):
                    self.x[:] = vector


def run(workers: list[Worker], rounds: int) -> float:
    """Run the protocol to its end, and return the simulated seconds, counting 10 ms per worker message."""
    now = 0.0
    server = ServerStateMachine(
        RunConfig(rounds=rounds), ServerLimits(min_workers=len(workers)), b"a run in memory!", now
    )
    messages = deque((peer, worker.engine.make_hello()) for peer, worker in enumerate(workers))
    while messages:
        peer, message = messages.popleft()
        now += 0.01
        for effect in server.on_message(peer, message, now) + server.on_outbox_empty(peer, now):
            match effect:
                case effects.SendToPeers(peers, outgoing):
                    messages += [(to, reply) for to in peers for reply in workers[to].on_message(outgoing)]
                case effects.CloseStream(error=error) if error is not None:
                    raise error
    return now


if __name__ == "__main__":
    workers = [Worker("a", 1), Worker("b", 2), Worker("c", 6)]
    print(f"{run(workers, 200):.1f} s")
    for worker in workers:
        print(worker.engine.membership.name, worker.x.round(1))
