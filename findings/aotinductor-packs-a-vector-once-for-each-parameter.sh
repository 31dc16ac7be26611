#!/bin/sh
# AOTInductor (torch 2.13.0) packs all weights once per parameter if the parameters are views of one vector.
#
# After `torch.nn.utils.vector_to_parameters`, each parameter is a view of one vector. `torch.save` writes that vector
# once, but `aoti_compile_and_package` writes the entire underlying storage for every weight. With n parameters, the
# package is n times as large as the model. GPT-2 has 148 parameters.
#
# Workaround: `p.data = p.data.clone()` for each parameter before exporting.
#
# Requires a C++ compiler. Output for 8 linear layers with 2.1 MB of weights in 16 parameters:
#     package: 3.6 MB with memory of their own, 35.2 MB in one vector
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet torch==2.13.0 numpy==2.4.6
cd "$dir"
env/bin/python -W ignore - <<'PY'
import os

import torch
from torch.nn.utils import parameters_to_vector, vector_to_parameters


def package(model, name):
    program = torch.export.export(model, (torch.randn(4, 256),))
    path = torch._inductor.aoti_compile_and_package(program, package_path=os.path.abspath(name))
    return os.path.getsize(path) / 1e6


model = torch.nn.Sequential(*[torch.nn.Linear(256, 256) for _ in range(8)])
own = package(model, "own.pt2")
vector_to_parameters(parameters_to_vector(model.parameters()).detach(), model.parameters())
one = package(model, "one.pt2")
print(f"package: {own:.1f} MB with memory of their own, {one:.1f} MB in one vector")
assert one > 5 * own, "this has changed"
PY
