"""Trains on augmented images, and writes the relative CPU time of a sample's transforms, for `loading_cost.py`.

Usage: _loading_script.py none|fork|spawn|forkserver
"""

import importlib
import statistics
import sys
import time
from pathlib import Path

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset


class Images(Dataset[tuple[torch.Tensor, float]]):
    def __init__(self) -> None:
        transforms = importlib.import_module("torchvision.transforms")
        self.image = torch.rand(3, 96, 96)
        steps = [transforms.RandomResizedCrop(64), transforms.RandomHorizontalFlip(), transforms.ColorJitter(0.4, 0.4)]
        self.transform = transforms.Compose([*steps, transforms.Normalize(0.5, 0.25), transforms.RandomErasing()])

    def __len__(self) -> int:
        return 1024

    def __getitem__(self, index: int) -> tuple[torch.Tensor, float]:
        started_s = time.thread_time()
        image = self.transform(self.image)
        transformed_s = time.thread_time()
        for _ in range(20):
            np.linspace(0, 1, 1000).std()
        return image, (transformed_s - started_s) / (time.thread_time() - transformed_s)


def main(start_method: str) -> None:
    loader = DataLoader(Images(), 32)
    if start_method != "none":
        loader = DataLoader(Images(), 32, num_workers=1, persistent_workers=True, multiprocessing_context=start_method)
    model = torch.nn.Linear(3 * 64 * 64, 1)
    optimizer = torch.optim.AdamW(model.parameters())
    costs = []
    for _epoch in range(3):
        for images, batch_costs in loader:
            optimizer.zero_grad()
            model(images.flatten(1)).square().mean().backward()
            optimizer.step()
            costs += batch_costs.tolist()
    Path("cost.txt").write_text(str(statistics.median(costs)), encoding="utf-8")


if __name__ == "__main__":
    main(sys.argv[1])
