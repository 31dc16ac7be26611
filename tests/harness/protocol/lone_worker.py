"""A run of one worker with a given model and an in-memory server, in which the test moves each message."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from loscar._torch.flat_model import FlatModel
from loscar.simulation import SimulatedSync
from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.messages import ServerMessage, WorkerMessage
from loscar_core.protocol.transfer_sizes import MemoryLimits, TransferSizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.config import ServerLimits
from loscar_core.server.effects import SendToPeers
from loscar_core.server.state_machine import ServerStateMachine
from loscar_core.worker.state_machine import WorkerStateMachine
from tests.harness.protocol.session_engine import merge_pending

SIZES = TransferSizes(min_bucket_size=1024, memory=MemoryLimits(large_model_size=1000))
"""Sizes under which a model of some thousand parameters is large, and its rounds have several buckets and chunks."""


class LoneWorker(SimulatedSync):
    """The only worker of a run in which each round selects a contiguous quarter of `model`.

    Attributes:
        server: The run's server.
    """

    def __init__(
        self,
        model: nn.Module,
        wire_dtype: WireDtype,
        sizes: TransferSizes = SIZES,
        **config: Any,
    ) -> None:
        self._model = model
        self._to_server: deque[WorkerMessage] = deque()
        self._timers: list[Callable[[], None]] = []
        view = FlatModel(model, sizes=sizes)
        engine = WorkerStateMachine(
            "w", b"w" * 16, view.layout, view.read_parameters(), view.read_buffers(), sizes=sizes
        )
        super().__init__(
            view,
            engine,
            self._to_server.append,
            clock=lambda: 0.0,
            call_later=lambda _, callback: self._timers.append(callback),
        )
        config = {"local_steps": 1, "density": 0.25, "selection": SelectionKind.RANGE} | config
        limits = ServerLimits(min_workers=1, sizes=sizes)
        self.server: Any = ServerStateMachine(RunConfig(wire_dtype=wire_dtype, **config), limits, b"r" * 16, 0.0)
        self._to_server.append(engine.make_hello())
        while not self.try_join():
            self.deliver()
        if config["local_steps"] is None:  # The first round opened before prefetching began.
            self.contribute()

    def train(self) -> None:
        """Change every parameter by a heavy-tailed amount that is the same in each run."""
        generator = torch.Generator().manual_seed(0)
        with torch.no_grad():
            for parameter in self._model.parameters():
                parameter += (0.1 * torch.randn(parameter.shape, generator=generator) ** 3).to(parameter)

    def contribute(self) -> None:
        """Count a step, and send the contribution to the open round."""
        self.record_step()
        self.primary.advance()
        self.flat_model.synchronize_devices()
        self.communicator.poll_host_copies()

    def server_replies(self) -> list[ServerMessage]:
        """Pass the worker's messages to the server, and return its replies without delivering them."""
        effects = []
        while self._to_server:
            effects += self.server.on_message(0, self._to_server.popleft(), 0.0) + self.server.on_outbox_empty(0, 0.0)
        return [effect.message for effect in effects if isinstance(effect, SendToPeers)]

    def run_timers(self) -> None:
        timers, self._timers = self._timers, []
        for callback in timers:
            callback()

    def deliver(self) -> None:
        """Run the worker's timers, and exchange messages with the server once."""
        self.run_timers()
        for message in self.server_replies():
            self.receive(message)

    def run_round(self) -> None:
        """Contribute to the open round, and merge its aggregate."""
        self.contribute()
        self.deliver()
        merge_pending(self.primary)
