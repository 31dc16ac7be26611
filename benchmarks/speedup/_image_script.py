"""An ordinary loop that decodes and augments JPEG files, for `headline.py`: `_image_script.py DIRECTORY STEPS SEED`.

It does not call LOSCAR, and takes only its small model from it. It writes its test loss to `timing.json`.
"""

from __future__ import annotations

import random
import sys
import time
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageEnhance, ImageOps
from torch.nn import functional
from torch.utils.data import DataLoader, Dataset, RandomSampler

from benchmarks.speedup._stopwatch import Stopwatch
from loscar_lab.tasks.models import ResNet

BATCH_SIZE, SIDE = 64, 32


class Photos(Dataset[tuple[torch.Tensor, int]]):
    def __init__(self, directory: Path, *, augments: bool) -> None:
        self.loading_s = 0.0
        self._files = sorted(directory.glob("*.jpg"))
        self._augments = augments

    def __len__(self) -> int:
        return len(self._files)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        started_s = time.thread_time()
        image = Image.open(self._files[index]).convert("RGB")
        if self._augments:
            image = ImageOps.crop(image, tuple(random.randrange(image.width // 8) for _ in range(4)))
            image = ImageEnhance.Color(image).enhance(random.uniform(0.7, 1.3))
            image = ImageOps.mirror(image) if random.random() < 0.5 else image
        pixels = torch.from_numpy(np.array(image.resize((SIDE, SIDE)))).permute(2, 0, 1) / 64 - 2
        self.loading_s += time.thread_time() - started_s
        return pixels, int(self._files[index].name[0])


def main(directory: Path, steps: int, seed: int) -> None:
    torch.manual_seed(seed)
    random.seed(seed)
    stopwatch = Stopwatch()
    model = ResNet(10, (16, 32, 64), 1, project=True)
    first_layer = next(module for module in model.modules() if isinstance(module, torch.nn.Conv2d))
    first_layer.register_forward_pre_hook(lambda *_: stopwatch.begin_pass())
    first_layer.weight.register_post_accumulate_grad_hook(lambda _: stopwatch.end_pass())
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9, weight_decay=5e-4)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    photos = Photos(directory / "train", augments=True)
    stopwatch.on_step()
    for images, labels in DataLoader(photos, BATCH_SIZE, sampler=RandomSampler(photos, num_samples=steps * BATCH_SIZE)):
        optimizer.zero_grad()
        functional.cross_entropy(model(images), labels).backward()
        optimizer.step()
        scheduler.step()
        stopwatch.on_step()
    model.eval()
    with torch.no_grad():
        batches = DataLoader(Photos(directory / "test", augments=False), 100)
        loss = torch.stack([functional.cross_entropy(model(images), labels) for images, labels in batches]).mean()
    stopwatch.write(loss=round(loss.item(), 5), loading_s=round(photos.loading_s, 2))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
