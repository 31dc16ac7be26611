"""Ultralytics YOLO: the library saves a moving average of the weights, so a callback overwrites it with the model."""

import sys
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image
from ultralytics import YOLO


def copy_model_to_ema(trainer: Any) -> None:
    """Make the checkpoint contain the model itself, which is the global model once the run has finished."""
    trainer.ema.ema.load_state_dict(trainer.model.state_dict())


directory = Path(sys.argv[1])
for name in ("images", "labels"):
    (directory / name).mkdir()
for i in range(8):
    pixels = np.random.default_rng(i).integers(0, 255, (32, 32, 3), np.uint8)
    Image.fromarray(pixels).save(directory / "images" / f"{i}.png")
    (directory / "labels" / f"{i}.txt").write_text(f"{i % 2} 0.5 0.5 0.4 0.4\n", encoding="utf-8")
(directory / "data.yaml").write_text(
    f"path: {directory}\ntrain: images\nval: images\nnames: [a, b]\n", encoding="utf-8"
)

yolo = YOLO("yolov8n.yaml")
yolo.add_callback("on_train_epoch_end", copy_model_to_ema)
yolo.train(
    data=str(directory / "data.yaml"),
    epochs=60,
    imgsz=32,
    batch=4,
    device="cpu",
    workers=0,
    project=str(directory),
    name="run",
)

loaded = YOLO(directory / "run" / "weights" / "last.pt").model.float().eval()
print("saved", loaded(torch.ones(1, 3, 32, 32))[0].sum().item())
