"""Check that the outer step does no harm: test losses with default settings against `--outer-step off`.

The cases are those in which a longer outer step is known to be risky. All run in the simulator, with the real protocol
and int2 unless the case averages at every step. Target: no case ends more than 1 % higher, or by more than the range of
its seeds.

    python benchmarks/learning/outer_step.py --data-dir DIR      about 20 CPU minutes; DIR contains MNIST
"""

from __future__ import annotations

import copy
import os
import statistics
import sys
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import torch
from threadpoolctl import threadpool_limits
from torch import nn

from benchmarks import _bench
from benchmarks._fleet import Fleet, FleetSimulation
from benchmarks.speedup import speedup
from benchmarks.speedup._gpt import CONTEXT, SYMBOLS, Characters, clipped_adamw, lr_at, next_token_loss
from benchmarks.speedup.language_model import pretrained
from loscar.tasks.base import ArrayDataset, Task
from loscar.tasks.mnist import Mnist
from loscar.tasks.models import Gpt, mlp
from loscar_core.compression.dtypes import WireDtype
from loscar_core.protocol.config import OuterStepMode, RunConfig

STEP_S = 0.2
SWEEP_LENGTH = 4


class Mlp(Mnist):
    """An MLP with two hidden layers on MNIST, trained by SGD with momentum."""

    def build_model(self) -> nn.Module:
        return nn.Sequential(nn.Flatten(), mlp((784, 64, 64, 10)))


class SmallGpt(Characters):
    """The GPT of the speedup benchmark at half its width."""

    def __init__(self, _: Path | None) -> None:
        super().__init__()
        self.configure(batch_size=2, lr=2e-3)

    def build_model(self) -> nn.Module:
        return Gpt(SYMBOLS, context=CONTEXT, width=96, layers=2, heads=4)


class MuonGpt(SmallGpt):
    """That GPT with Muon for the matrices of its blocks."""

    def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        matrices = [p for name, p in model.named_parameters() if p.ndim == 2 and name.startswith("blocks")]
        others = [p for p in model.parameters() if all(p is not matrix for matrix in matrices)]
        adamw = torch.optim.AdamW(others, lr=self.lr, betas=(0.9, 0.99), weight_decay=0.1)
        muon = torch.optim.Muon(matrices, weight_decay=0.1, adjust_lr_fn="match_rms_adamw")

        def step_muon(*_: object) -> None:
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            muon.param_groups[0]["lr"] = adamw.param_groups[0]["lr"]
            muon.step()
            muon.zero_grad()

        adamw.register_step_pre_hook(step_muon)
        return adamw


class FineTuning(Task):
    """All weights of DistilGPT2 learn Python's standard library, with a reduced vocabulary to save time.

    Attributes:
        original_domain: Text that the pretrained model generated, which stands in for its training data.
    """

    eval_batch_size = 8

    def __init__(self, _: Path | None) -> None:
        from transformers import AutoTokenizer

        self._base = base = pretrained(speedup.Lora.MODEL).eval()
        sources = sorted(Path(os.__file__).parent.glob("[a-h]*.py"))
        text = " ".join("".join(path.read_text(encoding="utf-8") for path in sources).split())
        tokens = torch.tensor(AutoTokenizer.from_pretrained(speedup.Lora.MODEL)(text, verbose=False)["input_ids"])
        torch.manual_seed(0)
        prompts = torch.full((32, 1), base.config.bos_token_id)
        samples = base.generate(prompts, do_sample=True, min_new_tokens=64, max_new_tokens=64, use_cache=True)
        vocabulary = torch.cat([tokens.bincount().topk(3000).indices, samples.flatten()]).unique()
        embeddings = base.get_input_embeddings().weight[vocabulary].detach()
        base.resize_token_embeddings(len(vocabulary)).weight.data.copy_(embeddings)
        self.original_domain = torch.searchsorted(vocabulary, samples)
        windows = torch.searchsorted(vocabulary, tokens[torch.isin(tokens, vocabulary)]).unfold(0, 65, 65)
        windows = windows[torch.randperm(len(windows))]
        train, test = (ArrayDataset(part[:, :-1], part[:, 1:]) for part in (windows[64:], windows[:64]))
        super().__init__("fine-tuning", train, test, batch_size=2, lr=2e-4)

    def build_model(self) -> nn.Module:
        return copy.deepcopy(self._base)

    def make_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return clipped_adamw(model, self.lr, weight_decay=0.1)


@dataclass(frozen=True, slots=True)
class Case:
    """A run of equal workers, in which each weight is averaged about every `period` steps."""

    make_task: Callable[[Path | None], Task]
    workers: int
    steps: int
    period: float
    has_constant_rate: bool = False
    partition: str = "iid"
    max_seeds: int = 3


CASES = {
    "MLP, SGD, constant rate": Case(Mlp, 4, 1000, 24, has_constant_rate=True),
    "MLP, SGD, data split by label": Case(Mlp, 4, 1000, 24, partition="by-label"),
    "MLP, SGD, 2 workers": Case(Mlp, 2, 1000, 24),
    "MLP, SGD, 64 workers": Case(Mlp, 64, 120, 12, max_seeds=2),
    "MLP, SGD, an average at every step": Case(Mlp, 2, 200, 1),
    "GPT, AdamW, three averages in the run": Case(SmallGpt, 2, 400, 130),
    "GPT, Muon": Case(MuonGpt, 2, 200, 16, max_seeds=1),
    "DistilGPT2, all weights": Case(FineTuning, 2, 64, 8, max_seeds=1),
}


@cache
def load_task(make_task: Callable[[Path | None], Task], data_dir: Path | None) -> Task:
    torch.set_num_threads(1)
    threadpool_limits(1, "blas")
    return make_task(data_dir)


def train(name: str, mode: OuterStepMode, seed: int, data_dir: Path | None) -> dict[str, float]:
    """Run a case, and return its final losses by the names of their rows."""
    case = CASES[name]
    task = load_task(case.make_task, data_dir)
    config = RunConfig(
        seed=seed,
        duration_s=case.steps * STEP_S,
        outer_step=mode,
        density=1 / SWEEP_LENGTH,
        wire_dtype=WireDtype.INT2 if case.period > 1 else WireDtype.FLOAT32,
        sync_interval_s=case.period * STEP_S / SWEEP_LENGTH,
    )
    schedule = None if case.has_constant_rate else lambda _, done: lr_at(done, task.lr)
    fleet = Fleet((1,) * case.workers)
    run = FleetSimulation(task, fleet, config, STEP_S, "rtt=5ms", schedule, partition=case.partition)
    losses = {name: run.evaluate().loss}
    if isinstance(task, FineTuning):
        with torch.no_grad():
            losses[f"{name}: original domain"] = next_token_loss(run._evaluator.model, task.original_domain).item()
    print(mode.value, seed, losses, file=sys.stderr, flush=True)
    return losses


def main() -> int:
    parser = _bench.parser(__doc__, seeds="0,1,2")
    parser.add_argument("--jobs", type=int, default=2, help="runs at a time (default: %(default)s)")
    parser.add_argument("--data-dir", metavar="DIR", type=Path, help="directory that contains MNIST")
    options = parser.parse_args()
    losses: dict[str, dict[OuterStepMode, list[float]]] = {}
    with ProcessPoolExecutor(options.jobs) as pool:
        futures = [
            (mode, pool.submit(train, name, mode, seed, options.data_dir))
            for name, case in CASES.items()
            for seed in _bench.parse_seeds(options)[: case.max_seeds]
            for mode in OuterStepMode
        ]
        for mode, future in futures:
            for name, loss in future.result().items():
                losses.setdefault(name, {}).setdefault(mode, []).append(loss)
    rows, num_harmed = [], 0
    for name, by_mode in sorted(losses.items()):
        off, default = by_mode[OuterStepMode.OFF], by_mode[OuterStepMode.AUTO]
        reference = statistics.fmean(off)
        excess = statistics.fmean(default) - reference
        num_harmed += excess > max(0.01 * reference, max(off) - min(off))
        rows.append([name, len(off), _bench.spread(off), _bench.spread(default), f"{excess / reference:+.1%}"])
    headings = ["case", "seeds", "--outer-step off", "default", "difference"]
    target = _bench.Target("harmed_cases", num_harmed, "at most", 0)
    return _bench.finish("outer_step", options, {}, headings, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
