#!/bin/sh
# mlx-lm 0.32.2 cannot load a GPT-2 that was saved by transformers 5.23.0.
#
# `save_pretrained` omits `n_ctx` from config.json, but mlx-lm requires it. Once it is added, the weight names do not
# match: they start with "transformer.", and mlx-lm expects them without that prefix. A GPT-2 that was trained with
# transformers therefore cannot be converted.
#
# Workaround: add "n_ctx" with the value of "n_positions", and remove the prefix "transformer." from the weight names.
#
# Output with torch 2.13.0 and mlx 0.32.5 on a Linux CPU:
#     as written:    TypeError
#     with n_ctx:    ValueError
#     and new names: loaded
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet torch==2.13.0 transformers==5.23.0 mlx-lm==0.32.2 'mlx[cpu]==0.32.5'
cd "$dir"
env/bin/python - <<'PY'
import json
from pathlib import Path

from mlx_lm.utils import load_model
from safetensors.torch import load_file, save_file
from transformers import GPT2Config, GPT2LMHeadModel

folder = Path("model")
shape = {"vocab_size": 32, "n_positions": 16, "n_embd": 16, "n_layer": 1, "n_head": 2}
GPT2LMHeadModel(GPT2Config(**shape, bos_token_id=0, eos_token_id=0)).save_pretrained(folder)


def read() -> str:
    try:
        load_model(folder)
    except Exception as error:
        return type(error).__name__
    return "loaded"


found = [read()]
config = json.loads((folder / "config.json").read_text())
(folder / "config.json").write_text(json.dumps(config | {"n_ctx": config["n_positions"]}))
found.append(read())
weights = load_file(folder / "model.safetensors")
save_file({name.removeprefix("transformer."): w for name, w in weights.items()}, folder / "model.safetensors", {"format": "pt"})
found.append(read())

for what, result in zip(("as written:   ", "with n_ctx:   ", "and new names:"), found, strict=True):
    print(what, result)
assert found == ["TypeError", "ValueError", "loaded"], "this has changed"
PY
