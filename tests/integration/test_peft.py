"""Tests of LoRA adapters in a run, and of the exported directories that PEFT and transformers load."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from processes import Processes, Server
from torch import nn

import loscar
from loscar._torch.flat_model import FlatModel
from loscar_core.errors import ConfigError

pytestmark = [pytest.mark.slow, pytest.mark.timeout(200)]


@pytest.fixture(autouse=True)
def offline(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use offline mode and skip without PEFT. The imports take seconds, so they are inside the functions."""
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    pytest.importorskip("peft", reason="peft is not installed")


def make_base_model() -> Any:
    import transformers

    torch.manual_seed(0)
    config = transformers.GPT2Config(
        vocab_size=11, n_positions=8, n_embd=8, n_layer=1, n_head=2, num_labels=3, pad_token_id=0
    )
    return transformers.GPT2ForSequenceClassification(config)


def make_lora_model(seed: int) -> Any:
    import peft

    model = make_base_model()
    torch.manual_seed(seed)
    options = {"task_type": "SEQ_CLS", "r": 2, "target_modules": ["c_attn"], "fan_in_fan_out": True}
    return peft.get_peft_model(model, peft.LoraConfig(**options))


def train(server: Server, model: nn.Module, name: str) -> None:
    optimizer = torch.optim.Adam((p for p in model.parameters() if p.requires_grad), lr=0.01)
    tokens = torch.arange(8).view(1, 8)
    with loscar.join(server.address, model, name=name) as session:
        while not session.finished:
            model(input_ids=tokens, labels=torch.tensor([1])).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            session.step()


def fetch(processes: Processes, server: Server, source: Path, out: Path) -> str:
    process = processes.loscar("fetch", server.address, "--config-from", str(source), "--output", str(out))
    return "" if process.wait() == 0 else process.err


@pytest.mark.parametrize("frozen", [False, True], ids=["both", "only B"])
def test_adapters_are_averaged_and_fetched(processes: Processes, tmp_path: Path, frozen: bool) -> None:
    import peft

    from loscar.integrations.peft import freeze_lora_a

    server = processes.server("--min-workers", "2", "--rounds", "6", "--local-steps", "2", "--linger", "1h")
    models = [make_lora_model(1), make_lora_model(2)]
    before = make_base_model().state_dict()
    if frozen:
        for model in models:
            freeze_lora_a(model)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(train, [server, server], models, ["first", "second"]))
    expected, others = (peft.get_peft_model_state_dict(model) for model in models)
    assert len(expected) == 3, "A, B and the classifier"
    for name, value in expected.items():
        assert value.numpy().tobytes() == others[name].numpy().tobytes(), name
    for name, value in models[0].get_base_model().state_dict().items():
        if "lora" not in name and "score" not in name:
            assert torch.equal(value, before[name.replace(".base_layer", "")]), name

    models[1].save_pretrained(tmp_path / "worker")
    assert fetch(processes, server, tmp_path / "worker", tmp_path / "fetched") == ""
    loaded = peft.PeftModel.from_pretrained(make_base_model(), tmp_path / "fetched")
    for name, value in peft.get_peft_model_state_dict(loaded).items():
        assert torch.equal(value, expected[name]), name
    # Without the worker's weights file, only the trained tensors are available.
    (tmp_path / "worker" / "adapter_model.safetensors").unlink()
    error = fetch(processes, server, tmp_path / "worker", tmp_path / "again")
    assert ("the run does not train" in error) == frozen, error
    assert (tmp_path / "again").exists() != frozen


@pytest.mark.parametrize("kind", ["DoRA with frozen A", "biases", "VeRA", "a prompt", "a computed prompt"])
def test_other_adapters_are_written_as_peft_does(tmp_path: Path, kind: str) -> None:
    import peft

    from loscar.integrations.peft import freeze_lora_a
    from loscar_cli.export.huggingface import save_pretrained

    adapter: Any
    if kind == "a prompt":
        adapter = peft.PromptTuningConfig(task_type="SEQ_CLS", num_virtual_tokens=2)
    elif kind == "a computed prompt":
        adapter = peft.PromptEncoderConfig(task_type="SEQ_CLS", num_virtual_tokens=2, encoder_hidden_size=4)
    elif kind == "VeRA":  # VeRA has buffers, and the file stores one copy for all layers.
        adapter = peft.VeraConfig(task_type="SEQ_CLS", r=2, target_modules=["c_attn"], fan_in_fan_out=True)
    else:
        more = {"lora_bias": True} if kind == "biases" else {"use_dora": True}
        adapter = peft.LoraConfig(task_type="SEQ_CLS", r=2, target_modules=["c_attn"], fan_in_fan_out=True, **more)
    model = peft.get_peft_model(make_base_model(), adapter)
    if "frozen" in kind:
        freeze_lora_a(model)
    model.save_pretrained(tmp_path / "worker")
    with torch.no_grad():
        for parameter in model.parameters():
            parameter += parameter.requires_grad
    view = FlatModel(model)
    save_pretrained(tmp_path / "worker", tmp_path / "fetched", view.layout, view.read_parameters(), view.read_buffers())
    loaded = peft.PeftModel.from_pretrained(make_base_model(), tmp_path / "fetched")
    expected, others = map(peft.get_peft_model_state_dict, (model, loaded))
    assert expected.keys() == others.keys()
    for name, value in expected.items():
        assert torch.equal(value, others[name]), name


def test_partly_frozen_model_is_fetched_completely(processes: Processes, tmp_path: Path) -> None:
    import transformers

    server = processes.server("--min-workers", "1", "--rounds", "3", "--local-steps", "2", "--linger", "1h")
    model = make_base_model().bfloat16()
    model.save_pretrained(tmp_path / "base", max_shard_size="1KB")
    model.transformer.requires_grad_(False)
    train(server, model, "only")
    assert fetch(processes, server, tmp_path / "base", tmp_path / "fetched") == ""
    loaded = transformers.AutoModelForSequenceClassification.from_pretrained(tmp_path / "fetched", dtype="auto")
    assert loaded.dtype is torch.bfloat16
    for name, value in model.state_dict().items():
        assert torch.equal(loaded.state_dict()[name], value), name
    assert "has no config.json" in fetch(processes, server, tmp_path, tmp_path / "no")
    assert "is the --config-from directory" in fetch(processes, server, tmp_path / "base", tmp_path / "base")
    next((tmp_path / "base").glob("model-00001-*")).unlink()
    assert "the run does not train transformer." in fetch(processes, server, tmp_path / "base", tmp_path / "no")


def test_new_adapters_get_the_same_a_and_trained_ones_keep_theirs() -> None:
    from loscar.integrations.peft import freeze_lora_a

    one, two, trained = make_lora_model(1), make_lora_model(2), make_lora_model(3)
    initial = {name: value.clone() for name, value in trained.state_dict().items()}
    for name, parameter in trained.named_parameters():
        if "lora_B" in name:
            nn.init.ones_(parameter)
    for model in (one, two, trained):
        freeze_lora_a(model)
        assert not any("lora_A" in spec.name for spec in FlatModel(model).layout.parameters)
    for name, value in one.state_dict().items():
        if "lora_A" in name:
            assert torch.equal(value, two.state_dict()[name])
            assert 0.5 < value.std() * 3**0.5 * 8**0.5 < 1.5, "uniform within 1/√8"
            assert torch.equal(trained.state_dict()[name], initial[name])
    with pytest.raises(ConfigError, match="no LoRA adapter"):
        freeze_lora_a(make_base_model())


def test_adapters_within_a_sentence_transformer_are_exported(tmp_path: Path) -> None:
    """The adapter file uses PEFT's names, without the prefix of the enclosing module."""
    import peft
    from safetensors.torch import load_file, save_file

    from loscar_cli.export.huggingface import save_pretrained

    body = peft.inject_adapter_in_model(
        peft.LoraConfig(r=2, target_modules=["c_attn"], fan_in_fan_out=True), make_base_model()
    )
    expected = {
        f"base_model.model.{name.replace('.default', '')}": value.detach().clone()
        for name, value in body.named_parameters()
        if "lora" in name
    }
    source, out = tmp_path / "worker", tmp_path / "fetched"
    source.mkdir()
    (source / "modules.json").write_text('[{"name": "0", "path": ""}]')
    save_file({name: torch.zeros_like(value) for name, value in expected.items()}, source / "adapter_model.safetensors")
    view = FlatModel(nn.ModuleDict({"0": nn.ModuleDict({"model": body})}))
    save_pretrained(source, out, view.layout, view.read_parameters(), view.read_buffers())
    written = load_file(out / "adapter_model.safetensors")
    assert all(torch.equal(written[name], value) for name, value in expected.items())


def test_sentence_transformer_of_another_size_is_rejected(tmp_path: Path) -> None:
    """Its additional layers would keep their old weights."""
    from safetensors.torch import load_file, save_file

    from loscar_cli.export.huggingface import save_pretrained

    body = make_base_model()
    view = FlatModel(nn.ModuleDict({"0": nn.ModuleDict({"model": body})}))
    expected = {name: value.detach().clone() for name, value in body.named_parameters()}
    source = tmp_path / "source"
    source.mkdir()
    (source / "modules.json").write_text('[{"name": "0", "path": ""}]')
    more = {name.replace("h.0", "h.1"): torch.zeros_like(value) for name, value in expected.items()}
    assert more.keys() != expected.keys()
    save_file(expected | more, source / "model.safetensors")
    fetched = view.layout, view.read_parameters(), view.read_buffers()
    with pytest.raises(ConfigError, match=r"the run's model has no 0\..*h\.1"):
        save_pretrained(source, tmp_path / "out", *fetched)
    save_file({name: torch.zeros_like(value) for name, value in expected.items()}, source / "model.safetensors")
    save_pretrained(source, tmp_path / "out", *fetched)
    written = load_file(tmp_path / "out" / "model.safetensors")
    assert all(torch.equal(written[name], value) for name, value in expected.items())


def test_settings_that_change_the_meaning_of_adapters_are_compared(processes: Processes) -> None:
    import peft

    def model(alpha: int = 8, dropout: float = 0.0, labels: str = "abc", **config: Any) -> nn.Module:
        pretrained = make_base_model()
        pretrained.config.update({"id2label": dict(enumerate(labels)), **config})
        options: dict[str, Any] = {"r": 2, "target_modules": ["c_attn"], "fan_in_fan_out": True}
        return peft.get_peft_model(pretrained, peft.LoraConfig(lora_alpha=alpha, lora_dropout=dropout, **options))

    server = processes.server("--min-workers", "1")
    first = loscar.join(server.address, model(), name="first")
    for other, message in (
        (model(alpha=64), "lora_alpha is 64 in this worker, but 8 in the run"),
        (model(labels="acb"), r"config.id2label\[1\] is c in this worker, but b in the run"),
        (model(activation_function="relu"), "config.activation_function is relu in this worker, but gelu_new"),
    ):
        with pytest.raises(loscar.ModelMismatchError, match=message):
            loscar.join(server.address, other, name="other")
    harmless = model(dropout=0.1, use_cache=False, resid_pdrop=0.3, _name_or_path="/another/disk")
    loscar.join(server.address, harmless, name="harmless").close()
    first.close()
