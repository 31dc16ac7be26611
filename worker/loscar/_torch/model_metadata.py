"""Collects the settings that determine what a model's weights mean, so that the server can compare them on joining.

Two models with equal tensor shapes can compute different functions: `lora_alpha`, the number of attention heads, the
order of the labels or the tokenizer may differ. Libraries are recognized by their attributes and are never imported.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from enum import Enum
from typing import Any

from torch import nn

from loscar_core.errors import ConfigError
from loscar_core.protocol.model_layout import MAX_METADATA_ENTRIES, MAX_METADATA_LENGTH

MAX_LISTED_LABELS = 256
"""Up to this number each label is an entry of its own, so that an error can name the first one that differs."""

_MACHINE_SPECIFIC = re.compile(
    r"^_|^output_|^return_|drop|dtype|_version$|_token_id$|_implementation$|checkpointing|^initializer_|"
    r"(^|_)(path|dir|file|folder|root|device)s?$|"
    r"^(architectures|auto_map|use_cache|quantization_config|problem_type|label2id|id2label|reference_compile|"
    r"max_position_embeddings|max_length|pretraining_tp|chunk_size_feed_forward|torchscript)$"
)
"""Fields of a Hugging Face configuration that may differ between the workers of one run."""

_KERNEL_SWITCH = re.compile(
    r"(^|_)(flash(att(n|ention))?\d?|fused|fuse_(norm|swiglu|cross|linear)|kernels|use_(\w+_)?kernel|"
    r"triton|xformers|sdpa|liger|cuda|cudnn|mambapy|fast_path|backend|impl|compile|recompute|offload|upcast|"
    r"(fp|bf|b?float)(16|32))(_|$)"
)
"""Flags and names that select how a function is computed. Numbers, such as `conv_kernels`, are compared even so."""

_ARCHITECTURE = re.compile(r"(^|_)(n?heads?|act|activation|rope|causal|labels|classes|class_names)(_|$)|^lora_alpha$")
"""Fields of other configurations that are compared. These often hold a learning rate or a device as well."""

_ADAPTER_FIELDS = ("peft_type", "lora_alpha", "alpha", "alpha_pattern", "use_rslora", "use_dora", "fan_in_fan_out")


def model_metadata(model: nn.Module) -> dict[str, Any]:
    """Return the settings of a model's configurations, adapters and attention layers.

    Example:
        >>> model_metadata(nn.TransformerEncoderLayer(8, nhead=2))
        {'num_heads': [2]}
    """
    metadata: dict[str, Any] = {}
    seen: set[int] = set()
    layer_settings: dict[str, set[float]] = {}
    for module in model.modules():
        attributes = vars(module)  # Not getattr: wrappers forward it, and properties may raise errors.
        for name in ("config", "_internal_dict", "_hparams"):  # of Transformers, Diffusers and Lightning
            config = attributes.get(name)
            if config is not None and id(config) not in seen:
                seen.add(id(config))
                # The outermost configuration wins, and includes those of its submodules.
                metadata = dict(_config_entries("config", config, is_model_only=name == "_internal_dict")) | metadata

        adapters = attributes.get("peft_config")
        if isinstance(adapters, Mapping):
            for adapter, config in adapters.items():
                prefix = "" if adapter == "default" else f"{adapter}."
                metadata |= {prefix + name: getattr(config, name) for name in _ADAPTER_FIELDS if hasattr(config, name)}

        # These settings change what a layer computes, but not the shapes of its weights.
        for name in ("num_heads", "lora_alpha"):
            if isinstance(attributes.get(name), int | float):
                layer_settings.setdefault(name, set()).add(attributes[name])

    return {name: sorted(values) for name, values in layer_settings.items()} | metadata


def _config_entries(prefix: str, config: Any, *, is_model_only: bool) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each field of a model configuration that must be equal on all workers.

    Unless `is_model_only` says that it holds no training settings, only known architecture fields are yielded.
    """
    if hasattr(config, "to_dict") and hasattr(config, "model_type"):
        fields, is_model_only = config.to_dict(), True
    elif isinstance(config, Mapping):
        fields = dict(config)
    else:
        fields = getattr(config, "__dict__", {})

    # Workers must agree on the meaning of each class. Names such as LABEL_0 are only placeholders.
    labels = fields.get("id2label")
    if isinstance(labels, Mapping) and not all(str(label).startswith("LABEL_") for label in labels.values()):
        yield from _label_entries(f"{prefix}.id2label", {int(index): label for index, label in labels.items()})

    for name, value in fields.items():
        is_compared = is_model_only or _ARCHITECTURE.search(str(name))
        if not is_compared or _is_machine_specific(str(name), value):
            continue
        if isinstance(value, Mapping) and is_model_only:
            yield from _config_entries(f"{prefix}.{name}", value, is_model_only=True)
        elif isinstance(value, str | int | float | list | tuple):
            yield _version_independent(f"{prefix}.{name}"), value


def _is_machine_specific(name: str, value: Any) -> bool:
    """Return whether a field of a configuration says where the model is stored or how it is computed."""
    if _MACHINE_SPECIFIC.search(name):
        return True
    if isinstance(value, bool | str) and _KERNEL_SWITCH.search(name):
        return True
    is_path = isinstance(value, str) and re.search(r"[/\\]\w", value) is not None
    return is_path and (re.match(r"[~./\\]|\w:", value) is not None or os.path.exists(value))


def _version_independent(key: str) -> str:
    """Return the key that a setting of Transformers 5 had in Transformers 4, so that both versions compare it."""
    key = re.sub(r"\.rope_parameters\.(full_attention\.)?", ".rope_scaling.", key)
    return key.replace(".rope_scaling.rope_theta", ".rope_theta")


def _label_entries(name: str, labels: Mapping[int, Any]) -> list[tuple[str, Any]]:
    if len(labels) > MAX_LISTED_LABELS:
        return [(name, sorted(labels.items()))]
    return [(f"{name}[{index}]", label) for index, label in sorted(labels.items())]


def dataset_metadata(dataset: Any) -> dict[str, Any]:
    """Return the order of the labels of a torchvision or Hugging Face data set, which may be wrapped in a `Subset`."""
    for _ in range(8):
        classes = getattr(dataset, "class_to_idx", None)
        if isinstance(classes, Mapping):
            return dict(_label_entries("labels", {index: label for label, index in classes.items()}))
        features = getattr(dataset, "features", None)
        if isinstance(features, Mapping):
            metadata: dict[str, Any] = {}
            for column, feature in features.items():
                names = getattr(feature, "names", None) or ()
                metadata.update(_label_entries(f"dataset.{column}", dict(enumerate(names))))
            return metadata
        dataset = getattr(dataset, "dataset", None)
    return {}


def tokenizer_metadata(tokenizers: Iterable[Any]) -> dict[str, Any]:
    """Return the size and digest of the vocabulary of Hugging Face tokenizers or processors, if they all agree."""
    vocabularies = set()
    for processor in tokenizers:
        tokenizer = getattr(processor, "tokenizer", processor)
        if hasattr(tokenizer, "get_vocab"):
            vocabulary = tokenizer.get_vocab()
            vocabularies.add(f"{len(vocabulary)} tokens with digest {_digest(repr(sorted(vocabulary.items())))}")
    return {"tokenizer": vocabularies.pop()} if len(vocabularies) == 1 else {}


def encode_metadata(metadata: Mapping[str, Any]) -> tuple[tuple[str, str], ...]:
    """Convert model metadata into pairs of strings of limited length, omitting entries whose value is None.

    Raises:
        ConfigError: A key is not a string, or there are too many entries.
    """
    if not all(isinstance(key, str) for key in metadata):
        raise ConfigError(f"the keys of metadata must be strings, got {list(metadata)}")
    entries = tuple(
        (_shortened(key), _shortened(value if type(value) is str else json.dumps(_plain(value), sort_keys=True)))
        for key, value in metadata.items()
        if value is not None
    )
    if len(entries) > MAX_METADATA_ENTRIES:
        raise ConfigError(f"metadata may have at most {MAX_METADATA_ENTRIES} entries, got {len(entries)}")
    return entries


def _plain(value: Any) -> Any:
    """Return a JSON value that is equal for equal settings, such as 8 and 8.0, and contains no memory address."""
    if isinstance(value, Enum):
        return _plain(value.value)

    if isinstance(value, Mapping):
        return {str(key): _plain(item) for key, item in value.items()}
    if isinstance(value, set | frozenset):
        return sorted(map(_plain, value), key=repr)
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]

    if isinstance(value, float) and value.is_integer():
        return int(value)
    if hasattr(value, "tolist"):
        return _plain(value.tolist())
    is_json = value is None or isinstance(value, str | int | float)
    return value if is_json else re.sub(r" at 0x[0-9a-f]+", "", str(value))


def _shortened(text: str) -> str:
    if not text.isprintable():
        text = ascii(text)
    if len(text) <= MAX_METADATA_LENGTH:
        return text
    suffix = f"… (digest {_digest(text)})"
    return text[: MAX_METADATA_LENGTH - len(suffix)] + suffix


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:12]
