"""Tests of what common training loops compute and log if a worker skips passes in a fixed pattern."""

from __future__ import annotations

import copy
import itertools
import math
import random
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import SGD, Adam, SparseAdam
from torch.optim.lr_scheduler import CosineAnnealingLR
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, IterableDataset

import loscar
from loscar._attach.splitting.splitter import Splitter
from loscar_core.errors import ConfigError
from tests.harness.processes.commands import Processes

pytestmark = [
    pytest.mark.slow,
    pytest.mark.ci,
    pytest.mark.timeout(150),
    pytest.mark.usefixtures("no_earlier_optimizers"),
    # torch.compile causes these warnings by itself.
    pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor", "ignore:`torch.jit.script_method` is"),
]

STEPS = 18
VOCABULARY = 16


@pytest.fixture
def split_run(processes: Processes, monkeypatch: pytest.MonkeyPatch) -> Any:
    """The context of a run in which this worker computes every third pass."""
    weights = itertools.cycle([1.0, 0.0, 0.0])
    monkeypatch.setattr(Splitter, "begin_pass", lambda *_: next(weights))
    # The outer step would change the weights of a single worker whenever a round ends during the test.
    exact = "--outer-step", "off", "--wire-dtype", "float32"
    return loscar.attach(processes.server("--min-workers", "1", "--steps", str(STEPS), *exact).address)


@pytest.fixture
def finished_run(processes: Processes) -> Iterator[Callable[[], None]]:
    """A function that ends the ordinary run which the test has joined."""
    with loscar.attach(processes.server("--min-workers", "1").address) as run:
        yield lambda: run.session and run.session.finish()


class Copier(nn.Module):
    """A model that predicts its input tokens without error, and counts its calls."""

    def __init__(self, *, sparse: bool = False) -> None:
        super().__init__()
        self.table = nn.Embedding.from_pretrained(4 * torch.eye(VOCABULARY), freeze=False, sparse=sparse)
        self.calls = [0]
        self.table.register_forward_hook(self._count)

    @torch._compile._disable_dynamo
    def _count(self, *_: Any) -> None:
        self.calls[0] += 1

    def forward(self, tokens: Tensor) -> Any:
        return self.table(tokens)


COPIER_LOSS = math.log(1 + (VOCABULARY - 1) * math.exp(-4))


def cross_entropy(logits: Tensor, tokens: Tensor) -> Tensor:
    return functional.cross_entropy(logits.view(-1, logits.size(-1)), tokens.view(-1))


def masked_mean(logits: Tensor, tokens: Tensor) -> Tensor:
    mask = tokens >= tokens[0, 0]
    return (functional.cross_entropy(logits.transpose(1, 2), tokens, reduction="none") * mask).sum() / mask.sum()


def reshaped_labels(logits: Tensor, tokens: Tensor) -> Tensor:
    batch_size, length, _ = logits.shape
    return functional.cross_entropy(logits.view(batch_size * length, -1), tokens.view(batch_size * length))


def compiled_loss(logits: Tensor, tokens: Tensor) -> Tensor:
    return torch.compile(cross_entropy, backend="eager")(logits, tokens)


@pytest.mark.parametrize("is_announced", [True, False])
def test_only_the_pass_before_a_skipped_one_is_recorded(
    is_announced: bool, split_run: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A skip comes unannounced if the server withdraws an assignment. That pass must then compute its output."""

    def begin_pass(splitter: Splitter, batch: Any) -> float:
        splitter.owns_next_step = batch.step < 9 + (not is_announced)
        return float(batch.step < 10)

    monkeypatch.setattr(Splitter, "begin_pass", begin_pass)
    model = Copier()
    optimizer = SGD(model.parameters(), 1e-6)
    is_plain = []
    with split_run:
        for _ in range(STEPS):
            tokens = torch.randint(VOCABULARY, (4, 5))
            logits = model(tokens)
            is_plain.append(type(logits) is Tensor)
            num_calls = model.calls[0]  # The end of the loop computes the output that the script still holds.
            loss = cross_entropy(logits, tokens)
            loss.backward()
            optimizer.step()
            assert loss.item() == pytest.approx(COPIER_LOSS, abs=0.01)
    assert all(is_plain[3:9])
    assert num_calls == 10 + (not is_announced)


@pytest.mark.parametrize("loss_function", [cross_entropy, masked_mean, reshaped_labels, compiled_loss])
def test_logged_loss_is_right_with_variable_lengths(loss_function: Callable[..., Tensor], split_run: Any) -> None:
    model = Copier(sparse=True)
    optimizer = SparseAdam(model.parameters(), 1e-6)
    average: Any = COPIER_LOSS
    with split_run:
        for step in range(STEPS):
            tokens = torch.randint(VOCABULARY, (4, 5 + step))
            loss = loss_function(model(tokens), tokens)
            average = 0.9 * average + 0.1 * loss
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            assert f"{loss:.2f}" == f"{average:.2f}" == f"{COPIER_LOSS:.2f}"
    if loss_function is not compiled_loss:  # Whether the compiler reads the length depends on its version.
        assert (model.calls[0] > 2 + STEPS // 3) is (loss_function is reshaped_labels)


@pytest.mark.parametrize("interval", [1, 4])
@pytest.mark.parametrize("export", [lambda x: x, lambda x: x.numpy()], ids=["torch", "numpy"])
def test_metrics_compare_outputs_with_their_own_labels(
    interval: int, export: Callable[[Tensor], Any], split_run: Any
) -> None:
    model = Copier()
    optimizer = SGD(model.parameters(), 1e-6)
    with split_run:
        for step in range(STEPS):
            tokens = torch.randint(VOCABULARY, (4, 8))
            with torch.autocast("cpu"):
                logits = model(tokens)
                loss = cross_entropy(logits, tokens)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad(set_to_none=False)
            if step % interval == 0:
                assert cross_entropy(model(tokens), tokens).item() < 2 * COPIER_LOSS  # A call only for logging.
                assert (export(logits.argmax(-1)) == export(tokens)).all()


def test_mean_loss_that_the_script_multiplies_by_its_tokens_gets_the_new_count(split_run: Any) -> None:
    model = Copier()
    optimizer = SGD(model.parameters(), 1e-6)
    with split_run:
        for step in range(STEPS):
            total: Any = 0
            counts = []
            for length in (3 + step, 40):
                tokens = torch.randint(VOCABULARY, (4, length))
                counts.append(tokens.ge(0).sum())
                token_sum = functional.cross_entropy(model(tokens).transpose(1, 2), tokens, reduction="sum")
                loss = token_sum / counts[-1] * counts[-1]
                total += loss
                loss.backward()
            optimizer.step()
            assert (total / sum(counts)).item() == pytest.approx(COPIER_LOSS, rel=0.01)


@pytest.mark.parametrize("uses_numpy", [False, True])
def test_forward_passes_that_cannot_be_skipped_cause_a_warning(
    uses_numpy: bool, split_run: Any, caplog: pytest.LogCaptureFixture
) -> None:
    model = Copier()
    optimizer = SGD(model.parameters(), 1e-6)
    with split_run:
        for _ in range(STEPS):
            for tokens in torch.randint(VOCABULARY, (3, 4, 8)):
                cross_entropy(logits := model(tokens), tokens).backward()
                if uses_numpy:
                    logits.argmax(-1).numpy()
            optimizer.step()
    assert caplog.text.count("every machine repeats the others' forward passes") == uses_numpy


# --- Side effects -------------------------------------------------------------------------------------------


def keep_in_list(kept: list[Any], logits: Tensor) -> None:
    kept.append(logits.detach())


def keep_by_concatenation(kept: list[Any], logits: Tensor) -> None:
    kept[:] = [torch.cat([*kept, logits.detach()])]


def keep_by_assignment(kept: list[Any], logits: Tensor) -> None:
    kept.append(torch.empty(4, 8, VOCABULARY))
    kept[-1][:] = logits.detach()


def keep_by_copy(kept: list[Any], logits: Tensor) -> None:
    kept.append(torch.zeros(4, 8, VOCABULARY))
    kept[-1].data.lerp_(logits.detach() * 2, 0.5)


def keep_in_out_argument(kept: list[Any], logits: Tensor) -> None:
    kept.append(torch.empty(4, 8, VOCABULARY))
    torch.mul(logits.detach(), 2, out=kept[-1])


def keep_deep_copy(kept: list[Any], logits: Tensor) -> None:
    kept.append(copy.deepcopy(logits.detach()))


@pytest.mark.parametrize("before_loss", [False, True])
@pytest.mark.parametrize(
    "keep",
    [keep_in_list, keep_by_concatenation, keep_by_assignment, keep_by_copy, keep_in_out_argument, keep_deep_copy],
)
def test_outputs_that_the_script_keeps_belong_to_their_own_batches(
    keep: Callable[[list[Any], Tensor], None], before_loss: bool, split_run: Any
) -> None:
    """A memory queue holds embeddings beside their labels, as in `CrossBatchMemory` (pytorch-metric-learning 2.9)."""
    model = Copier()
    optimizer = SGD(model.parameters(), 1e-6)
    batches, kept = torch.randint(VOCABULARY, (STEPS + 1, 4, 8)), []
    with split_run:
        for tokens in batches:
            logits = model(tokens)
            if before_loss:
                keep(kept, logits)
            cross_entropy(logits, tokens).backward()
            optimizer.step()
            if not before_loss:
                keep(kept, logits)
    assert torch.equal(torch.cat(kept).argmax(-1), batches.flatten(0, 1))


def test_last_output_can_be_read_after_the_loop(split_run: Any) -> None:
    model = Copier()
    optimizer = SGD(model.parameters(), 1e-6)
    with split_run:
        for _ in range(STEPS):
            for tokens in torch.randint(VOCABULARY, (3, 4, 8)):
                cross_entropy(logits := model(tokens), tokens).backward()
            optimizer.step()
        assert model.calls[0] == 3 + STEPS  # The first step, the own passes, and the first recording.
        assert logits.argmax(-1).tolist() == tokens.tolist()


class Summing(nn.Linear):
    """Adds its inputs to a state, in one of several ways."""

    def __init__(self, kind: str) -> None:
        super().__init__(1, 1)
        self.kind = kind
        self.attribute = torch.zeros(1)
        self.history: list[Tensor] = []
        self.count = 0
        self.helper = SimpleNamespace(total=0)
        self.register_buffer("buffer", torch.zeros(1))

    def forward(self, inputs: Tensor) -> Any:
        if self.kind == "attribute":
            total = self.attribute = self.attribute + inputs
        elif self.kind == "list":
            self.history.append(inputs)
            total = sum(self.history)
        elif self.kind == "counter":
            self.count += 1
            total = self.count * inputs
        elif self.kind == "nested counter":
            self.helper.total += 1
            total = self.helper.total * inputs
        else:
            total = self.buffer.add_(inputs).clone()
        return super().forward(inputs), total


@pytest.mark.parametrize("kind", ["attribute", "list", "counter", "nested counter", "buffer"])
def test_forward_pass_that_changes_the_model_is_computed_for_every_batch(kind: str, split_run: Any) -> None:
    model = Summing(kind)
    optimizer = SGD(model.parameters(), 1e-6)
    with split_run:
        for step in range(STEPS):
            output, total = model(torch.ones(1))
            output.sum().backward()
            assert kind == "buffer" or total.item() == step + 1  # The run's averages of a buffer arrive late.
            optimizer.step()
        assert split_run.loop._replay.num_computed_calls == STEPS - 1


def test_counter_that_rests_in_some_passes_advances_in_all_others(split_run: Any) -> None:
    model = Annealed("resting counter")
    optimizer = SGD(model.parameters(), 1e-6)
    increments = [int(step % 4 < 2) for step in range(STEPS)]
    with split_run:
        for increment in increments:
            model(torch.full([2], float(increment)))["loss"].backward()
            optimizer.step()
    assert model.helper.count == sum(increments)


def test_hidden_state_that_the_script_carries_is_that_of_the_previous_batch(split_run: Any) -> None:
    model = nn.Linear(1, 1)
    nn.init.ones_(model.weight), nn.init.ones_(model.bias)
    inputs = []
    model.register_forward_pre_hook(lambda _, args: inputs.append(round(args[0].item())))
    optimizer, hidden = SGD(model.parameters(), 1e-9), torch.zeros(1)
    with split_run:
        for _ in range(STEPS):
            hidden = model(hidden.detach())
            hidden.sum().backward()
            optimizer.step()
    assert inputs[: STEPS - 1] == list(range(STEPS - 1))


def test_features_from_a_forward_hook_belong_to_the_current_batch(split_run: Any) -> None:
    model, features = Copier(), {}
    model.table.register_forward_hook(lambda _, __, output: features.update(table=output))
    optimizer = SGD(model.parameters(), 1e-6)
    with split_run:
        for tokens in torch.randint(VOCABULARY, (STEPS, 4, 8)):
            cross_entropy(model(tokens), tokens).backward()
            assert torch.equal(features["table"].argmax(-1), tokens)
            optimizer.step()


def test_exception_in_a_skipped_pass_names_the_cause_and_the_remedy(split_run: Any) -> None:
    model, sizes = nn.Linear(2, 2), []
    model.weight.register_hook(lambda gradient: sizes.append(len(gradient)))
    optimizer = SGD(model.parameters(), 0.1)
    with pytest.raises(IndexError) as failure, split_run:  # noqa: PT012
        for _ in range(STEPS):
            model(torch.ones(3, 2)).sum().backward()
            sizes.pop()
            optimizer.step()
    [note] = failure.value.__notes__
    assert "in a skipped micro-batch" in note
    assert "loscar.should_compute()" in note


@pytest.mark.parametrize("cause", ["memory", "raise", "evaluation", "end of epoch"])
def test_unrelated_exception_is_not_blamed_on_a_skipped_pass(cause: str, split_run: Any) -> None:
    model = nn.Linear(2, 2)
    optimizer = SGD(model.parameters(), 0.1)
    loader = torch.utils.data.DataLoader(torch.ones(1 if cause == "end of epoch" else STEPS, 2))
    with pytest.raises((RuntimeError, KeyError)) as failure, split_run:  # noqa: PT012
        for _ in range(STEPS):
            for inputs in loader:
                model(inputs).sum().backward()
                optimizer.step()
                if not split_run.loop.is_skipping:
                    continue
                if cause == "memory":
                    torch.empty(1 << 60)
                if cause == "raise":
                    raise RuntimeError("the script has a bug")
                model.train(cause != "evaluation")
                optimizer.defaults.pop("misspelled")
    assert not hasattr(failure.value, "__notes__")


def test_model_and_optimizer_leave_the_generator_of_the_script_alone(split_run: Any) -> None:
    """The Muon of heavyball 3.2.1 draws from PyTorch's global generator in each step (heavyball/utils.py)."""

    class RoundingSgd(SGD):
        def step(self, closure: Any = None) -> Any:
            drawn.append(torch.rand(1).item())

    model, drawn = nn.Linear(2, 2), []
    model.register_forward_hook(lambda *_: drawn.append(torch.rand(1).item()))
    optimizer = RoundingSgd(model.parameters(), 0.1)
    with split_run:
        for step in range(STEPS):
            before = torch.get_rng_state()
            model(torch.ones(2)).sum().backward()
            optimizer.step()
            assert step == 0 or torch.equal(before, torch.get_rng_state())
    assert len(set(drawn)) == len(drawn)


# --- Passes that are skipped although the model is unusual --------------------------------------------------


def test_operand_that_grows_gives_a_result_of_the_new_shape(split_run: Any) -> None:
    model = Copier()
    optimizer = SGD(model.parameters(), 1e-6)
    with split_run:
        for step in range(STEPS):
            similarity = model(torch.randint(VOCABULARY, (4,))) @ torch.ones(VOCABULARY, 3 + step)
            assert similarity.shape == (4, 3 + step)
            similarity.logsumexp(1).mean().backward()
            optimizer.step()


def test_input_whose_size_does_not_affect_the_output_needs_no_forward_pass(split_run: Any) -> None:
    """A detector receives a different number of boxes with every batch, as in ultralytics 8.4."""

    class Detector(Copier):
        def forward(self, tokens: Tensor, boxes: Tensor) -> Any:  # type: ignore[override]
            return self.table(tokens) * boxes.mean()

    model = Detector()
    optimizer = SGD(model.parameters(), 1e-6)
    with split_run:
        for step in range(STEPS):
            model(torch.randint(VOCABULARY, (4,)), torch.ones(1 + step)).sum().backward()
            optimizer.step()
    assert model.calls[0] == 2 + STEPS // 3


def test_list_of_chunks_has_its_true_length_for_a_rare_long_batch(split_run: Any) -> None:
    """With `lm_head_chunk_size`, litgpt 0.5.13 returns a list with the logits of each chunk of tokens (model.py)."""

    class Chunking(Copier):
        def forward(self, tokens: Tensor) -> Any:
            return list(self.table(tokens).split(4, 1))

    model = Chunking()
    optimizer = SGD(model.parameters(), 1e-6)
    with split_run:
        for step in range(STEPS):
            tokens = torch.randint(VOCABULARY, (4, 9 if step == 14 else 7 + step % 2))
            chunks = model(tokens)
            assert len(chunks) == 2 + (step == 14)
            cross_entropy(torch.cat(chunks, 1), tokens).backward()
            optimizer.step()
    assert model.calls[0] < STEPS - 4


def test_model_that_differentiates_in_its_forward_pass_can_be_computed_for_its_outputs(split_run: Any) -> None:
    """A force field returns the gradient of its energy, as in MACE 0.3."""

    class ForceField(nn.Linear):
        def forward(self, positions: Tensor) -> Tensor:
            energy = super().forward(positions.requires_grad_()).square().sum()
            return torch.autograd.grad(energy, positions, create_graph=True)[0]

    model = ForceField(3, 1)
    optimizer = SGD(model.parameters(), 1e-3)
    with split_run:
        for step in range(STEPS):
            forces = model(torch.randn(2 + step, 3))
            assert forces.shape == (2 + step, 3)
            forces.square().mean().backward()
            optimizer.step()


# --- Optimizer steps ----------------------------------------------------------------------------------------


def test_optimizer_sees_no_zero_gradient_and_leaves_frozen_parameters_alone(split_run: Any) -> None:
    """APOLLO (pytorch-optimizer 4.1) limits an update to 1.01 times the previous one, so one zero gradient stops it."""
    updates = []

    class Recording(Adam):
        def step(self, closure: Any = None) -> Any:
            updates.append([None if p.grad is None else bool(p.grad.any()) for p in model.parameters()])
            return super().step(closure)

    model = nn.Sequential(nn.Linear(2, 2, bias=False), nn.Linear(2, 2, bias=False))
    optimizer = Recording(model.parameters(), weight_decay=0.1)
    with split_run:
        for step in range(STEPS):
            model[0].requires_grad_(step < 9)
            for inputs in torch.randn(2, 3, 2):
                model(inputs).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    assert updates == 7 * [[True, True]] + 6 * [[None, True]]


@pytest.mark.parametrize("is_alone", [False, True])
def test_noise_on_outputs_leaves_the_random_numbers_of_the_script_alone(
    is_alone: bool, split_run: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    if is_alone:  # A machine that joins later skips these passes, and must shuffle in the same way.
        monkeypatch.setattr(Splitter, "begin_pass", lambda self, _: setattr(self, "owns_next_step", True) or 1.0)
    model = nn.Linear(2, 2)
    optimizer = SGD(model.parameters(), 0.1)
    with split_run:
        for step in range(STEPS):
            state = torch.get_rng_state()
            mean = model(torch.ones(3, 2))
            (mean + torch.randn_like(mean)).square().mean().backward()
            optimizer.step()
            assert step < 2 or torch.equal(state, torch.get_rng_state())  # Every machine computes two passes.


@pytest.mark.parametrize("asks", [False, True])
def test_random_model_leaves_all_generators_of_the_script_alone_from_its_first_pass(asks: bool, split_run: Any) -> None:
    draws: set[float] = set()

    class RandomModel(nn.Linear):
        def forward(self, inputs: Tensor) -> Tensor:
            new_draws = {random.random(), np.random.randn(), torch.rand(()).item()}
            assert draws.isdisjoint(new_draws)
            draws.update(new_draws)
            return super().forward(inputs)

    def read_states() -> object:
        return random.getstate(), str(np.random.get_state()), torch.get_rng_state().tolist()

    model = RandomModel(2, 2)
    optimizer = SGD(model.parameters(), 0.1)
    with split_run:
        states = read_states()
        for _ in range(STEPS):
            if not asks or loscar.should_compute(torch.ones(2)):
                inputs = torch.randn(2) if asks else torch.ones(2)
                (model(inputs) + model(inputs)).sum().backward()
            optimizer.step()
            assert read_states() == states


@pytest.mark.parametrize(
    "overwrite", [lambda x: x[1, 1].add_(1), lambda x: x.numpy().fill(random.random())], ids=["one value", "numpy"]
)
@pytest.mark.parametrize("follows_remedy", [False, True])
def test_output_of_an_overwritten_large_input_is_true_or_refused(
    overwrite: Callable[[Tensor], object], follows_remedy: bool, split_run: Any
) -> None:
    """In PyTorch 2.13, the array from `Tensor.numpy` shares the tensor's memory, but not its version counter."""
    features = torch.randn(1024, 512)
    model = nn.Linear(512, 1)
    optimizer = SGD(model.parameters(), 0.0)
    refusal = pytest.raises(ConfigError, match=r"overwrites a tensor of shape \(1024, 512\)")
    with nullcontext() if follows_remedy else refusal, split_run:
        for _ in range(STEPS):
            expected = functional.linear(features, model.weight, model.bias)
            output = model(features.clone() if follows_remedy else features)
            output.mean().backward()
            overwrite(features)
            assert np.allclose(output.detach().numpy(), expected.detach().numpy(), atol=1e-5)
            optimizer.step()


@pytest.mark.parametrize("variant", ["reentrant", "checkpoint", "module", "optimizer", "muon", "accelerate"])
def test_weights_equal_those_of_a_loop_over_the_computed_batches(variant: str, split_run: Any) -> None:
    if variant == "muon" and not hasattr(torch.optim, "Muon"):
        pytest.skip("this version of PyTorch has no Muon")

    if variant == "muon" and not hasattr(torch.optim, "Muon"):
        pytest.skip("this PyTorch has no Muon")

    def train(*, is_reference: bool) -> Any:
        torch.manual_seed(0)
        model: Any = nn.Sequential(nn.Linear(4, 4, bias=False), nn.Tanh(), nn.Linear(4, 4, bias=False))
        if variant == "reentrant":
            model[2].forward = partial(checkpoint, model[2].forward, use_reentrant=True)
        optimizer: Any = (torch.optim.Muon if variant == "muon" else Adam)(model.parameters(), 0.01)
        step, backward = optimizer.step, lambda loss: loss.backward()
        if variant == "module" and not is_reference:
            model.compile(backend="eager")
        if variant == "optimizer" and not is_reference:
            step = torch.compile(lambda: optimizer.step(), backend="eager")
        if variant == "accelerate" and not is_reference:
            accelerator = pytest.importorskip("accelerate").Accelerator(cpu=True)
            accelerator.scaler = torch.amp.GradScaler("cpu")
            model, optimizer = accelerator.prepare(model, optimizer)
            step, backward = optimizer.step, accelerator.backward
        for index, inputs in enumerate(torch.randn(3 * STEPS, 8, 4)):
            outputs = checkpoint(model, inputs, use_reentrant=False) if variant == "checkpoint" else model(inputs)
            is_computed = index < 3 or index % 3 == 0
            backward(outputs.square().mean() * (is_computed or not is_reference))
            if index % 3 == 2:
                step()
                optimizer.zero_grad()
        return {name: value.clone() for name, value in model.state_dict().items()}

    with split_run:
        weights = train(is_reference=False)
    torch.testing.assert_close(weights, train(is_reference=True), rtol=0, atol=1e-4)


def test_checkpointed_model_gets_the_gradient_of_its_own_dropout_mask(split_run: Any) -> None:
    model = nn.Sequential(nn.Linear(1, 64), nn.Dropout(0.5))
    optimizer = SGD(model.parameters(), 1e-3)
    with split_run:
        for step in range(STEPS):
            outputs = checkpoint(model, torch.ones(1), use_reentrant=False)
            outputs.sum().backward()
            assert step % 3 != 1 or torch.equal(outputs != 0, model[0].bias.grad != 0)
            optimizer.step()
            optimizer.zero_grad()


def test_compiled_training_step_keeps_the_final_model(finished_run: Callable[[], None]) -> None:
    model = nn.Linear(2, 2)
    optimizer = Adam(model.parameters(), 0.1)

    @torch.compile(backend="eager")
    def train_step(inputs: Tensor) -> None:
        model(inputs).square().mean().backward()
        optimizer.step()

    train_step(torch.randn(3, 2))
    finished_run()
    final = model.weight.clone()
    for _ in range(STEPS):
        train_step(torch.randn(3, 2))
    assert torch.equal(model.weight, final)


def test_metric_in_numpy_gets_true_outputs_after_the_run(finished_run: Callable[[], None]) -> None:
    model = Copier()
    optimizer = SGD(model.parameters(), 1e-6)
    for step in range(2 * STEPS):
        if step == 2:
            finished_run()
        tokens = torch.randint(VOCABULARY, (4, min(5 + step, 15)))
        logits = model(tokens)
        assert logits.argmax(-1).numpy().tolist() == tokens.tolist()
        cross_entropy(logits, tokens).backward()
        optimizer.step()


def test_gan_reaches_its_end_and_keeps_the_final_model(finished_run: Callable[[], None]) -> None:
    """The generator's graph, which holds the batch statistics, outlives the critic's step."""
    both = nn.ModuleList([nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2)), nn.Linear(2, 1)])
    generator, critic = both
    optimizers = [Adam(module.parameters()) for module in both]
    for step in range(STEPS):
        if step == 2:
            finished_run()
            final = {name: value.clone() for name, value in both.state_dict().items()}
        critic.zero_grad()
        functional.softplus(-critic(torch.randn(4, 2))).mean().backward()
        fake = generator(torch.randn(4, 2))
        functional.softplus(critic(fake.detach())).mean().backward()
        optimizers[1].step()
        generator.zero_grad()
        functional.softplus(-critic(fake)).mean().backward()
        optimizers[0].step()
    assert fake.std() > 0  # An operation that no earlier pass has recorded.
    torch.testing.assert_close(both.state_dict(), final, rtol=0, atol=0)


def test_episodes_end_after_the_run(finished_run: Callable[[], None]) -> None:
    torch.manual_seed(0)
    policy = nn.Linear(1, 2)
    optimizer = SGD(policy.parameters(), 1e-3)
    for episode in range(STEPS):
        if episode == 2:
            finished_run()
        log_probabilities, counts = [], [0, 0]
        while min(counts) <= episode:  # The episode never ends if the policy repeats one action.
            distribution = torch.distributions.Categorical(logits=policy(torch.zeros(1, 1)))
            action = distribution.sample()
            counts[int(action.item())] += 1
            log_probabilities.append(distribution.log_prob(action))
            assert sum(counts) < 1000
        torch.cat(log_probabilities).sum().backward()
        optimizer.step()


# --- Loops that ask -----------------------------------------------------------------------------------------


@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize("place", ["computed steps", "all steps", "epochs"])
def test_scheduler_is_refused_only_if_it_falls_behind(place: str, split_run: Any) -> None:
    model = nn.Linear(2, 2)
    optimizer = SGD(model.parameters(), 0.01)
    scheduler = CosineAnnealingLR(optimizer, 100)
    refusal = pytest.raises(ConfigError, match="its CosineAnnealingLR falls behind")
    with refusal if place == "computed steps" else nullcontext(), split_run:
        for step, inputs in enumerate(torch.ones(STEPS, 2)):
            if is_own := loscar.should_compute(inputs):
                model(inputs).sum().backward()
                optimizer.step()
            if {"computed steps": is_own, "all steps": True, "epochs": step % 6 == 5}[place]:
                scheduler.step()


def test_gan_that_joins_late_keeps_the_random_numbers_of_the_script_and_may_count_its_batches(
    split_run: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Splitter, "record_first_step", lambda *_: False)
    both = nn.ModuleList([nn.Linear(2, 2), nn.Linear(2, 1)])
    generator, critic = both
    optimizers, count, states = [SGD(module.parameters(), 0.01) for module in both], 0, set()
    with split_run:
        for real in torch.ones(STEPS, 4, 2):
            states.add(bytes(torch.get_rng_state().numpy()))
            if not loscar.should_compute():
                continue
            critic(real).mean().backward()
            optimizers[1].step()
            (loss := critic(generator(torch.randn(4, 2))).mean()).backward()
            optimizers[0].step()
            count += 1
            if count > 0:
                assert math.isfinite(loss.item() / max(count, 1))
    assert (count, len(states)) == (1 + STEPS // 3, 2)  # Only the first step draws from the script's generator.


# --- Trainers -----------------------------------------------------------------------------------------------


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("state", ["hidden", "outputs"])
def test_training_step_whose_loss_depends_on_the_previous_one_is_refused(state: str, split_run: Any) -> None:
    lightning = pytest.importorskip("lightning")

    class Module(lightning.LightningModule):  # type: ignore[name-defined]
        def __init__(self) -> None:
            super().__init__()
            self.linear, self.hidden, self.outputs = nn.Linear(2, 2), torch.zeros(2), []

        def training_step(self, batch: Tensor) -> Tensor:
            output = self.linear(batch + self.hidden)
            if state == "hidden":
                self.hidden = output.detach()
            self.outputs.append(output.detach())
            return output.mean()

        def on_train_epoch_end(self) -> None:
            torch.stack(self.outputs)
            self.outputs.clear()

        def configure_optimizers(self) -> Any:
            return SGD(self.parameters(), 0.01)

    outcome = nullcontext() if state == "outputs" else pytest.raises(ConfigError, match=f"`{state}`")
    with outcome, split_run:
        lightning.Trainer(max_epochs=STEPS // 2, barebones=True).fit(Module(), DataLoader(torch.ones(2, 2)))


class Stream(IterableDataset[Any]):
    """Samples that no trainer shuffles."""

    def __init__(self, samples: list[Any]) -> None:
        self.samples = samples

    def __iter__(self) -> Any:
        return iter(self.samples)


class Annealed(nn.Linear):
    """Scales its loss by the number of its calls, and records that factor for each backward pass."""

    def __init__(self, kind: str) -> None:
        super().__init__(2, 1)
        self.kind = kind
        self.helper = SimpleNamespace(count=0)
        self.register_buffer("table", torch.zeros(2), persistent=False)
        self.factors: list[float] = []

    def forward(self, x: Tensor) -> Any:
        if self.kind == "nested counter":
            self.helper.count += 1
        elif self.kind == "resting counter":
            self.helper.count += int(x.max())
        else:
            self.table.data += 1
        output, factor = super().forward(x), self.helper.count + self.table[0].item()
        output.register_hook(lambda _: self.factors.append(factor))
        return {"loss": factor * output.mean()}


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("library", ["transformers", "lightning"])
@pytest.mark.parametrize("kind", ["nested counter", "resting counter", "buffer that is not averaged"])
def test_trainer_computes_all_forward_passes_of_a_model_with_a_state(
    library: str, kind: str, split_run: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    package, model = pytest.importorskip(library), Annealed(kind)
    increments = [int(kind != "resting counter" or step % 4 < 2) for step in range(STEPS)]
    samples = Stream([{"x": torch.full([2], float(increment))} for increment in increments])
    weights = itertools.cycle([0.0, 0.0, 1.0])
    monkeypatch.setattr(Splitter, "begin_pass", lambda *_: next(weights))
    monkeypatch.chdir(tmp_path)
    with split_run:
        if library == "transformers":
            options = {"per_device_train_batch_size": 1, "save_strategy": "no", "report_to": "none", "use_cpu": True}
            package.Trainer(model, package.TrainingArguments(max_steps=STEPS, **options), train_dataset=samples).train()
        else:
            module = package.LightningModule()
            module.model = model
            module.training_step = lambda batch: model(**batch)
            module.configure_optimizers = lambda: SGD(model.parameters(), 0.01)
            package.Trainer(max_epochs=1, barebones=True).fit(module, DataLoader(samples))
    assert model.factors == list(itertools.accumulate(increments))[2::3]
