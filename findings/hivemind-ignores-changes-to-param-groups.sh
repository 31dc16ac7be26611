#!/bin/sh
# Hivemind 1.1.12 silently ignores a learning rate that is written to `hivemind.Optimizer.param_groups`.
#
# The class derives from `torch.optim.Optimizer`, but its `param_groups` property returns new copies of the groups at
# every access. A loop that sets `group["lr"]` before each step, as many training scripts do, therefore trains with the
# initial rate throughout.
#
# Workaround: set the rate on the wrapped optimizer.
#
# Output:
#     rate 0 set on hivemind.Optimizer: the weight moved by -1.0; set on the wrapped optimizer: by 0.0
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet --no-compile torch==2.13.0 hivemind==1.1.12
cd "$dir"
env/bin/python -W ignore - <<'PY'
import hivemind
import torch

weight = torch.nn.Parameter(torch.zeros(1))
wrapped = torch.optim.SGD([weight], lr=1.0)
dht = hivemind.DHT(start=True, host_maddrs=["/ip4/127.0.0.1/tcp/0"])
optimizer = hivemind.Optimizer(
    dht=dht, run_id="rate", optimizer=wrapped, batch_size_per_step=1, target_batch_size=1000, use_local_updates=True
)


def step_with_zero_rate(owner):
    for group in owner.param_groups:
        group["lr"] = 0.0
    before = weight.item()
    weight.grad = torch.ones(1)
    optimizer.step()
    return weight.item() - before


moves = step_with_zero_rate(optimizer), step_with_zero_rate(wrapped)
optimizer.shutdown()
dht.shutdown()
assert moves == (-1.0, 0.0), f"this has changed: {moves}"
print("rate 0 set on hivemind.Optimizer: the weight moved by {}; set on the wrapped optimizer: by {}".format(*moves))
PY
