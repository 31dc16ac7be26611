"""A single server machine for which the test scripts every message and the clock."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, TypeVar

import numpy as np

from loscar_core.compression.dtypes import WireDtype, encode
from loscar_core.errors import LoscarError
from loscar_core.protocol.config import PROTOCOL_VERSION, RunConfig
from loscar_core.protocol.global_model_replica import state_checksum
from loscar_core.protocol.messages import (
    Contribution,
    Hello,
    Ready,
    ServerMessage,
    SnapshotChunk,
    SnapshotKind,
    SnapshotRequest,
    WorkerMessage,
)
from loscar_core.protocol.model_layout import Layout, TensorSpec
from loscar_core.protocol.position import Position
from loscar_core.protocol.transfer_sizes import TransferSizes
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server import effects as fx
from loscar_core.server.config import ServerLimits
from loscar_core.server.inclusion_table import Inclusion
from loscar_core.server.membership.member import Member
from loscar_core.server.state_machine import ServerStateMachine

RUN_ID = b"r" * 16
M = TypeVar("M")


def incarnation(text: str) -> bytes:
    return text.encode()[:16].ljust(16, b".")


def layout(num_parameters: int = 8, buffer_size: int = 0, name: str = "w") -> Layout:
    return Layout(
        (TensorSpec(name, (num_parameters,), "float32"),),
        (TensorSpec("mean", (buffer_size,), "float32"),) if buffer_size else (),
    )


class ScriptedServer:
    """A server machine whose clock and peers the test controls.

    Args:
        config: Overrides for the `RunConfig`, which defaults to dense rounds with one local step.
        limits: Overrides for the `ServerLimits`, which default to long timeouts.
        sizes: Bucket and message sizes of the run.
    """

    def __init__(
        self,
        *,
        num_parameters: int = 8,
        buffer_size: int = 0,
        config: dict[str, Any] | None = None,
        limits: dict[str, Any] | None = None,
        sizes: TransferSizes = TransferSizes(),
    ) -> None:
        config_fields: dict[str, Any] = {"selection": SelectionKind.ALL, "local_steps": 1} | (config or {})
        limit_fields: dict[str, Any] = {"worker_timeout_s": 1e6, "recovery_timeout_s": 60.0, "start_delay_s": 5.0} | (
            limits or {}
        )
        limit_fields["sizes"] = sizes
        self.now = 0.0
        self.machine = ServerStateMachine(RunConfig(**config_fields), ServerLimits(**limit_fields), RUN_ID, self.now)
        self.layout = layout(num_parameters, buffer_size)
        self.vector = np.arange(num_parameters, dtype=np.float32)
        self.buffers = np.zeros(buffer_size, np.float32)
        self.sent: dict[int, list[ServerMessage]] = {}
        self.closed: dict[int, fx.CloseStream] = {}
        self.log: list[fx.ServerEffect] = []

    # --- events ---------------------------------------------------------------------------------------------

    def _apply_effects(self, effects: list[fx.ServerEffect]) -> list[fx.ServerEffect]:
        for effect in effects:
            match effect:
                case fx.SendToPeers(peers, message):
                    for peer in peers:
                        if peer not in self.closed:
                            self.sent.setdefault(peer, []).append(message)
                case fx.CloseStream():
                    self.closed.setdefault(effect.peer, effect)
                case _:
                    self.log.append(effect)
        return effects

    def send(self, peer: int, message: WorkerMessage) -> list[fx.ServerEffect]:
        return self._apply_effects(self.machine.on_message(peer, message, self.now))

    def drop(self, peer: int) -> None:
        self._apply_effects(self.machine.on_disconnect(peer, self.now))

    def drained(self, peer: int) -> None:
        self._apply_effects(self.machine.on_outbox_empty(peer, self.now))

    def tick(self, now: float | None = None) -> None:
        self.now = self.now if now is None else now
        self._apply_effects(self.machine.tick(self.now))

    def wait_for_start_delay(self) -> None:
        self.tick(self.now + self.machine.limits.start_delay_s)

    def stop(self, reason: str = "enough") -> None:
        self._apply_effects(self.machine.request_stop(reason, self.now))

    # --- peers ----------------------------------------------------------------------------------------------

    def hello(self, peer: int, name: str | None = None, **changes: Any) -> list[fx.ServerEffect]:
        name = f"w{peer}" if name is None else name
        message = Hello(
            PROTOCOL_VERSION,
            b"",
            name,
            incarnation(name),
            None,
            self.layout,
            state_checksum(self.vector, self.buffers),
        )
        return self.send(peer, replace(message, **changes))

    def send_initial_model(self, peer: int) -> None:
        values = np.concatenate([self.vector, self.buffers])
        self.send(peer, SnapshotChunk(SnapshotKind.INITIAL_MODEL, 0, values.size, values.tobytes()))

    def ready(self, *peers: int) -> None:
        state = self.machine.replica
        assert state is not None
        for peer in peers:
            self.send(peer, Ready(state.position))

    def start(self, *peers: int, **changes: Any) -> ScriptedServer:
        """Join all peers, send the initial model from the donor, and open round 1."""
        for peer in peers:
            self.hello(peer, **changes)
        self.tick(self.now + self.machine.limits.start_delay_s)
        donor = next(p for p in peers if self.last(p, SnapshotRequest) is not None)
        self.send_initial_model(donor)
        self.ready(*peers)
        self.tick(self.now + self.machine.limits.start_delay_s)
        assert self.machine.phase == "running", self.machine.phase
        return self

    def contribution(self, value: float = 1.0, *, bucket: int = 0, **changes: Any) -> Contribution:
        """Return a contribution that fills one bucket of the open round with `value`."""
        current = self.machine.current_round
        assert current is not None
        selected = current.buckets[bucket]
        dtype = WireDtype.FLOAT32 if selected.is_buffer else current.plan.wire_dtype
        payload = encode(np.full(selected.size, value, np.float32), dtype)
        message = Contribution(current.plan.round, current.plan.round, bucket, payload, current.checksum)
        return replace(message, **changes)

    def contribute(self, peer: int, value: float = 1.0) -> None:
        current = self.machine.current_round
        assert current is not None
        for message in [self.contribution(value, bucket=p.index) for p in current.buckets]:
            self.send(peer, message)

    # --- results --------------------------------------------------------------------------------------------

    def received(self, peer: int, kind: type[M]) -> list[M]:
        return [m for m in self.sent.get(peer, []) if isinstance(m, kind)]

    def last(self, peer: int, kind: type[M]) -> M | None:
        messages = self.received(peer, kind)
        return messages[-1] if messages else None

    def error(self, peer: int) -> LoscarError | None:
        return self.closed[peer].error if peer in self.closed else None

    def member(self, peer: int) -> Member:
        return self.machine.members.by_peer[peer]

    @property
    def round(self) -> int:
        """Number of the last committed round."""
        assert self.machine.replica is not None
        return self.machine.replica.position.round

    @property
    def position(self) -> Position:
        assert self.machine.replica is not None
        return self.machine.replica.position

    def inclusion_of(self, name: str) -> Inclusion:
        """Return the last included contribution of the worker whose incarnation derives from `name`."""
        assert self.machine.handler.aggregator is not None
        return self.machine.handler.aggregator.inclusion.entries[incarnation(name)]

    def logged(self, kind: type[M]) -> list[M]:
        return [e for e in self.log if isinstance(e, kind)]
