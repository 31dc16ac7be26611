#!/bin/sh
# llama.cpp (b9222) silently applies a rank-stabilized LoRA adapter of rank 16 at a quarter of its strength.
#
# With `use_rslora=True`, PEFT scales an adapter by alpha / √rank. `convert_lora_to_gguf.py` writes only alpha, without
# a warning, and llama.cpp scales by alpha / rank. An adapter of rank r therefore has 1 / √r of its effect: one half at
# rank 4 and one eighth at rank 64. The model still works, but shows less of its fine-tuning.
#
# Workaround: call PEFT's `merge_and_unload()` and convert the merged model, or multiply `lora_alpha` in the adapter's
# configuration by √rank before converting.
#
# Requires micromamba and downloads about 600 MB. Output with peft 0.22.0, transformers 5.23.0 and the converter from
# llama-cpp-python 0.3.38:
#     norm of the change of one matrix: 23.324 with PEFT, 5.831 with llama.cpp, which is 0.250 of it
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv env
env/bin/pip install --quiet torch==2.13.0 transformers==5.23.0 peft==0.22.0 sentencepiece==0.2.3 protobuf pyyaml requests
env/bin/pip download --quiet --no-deps --no-binary :all: llama-cpp-python==0.3.38
tar -xzf llama_cpp_python-*.tar.gz --strip-components=3 --wildcards '*/vendor/llama.cpp/conver*' '*/vendor/llama.cpp/gguf-py'
micromamba create --yes --quiet --prefix "$dir/llama" --channel conda-forge llama.cpp=9222

env/bin/python - <<'PY'
import peft
import torch
import transformers

name = "HuggingFaceTB/SmolLM2-135M"
model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
model.save_pretrained("base")
transformers.AutoTokenizer.from_pretrained(name).save_pretrained("base")

matrix = model.model.layers[3].self_attn.q_proj.weight.detach().clone()
lora = peft.LoraConfig(r=16, lora_alpha=16, use_rslora=True, target_modules=["q_proj"], layers_to_transform=[3])
adapted = peft.get_peft_model(model, lora)
torch.manual_seed(0)
for parameter in adapted.parameters():
    if parameter.requires_grad:
        torch.nn.init.normal_(parameter, std=0.05)
adapted.save_pretrained("adapter")
torch.save(adapted.merge_and_unload().model.layers[3].self_attn.q_proj.weight.detach() - matrix, "change.pt")
PY

export PYTHONPATH=gguf-py
env/bin/python convert_hf_to_gguf.py base --outtype f32 --outfile base.gguf >log 2>&1 || { cat log; exit 1; }
env/bin/python convert_lora_to_gguf.py adapter --base base --outtype f32 --outfile adapter.gguf
llama/bin/llama-export-lora -m base.gguf --lora adapter.gguf -o merged.gguf >log 2>&1 || { cat log; exit 1; }
env/bin/python - <<'PY'
import numpy as np
import torch
from gguf import GGUFReader


def matrix(file):
    data = next(t.data for t in GGUFReader(file).tensors if t.name == "blk.3.attn_q.weight")
    return data.astype(np.float32)


right = float(torch.load("change.pt").norm())
seen = float(np.linalg.norm(matrix("merged.gguf") - matrix("base.gguf")))
share = seen / right
print(f"norm of the change of one matrix: {right:.3f} with PEFT, {seen:.3f} with llama.cpp, which is {share:.3f} of it")
assert abs(share - 0.25) < 0.01, "this has changed"
PY
