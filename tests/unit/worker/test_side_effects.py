"""Tests that the state of a forward pass is found wherever it is kept, and that mere statistics are not."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from types import FunctionType, SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from loscar._attach.answers import Answer
from loscar._attach.loops.side_effects import Change, ModuleState

global_count = 0


class Annealer:
    def __init__(self) -> None:
        self.count = 0

    def __call__(self) -> float:
        self.count += 1
        return min(1.0, self.count / 1000)


@dataclass(slots=True)
class SlotAnnealer:
    count: int = 0

    def advance(self) -> int:
        self.count += 1
        return self.count


class ClassAnnealer:
    count = 0

    def __call__(self) -> int:
        ClassAnnealer.count += 1
        return self.count


def make_closure() -> Callable[[], int]:
    count = 0

    def advance() -> int:
        nonlocal count
        count += 1
        return count

    return advance


def advance_global() -> int:
    global global_count
    global_count += 1
    return global_count


def advance_item(state: Any) -> Any:
    state[0] += 1
    return state[0]


def advance_data(state: Tensor) -> Tensor:
    state.data += 1
    return state


def advance_list(state: list[str]) -> int:
    state.append("x")
    return len(state)


def toggle(state: dict[str, str]) -> bool:
    state["mode"] = "a" if state["mode"] == "b" else "b"
    return state["mode"] == "a"


class Scaled(nn.Linear):
    def __init__(self, state: Any, advance: Callable[[Any], Any]) -> None:
        super().__init__(1, 1)
        self.state = state
        self.advance = advance

    def forward(self, inputs: Tensor) -> Any:
        return super().forward(inputs) * self.advance(self.state)


def find_changes(model: nn.Module) -> dict[str, Change]:
    model(torch.ones(1))
    before = ModuleState(model, with_buffers=True)
    model(torch.ones(1))
    return ModuleState(model, with_buffers=True).changed_since(before)


STATES: dict[str, tuple[Callable[[], Any], Callable[[Any], Any]]] = {
    "object": (Annealer, lambda state: state()),
    "deep": (lambda: {"a": [SimpleNamespace(b=(Annealer(),))]}, lambda state: state["a"][0].b[0]()),
    "slots": (SlotAnnealer, lambda state: state.advance()),
    "class attribute": (ClassAnnealer, lambda state: state()),
    "bound method": (lambda: Annealer().__call__, lambda state: state()),
    "closure": (make_closure, lambda state: state()),
    "global": (lambda: None, lambda _: advance_global()),
    "dictionary": (lambda: {0: 0}, advance_item),
    "long list": (lambda: [0, *[()] * 1000], advance_item),
    "array": (lambda: np.zeros(3), advance_item),
    "data": (lambda: torch.zeros(()), advance_data),
    "length": (list, advance_list),
    "text": (lambda: {"mode": "a"}, toggle),
    "iterator": (itertools.count, next),
    "generator": (lambda: (step / 10 for step in range(10)), next),
    "unregistered module": (lambda: [Scaled(Annealer(), lambda state: state())], lambda state: state[0](torch.ones(1))),
}


@pytest.mark.parametrize("kind", STATES)
def test_state_that_the_forward_pass_reads_is_found(kind: str) -> None:
    make_state, advance = STATES[kind]
    changes = find_changes(nn.Sequential(Scaled(make_state(), advance)))
    assert [change.is_read for change in changes.values()] == [True]


class Meter:
    def __init__(self) -> None:
        self.total = self.count = self.mean = 0.0

    def update(self, value: float) -> None:
        self.total += value
        self.count += 1
        self.mean = self.total / self.count


class Logging(nn.Linear):
    def __init__(self) -> None:
        super().__init__(1, 1)
        self.num_calls = 0
        self.meter = Meter()
        self.history: dict[str, list[float]] = {"output": [], "shifts": [0.0]}
        self.generator = np.random.default_rng(0)

    def forward(self, inputs: Tensor) -> Any:
        output = super().forward(inputs) + self.generator.random() + self.history["shifts"][0]
        self.num_calls += 1
        self.meter.update(output.item())
        self.history["output"].append(output.item())
        print(self.num_calls, self.meter.mean)
        return output


def test_statistics_that_are_only_logged_are_no_state() -> None:
    assert find_changes(Logging()) == {}
    assert ModuleState(Logging(), with_buffers=True).keeps_state() is Answer.NO


def test_counter_that_only_the_loop_reads_is_a_state() -> None:
    model = Logging()
    for _ in range(1):
        assert list(find_changes(model)) == ["num_calls"]
        weight = min(1, model.num_calls / 1000)
        (weight * model(torch.ones(1))).backward()


def test_state_of_the_script_is_expected_before_the_first_pass() -> None:
    assert ModuleState(Scaled(Annealer(), lambda state: state()), with_buffers=True).keeps_state() is Answer.YES


def test_constant_tensors_beside_a_changed_one_are_named() -> None:
    def replace_first(state: list[Tensor]) -> Tensor:
        state[0] = torch.ones(1)
        return state[1]

    model = Scaled([torch.ones(1), torch.ones(1)], replace_first)
    assert find_changes(model)["state"].constant_ids == {id(model.state[1])}


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore")
def test_outliers_of_an_8_bit_layer_are_no_state() -> None:
    def find_outliers(state: Any) -> int:
        state.idx = torch.zeros(1)
        return 1

    assert find_changes(Scaled(pytest.importorskip("bitsandbytes").MatmulLtState(), find_outliers)) == {}


def test_hook_that_a_library_registers_again_is_no_state() -> None:
    """TRL enables gradient checkpointing after each generation, for which Transformers adds a hook and a function."""
    model = nn.Linear(2, 2)

    def enable() -> None:
        model.checkpoint = partial(torch.relu, inplace=False)
        model.handles = [model.register_forward_hook(FunctionType(nn.Identity.forward.__code__, vars(nn)))]

    enable()
    before = ModuleState(model, with_buffers=True)
    enable()
    assert not ModuleState(model, with_buffers=True).changed_since(before)
