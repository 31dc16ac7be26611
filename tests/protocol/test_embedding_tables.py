"""Simulates a script that trains only embeddings, which need frequent averages."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import embedding, normalize, relu

from benchmarks.learning._scripts import Recipe, constant
from benchmarks.learning._simulation import LOCAL_LINK, simulate

SIDE, NUM_TRAINED, NUM_STEPS = 20, 3000, 1200
MOVES = [(right, up) for right in range(4) for up in range(-1, 3) if (right, up) > (0, 0)][:12]
EDGES = torch.tensor(
    [
        (SIDE * x + y, kind, SIDE * (x + right) + y + up)
        for x in range(SIDE)
        for y in range(SIDE)
        for kind, (right, up) in enumerate(MOVES)
        if x + right < SIDE and 0 <= y + up < SIDE
    ]
)
EDGES = EDGES[torch.randperm(len(EDGES), generator=torch.Generator().manual_seed(0))]


class Board(nn.Module):
    """The nodes are the cells of a board, and each kind of edge is one move."""

    def __init__(self) -> None:
        super().__init__()
        self.nodes, self.kinds = nn.Embedding(SIDE**2, 50), nn.Embedding(len(MOVES), 50)
        nn.init.uniform_(self.nodes.weight, -0.85, 0.85)
        self.kinds.weight.data = normalize(self.kinds.weight.data, p=1)

    def distance(self, start: Tensor, kind: Tensor, end: Tensor) -> Tensor:
        nodes = normalize(self.nodes.weight, p=1)
        return (embedding(start, nodes) + self.kinds(kind) - embedding(end, nodes)).abs().sum(-1)

    def forward(self, edges: Tensor) -> Tensor:
        start, kind, end = edges.T
        wrong_end = torch.randint_like(end, SIDE**2)
        return relu(1 + self.distance(start, kind, end) - self.distance(start, kind, wrong_end)).mean()


class Ranking(Recipe):
    @torch.no_grad()
    def validate(self, model: Any) -> float:
        """Return the mean number of nodes that rank before the true end of a held-out edge."""
        start, kind, end = EDGES[NUM_TRAINED:, :, None].unbind(1)
        distances = model.distance(start, kind, torch.arange(SIDE**2))
        return (distances < distances.gather(1, end)).sum(1).float().mean().item()


def make_recipe() -> Recipe:
    model, pending = Board(), []

    def draw(_: str, count: int, generator: torch.Generator) -> tuple[Tensor, Tensor]:
        pending.extend([] if pending else torch.randperm(NUM_TRAINED, generator=generator).split(count))
        return EDGES[rows := pending.pop()], rows

    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    return Ranking(model, [optimizer], draw, NUM_STEPS, 1000, constant, loss=lambda loss, _: loss)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("step_s", "link"), [(0.007, LOCAL_LINK), (0.1, "rtt=1s")])
def test_second_machine_gets_no_work_if_averages_span_many_steps(step_s: float, link: str) -> None:
    """Alone, the mean rank is 4.4. It would be 5.6 if both machines trained, and 4.7 with one machine and int2."""
    result = simulate(make_recipe, (1, 1), 0, run_s=NUM_STEPS * step_s / 2, link=link)
    assert result["share"] > 0.9
    assert result["loss"] < 4.55


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_machines_with_long_steps_share_the_work_and_rank_edges_as_one_does() -> None:
    result = simulate(make_recipe, (1, 1), 0, run_s=NUM_STEPS * 0.1 / 2)
    assert result["share"] < 0.6
    assert result["loss"] < 5.0
