"""A run's model as a folder that transformers, PEFT or sentence-transformers loads. Needs `loscar[huggingface]`."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path

import torch
from huggingface_hub import snapshot_download
from safetensors.torch import load_file, save

from loscar_core.errors import ConfigError
from loscar_core.protocol.layout import Layout, TensorSpec
from loscar_core.protocol.replica import Floats
from loscar_proto.formats.model_file import iter_named_tensors
from loscar_proto.system.atomic_files import write_atomic

CONFIG_PATTERNS = ["*.json", "*.txt", "*.model", "*.jinja"]
"""Configuration and tokenizer."""

NOT_COPIED = {"trainer_state.json", "model.safetensors.index.json"}

MODULES_FILE = "modules.json"
"""The file in which sentence-transformers names a model's parts, each with a folder."""

log = logging.getLogger("loscar")


def find_source(name: str) -> Path:
    """The folder of that name, the newest checkpoint in a trainer's folder, or else the configuration and tokenizer of
    that model on the Hugging Face Hub.

    Raises:
        ConfigError: there is none.
    """
    folder = Path(name)
    if folder.is_dir():
        saved = [] if any(folder.glob("*.json")) else folder.glob("checkpoint-[0-9]*")
        return max(saved, key=lambda path: int(path.name.partition("-")[2]), default=folder)
    logging.getLogger("httpx").setLevel(logging.WARNING)  # it logs every request
    try:
        found = Path(snapshot_download(name, allow_patterns=CONFIG_PATTERNS))
        if (found / MODULES_FILE).is_file():  # the weights' names are in their files only
            found = Path(snapshot_download(name, allow_patterns=[*CONFIG_PATTERNS, "*.safetensors"]))
        return found
    except (OSError, ValueError) as error:
        reason = str(error).partition("\n")[0]
        raise ConfigError(
            f"--config-from {name} is neither a folder nor a model that the Hub gives: {reason}"
        ) from None


def save_pretrained(source: Path, out: Path, layout: Layout, vector: Floats, statistics: Floats) -> None:
    """Write the run's weights, and all others and the texts of the source.

    Args:
        out: a folder; made if it does not exist.

    Raises:
        ConfigError: the source has no configuration for this model, or not the weights that the run does not train.
        OSError: a file cannot be written.
    """
    if (source / MODULES_FILE).is_file():
        _save_parts(source, out, layout, vector, statistics)
        return
    adapters = layout.parameters[0].name.startswith(("base_model.", "prompt_encoder."))  # in PEFT's wrapper
    prefix = "adapter_" if adapters else ""
    config, weights = f"{prefix}config.json", f"{prefix}model.safetensors"
    if not (source / config).is_file():
        raise ConfigError(f"--config-from {source} has no {config}").with_hint("a worker's checkpoint has it")
    if adapters:
        layout = replace(
            layout,
            parameters=tuple(map(_without_adapter, layout.parameters)),
            buffers=tuple(map(_without_adapter, layout.buffers)),
        )
    tensors = {name: torch.tensor(value) for name, value in iter_named_tensors(layout, vector, statistics)}
    known: dict[str, torch.Tensor] = {}
    for file in sorted(source.glob(f"{prefix}model*.safetensors")):  # a large model has several
        known |= load_file(file)
    index = source / f"{weights}.index.json"
    listed = known.keys() | (json.loads(index.read_text())["weight_map"].keys() if index.is_file() else set())
    if adapters:
        left_out = {segment.name for segment in layout.buffers} - known.keys() if known else ()
        tensors = _with_prompt(source, {name: value for name, value in tensors.items() if name not in left_out})
    names = tensors.keys()
    matrices = {name for name in names if not name.endswith(".bias")}
    missing = {name.replace("lora_B", "lora_A") for name in matrices} - names - known.keys()
    whole = names | listed <= known.keys()
    if not whole:  # Another model's, such as one without the run's last layer: the run has to have all the rest.
        # A body's file leaves out the first part of the names. Old files have masks as well, which are no weights.
        trained = {name.split(".", parts)[-1] for name in names for parts in range(name.count(".") + 1)}
        missing |= {name for name in listed - trained if name.endswith("weight")}
    if missing:
        raise ConfigError(f"the run does not train {min(missing)}").with_hint(
            f"--config-from a checkpoint of one of its workers, which has it in {weights}; or a folder without "
            "weights, if the run's model has no such weight"
        )
    if whole:
        tensors = known | {name: value.to(known[name].dtype) for name, value in tensors.items()}
    _write(source, out, {source}, {source / weights: tensors})


def _without_adapter(segment: TensorSpec) -> TensorSpec:
    """Named as in PEFT's files, which leave out the adapter's name."""
    name = segment.name.replace(".modules_to_save.default", "").replace(".default", "")
    return replace(segment, name=name.replace("lora_magnitude_vector.weight", "lora_magnitude_vector"))


def _with_prompt(source: Path, tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """As PEFT writes them: the prompt in place of what computes it."""
    place = "prompt_encoder."
    encoder = {name.removeprefix(place): value for name, value in tensors.items() if name.startswith(place)}
    if not encoder:
        return tensors
    import peft

    config = peft.PeftConfig.from_pretrained(source)
    config.inference_mode = False  # or it has no layers
    prompt = encoder["embedding.weight"]
    if len(encoder) > 1:
        kinds = {peft.PeftType.P_TUNING: peft.PromptEncoder, peft.PeftType.PREFIX_TUNING: peft.PrefixEncoder}
        if config.peft_type not in kinds:
            raise ConfigError(f"only a worker can compute the prompt of {config.peft_type.value}").with_hint(
                "save it from a worker's model, by save_pretrained"
            )
        made = kinds[config.peft_type](config).eval()
        made.load_state_dict(encoder)
        with torch.no_grad():
            prompt = made(torch.arange(len(prompt))[None])[0]
    others = {name: value for name, value in tensors.items() if not name.startswith(place)}
    return others | {"prompt_embeddings": prompt}


def _save_parts(source: Path, out: Path, layout: Layout, vector: Floats, statistics: Floats) -> None:
    """As `save_pretrained`, for sentence-transformers. Its files leave out the place of each part in the model."""
    layout = replace(layout, parameters=tuple(map(_without_adapter, layout.parameters)))
    tensors = {name: torch.tensor(value) for name, value in iter_named_tensors(layout, vector, statistics)}
    files: dict[Path, dict[str, torch.Tensor]] = {}
    left, missing = set(tensors), []
    kept = [segment.name for segment in (*layout.frozen, *layout.buffers)]  # as the source has them
    parts = json.loads((source / MODULES_FILE).read_text(encoding="utf-8"))
    for part in parts:
        for file in (source / part["path"]).glob("*.safetensors"):
            files[file] = load_file(file)
            for name, old in files[file].items():
                end = name.removeprefix("base_model.model.")  # of adapters
                places = (
                    n for n in tensors if n.endswith(f".{end}") and part["name"] in n.removesuffix(end).split(".")
                )
                if (place := next(places, None)) is not None:
                    files[file][name] = tensors[place].to(old.dtype)
                    left.discard(place)
                elif not any(n.endswith(f".{end}") for n in kept):
                    missing.append(f"{part['name']}.{name}")
    if len(left) == len(tensors):
        raise ConfigError(f"--config-from {source} has none of the run's weights").with_hint(
            "give a worker's checkpoint, or the model from which the workers began"
        )
    if missing and not any(file.name.startswith("adapter_") for file in files):  # those leave the rest alone
        raise ConfigError(f"the run's model has no {min(missing)}").with_hint(
            "--config-from a checkpoint of one of its workers, or the model from which they began"
        )
    if left:  # a loss's own, mostly
        log.warning("%s and %d others of the run are no part of this model", min(left), len(left) - 1)
    _write(source, out, {source, *(source / part["path"] for part in parts)}, files)


def _write(source: Path, out: Path, folders: Iterable[Path], weights: Mapping[Path, dict[str, torch.Tensor]]) -> None:
    """Write these files, and copy the texts of these folders, to the same places below another folder."""
    texts = {file for folder in folders for pattern in CONFIG_PATTERNS for file in folder.glob(pattern)}
    for file in (*weights, *(text for text in texts if text.name not in NOT_COPIED)):
        place = out / file.relative_to(source)
        place.parent.mkdir(exist_ok=True)
        write_atomic(place, save(weights[file], {"format": "pt"}) if file in weights else file.read_bytes())
