"""Simulated runs with default settings, in which the bandwidth of the workers' links changes by a factor of 1,000."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import nn

from loscar_core.protocol.config import RunConfig
from loscar_core.server.effects import ServerEffect
from loscar_core.server.membership.participation import Participation
from loscar_lab.tasks.base import Batch
from tests.harness.protocol.interrupted_run import InterruptedRun
from tests.harness.protocol.proxy_task import ProxyTask

NUM_PARAMETERS, PAYLOAD_SCALE = 20_000, 64
STEP_S, RUN_S = 0.5, 200.0
FAST_KBIT, SLOW_KBIT, HOPELESS_KBIT = 120_000, 120, 20
"""At the slow rate, a dense average takes 24 s and a top-k average 3 s. The download in float32 takes 114 s."""


def link(upload_kbit: float, download_factor: float = 3) -> str:
    return f"rtt=50ms,up={upload_kbit:g}kbit,down={download_factor * upload_kbit:g}kbit"


class RandomWalk(ProxyTask):
    """A vector whose values change independently, so that top-k messages have their full size."""

    def __init__(self) -> None:
        super().__init__()
        self._generator = torch.Generator().manual_seed(0)

    def build_model(self) -> nn.Module:
        return nn.ParameterList([torch.zeros(NUM_PARAMETERS)])

    def loss(self, model: Any, batch: Batch) -> Any:
        # The loss stays constant, so that the divergence guard has nothing to find.
        return 1 + (model[0] - model[0].detach()) @ torch.randn(NUM_PARAMETERS, generator=self._generator)


class ChangingLinks(InterruptedRun):
    """A run of about `RUN_S` seconds. The link of the first worker is always fast.

    Attributes:
        choices: The successive ways in which each worker has taken part, with the time at which each began.
    """

    def __init__(
        self, upload_kbit: Sequence[float], *, splits_work: bool, seed: int = 0, download_factor: float = 3
    ) -> None:
        count = 1 + len(upload_kbit)
        config = RunConfig(seed=seed, duration_s=RUN_S)
        if splits_work:
            config = RunConfig(seed=seed, steps=round(count * RUN_S / STEP_S), split_work=True, main_worker="w0")
        links = ";".join(link(kbit, download_factor) for kbit in (10 * FAST_KBIT, *upload_kbit))
        plan = {"max_virtual_s": 20 * RUN_S, "payload_scale": PAYLOAD_SCALE}
        super().__init__(RandomWalk(), (STEP_S,) * count, config, links, **plan)
        self.choices: list[list[tuple[float, Participation]]] = [[] for _ in range(count)]

    def history(self, index: int) -> list[Participation]:
        return [choice for _, choice in self.choices[index]]

    def choice_at(self, index: int, time_s: float) -> Participation:
        return [choice for since_s, choice in self.choices[index] if since_s <= time_s][-1]

    def _on_server_effects(self, effects: Sequence[ServerEffect]) -> None:
        super()._on_server_effects(effects)
        for record in self._server.links.values():
            index = int(record.name[1:])
            if self.history(index)[-1:] != [record.participation]:
                self.choices[index].append((self._events.now, record.participation))
