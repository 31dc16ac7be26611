"""Tests of what common training loops compute and log if a worker skips passes in a fixed pattern."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest
import torch
from processes import Processes
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import SGD, Adam, SparseAdam
from torch.utils.checkpoint import checkpoint

import loscar
from loscar._attach.work_splitting import WorkSplitter
from loscar_core.errors import ConfigError

pytestmark = [
    pytest.mark.slow,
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
    monkeypatch.setattr(WorkSplitter, "begin_pass", lambda _: next(weights))
    monkeypatch.setattr(WorkSplitter, "finish_if_done", lambda _: None)
    # The outer step would change the weights of a single worker whenever a round ends during the test.
    return loscar.attach(processes.server("--min-workers", "1", "--steps", str(STEPS), "--outer-step", "off").address)


@pytest.fixture
def finished_run(processes: Processes) -> Iterator[Callable[[], None]]:
    """A function that ends the ordinary run which the test has joined."""
    with loscar.attach(processes.server("--min-workers", "1").address) as run:
        yield lambda: run.session and run.session.finish()


class Copier(nn.Module):
    """A model that predicts its input tokens without error, and counts its calls with and without gradients."""

    def __init__(self, *, sparse: bool = False) -> None:
        super().__init__()
        self.table = nn.Embedding.from_pretrained(4 * torch.eye(VOCABULARY), freeze=False, sparse=sparse)
        self.calls = {True: 0, False: 0}
        self.table.register_forward_hook(self._count)

    @torch._compile._disable_dynamo
    def _count(self, *_: Any) -> None:
        self.calls[torch.is_grad_enabled()] += 1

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
    assert model.calls[True] <= 2 + STEPS // 3
    assert bool(model.calls[False]) == (loss_function in (reshaped_labels, compiled_loss))  # They read the length.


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


class TokenSumCopier(Copier):
    """Returns its part of a step's mean loss, as the language models of Transformers do."""

    def forward(self, tokens: Tensor, *, labels: Tensor, num_items_in_batch: Tensor) -> Any:  # type: ignore[override]
        total = functional.cross_entropy(self.table(tokens).transpose(1, 2), labels, reduction="sum")
        return {"loss": total / num_items_in_batch}


def test_losses_that_are_weighted_by_tokens_add_up_to_the_mean_of_the_step(split_run: Any) -> None:
    model = TokenSumCopier()
    optimizer = SGD(model.parameters(), 1e-6)
    with split_run:
        for step in range(STEPS):
            batches = [torch.randint(VOCABULARY, (4, length)) for length in (3 + step, 40)]
            labels = [tokens.index_fill(1, torch.arange(2), -100) for tokens in batches]
            count = sum(batch.ne(-100).sum() for batch in labels)
            logged = 0.0
            for tokens, targets in zip(batches, labels, strict=True):
                loss = model(tokens, labels=targets, num_items_in_batch=count)["loss"]
                loss.backward()
                logged += loss.item()
            optimizer.step()
            assert logged == pytest.approx(COPIER_LOSS, rel=0.01)
    assert not model.calls[False]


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
    assert caplog.text.count("only the backward passes are split") == uses_numpy


def test_collected_outputs_cause_a_warning(split_run: Any, caplog: pytest.LogCaptureFixture) -> None:
    model = Copier()
    optimizer = SGD(model.parameters(), 1e-6)
    predictions = []
    with split_run:
        for _ in range(STEPS):
            tokens = torch.randint(VOCABULARY, (4, 8))
            cross_entropy(logits := model(tokens), tokens).backward()
            optimizer.step()
            predictions.append(logits.argmax(-1))
        assert torch.cat(predictions).shape == (4 * STEPS, 8)
    assert "combines outputs of several training batches" in caplog.text


def test_noise_on_outputs_leaves_the_random_numbers_of_the_script_alone(split_run: Any) -> None:
    model = nn.Linear(2, 2)
    optimizer = SGD(model.parameters(), 0.1)
    with split_run:
        for step in range(STEPS):
            state = torch.get_rng_state()
            mean = model(torch.ones(3, 2))
            (mean + torch.randn_like(mean)).square().mean().backward()
            optimizer.step()
            assert step == 0 or torch.equal(state, torch.get_rng_state())


@pytest.mark.parametrize("variant", ["reentrant", "checkpoint", "module", "optimizer", "muon", "accelerate"])
def test_weights_equal_those_of_a_loop_over_the_computed_batches(variant: str, split_run: Any) -> None:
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


def test_compiled_training_step_is_refused(split_run: Any) -> None:
    model = nn.Linear(2, 2)
    optimizer = SGD(model.parameters(), 0.1)

    @torch.compile(backend="eager")
    def train_step(inputs: Tensor) -> None:
        model(inputs).square().mean().backward()
        optimizer.step()

    with pytest.raises(ConfigError, match="compile the model instead"), split_run:  # noqa: PT012
        for _ in range(STEPS):
            train_step(torch.randn(3, 2))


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


def test_metric_in_numpy_needs_no_forward_passes_for_a_repeated_batch(finished_run: Callable[[], None]) -> None:
    model = Copier()
    optimizer = SGD(model.parameters(), 1e-6)
    for step in range(2 * STEPS):
        if step == 2:
            finished_run()
        tokens = torch.randint(VOCABULARY, (4, min(5 + step, 15)))
        logits = model(tokens)
        assert logits.argmax(-1).numpy().shape == tokens.shape
        cross_entropy(logits, tokens).backward()
        optimizer.step()
        if step == STEPS:
            calls = dict(model.calls)
    assert model.calls == calls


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
