#!/bin/sh
# Brevitas 0.13.4 raises ValueError if `load_state_dict` is given one of the model's own buffers, even with strict=False.
#
# A quantized activation registers a persistent buffer for its statistics, but removes it from `state_dict()`. While
# loading, it removes the buffer's name from the list of missing keys without checking that the name is in that list.
# A file that was built from `named_parameters()` and `named_buffers()` therefore cannot be loaded.
#
# Workaround: save only the tensors whose names are in `state_dict()`.
#
# Output:
#     state_dict() loads; with the registered buffers: ValueError('list.remove(x): x not in list')
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet torch==2.13.0 brevitas==0.13.4
cd "$dir"
env/bin/python -W ignore - <<'PY'
import torch
from brevitas.nn import QuantReLU

model = QuantReLU(bit_width=4)
model(torch.randn(8, 4))
model.load_state_dict(model.state_dict())
try:
    model.load_state_dict({**model.state_dict(), **dict(model.named_buffers())}, strict=False)
except ValueError as error:
    print(f"state_dict() loads; with the registered buffers: {error!r}")
else:
    raise AssertionError("this has changed")
PY
