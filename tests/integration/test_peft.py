"""Tests of LoRA adapters in a run."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch
from torch import nn

import loscar
from loscar._torch.flat_model import FlatModel
from loscar_core.errors import ConfigError
from tests.harness.processes.commands import Processes, Server

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.timeout(200)]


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


@pytest.mark.parametrize("frozen", [False, True], ids=["both", "only B"])
def test_adapters_are_averaged(processes: Processes, frozen: bool) -> None:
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
