#!/bin/sh
# `Lion_adv` (adv-optm 2.5.16) with default options cannot load the state that it has saved.
#
# The code that all optimizers of the package run after loading reads an option that Lion's groups lack. Training and
# saving work, so the error appears only when a checkpoint is needed.
#
# Output:
#     KeyError('actual_state_precision')
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet torch==2.13.0 numpy==2.4.6 adv-optm==2.5.16
"$dir/env/bin/python" - <<'PY'
import torch
from adv_optm import Lion_adv

weight = torch.nn.Parameter(torch.ones(4, 4))
weight.grad = torch.ones(4, 4)
optimizer = Lion_adv([weight])
optimizer.step()
try:
    Lion_adv([weight]).load_state_dict(optimizer.state_dict())
except KeyError as error:
    print(repr(error))
else:
    raise AssertionError("this has changed")
PY
