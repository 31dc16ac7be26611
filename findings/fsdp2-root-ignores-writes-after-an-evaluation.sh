#!/bin/sh
# In torch 2.13.0, the root module of FSDP2 does not see changes of its parameters that follow an evaluation.
#
# `fully_shard` lets the root keep its gathered parameters after a forward pass, because a backward pass usually follows
# and frees them. After a pass under `no_grad`, none follows. The next pass reuses those copies, whatever has happened to
# the shards that the optimizer holds, and `parameters()` yields the copies instead of DTensors. There is no warning.
#
# Code that swaps in a moving average, clamps or averages weights between two evaluations therefore evaluates the old
# weights in the root's own layers, which are usually the embedding and the head.
#
# Workaround: call `model.reshard()` before writing.
#
# Output:
#     after the write: +0.0 with parameters of the type Parameter
#     after reshard(): +8.0
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet torch==2.13.0 numpy==2.2.6
cd "$dir"
cat >script.py <<'PY'
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo")
model = fully_shard(torch.nn.Linear(3, 4))
bias, inputs = model.bias, torch.ones(2, 3)
with torch.no_grad():
    before = model(inputs)
    bias.add_(8)
    stale, kind = (model(inputs) - before).mean().item(), type(model.bias).__name__
    model.reshard()
    fresh = (model(inputs) - before).mean().item()
if dist.get_rank() == 0:
    print(f"after the write: {stale:+.1f} with parameters of the type {kind}")
    print(f"after reshard(): {fresh:+.1f}")
dist.destroy_process_group()
assert (stale, round(fresh)) == (0, 8), "this has changed"
PY
CUDA_VISIBLE_DEVICES= OMP_NUM_THREADS=1 env/bin/torchrun --standalone --nproc-per-node 2 script.py
