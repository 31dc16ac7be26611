"""Fine-tunes a new last layer on the digits 5 to 9, on top of a frozen network that was trained on 0 to 4.

Only that layer is averaged. The frozen parameters must be equal on all workers, so they come from one file: create it
with `--pretrain` and copy it to all machines.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import torch
from torch import Tensor, nn

import loscar
from loscar_lab.tasks import load_task


def digits(classes: range) -> tuple[Tensor, Tensor]:
    """Return the training images and labels of the given digits, with the labels renumbered from 0."""
    data = load_task("digits").train
    selected = (data.targets >= classes.start) & (data.targets < classes.stop)
    return data.inputs[selected], data.targets[selected] - classes.start


def network() -> nn.Sequential:
    body = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 128), nn.ReLU())
    return nn.Sequential(body, nn.Linear(128, 5))


def pretrain(file: Path, steps: int) -> None:
    """Train the entire network on the digits 0 to 4, without a server."""
    images, labels = digits(range(5))
    model = network()
    optimizer = torch.optim.Adam(model.parameters(), lr=1e-3)
    for _ in range(steps):
        batch = torch.randint(0, len(labels), (64,))
        nn.functional.cross_entropy(model(images[batch]), labels[batch]).backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.save(model.state_dict(), file)
    print(f"wrote {file}")


def finetune(args: argparse.Namespace) -> None:
    images, labels = digits(range(5, 10))
    test, train = slice(0, 200), slice(200, None)
    model = network()
    model.load_state_dict(torch.load(args.base, weights_only=True))
    model.requires_grad_(False)
    model[1] = nn.Linear(128, 5)  # The only trainable layer.
    trainable = [p for p in model.parameters() if p.requires_grad]
    optimizer = torch.optim.SGD(trainable, lr=0.1, momentum=0.9)

    with loscar.join(args.server, model) as session:
        generator = torch.Generator().manual_seed(session.seed)  # Each worker draws different samples.
        while not session.finished:
            batch = torch.randint(0, len(labels[train]), (32,), generator=generator)
            loss = nn.functional.cross_entropy(model(images[train][batch]), labels[train][batch])
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            session.step(loss=loss)

    accuracy = (model(images[test]).argmax(1) == labels[test]).float().mean()
    fraction = sum(p.numel() for p in trainable) / sum(p.numel() for p in model.parameters())
    print(f"{session.name}: the run is over after {session.steps} steps; {fraction:.1%} of the parameters were trained")
    print(f"test accuracy {accuracy:.3f}")
    if args.save:
        torch.save(model.state_dict(), args.save)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--server", metavar="HOST:PORT", help="fine-tune as a worker")
    parser.add_argument("--base", required=True, type=Path, metavar="FILE", help="the pretrained network")
    parser.add_argument("--pretrain", action="store_true", help="create the --base file and exit")
    parser.add_argument("--save", metavar="FILE", help="write the final model here")
    parser.add_argument("--short", action="store_true", help="pretrain for only a few steps")
    args = parser.parse_args()
    if args.pretrain:
        pretrain(args.base, 50 if args.short else 2000)
    elif args.server:
        finetune(args)
    else:
        parser.error("either --server or --pretrain is required")


if __name__ == "__main__":
    main()
