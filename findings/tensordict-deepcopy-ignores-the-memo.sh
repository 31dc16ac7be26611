#!/bin/sh
# `copy.deepcopy` of a TensorDict (tensordict 0.15.3) ignores the memo, and stays attached to the original's graph.
#
# `__deepcopy__` calls `clone()`. Unlike in a dictionary, a tensor that occurs twice becomes two tensors, and a backward
# pass through the copy adds gradients to the original.
#
# Output:
#     dict: tied entries stay tied True, the original gets the copy's gradient False
#     TensorDict: tied entries stay tied False, the original gets the copy's gradient True
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet torch==2.13.0 numpy==2.4.6 tensordict==0.15.3
"$dir/env/bin/python" - <<'PY'
from copy import deepcopy

import torch
from tensordict import TensorDict

for cls, expected in ((dict, (True, False)), (TensorDict, (False, True))):
    weight = torch.ones(2, requires_grad=True)
    copy = deepcopy(cls(encoder=weight, decoder=weight))
    copy["encoder"].sum().backward()
    is_tied, leaks = copy["encoder"] is copy["decoder"], weight.grad is not None
    print(f"{cls.__name__}: tied entries stay tied {is_tied}, the original gets the copy's gradient {leaks}")
    assert (is_tied, leaks) == expected, "this has changed"
PY
