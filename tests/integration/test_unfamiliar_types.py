"""Tests that a loop with unfamiliar batches, outputs or calls sees what it sees alone, and trains only its own batches.

The worker computes every third step. Each case is compared with a loop without LOSCAR that takes only those steps.
"""

from __future__ import annotations

import logging
import weakref
from collections import UserDict, namedtuple
from collections.abc import Callable
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, default_collate

import loscar
from loscar._attach.splitting.splitter import Splitter
from loscar_core.split_work.micro_batches import MicroBatchCursor
from tests.harness.processes.commands import Processes

pytestmark = [
    pytest.mark.slow,
    pytest.mark.ci,
    pytest.mark.timeout(150),
    pytest.mark.usefixtures("no_earlier_optimizers"),
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:The .grad attribute of a Tensor"),
]

STEPS, BATCH_SIZE = 36, 4
RARE_SAMPLE = 25 * BATCH_SIZE  # In a skipped batch.
NO_MODULE_CALL = "does not reach the trained weights by calling their module"

Pair = namedtuple("Pair", "x y")


class Net(nn.Module):
    """A linear classifier whose forward pass is `function(linear, *args)`."""

    def __init__(self, function: Callable[..., Any] = lambda linear, x: linear(x)) -> None:
        super().__init__()
        self.linear = nn.Linear(2, 3)
        self.function = function

    def forward(self, *args: Any) -> Any:
        return self.function(self.linear, *args)


def fit(logits: Tensor, labels: Tensor, *observed: object) -> object:
    cross_entropy(logits, labels).backward()
    return observed


@dataclass
class Case:
    """A script. `train` runs one pass and returns what it has observed. `reason` is a part of the expected message."""

    train: Callable[[Any, Any], object]
    make_model: Callable[[], nn.Module] = Net
    collate: Callable[[Any], Any] = default_collate
    reason: str = ""

    def run(self, *, interval: int) -> tuple[list[object], list[Tensor]]:
        torch.manual_seed(0)
        samples: Any = [(torch.tensor([i / 100, float(i != RARE_SAMPLE)]), torch.tensor(i % 3)) for i in range(144)]
        model, observed = self.make_model(), []
        optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], 0.1)
        for step, batch in enumerate(DataLoader(samples, BATCH_SIZE, collate_fn=self.collate)):
            observed.append(self.train(model, batch))
            if step % interval == 0:
                optimizer.step()
            optimizer.zero_grad()
        return observed, [p.detach().clone() for p in model.parameters()]


@pytest.fixture
def check(processes: Processes, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Any:
    """A function that runs a case with and without LOSCAR, and compares the observations, weights and messages."""
    monkeypatch.setattr(MicroBatchCursor, "is_own", lambda _, step, *__: step % 3 == 0)
    monkeypatch.setattr(Splitter, "begin_pass", lambda _, batch: float(batch.step % 3 == 0))
    caplog.set_level(logging.DEBUG, "loscar")
    server = processes.server("--min-workers", "1", "--split-work", "--outer-step", "off", "--wire-dtype", "float32")

    def check(case: Case) -> None:
        with loscar.attach(server.address):
            observed, weights = case.run(interval=1)
        expected, expected_weights = case.run(interval=3)
        assert observed == expected
        torch.testing.assert_close(weights, expected_weights, rtol=0, atol=1e-5)
        messages = [message for message in caplog.messages if message.startswith("every machine")]
        assert len(messages) == bool(case.reason), messages
        assert all(case.reason in message and "To avoid that" in message for message in messages), messages

    return check


def as_fields(samples: Any) -> dict[str, Tensor]:
    return Pair(*default_collate(samples))._asdict()


class CountedBatch(dict[str, Tensor]):
    def __init__(self, samples: Any) -> None:
        super().__init__(as_fields(samples))
        self.total = self["x"].sum().item()


def store_logits(linear: nn.Module, batch: Any) -> Any:
    batch["logits"] = linear(batch["x"])
    return batch["logits"]


def read_stored_logits(model: Any, batch: Any) -> object:
    model(batch)
    return fit(batch["logits"], batch["y"])


def with_count(model: Any, batch: Any) -> object:
    logits, count = model(batch[0])
    return fit(logits, batch[1], int(count))


def count_rows(model: Any, batch: Any) -> object:
    (logits := model(batch[0])).square().mean().backward()
    return len(logits)


def count_selected_rows(model: Any, batch: Any) -> object:
    return count_rows(lambda x: model(x)[x[:, 1] != 0], batch)


def count_through_conversion(model: Any, batch: Any) -> object:
    logits = model(batch[0])
    return fit(logits, batch[1], batch[1].type_as(logits).sum().item())


def read_one_prediction(model: Any, batch: Any) -> object:
    logits = model(batch[0])
    return fit(logits, batch[1], round(logits[0, 0].item(), 3))


def gradient_penalty(model: Any, batch: Any) -> object:
    logits = model(inputs := batch[0].requires_grad_())
    [gradient] = torch.autograd.grad(logits.square().sum(), inputs, create_graph=True)
    return fit(logits * gradient.norm(), batch[1])


def two_losses(model: Any, batch: Any) -> object:
    logits = model(batch[0])
    logits.square().mean().backward(retain_graph=True)
    return fit(logits, batch[1])


def scale_gradient_in_hook(model: Any, batch: Any) -> None:
    loss, logits = model(*batch)
    logits.register_hook(lambda gradient: 3 * gradient)
    loss.backward()


def add_dimension_in_place(model: Any, batch: Any) -> object:
    logits = model(batch[0])
    return fit(logits, batch[1], logits.detach().unsqueeze_(0).shape)


def subtract_mean_output(model: Any, batch: Any) -> object:
    logits = model(batch[0])
    return fit(logits, batch[1], (batch[0] - logits.mean()).double().round(decimals=2).tolist())


def classify(model: Any, batch: Any) -> object:
    return fit(model(batch[0]), batch[1])


class ForgivingCollator:
    def __call__(self, samples: Any) -> Any:
        return self.collate(samples)

    def collate(self, samples: Any) -> Any:
        fields = as_fields(samples)
        try:
            return fields | {"weights": torch.tensor([1 / x[1].item() for x, _ in samples])}
        except:  # noqa: E722
            return fields


class Criterion(nn.Module):
    def forward(self, model: Any, batch: Any) -> Tensor:
        return cross_entropy(model(batch[0]), batch[1])


def make_adapters() -> nn.Module:
    """The LoRA of kohya's sd-scripts keeps its adapters in their own network, and patches the frozen layers."""
    base = Net().requires_grad_(False)
    adapters = nn.ModuleList([nn.Linear(2, 1), nn.Linear(1, 3)])
    base.function = lambda linear, x: linear(x) + adapters[1](adapters[0](x))
    vars(adapters)["base"] = base
    return adapters


def make_list_model() -> nn.Module:
    return Net(lambda linear, rows, labels: cross_entropy(linear(torch.stack(rows)), torch.stack(labels)))


CASES = {
    "named tuple": Case(lambda m, b: fit(m(b.x), b.y), collate=lambda samples: Pair(*default_collate(samples))),
    "own class": Case(
        lambda m, b: fit(m(b), b.y, b.x.tolist()),
        lambda: Net(lambda linear, batch: linear(batch.x)),
        lambda samples: SimpleNamespace(**as_fields(samples)),
        "the model receives the type `SimpleNamespace`",
    ),
    "own mapping": Case(
        lambda m, b: fit(m(b["x"]), b["y"]),
        collate=lambda s: UserDict(as_fields(s)),
        reason="yields the type `UserDict`",
    ),
    "dictionary with an attribute": Case(
        lambda m, b: fit(m(b["x"]), b["y"], b.total), collate=CountedBatch, reason="yields the type `CountedBatch`"
    ),
    "lists of samples": Case(
        lambda m, b: (m(*b).backward(), len(b[0])), make_list_model, lambda s: tuple(zip(*s, strict=True))
    ),
    "lists without a rare sample": Case(
        lambda m, b: (m(*b).backward(), len(b[0])),
        make_list_model,
        lambda samples: tuple(zip(*(sample for sample in samples if sample[0][1]), strict=True)),
        "may drop samples",
    ),
    "distribution as output": Case(
        lambda m, b: fit(m(b[0]).logits, b[1]),
        lambda: Net(lambda linear, x: torch.distributions.Categorical(logits=linear(x))),
        reason="the model returns the type `Categorical`",
    ),
    "number in the output": Case(
        with_count, lambda: Net(lambda linear, x: (linear(x), x[:, 1].sum().item())), reason="returns the type `float`"
    ),
    "count in the output": Case(
        with_count, lambda: Net(lambda linear, x: (linear(x), x[:, 1].long().sum())), reason="true outputs"
    ),
    "count as a float": Case(
        with_count, lambda: Net(lambda linear, x: (linear(x), x[:, 1].sum())), reason="true outputs"
    ),
    "hook on an output": Case(
        scale_gradient_in_hook,
        lambda: Net(lambda linear, x, y: (cross_entropy(logits := linear(x), y), logits)),
        reason="for `register_hook`",
    ),
    "shape changed in place": Case(add_dimension_in_place),
    "tensor from a metric": Case(subtract_mean_output, reason="for `tolist`"),
    "rare key": Case(
        lambda m, b: fit(m(b["x"]), b["y"], len(b)),
        collate=lambda s: as_fields(s) | ({} if all(x[1] for x, _ in s) else {"weight": torch.ones(1)}),
        reason="may drop samples or keys",
    ),
    "rare exception in a collator": Case(
        lambda m, b: fit(m(b["x"]), b["y"], len(b)), collate=ForgivingCollator(), reason="may drop samples or keys"
    ),
    "changed batch": Case(read_stored_logits, lambda: Net(store_logits), as_fields, "changes its arguments"),
    "rare output size": Case(count_rows, lambda: Net(lambda linear, x: linear(x[x[:, 1] > 0])), reason="for `len`"),
    "rare size of a selection": Case(count_selected_rows, reason="for `len`"),
    "labels in the dtype of the output": Case(count_through_conversion, reason="for `item`"),
    "single prediction": Case(read_one_prediction, reason="for `item`"),
    "gradient penalty": Case(gradient_penalty, reason="torch.autograd.grad"),
    "two losses": Case(two_losses),
    "forward method": Case(lambda m, b: classify(m.forward, b)),
    "criterion that calls the model": Case(lambda m, b: Criterion()(m, b).backward()),
    "bare weights": Case(lambda m, b: fit(b[0] @ m.linear.weight.T, b[1]), reason=NO_MODULE_CALL),
    "adapters": Case(lambda m, b: classify(m.base, b), make_adapters, reason=NO_MODULE_CALL),
}


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_script_sees_and_trains_the_same_as_alone(case: Case, check: Any) -> None:
    check(case)


@pytest.mark.skipif(torch.__version__ < "2.5", reason="this compiler still calls the modules of torch.nn")
def test_compiled_pass_is_computed_on_every_machine(check: Any) -> None:
    check(Case(torch.compile(classify, backend="eager"), reason=NO_MODULE_CALL))


def test_computed_forward_pass_frees_its_activations_at_the_skipped_backward_call(check: Any) -> None:
    def train(model: Any, batch: Any) -> object:
        activation = batch[0].double().float()
        loss, reference = cross_entropy(activation @ model.linear.weight.T, batch[1]), weakref.ref(activation)
        del activation
        was_saved = reference() is not None
        loss.backward()
        assert (was_saved, reference()) == (True, None)
        return None

    check(Case(train, reason=NO_MODULE_CALL))


def test_graph_batch_gives_outputs_for_its_own_nodes(check: Any) -> None:
    """A `Batch` of torch-geometric 2.8.1 keeps its tensors in attributes, and its size varies (data/batch.py)."""
    data = pytest.importorskip("torch_geometric.data")

    def collate(samples: Any) -> Any:
        return data.Batch.from_data_list([data.Data(x.repeat(1 + y, 1), y=y.repeat(1 + y)) for x, y in samples])

    def train(model: Any, batch: Any) -> object:
        logits = model(batch)
        return fit(logits, batch.y, logits.argmax(1).eq(batch.y).sum().item())

    check(Case(train, lambda: Net(lambda linear, batch: linear(batch.x)), collate, "receives the type `DataBatch`"))


def test_tensordict_batch_has_its_own_values(check: Any) -> None:
    """A `TensorDict` (tensordict 0.15.3, base.py) is a mapping that iterates over its rows instead of its keys.

    Its `__deepcopy__` ignores the memo, and a `TensorDictModule` writes its outputs into its input.
    """
    tensordict = pytest.importorskip("tensordict")
    check(
        Case(
            lambda m, b: fit(m(b)["logits"], b["y"], b["x"].tolist()),
            lambda: tensordict.nn.TensorDictModule(Net(), in_keys=["x"], out_keys=["logits"]),
            lambda samples: tensordict.TensorDict(as_fields(samples), batch_size=[BATCH_SIZE]),
            "receives the type `TensorDict`",
        )
    )


def test_lycoris_adapter_trains(check: Any) -> None:
    """lycoris-lora 4.1.3 never calls the modules with its parameters, but patches `forward` (modules/base.py)."""
    lycoris = pytest.importorskip("lycoris")

    def make_network() -> Any:
        base = Net().requires_grad_(False)
        network = lycoris.create_lycoris(base, 1.0, linear_dim=2, linear_alpha=2, algo="lora")
        network.apply_to()
        vars(network)["base"] = base
        return network

    check(Case(lambda m, b: classify(m.base, b), make_network, reason=NO_MODULE_CALL))


def test_language_model_is_replayed_and_its_cache_is_true(check: Any) -> None:
    """A causal model of Transformers 5 returns a `DynamicCache` in training too (models/gpt2/modeling_gpt2.py)."""
    transformers = pytest.importorskip("transformers")
    config = transformers.GPT2Config(vocab_size=3, n_embd=8, n_layer=1, n_head=2)

    def collate(samples: Any) -> Any:
        tokens = default_collate(samples)[1].repeat(2, 6 - int(default_collate(samples)[0][:, 1].sum()))
        return transformers.BatchEncoding({"input_ids": tokens, "labels": tokens})

    passes = iter(2 * list(range(STEPS)))

    def train(model: Any, batch: Any) -> object:
        output = model(**batch.to("cpu"))
        output.loss.backward()
        return next(passes) == RARE_SAMPLE // BATCH_SIZE and output.past_key_values.get_seq_length()

    check(Case(train, lambda: transformers.GPT2LMHeadModel(config).eval(), collate))


def test_worker_without_further_batches_reports_the_cost_and_its_sample_order(
    processes: Processes, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    batches: list[Any] = []
    monkeypatch.setattr(Splitter, "begin_pass", lambda _, batch: batches.append(batch) or float(batch.step < 5))
    with loscar.attach(processes.server("--min-workers", "1", "--split-work").address):
        CASES["own class"].run(interval=1)
    assert caplog.text.count("repeats the others' forward passes") == 1
    assert [batch.samples.indices[0] for batch in batches] == list(range(BATCH_SIZE, STEPS * BATCH_SIZE, BATCH_SIZE))
