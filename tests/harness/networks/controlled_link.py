"""A link emulator whose conditions a test can change while it runs."""

from __future__ import annotations

import time

from typing_extensions import Self

from loscar_cli.link_spec import LinkSpec
from loscar_cli.netem.proxy import LinkProxy


class ControlledLink(LinkProxy):
    """A `LinkProxy` with faults on demand. As an async context manager, it listens on a free port of 127.0.0.1."""

    @property
    def connections(self) -> int:
        """Number of open connections."""
        return len(self._connection_tasks)

    def restart_clock(self) -> None:
        """Schedule the spec's outages and resets again, counted from now."""
        for timer in self._resets:
            timer.cancel()
        self._schedule_faults()

    def start_outage(self, duration_s: float, *, up: bool = True, down: bool = True) -> None:
        """Start an outage now, in addition to the scheduled ones. Bytes that are already in flight still arrive."""
        now_s = time.monotonic()
        for model, is_cut in ((self.up.model, up), (self.down.model, down)):
            if is_cut:
                remaining = [(begin_s, end_s) for begin_s, end_s in model._outages if end_s > now_s]
                model.set_outages([*remaining, (now_s, now_s + duration_s)])

    def set_conditions(self, spec: LinkSpec) -> None:
        """Switch to the delay, jitter and rate of `spec`. The scheduled outages and resets are unchanged."""
        self.up.model.spec, self.down.model.spec = spec.up, spec.down

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
