"""Trains a digit classifier as a worker, with Adam, a schedule, gradient accumulation and gradient clipping.

Only `loscar.join`, `session.step()` and `session.finished` are needed to make an ordinary loop a worker.
"""

from __future__ import annotations

import argparse

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, Subset, TensorDataset

import loscar
from loscar_lab.tasks import load_task

ACCUMULATION_STEPS = 2  # Batches per optimizer step.


def digits() -> tuple[Dataset[tuple[torch.Tensor, ...]], torch.Tensor, torch.Tensor]:
    """Return the training set, the test images and the test labels."""
    task = load_task("digits")
    return TensorDataset(task.train.inputs, task.train.targets), task.test.inputs, task.test.targets


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--server", required=True, metavar="HOST:PORT")
    parser.add_argument("--workers", type=int, default=2, help="number of workers in the run, to divide the data")
    parser.add_argument("--save", metavar="FILE", help="write the final model here")
    parser.add_argument("--short", action="store_true", help="a small model, for a quick try")
    args = parser.parse_args()

    width = 16 if args.short else 256
    model = nn.Sequential(nn.Linear(64, width), nn.ReLU(), nn.Dropout(0.1), nn.Linear(width, 10))
    optimizer = torch.optim.Adam(model.parameters(), lr=3e-3)
    train, test_images, test_labels = digits()

    with loscar.join(args.server, model) as session:
        scheduler = loscar.lr_scheduler(optimizer, session)
        torch.manual_seed(session.seed)  # A restarted worker shuffles its partition anew.
        partition = Subset(train, range(session.slot, 1500, args.workers))
        loader = DataLoader(partition, batch_size=32, shuffle=True, drop_last=True, num_workers=1 if args.short else 2)
        batches = 0
        while not session.finished:
            for images, labels in loader:
                loss = nn.functional.cross_entropy(model(images), labels)
                (loss / ACCUMULATION_STEPS).backward()
                batches += 1
                if batches % ACCUMULATION_STEPS:
                    continue
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
                session.step(loss=loss)
                if session.finished:
                    break

    model.eval()
    accuracy = (model(test_images).argmax(1) == test_labels).float().mean()
    print(f"{session.name}: the run is over after {session.steps} steps; test accuracy {accuracy:.3f}")
    if args.save:
        torch.save(model.state_dict(), args.save)


if __name__ == "__main__":
    main()
