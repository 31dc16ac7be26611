#!/bin/sh
# In torch 2.13.0, reading a new optimizer's state for a distributed checkpoint changes the training that follows.
#
# `get_optimizer_state_dict` needs the state's tensors, which PyTorch's optimizers create in their first step. So it
# takes a step with zero gradients and a learning rate of 0. The weights stay, but the step hooks run, and Adam's count
# remains at 1. The bias correction of the first true step is then that of a second step, which makes it a quarter
# shorter.
#
# A script that saves its initial state, or builds the dictionary for `dcp.load` and then finds no checkpoint, trains
# differently from one that does not.
#
# Workaround: `optimizer.state.clear()` if nothing was loaded.
#
# Output:
#     untouched: 0 hook calls, first step 0.1000
#     read:      1 hook calls, first step 0.0744
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet torch==2.13.0 numpy==2.2.6
"$dir/env/bin/python" - <<'PY'
import torch
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

results = {}
for label in ("untouched", "read"):
    model = torch.nn.Linear(1, 1)
    optimizer, calls = torch.optim.Adam(model.parameters(), lr=0.1), []
    optimizer.register_step_post_hook(lambda *_: calls.append(None))
    if label == "read":
        get_optimizer_state_dict(model, optimizer)
    num_calls, before = len(calls), model.bias.item()
    model(torch.ones(1)).sum().backward()
    optimizer.step()
    results[label] = num_calls, round(before - model.bias.item(), 4)
    print(f"{label + ':':10} {num_calls} hook calls, first step {results[label][1]:.4f}")
assert results == {"untouched": (0, 0.1), "read": (1, 0.0744)}, "this has changed"
PY
