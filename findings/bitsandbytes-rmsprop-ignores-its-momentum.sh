#!/bin/sh
# The RMSprop of bitsandbytes (0.50.2, on a CPU) accepts and documents `momentum`, but ignores it without a warning.
#
# The constructor stores `betas = (alpha, momentum)`, and the update reads only the first. A script that replaces
# PyTorch's RMSprop with a momentum of 0.9 therefore trains with about a tenth of its effective learning rate.
#
# Output:
#     torch.optim: momentum 0.9 moves the weight 9.7 times as far
#     bitsandbytes.optim: momentum 0.9 moves the weight 1.0 times as far
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet torch==2.13.0 numpy==2.4.6 bitsandbytes==0.50.2
"$dir/env/bin/python" - <<'PY'
import bitsandbytes
import torch


def distance(module, momentum):
    weight = torch.nn.Parameter(torch.zeros(4))
    optimizer = module.RMSprop([weight], lr=1e-3, momentum=momentum)
    for _ in range(200):
        weight.grad = torch.ones(4)
        optimizer.step()
    return weight.norm().item()


ratios = []
for module in (torch.optim, bitsandbytes.optim):
    ratios.append(distance(module, 0.9) / distance(module, 0.0))
    print(f"{module.__name__}: momentum 0.9 moves the weight {ratios[-1]:.1f} times as far")
assert ratios[0] > 9 and ratios[1] == 1, "this has changed"
PY
