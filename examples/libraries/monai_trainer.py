"""MONAI: a `SupervisedTrainer` that classifies tiny images."""

import sys

import torch
from monai.engines import SupervisedTrainer
from monai.handlers import CheckpointSaver
from monai.networks.nets import DenseNet
from torch.utils.data import DataLoader


def new_model() -> DenseNet:
    return DenseNet(2, 1, 2, init_features=4, growth_rate=2, block_config=(1,))


model = new_model()
samples = [{"image": torch.randn(1, 16, 16), "label": i % 2} for i in range(64)]
SupervisedTrainer(
    device=torch.device("cpu"),
    max_epochs=300,
    train_data_loader=DataLoader(samples, batch_size=8, shuffle=True),
    network=model,
    optimizer=torch.optim.Adam(model.parameters(), 1e-3),
    loss_function=torch.nn.CrossEntropyLoss(),
    train_handlers=[CheckpointSaver(sys.argv[1], {"model": model}, save_final=True, final_filename="model.pt")],
).run()

model.load_state_dict(torch.load(f"{sys.argv[1]}/model.pt"))
print("saved", model.eval()(torch.ones(1, 1, 16, 16)).tolist())
