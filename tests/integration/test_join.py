"""Tests of the arguments of `join`, the settings that the server compares, and the effects on the process."""

from __future__ import annotations

import logging
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Subset, TensorDataset

import loscar
from loscar._sync.model_sync import SyncScheduleOverrides, make_sync_schedule
from loscar._torch.flat_model import FlatModel
from loscar._torch.model_metadata import encode_metadata, model_metadata, tokenizer_metadata
from loscar_core.errors import ConfigError, ModelMismatchError, RunMismatchError
from loscar_core.system import memory
from tests.harness.processes.commands import Processes, status_of

pytestmark = pytest.mark.timeout(100)


def test_run_name_is_a_name_or_the_id_of_a_session(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", "--run-name", "first")
    by_name = loscar.join(server.address, nn.Linear(2, 1), name="a", run_name="first")
    by_name.close()
    loscar.join(server.address, nn.Linear(2, 1), name="b", run_name=by_name.status.run_id).close()
    with pytest.raises(RunMismatchError, match="holds run first"):
        loscar.join(server.address, nn.Linear(2, 1), run_name="second")


@pytest.mark.parametrize(
    "invalid",
    [
        {"run_name": b"short"},
        {"run_name": 7},
        {"name": 7},
        {"slot": "0"},
        {"slot": -1},
        {"network": {"connect_timeout_s": 60}},
        {"sync_interval_s": -1},
        {"project": "clamp"},
        {"metadata": {1: 2}},
    ],
    ids=str,
)
def test_invalid_argument_is_named_before_connecting(invalid: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=next(iter(invalid))):
        loscar.join("127.0.0.1:1", nn.Linear(2, 1), **invalid)


def test_invalid_network_option_is_named_before_connecting() -> None:
    with pytest.raises(ConfigError, match="connect_timeout_s"):
        loscar.join("127.0.0.1:1", nn.Linear(2, 1), network=loscar.NetworkOptions(connect_timeout_s="1m"))


def test_sync_interval_of_zero_overrides_the_servers() -> None:
    assert (
        make_sync_schedule(SyncScheduleOverrides(sync_interval_s=0, overlap_steps=2), None, 5.0, None, 0.0).interval_s
        == 0
    )


def test_second_join_keeps_sessions_that_are_in_use(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", "--worker-timeout", "1000s")
    with ThreadPoolExecutor(1) as pool:
        of_other_thread = pool.submit(loscar.join, server.address, nn.Linear(2, 1)).result()
        with loscar.join(
            server.address, nn.Linear(2, 1), network=loscar.NetworkOptions(connect_timeout_s=20)
        ) as in_block:
            sessions = [
                of_other_thread,
                in_block,
                loscar.join(server.address, nn.Linear(2, 1), network=loscar.NetworkOptions(connect_timeout_s=20)),
            ]
            for session in sessions:
                session.step()
            assert len(status_of(server.address).members) == 3
            for session in sessions:
                session.close()


@pytest.mark.parametrize("tune_allocator", [False, True])
def test_join_changes_the_allocator_only_on_request_and_never_other_loggers(
    tune_allocator: bool, processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[str] = []
    monkeypatch.setattr(memory, "_call_libc", lambda name, *_: calls.append(name))
    server = processes.server("--min-workers", "1")
    loscar.join(server.address, nn.Linear(2, 1), tune_allocator=tune_allocator).close()
    assert ("mallopt" in calls) is tune_allocator
    assert type(logging.lastResort).__module__ == "logging"


@dataclass
class Config:
    n_head: int
    learning_rate: float


def configured(n_head: int, learning_rate: float = 0.1) -> nn.Module:
    model = nn.Linear(2, 1)
    model.config = Config(n_head, learning_rate)  # type: ignore[assignment]
    return model


def test_different_setting_is_rejected_with_its_name_and_both_values(processes: Processes) -> None:
    server = processes.server("--min-workers", "1")

    def join(name: str, model: nn.Module, **metadata: Any) -> loscar.Session:
        return loscar.join(server.address, model, name=name, metadata=metadata)

    sessions = [join("first", configured(4)), join("other rate", configured(4, 0.5), labels=["cat", "dog"])]
    with pytest.raises(ModelMismatchError, match=r"config\.n_head is 8 in this worker, but 4 in the run") as raised:
        join("other heads", configured(8))
    assert "metadata" in raised.value.hint
    with pytest.raises(ModelMismatchError, match=re.escape('["dog", "cat"] in this worker, but ["cat", "dog"]')):
        join("other labels", configured(4), labels=("dog", "cat"))
    sessions.append(join("excluded", configured(8), **{"config.n_head": None}))
    for session in sessions:
        session.close()


@pytest.mark.usefixtures("no_earlier_optimizers")
def test_attach_compares_the_label_order_of_the_data_set(processes: Processes) -> None:
    server = processes.server("--min-workers", "1")
    first = loscar.join(server.address, nn.Linear(2, 1), name="first", metadata={"labels[0]": "cat"})
    images: Any = TensorDataset(torch.randn(4, 2))
    images.class_to_idx = {"dog": 0, "cat": 1}
    model = nn.Linear(2, 1)
    next(iter(DataLoader(images)))

    def train() -> None:
        for _ in DataLoader(Subset(images, [0, 1])):
            torch.optim.SGD(model.parameters()).step()

    rejected = pytest.raises(ModelMismatchError, match=r"labels\[0\] is dog in this worker, but cat")
    with rejected, loscar.attach(server.address):
        train()
    first.close()


def test_metadata_covers_attention_heads_and_the_order_of_a_vocabulary() -> None:
    assert model_metadata(nn.TransformerEncoderLayer(8, nhead=2)) == {"num_heads": [2]}
    tokenizers = [
        SimpleNamespace(get_vocab=vocab.copy) for vocab in ({"a": 0, "b": 1}, {"b": 1, "a": 0}, {"b": 0, "a": 1})
    ]
    first, same, other = (tokenizer_metadata([tokenizer]) for tokenizer in tokenizers)
    assert first == same != other


def test_long_values_are_shortened_and_still_differ() -> None:
    [(_, first)], [(_, second)] = (encode_metadata({"labels": [*range(1000), last]}) for last in (1, 2))
    assert first != second
    assert len(first) <= 200
    assert encode_metadata({"alpha": 8}) == encode_metadata({"alpha": 8.0})


@pytest.mark.parametrize(("same_weights", "num_copies"), [(False, 0), (True, 1)])
def test_new_worker_copies_its_model_only_if_the_run_starts_from_it(
    same_weights: bool, num_copies: int, processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = processes.server("--min-workers", "1", "--local-steps", "1")
    first, second = (nn.Sequential(nn.Linear(600, 500), nn.Linear(3, 1).bfloat16()) for _ in range(2))
    if same_weights:
        second.load_state_dict(first.state_dict())
    read_parameters, copied = FlatModel.read_parameters, []

    def counting_read(flat_model: FlatModel) -> Any:
        copied.append(flat_model)
        return read_parameters(flat_model)

    with closing(loscar.join(server.address, first, name="first")):
        monkeypatch.setattr(FlatModel, "read_parameters", counting_read)
        with closing(loscar.join(server.address, second, name="second")) as session, session.global_model():
            torch.testing.assert_close(second.state_dict(), first.state_dict(), rtol=0, atol=0)
    assert len(copied) == num_copies
