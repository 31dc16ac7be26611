#!/bin/sh
# At a constant learning rate, the steps of CAME (came-pytorch 0.1.3) keep shrinking for thousands of steps.
#
# It divides a matrix's update by the root of an average that starts at zero, has the decay 0.9999 and gets no bias
# correction. A new optimizer in a trained model therefore takes much longer steps than the one that it replaces.
#
# Output:
#     AdamW: step 50 is 1 times as long as step 5000
#     CAME: step 50 is 9 times as long as step 5000
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet torch==2.13.0 numpy==2.4.6 came-pytorch==0.1.3
"$dir/env/bin/python" - <<'PY'
import torch
from came_pytorch import CAME

for cls, expected in ((torch.optim.AdamW, 1), (CAME, 9)):
    torch.manual_seed(0)
    weight = torch.nn.Parameter(torch.zeros(32, 32))
    optimizer, lengths = cls([weight], lr=1e-3), []
    for _ in range(5000):
        before = weight.detach().clone()
        weight.grad = torch.randn(32, 32)
        optimizer.step()
        lengths.append(before.dist(weight).item())
    ratio = round(lengths[49] / lengths[-1])
    print(f"{cls.__name__}: step 50 is {ratio} times as long as step 5000")
    assert ratio == expected, "this has changed"
PY
