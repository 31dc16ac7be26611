#!/bin/sh
# accelerate 1.15.0 saves only one of four tensors if the parameters are views of one vector.
#
# `torch.nn.utils.vector_to_parameters` makes each parameter a view of the given vector. The parameters do not overlap,
# and `state_dict()` is complete. However, accelerate treats tensors that share a storage as tied and keeps only the
# first. It logs "Removed shared tensor … This should be OK". `safetensors.torch.save_model` (0.8.0) and
# `huggingface_hub.save_torch_model` reject the same model.
#
# A checkpoint that is saved after setting the weights from a vector therefore loses all tensors but one, and the loss
# is noticed only when the checkpoint is loaded.
#
# Workaround: `p.data = p.data.clone()` for each parameter.
#
# Output with torch 2.13.0:
#     in the model: 0.weight 0.bias 2.weight 2.bias
#     in the file:  0.weight
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet torch==2.13.0 accelerate==1.15.0 safetensors==0.8.0
cd "$dir"
env/bin/python - <<'PY'
import accelerate
import torch
from safetensors.torch import load_file
from torch.nn.utils import parameters_to_vector, vector_to_parameters

model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.ReLU(), torch.nn.Linear(16, 1))
vector_to_parameters(parameters_to_vector(model.parameters()).detach(), model.parameters())

accelerate.Accelerator(cpu=True).save_model(model, "saved")
saved = load_file("saved/model.safetensors")

print("in the model:", *model.state_dict())
print("in the file: ", *saved)
assert list(saved) == ["0.weight"], "this has changed"
PY
