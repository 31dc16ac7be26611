"""A worker that trains on its assigned part of a dataset and logs the samples that it used.

Usage: `data_split_script.py KIND SERVER FILE PAUSE`. The kinds `torch`, `files`, `datasets` and `stream` select the
data source of a custom training loop.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

import loscar

LENGTH = 400
FILES = 20
NUMBERS = [{"x": number} for number in range(LENGTH)]


class Files:
    """A streaming dataset that is sharded by file, like those of the `datasets` library."""

    num_shards = FILES

    def shard(self, num_shards: int, index: int) -> Iterator[dict[str, int]]:
        size = LENGTH // num_shards
        return ({"x": number} for number in range(index * size, (index + 1) * size))


class RecordingModel(nn.Module):
    """A model that appends its inputs to a file and sleeps to emulate a slow machine."""

    def __init__(self, file: str, pause_s: float) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layer, self._file, self._pause_s = nn.Linear(1, 1), Path(file), pause_s

    def forward(self, x: Tensor) -> dict[str, Tensor]:
        with self._file.open("a") as sample_log:
            print(*x.tolist(), file=sample_log)
        time.sleep(self._pause_s)
        return {"loss": self.layer(x[:, None] / LENGTH).square().mean()}


def with_datasets(kind: str) -> Any:
    import datasets

    table = datasets.table.InMemoryTable.from_pydict({"x": list(range(LENGTH))})
    dataset = datasets.Dataset(table, fingerprint="numbers")
    return dataset.to_iterable_dataset(num_shards=FILES) if kind == "stream" else dataset


def batches_of(session: loscar.Session, kind: str) -> Iterator[Tensor]:
    """Yield the batches assigned to this worker, epoch after epoch."""
    if kind in ("files", "stream"):
        stream = Files() if kind == "files" else with_datasets(kind)
        while True:
            for number in session.assigned_items(stream.num_shards):
                yield torch.tensor([sample["x"] for sample in stream.shard(stream.num_shards, number)])
    data: Any = NUMBERS if kind == "torch" else with_datasets(kind)
    loader = DataLoader(data, batch_sampler=session.batch_sampler(len(data), batch_size=4), num_workers=2)
    while True:
        for batch in loader:
            yield batch["x"]


def custom_loop(kind: str, server: str, model: RecordingModel, name: str) -> None:
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    with loscar.join(server, model, name=name) as session:
        for x in batches_of(session, kind):
            loss = model(x)["loss"]
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            session.step(loss=loss)
            if session.finished:
                break


def main(kind: str, server: str, file: str, pause_s: float) -> None:
    custom_loop(kind, server, RecordingModel(file, pause_s), Path(file).stem)


if __name__ == "__main__":
    main(*sys.argv[1:4], float(sys.argv[4]))
