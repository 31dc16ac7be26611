"""Trains a small language model that FSDP2 shards across all ranks. Start it with torchrun."""

import os

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

import loscar

SAMPLES_PER_STEP = 24  # On all ranks together. It must be equal on all machines.

device = f"cuda:{os.environ['LOCAL_RANK']}" if torch.cuda.is_available() else "cpu"
if device != "cpu":
    torch.cuda.set_device(device)
dist.init_process_group("gloo" if device == "cpu" else "nccl")

torch.manual_seed(0)
texts = (torch.randint(256, (2400, 1)) + 3 * torch.arange(17)) % 256
sampler = DistributedSampler(texts)
loader = DataLoader(texts, SAMPLES_PER_STEP // dist.get_world_size(), sampler=sampler)


class LanguageModel(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(256, 64)
        self.blocks = nn.ModuleList(nn.TransformerEncoderLayer(64, 2, 128, batch_first=True) for _ in range(2))
        self.head = nn.Linear(64, 256)

    def forward(self, tokens):
        x = self.embedding(tokens[:, :-1])
        mask = nn.Transformer.generate_square_subsequent_mask(x.shape[1], x.device)
        for block in self.blocks:
            x = block(x, mask)
        return nn.functional.cross_entropy(self.head(x).transpose(1, 2), tokens[:, 1:])


model = LanguageModel()
for module in (*model.blocks, model):
    fully_shard(module)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)

for epoch in range(2):
    sampler.set_epoch(epoch)
    for tokens in loader:
        if loscar.should_compute():
            model(tokens.to(device)).backward()
        optimizer.step()
        optimizer.zero_grad()

with torch.no_grad():
    loss = model.eval()(texts[:240].to(device))
weights = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True, cpu_offload=True))
if dist.get_rank() == 0:
    print(f"final loss: {loss:.4f}")
    torch.save(weights, "model.pt")
dist.destroy_process_group()
