#!/bin/sh
# accelerate 1.15.0 uses DistributedDataParallel on CPUs when it is asked for FSDP2, and gives no warning.
#
# `fully_shard` of torch 2.13.0 works on CPUs with gloo. But `AcceleratorState` looks at its `fsdp_plugin` only if the
# job runs on accelerators. `TrainingArguments(fsdp=True, use_cpu=True)` takes the same path.
#
# A test of a sharded configuration that passes on a machine without GPUs has therefore sharded nothing.
#
# Workaround: none through options. Assert that the parameters are DTensors, or call `fully_shard` directly.
#
# Output:
#     accelerate:  DistributedDataParallel with a Parameter, and 0 warnings
#     fully_shard: FSDPLinear with a DTensor
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet torch==2.13.0 accelerate==1.15.0
cd "$dir"
cat >script.py <<'PY'
import logging
import warnings

import accelerate
import torch
from torch.distributed.fsdp import fully_shard


def describe(model):
    return f"{type(model).__name__} with a {type(next(model.parameters())).__name__}"


plugin = accelerate.FullyShardedDataParallelPlugin(fsdp_version=2)
with warnings.catch_warnings(record=True) as messages:
    warnings.simplefilter("always", UserWarning)
    handler = logging.Handler(logging.WARNING)
    handler.emit = messages.append
    logging.getLogger().addHandler(handler)
    prepared = accelerate.Accelerator(cpu=True, fsdp_plugin=plugin).prepare(torch.nn.Linear(4, 4))
relevant = [message for message in messages if "fsdp" in str(message).lower()]
sharded = fully_shard(torch.nn.Linear(4, 4))
if torch.distributed.get_rank() == 0:
    print(f"accelerate:  {describe(prepared)}, and {len(relevant)} warnings")
    print(f"fully_shard: {describe(sharded)}")
torch.distributed.destroy_process_group()
assert describe(prepared) == "DistributedDataParallel with a Parameter" and not relevant, "this has changed"
PY
CUDA_VISIBLE_DEVICES= OMP_NUM_THREADS=1 env/bin/torchrun --standalone --nproc-per-node 2 script.py
