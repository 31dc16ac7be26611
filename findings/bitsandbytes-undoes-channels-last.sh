#!/bin/sh
# The first step of an optimizer of bitsandbytes (0.50.2) silently converts channels-last weights to the default format.
#
# Each step runs `p.data = p.data.contiguous()`. The model loses the format that the script chose for speed, and views of
# its weights, such as an earlier `state_dict()`, stop following the training.
#
# Output:
#     AdamW: channels-last True, the earlier view follows True
#     AdamW8bit: channels-last False, the earlier view follows False
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet torch==2.13.0 numpy==2.4.6 bitsandbytes==0.50.2
"$dir/env/bin/python" - <<'PY'
import bitsandbytes
import torch

for cls, expected in ((torch.optim.AdamW, True), (bitsandbytes.optim.AdamW8bit, False)):
    model = torch.nn.Conv2d(4, 8, 3).to(memory_format=torch.channels_last)
    view = model.state_dict()["weight"]
    model(torch.randn(2, 4, 5, 5)).sum().backward()
    cls(model.parameters()).step()
    keeps_format = model.weight.is_contiguous(memory_format=torch.channels_last)
    follows = view.equal(model.weight)
    print(f"{cls.__name__}: channels-last {keeps_format}, the earlier view follows {follows}")
    assert keeps_format == follows == expected, "this has changed"
PY
