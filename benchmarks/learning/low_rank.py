"""Compare low-rank factors with signs at equal bandwidth, on the updates of a pretrained language model.

One machine fine-tunes all weights of SmolLM2-135M. Two of its 30 blocks use Muon, whose step is too slow on a CPU for
all of them, and everything else uses AdamW. Several receivers follow this one trajectory, each with its own codec and
period. A message encodes the difference between the trained weights and the receiver's copy, which is error feedback.
A receiver is judged by that difference, by its held-out loss, and by how far its predictions are from the trained
model's. Vectors (0.03 % of the weights) are copied exactly. There is no target.

The receivers share the gradients, so compression never changes the trajectory, and nothing is averaged. The benchmark
therefore measures how well a codec carries a real update, and not the speedup of a fleet.

    python benchmarks/learning/low_rank.py tinyshakespeare.txt      6 minutes on one core, and 7 GB of memory

It needs `transformers`. Ctrl-C ends the training after the current step and evaluates the receivers.
"""

from __future__ import annotations

import json
import signal
import sys
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks import _bench

MODEL, MUON_BLOCKS = "HuggingFaceTB/SmolLM2-135M", (10, 20)
CONTEXT, BATCH_SIZE, LEARNING_RATE, WARMUP_STEPS = 256, 2, 2e-4, 4
HELD_OUT_WINDOWS, GROUP_WINDOWS = 6, 2  # The divergence of a single group is measured on fewer windows.
PIECE_ROWS = 3072
SIGN_BLOCK = 256
SIGN_BITS = 1 + 16 / SIGN_BLOCK
MAX_LEVEL, MAX_MULTIPLIER = 7, 255
GROUPS = ("embedding", "AdamW", "Muon")
SINGLE_MESSAGE_STEPS = (4, 16, 64, 256)

Codec = Callable[[Tensor], Tensor]
Weights = Mapping[str, Tensor]


def signs(matrix: Tensor) -> Tensor:
    """Return `matrix` as decoded from its signs and the mean magnitude of each block."""
    blocks = matrix.view(-1, SIGN_BLOCK)
    return torch.copysign(blocks.abs().mean(1, keepdim=True), blocks).view_as(matrix)


def quantize_columns(factor: Tensor) -> tuple[Tensor, Tensor]:
    """Round `factor` to integers of four bits, and return them with the step of each column.

    Singular vectors can have heavy tails, so each column takes the best of several steps, from the step that suits
    normally distributed values to the step that clips nothing.
    """
    normal_step = 0.35 * factor.square().mean(0).sqrt() + 1e-30
    unclipped_step = factor.abs().amax(0) / MAX_LEVEL + 1e-30
    exponents = torch.linspace(0, 1, 4)[:, None, None]
    steps = normal_step * (unclipped_step / normal_step) ** exponents
    levels = (factor / steps).round_().clamp_(-MAX_LEVEL, MAX_LEVEL)
    best = (levels * steps - factor).square_().sum(1).argmin(0)
    columns = torch.arange(factor.shape[1])
    return levels[best, :, columns].T, steps[best, 0, columns]


def low_rank(bits: float) -> Codec:
    """Return a codec that sends two integer factors in at most `bits` per value of the matrix.

    A message has the factors in four bits, an 8-bit multiplier for each rank, and one float32 scale. Every partial sum
    of the product is an integer below 2**24, so float32 decodes to the same bits in any order of summation.
    """

    def codec(matrix: Tensor) -> Tensor:
        rank = int((bits * matrix.numel() - 32) / (4 * sum(matrix.shape) + 8))
        assert 0 < rank * MAX_LEVEL**2 * MAX_MULTIPLIER < 2**24
        sketch = matrix @ torch.randn(matrix.shape[1], rank)
        basis = torch.linalg.qr(matrix.T @ sketch).Q
        left, left_steps = quantize_columns(torch.linalg.qr(matrix @ basis).Q)
        # Fitting the right factor to the rounded left factor makes up for a part of the rounding error.
        rounded = left * left_steps
        right, right_steps = quantize_columns(torch.linalg.solve(rounded.T @ rounded, rounded.T @ matrix).T)
        steps = left_steps * right_steps
        scale = steps.max() / MAX_MULTIPLIER
        return ((left * (steps / scale).round()) @ right.T).mul_(scale)

    return codec


CODECS: dict[str, Codec] = {
    "signs": signs,
    "low rank, 0.27 bit": low_rank(SIGN_BITS / 4),
    "low rank, 1.06 bits": low_rank(SIGN_BITS),
}
# Each receiver has a codec and the steps between two messages for a matrix. The first two have equal bandwidth, and so
# have the last two. The receiver in the middle shows what twice the bandwidth of the last two is worth.
RECEIVERS = (("low rank, 0.27 bit", 1), ("signs", 4), ("signs", 8), ("low rank, 0.27 bit", 4), ("signs", 16))


def group_of(name: str) -> str:
    """Return the entry of `GROUPS` to which the matrix `name` belongs."""
    if "embed_tokens" in name:
        return "embedding"
    return "Muon" if any(f".layers.{block}." in name for block in MUON_BLOCKS) else "AdamW"


def pieces(weights: Weights) -> list[Tensor]:
    """Return views of all matrices, with the embedding cut into 16 pieces so that it is not sent all at once."""
    return [piece for matrix in weights.values() for piece in torch.split(matrix, PIECE_ROWS)]


def relative_errors(weights: Weights, start: Weights, estimate: Callable[[str], Tensor]) -> dict[str, float]:
    """Return each group's squared error of `estimate(name)`, as a fraction of its squared change since `start`."""
    errors, changes = dict.fromkeys(GROUPS, 0.0), dict.fromkeys(GROUPS, 0.0)
    for name, matrix in weights.items():
        errors[group_of(name)] += (matrix - estimate(name)).square_().sum().item()
        changes[group_of(name)] += (matrix - start[name]).square_().sum().item()
    return {group: round(errors[group] / changes[group], 4) for group in GROUPS}


def single_message_errors(weights: Weights, start: Weights, codec: Codec) -> dict[str, float]:
    """Return the relative errors that remain if one message carries the whole change since `start`."""
    return relative_errors(weights, start, lambda name: start[name] + codec(weights[name] - start[name]))


@torch.no_grad()
def evaluate(model: nn.Module, replaced: Weights, windows: Tensor, exact: list[Tensor]) -> tuple[Tensor, float]:
    """Evaluate `model` with some of its weights replaced.

    Args:
        model: The trained model.
        replaced: The weights to use in place of the model's, by name.
        windows: Held-out tokens, of shape (windows, `CONTEXT`).
        exact: The trained model's log probabilities for each window.

    Returns:
        The loss of each token, and the mean Kullback-Leibler divergence from `exact`, both in nats.
    """
    losses, divergence = [], 0.0
    for window, target in zip(windows, exact, strict=False):
        predicted = log_probabilities(model, replaced, window)
        losses.append(functional.nll_loss(predicted, window[1:], reduction="none"))
        divergence += functional.kl_div(predicted, target, reduction="batchmean", log_target=True).item()
    return torch.cat(losses), round(divergence / len(windows), 8)


@torch.no_grad()
def log_probabilities(model: nn.Module, replaced: Weights, window: Tensor) -> Tensor:
    """Return the predictions for all tokens of `window` but the first, of shape (`CONTEXT` - 1, vocabulary)."""
    logits: Tensor = torch.func.functional_call(model, dict(replaced), (window[None, :-1],)).logits
    return logits[0].log_softmax(1)


def load(text: Path) -> tuple[nn.Module, Tensor, Tensor]:
    """Return the model, the shuffled training windows, and held-out windows from the last tenth of `text`."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokens = torch.tensor(AutoTokenizer.from_pretrained(MODEL)(text.read_text("utf-8"), verbose=False)["input_ids"])
    windows = tokens[: len(tokens) // CONTEXT * CONTEXT].view(-1, CONTEXT)
    train, test = windows.tensor_split([len(windows) * 9 // 10])
    model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32, use_cache=False)
    return model, train[torch.randperm(len(train))], test[torch.randperm(len(test))[:HELD_OUT_WINDOWS]]


def make_optimizers(model: nn.Module) -> list[torch.optim.Optimizer]:
    """Create Muon for the matrices of `MUON_BLOCKS`, and AdamW for all other parameters."""
    muon: list[Tensor] = []
    adamw: list[Tensor] = []
    for name, parameter in model.named_parameters():
        uses_muon = parameter.dim() == 2 and group_of(name) == "Muon"
        (muon if uses_muon else adamw).append(parameter)
    return [
        torch.optim.AdamW(adamw, betas=(0.9, 0.99), weight_decay=0, fused=True),
        torch.optim.Muon(muon, weight_decay=0, adjust_lr_fn="match_rms_adamw"),
    ]


def train_step(model: nn.Module, optimizers: list[torch.optim.Optimizer], batch: Tensor, step: int) -> None:
    """Take the step with the number `step`, counted from 1."""
    model(batch, labels=batch).loss.backward()
    # Muon orthogonalizes in bfloat16, which most CPUs emulate slowly. A float32 copy takes its place.
    with mock.patch.object(Tensor, "bfloat16", Tensor.clone):
        for optimizer in optimizers:
            optimizer.param_groups[0]["lr"] = LEARNING_RATE * min(1, step / WARMUP_STEPS)
            optimizer.step()
            optimizer.zero_grad()


def log(entry: dict[str, Any]) -> dict[str, Any]:
    """Print an intermediate result and return it."""
    print(f"{time.process_time():.0f} s:", json.dumps(entry), file=sys.stderr, flush=True)
    return entry


def measure(text: Path, max_steps: int, stop: threading.Event) -> dict[str, Any]:
    """Train for `max_steps` or until `stop` is set, and return the measurements."""
    model, train, held_out = load(text)
    optimizers = make_optimizers(model)
    weights = {name: p.detach() for name, p in model.named_parameters() if p.dim() == 2}
    start = {name: matrix.bfloat16() for name, matrix in weights.items()}  # The checkpoint has this dtype.
    copies = {receiver: {name: matrix.clone() for name, matrix in weights.items()} for receiver in RECEIVERS}
    single_messages, history = [], []
    for step, batch in enumerate(torch.split(train, BATCH_SIZE)[:max_steps], 1):
        train_step(model, optimizers, batch, step)
        for (codec, period), copy in copies.items():
            for index, (matrix, received) in enumerate(zip(pieces(weights), pieces(copy), strict=True)):
                # The pieces take turns, as in a sweep. Seven per block and a period of 2**n mix all their kinds.
                if (step + index) % period == 0:
                    received.add_(CODECS[codec](matrix - received))
        log({"step": step})
        is_last = step == max_steps or stop.is_set()
        if step in SINGLE_MESSAGE_STEPS or is_last:
            with torch.random.fork_rng():
                for codec in CODECS:
                    errors = single_message_errors(weights, start, CODECS[codec])
                    single_messages.append(log({"tokens": step * batch.numel(), "codec": codec, "error": errors}))
        if step % 16 == 0 or is_last:
            for (codec, period), copy in copies.items():
                errors = relative_errors(weights, start, copy.__getitem__)
                history.append(log({"step": step, "codec": codec, "period": period, "residual": errors}))
        if is_last:
            break
    del optimizers

    exact = [log_probabilities(model, {}, window) for window in held_out]
    exact_losses = torch.cat([-p.gather(1, window[1:, None])[:, 0] for p, window in zip(exact, held_out, strict=True)])
    start_losses, start_divergence = evaluate(model, {name: w.float() for name, w in start.items()}, held_out, exact)
    result = {"steps": step, "start_loss": start_losses.mean().item(), "trained_loss": exact_losses.mean().item()}
    log(result)
    receivers = []
    for entry, copy in zip(history[-len(RECEIVERS) :], copies.values(), strict=True):
        losses, divergence = evaluate(model, copy, held_out, exact)
        divergences = {"all": divergence}
        for group in GROUPS[1:]:
            replaced = {name: matrix for name, matrix in copy.items() if group_of(name) == group}
            divergences[group] = evaluate(model, replaced, held_out[:GROUP_WINDOWS], exact)[1]
        excess = losses - exact_losses
        loss = {"excess_loss": excess.mean().item(), "standard_error": excess.std().item() / len(excess) ** 0.5}
        receivers.append(log({**entry, **loss, "divergence": divergences}))
    return {
        **result,
        "start_divergence": start_divergence,
        "receivers": receivers,
        "history": history,
        "single_messages": single_messages,
    }


def single_message_table(entries: list[dict[str, Any]]) -> dict[str, Any]:
    """Tabulate the errors of single messages, and add white noise as the limit of an update without structure."""
    errors = {(entry["tokens"], entry["codec"]): entry["error"] for entry in entries}
    rows = [
        [group, f"{tokens:,}", *(f"{errors[tokens, codec][group]:.2f}" for codec in CODECS)]
        for group in GROUPS
        for tokens in sorted({tokens for tokens, _ in errors})
    ]
    torch.manual_seed(0)
    noise = torch.randn(1536, 576)  # The shape of the model's feed-forward matrices.
    rows.append(["white noise", "", *(f"{(codec(noise) - noise).square().mean():.2f}" for codec in CODECS.values())])
    return {"headings": ["matrices", "tokens in the update", *CODECS], "rows": rows}


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("text", type=Path, help="UTF-8 text to train on")
    parser.add_argument("--steps", type=int, default=20, help="number of steps (default %(default)s)")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    stop = threading.Event()
    signal.signal(signal.SIGINT, lambda *_: stop.set())
    result = measure(arguments.text, arguments.steps, stop)
    headings = ["codec", "steps per message", "bits per value and step"]
    headings += [f"residual, {group}" for group in GROUPS]
    headings += ["KL, all", "KL, AdamW", "KL, Muon", "excess loss"]
    rows = [
        [
            receiver["codec"],
            receiver["period"],
            f"{SIGN_BITS / (1 if receiver['codec'] == 'signs' else 4) / receiver['period']:.3f}",
            *(f"{receiver['residual'][group]:.3f}" for group in GROUPS),
            *(f"{1000 * divergence:.3g}" for divergence in receiver["divergence"].values()),
            f"{1000 * receiver['excess_loss']:.1f} ({1000 * receiver['standard_error']:.1f})",
        ]
        for receiver in result["receivers"]
    ]
    single = single_message_table(result["single_messages"])
    record = {"model": MODEL, **result, "tables": {"single_messages": single}}
    return _bench.finish("low_rank", arguments, record, headings, rows, text=_bench.table(**single))


if __name__ == "__main__":
    sys.exit(main())
