"""timm: an image classifier with an exponential moving average of its weights."""

import sys

import timm
import torch
from timm.optim import create_optimizer_v2
from timm.utils import ModelEmaV3
from torch.utils.data import DataLoader, TensorDataset

model = timm.create_model("test_byobnet", num_classes=4)
optimizer = create_optimizer_v2(model, opt="lamb", lr=1e-3)
average = ModelEmaV3(model, decay=0.99)
images = torch.randn(32, 3, 32, 32)
data = DataLoader(TensorDataset(images, torch.arange(32) % 4), batch_size=8, shuffle=True)
for _ in range(300):
    for inputs, labels in data:
        torch.nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
        optimizer.zero_grad()
        average.update(model)

torch.save(model.state_dict(), f"{sys.argv[1]}/model.pt")
model.load_state_dict(torch.load(f"{sys.argv[1]}/model.pt"))
print("saved", model.eval()(torch.ones(1, 3, 32, 32)).tolist())
