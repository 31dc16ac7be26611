"""Simulates a script that trains only embeddings, with steps so short that each average spans dozens of them."""

from __future__ import annotations

from statistics import fmean
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import embedding, normalize, relu

from benchmarks.learning._scripts import Recipe, constant
from benchmarks.learning._simulation import simulate

SIDE, NUM_TRAINED = 20, 3000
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
    return Ranking(model, [optimizer], draw, 1200, 1000, constant, loss=lambda loss, _: loss)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_two_machines_rank_edges_better_than_one_with_half_of_the_steps() -> None:
    """Alone, the mean rank is 4.3 after all steps and 6.3 after half of them. Whitened tables give 6.8."""
    assert fmean(simulate(make_recipe, (1, 1), seed, run_s=4)["loss"] for seed in range(2)) < 6.0
