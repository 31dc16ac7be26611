"""Exports a global model for Transformers, PEFT or Sentence Transformers. Requires `loscar[huggingface]`."""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path

import torch
from safetensors.torch import load_file, save

from loscar_core.errors import ConfigError
from loscar_core.protocol.global_model_replica import Floats
from loscar_core.protocol.model_layout import Layout, TensorSpec
from loscar_proto.formats.model_file import iter_named_tensors
from loscar_proto.system.atomic_files import write_atomic

CONFIG_PATTERNS = ["*.json", "*.txt", "*.model", "*.jinja"]
"""Glob patterns of a model's configuration and tokenizer files."""

EXCLUDED_FILE_PATTERNS = {"trainer_state.json", "model.safetensors.index.json"}

CHECKPOINT_NAME = re.compile(r"checkpoint-[0-9]+")

MODULES_FILE = "modules.json"
"""The file in which Sentence Transformers lists a model's modules and their directories."""

log = logging.getLogger("loscar")


def resolve_config_directory(name: str) -> Path:
    """Resolve `--config-from` to a local directory with the model's configuration and tokenizer.

    `name` is a model directory, a Trainer output directory (whose latest checkpoint is used), or a model on the Hugging
    Face Hub (which is downloaded).

    Raises:
        ConfigError: If `name` is none of these.
    """
    directory = Path(name)
    if directory.is_dir():
        if any(directory.glob("*.json")):
            return directory
        checkpoints = [path for path in directory.iterdir() if path.is_dir() and CHECKPOINT_NAME.fullmatch(path.name)]
        return max(checkpoints, key=lambda path: int(path.name.partition("-")[2]), default=directory)
    logging.getLogger("httpx").setLevel(logging.WARNING)  # httpx logs every request.
    try:
        from huggingface_hub import snapshot_download  # A local directory does not need this package.

        snapshot = Path(snapshot_download(name, allow_patterns=CONFIG_PATTERNS))
        if (snapshot / MODULES_FILE).is_file():  # Only the weight files list each module's tensor names.
            snapshot = Path(snapshot_download(name, allow_patterns=[*CONFIG_PATTERNS, "*.safetensors"]))
        return snapshot
    except (ImportError, OSError, ValueError) as error:
        reason = str(error).partition("\n")[0]
        raise ConfigError(f"--config-from {name} is neither a directory nor a model on the Hub: {reason}") from None


def save_pretrained(source: Path, output: Path, layout: Layout, vector: Floats, buffers: Floats) -> None:
    """Write a directory for `from_pretrained` with the run's weights, taking all other data from `source`.

    Args:
        source: Directory with the configuration, the tokenizer and any weights that the run does not train.
        output: Directory to write. It is created if necessary.
        layout: Names and shapes of the run's tensors.
        vector: Flat float32 array of the trained parameters.
        buffers: Flat float32 array of the synchronized buffers.

    Raises:
        ConfigError: If `source` lacks the configuration or a weight that the run does not train.
        OSError: If a file cannot be written.
    """
    if (source / MODULES_FILE).is_file():
        _save_sentence_transformer(source, output, layout, vector, buffers)
        return
    is_peft = layout.parameters[0].name.startswith(("base_model.", "prompt_encoder."))  # PEFT's name prefixes.
    prefix = "adapter_" if is_peft else ""
    config, weights = f"{prefix}config.json", f"{prefix}model.safetensors"
    if not (source / config).is_file():
        raise ConfigError(f"--config-from {source} has no {config}").with_hint("a worker's checkpoint has it")
    if is_peft:
        layout = replace(
            layout,
            parameters=tuple(map(_without_adapter, layout.parameters)),
            buffers=tuple(map(_without_adapter, layout.buffers)),
            frozen=tuple(map(_without_adapter, layout.frozen)),
        )
    tensors = {name: torch.tensor(value) for name, value in iter_named_tensors(layout, vector, buffers)}
    source_tensors: dict[str, torch.Tensor] = {}
    for file in sorted(source.glob(f"{prefix}model*.safetensors")):  # A large model has several files.
        source_tensors |= load_file(file)
    index = source / f"{weights}.index.json"
    listed = source_tensors.keys() | (json.loads(index.read_bytes())["weight_map"].keys() if index.is_file() else set())
    # Libraries save a tied tensor under any of its names, or under several. None may keep the source's values.
    for spec in (*layout.parameters, *layout.buffers):
        if spec.name in tensors and (source_names := listed & {spec.name, *spec.aliases}):
            values = tensors.pop(spec.name)
            tensors |= {name: values.clone() for name in source_names}  # Safetensors rejects shared memory.
    if is_peft:
        base_weights = {spec.name for spec in layout.frozen if "lora_" not in spec.name}
        omitted = {spec.name for spec in layout.buffers} - source_tensors.keys() if source_tensors else base_weights
        tensors = _with_prompt(source, {name: value for name, value in tensors.items() if name not in omitted})
    names = tensors.keys()
    matrices = {name for name in names if not name.endswith(".bias")}
    missing = {name.replace("lora_B", "lora_A") for name in matrices} - names - source_tensors.keys()
    source_is_complete = names | listed <= source_tensors.keys()
    if not source_is_complete:
        # The source is a different model, for example one without the run's head, so the run must supply every weight.
        # A backbone's file omits the prefix of the names, and old files also contain masks, which are not weights.
        trained = {name.split(".", depth)[-1] for name in names for depth in range(name.count(".") + 1)}
        missing |= {name for name in listed - trained if name.endswith("weight")}
    if missing:
        raise ConfigError(f"the run does not train {min(missing)}").with_hint(
            f"pass --config-from a worker's checkpoint that has it in {weights}, or a directory without "
            "weights if the run's model has no such weight"
        )
    if source_is_complete:
        tensors = source_tensors | {name: value.to(source_tensors[name].dtype) for name, value in tensors.items()}
    _write(source, output, {source}, {source / weights: tensors})


def _without_adapter(spec: TensorSpec) -> TensorSpec:
    """Return `spec` with its name as in PEFT's files, which omit the adapter's name."""
    name = spec.name.replace(".modules_to_save.default", "").replace(".default", "")
    return replace(spec, name=name.replace("lora_magnitude_vector.weight", "lora_magnitude_vector"))


def _with_prompt(source: Path, tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Replace the prompt encoder's weights by the prompt embeddings that they compute, as PEFT does when saving."""
    prefix = "prompt_encoder."
    encoder = {name.removeprefix(prefix): value for name, value in tensors.items() if name.startswith(prefix)}
    if not encoder:
        return tensors
    import peft

    config = peft.PeftConfig.from_pretrained(source)
    config.inference_mode = False  # In inference mode, the encoder has no layers.
    prompt = encoder["embedding.weight"]
    if len(encoder) > 1:
        encoder_types = {peft.PeftType.P_TUNING: peft.PromptEncoder, peft.PeftType.PREFIX_TUNING: peft.PrefixEncoder}
        if config.peft_type not in encoder_types:
            raise ConfigError(f"only a worker can compute the prompt of {config.peft_type.value}").with_hint(
                "save it from a worker's model, by save_pretrained"
            )
        module = encoder_types[config.peft_type](config).eval()
        module.load_state_dict(encoder)
        with torch.no_grad():
            prompt = module(torch.arange(len(prompt))[None])[0]
    others = {name: value for name, value in tensors.items() if not name.startswith(prefix)}
    return others | {"prompt_embeddings": prompt}


def _save_sentence_transformer(source: Path, output: Path, layout: Layout, vector: Floats, buffers: Floats) -> None:
    """Implement `save_pretrained` for Sentence Transformers, whose files name tensors relative to their module."""
    layout = replace(layout, parameters=tuple(map(_without_adapter, layout.parameters)))
    tensors = {name: torch.tensor(value) for name, value in iter_named_tensors(layout, vector, buffers)}
    files: dict[Path, dict[str, torch.Tensor]] = {}
    unused = set(tensors)
    missing = []
    untrained = [spec.name for spec in (*layout.frozen, *layout.buffers)]  # These keep the source's values.
    modules = json.loads((source / MODULES_FILE).read_text(encoding="utf-8"))
    for module in modules:
        for file in (source / module["path"]).glob("*.safetensors"):
            files[file] = load_file(file)
            for name, old in files[file].items():
                suffix = name.removeprefix("base_model.model.")  # PEFT's prefix.
                candidates = (
                    n
                    for n in tensors
                    if n.endswith(f".{suffix}") and module["name"] in n.removesuffix(suffix).split(".")
                )
                if (run_name := next(candidates, None)) is not None:
                    files[file][name] = tensors[run_name].to(old.dtype)
                    unused.discard(run_name)
                elif not any(n.endswith(f".{suffix}") for n in untrained):
                    missing.append(f"{module['name']}.{name}")
    if len(unused) == len(tensors):
        raise ConfigError(f"--config-from {source} has none of the run's weights").with_hint(
            "pass a worker's checkpoint, or the model that the workers started from"
        )
    # An adapter's files need not cover the whole base model.
    if missing and not any(file.name.startswith("adapter_") for file in files):
        raise ConfigError(f"the run's model has no {min(missing)}").with_hint(
            "pass --config-from a worker's checkpoint, or the model that the workers started from"
        )
    if unused:  # Usually the parameters of a loss module.
        log.warning("%s and %d other tensors of the run are not in this model", min(unused), len(unused) - 1)
    _write(source, output, {source, *(source / module["path"] for module in modules)}, files)


def _write(
    source: Path, output: Path, directories: Iterable[Path], weights: Mapping[Path, dict[str, torch.Tensor]]
) -> None:
    """Write `weights` and the configuration files in `directories` to `output`, at their paths relative to `source`."""
    config_files = {
        file for directory in directories for pattern in CONFIG_PATTERNS for file in directory.glob(pattern)
    }
    for file in (*weights, *(text for text in config_files if text.name not in EXCLUDED_FILE_PATTERNS)):
        target = output / file.relative_to(source)
        target.parent.mkdir(exist_ok=True)
        write_atomic(target, save(weights[file], {"format": "pt"}) if file in weights else file.read_bytes())
