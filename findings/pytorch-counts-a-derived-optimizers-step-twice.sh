#!/bin/sh
# PyTorch (2.13.0) calls the step hooks of an optimizer subclass once or twice, depending on which other optimizers the
# process has created.
#
# PyTorch wraps the `step` of an optimizer class when the first instance is created. If a subclass's `step` calls
# `super().step()`, the hooks run once per step until the parent class is also instantiated, and twice from then on.
# This affects both the hooks of one optimizer and the global hooks of `register_optimizer_step_post_hook`.
#
# Code that counts steps in a hook, such as a schedule or a trace, then counts each step twice, possibly starting in the
# middle of training.
#
# Output:
#     calls in 10 steps: 10
#     calls in 10 steps after another AdamW was made: 20
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet torch==2.13.0 numpy==2.4.6
"$dir/env/bin/python" - <<'PY'
import torch
from torch.optim import AdamW


class Clipped(AdamW):
    def step(self, closure=None):
        torch.nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 1.0)
        return super().step(closure)


def calls(optimizer):
    seen = []
    hook = optimizer.register_step_post_hook(lambda *_: seen.append(1))
    for _ in range(10):
        optimizer.step()
    hook.remove()
    return len(seen)


weight = torch.nn.Parameter(torch.ones(2))
weight.grad = torch.ones(2)
optimizer = Clipped([weight])
alone = calls(optimizer)
AdamW([torch.nn.Parameter(torch.ones(2))])
beside = calls(optimizer)
print("calls in 10 steps:", alone)
print("calls in 10 steps after another AdamW was made:", beside)
assert (alone, beside) == (10, 20), "this has changed"
PY
