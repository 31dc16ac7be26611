"""A callback for the Hugging Face `Trainer`: `train()` as one worker of a run. Needs `loscar[huggingface]`."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import torch
from accelerate.data_loader import SeedableRandomSampler, get_sampler
from torch import nn
from torch.optim.lr_scheduler import LambdaLR
from tqdm import tqdm
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from loscar._attach.loaders import DataLoaderSplitter
from loscar._join import join
from loscar._runner.checkpoint import save_worker_checkpoint
from loscar._torch.metadata import dataset_metadata, tokenizer_metadata
from loscar.session import DRAIN_TIMEOUT_S, Session
from loscar_core.errors import ConfigError

log = logging.getLogger("loscar.worker")

STATE_FILE = "loscar.pt"
"""The session's state, in each checkpoint folder."""


class LoscarCallback(TrainerCallback):
    """Joins a run when training begins, and stops the trainer when the run is over.

    A trainer that stops earlier still takes part until the run's end, so that `train()` returns with the run's model.

    The trainer evaluates and saves what the run has learned so far, not what this worker has, and at the end the run's
    final model. So with `load_best_model_at_end`, `train()` returns with the best of these that this worker has saved.

    The trainer's learning rate schedule goes over the run instead of over its `max_steps`, if the run has an end. Each
    worker shuffles the data in an order of its own.

    Use it as a context manager around `train()`: the trainer does not report exceptions to its callbacks, but an
    exception that leaves the block closes the session and tells the server why. Without the block, such a session stays
    open until the next `train()` or the end of the process.

    A trainer of several processes is one worker.

    The trainer's checkpoints get a file `loscar.pt`, so that `train(resume_from_checkpoint=True)` goes on as the
    worker that saved it.

    Args:
        servers: as for `join`.
        split_data: all machines have the same data set, and each trains its share. See `Session.batch_sampler`.
        options: further arguments of `join`. A `state` is used for the first `train()`, instead of a checkpoint's.

    Attributes:
        session: the session of the newest `train()`; None before the first.

    Raises:
        ConfigError: by `train()`, if the trainer uses DeepSpeed or FSDP, or there are no data to share.
        LoscarError: by `train()`, as `join` and `Session.step`.
        OSError: by `train()`, when `loscar.pt` cannot be written.
    """

    def __init__(self, servers: str | Sequence[str] | None, *, split_data: bool = False, **options: Any) -> None:
        self.session: Session | None = None
        self._servers = servers
        self._state: Mapping[str, Any] | None = options.pop("state_dict", None)
        self._options = options
        self._split_data = split_data
        self._lent = ExitStack()  # while the model has the run's values
        self._over = False  # whether this worker takes no more steps
        self._began = 0, 0.0  # the trainer's steps and the run's progress when this worker came
        self._bar: tqdm[Any] | None = None

    @property
    def progress(self) -> float | None:
        """As `Session.progress`, and 0 before there is a session: `loscar.lr_scheduler` takes this callback."""
        return 0.0 if self.session is None else self.session.progress

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._lent.__exit__(kind, error, at)
        if self.session is not None:
            self.session.__exit__(kind, error, at)

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        if args.deepspeed:
            raise ConfigError("a trainer with DeepSpeed cannot join: it trains copies of the parameters")
        self._lent.close()
        if self.session is not None:
            self.session.close()
        saved, self._state = self._state, None
        file = _checkpoint(args, state) / STATE_FILE
        if saved is None and state.global_step and file.exists():
            saved = torch.load(file, weights_only=True)
        elif saved is None and state.global_step:
            log.warning("%s is not there: this worker joins as a new one", file)
        model: nn.Module = kwargs["model"]
        loader = kwargs["train_dataloader"]
        metadata = dataset_metadata(loader) | tokenizer_metadata([kwargs.get("processing_class")])
        metadata |= self._options.get("metadata") or {}
        self.session = join(self._servers, model, state_dict=saved, **{**self._options, "metadata": metadata})
        self._over = False
        self._began, self._bar = (state.global_step, self.progress or 0.0), None
        sampler = get_sampler(loader)
        if self._split_data:
            shared = DataLoaderSplitter(lambda: self.session, assume_training=True)
            shared.install_sampler(loader)
            shared.require_shuffled_loader()
            args.ignore_data_skip = True  # the server knows what is trained
        elif isinstance(sampler, SeedableRandomSampler):  # the seed is the same in all workers
            sampler.initial_seed += 1_000_003 * self.session.slot  # the epoch's number is added, too
        if isinstance(kwargs["lr_scheduler"], LambdaLR):
            self._spread(kwargs["lr_scheduler"], state.max_steps)

    def _spread(self, scheduler: LambdaLR, steps: int) -> None:
        """Let a schedule over so many steps go over the run."""

        def over_run(factor: Callable[..., float]) -> Callable[[int], float]:
            return lambda step: factor(step if self.progress is None else self.progress * steps)

        scheduler.lr_lambdas = [over_run(factor) for factor in scheduler.lr_lambdas]
        # For the first step too, since the run may be near its end.
        for group, highest, factor in zip(
            scheduler.optimizer.param_groups, scheduler.base_lrs, scheduler.lr_lambdas, strict=True
        ):
            group["lr"] = highest * factor(scheduler.last_epoch)

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self._lent.close()

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        assert self.session is not None
        self.session.step()
        self._measure(state)
        if self.session.finished:  # as the trainer does after its last step
            control.should_training_stop = True
            control.should_evaluate |= args.eval_strategy == "steps"
            control.should_save |= args.save_strategy == "steps"
        self._lend(control)

    def _measure(self, state: TrainerState) -> None:
        """Let the trainer's bar end with the run, which mostly comes long before `max_steps`."""
        if self._bar is None:  # the trainer makes it after `on_train_begin`, and hands it to nobody
            self._bar = next((bar for bar in tqdm._instances if bar.total == state.max_steps), None)
        (steps, before), progress = self._began, self.progress
        if self._bar is not None and progress is not None and progress > before:
            left = (state.global_step - steps) * (1 - progress) / (progress - before)
            self._bar.total = min(state.max_steps, state.global_step + round(left))

    def on_epoch_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self._lend(control)

    def _lend(self, control: TrainerControl) -> None:
        """Let the trainer evaluate and save the run's values, after its last step the final ones."""
        assert self.session is not None
        self._lent.close()
        if control.should_training_stop:
            self._finish()
        if control.should_evaluate or control.should_save:
            self._lent.enter_context(self.session.global_model())

    def _finish(self) -> None:
        """Take part until the run's end, before the best model is loaded: that must not count as progress."""
        assert self.session is not None
        if self._over:
            return
        self._over = True
        if self.session.progress is None:
            self.session.drain(DRAIN_TIMEOUT_S)
        else:
            self.session.finish()

    def on_log(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        if "train_runtime" in kwargs["logs"]:  # the training is over, perhaps since an evaluation has stopped it
            self._lent.close()
            self._finish()
        loss = kwargs["logs"].get("loss")
        if loss is not None and self.session is not None:
            self.session.report_loss(float(loss))

    def on_save(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        self._lent.close()  # the session's state has this worker's own model
        if self.session is not None and not self.session.finished:
            saved = self.session.state_dict()
            if saved:  # of several processes, one has it
                save_worker_checkpoint(_checkpoint(args, state) / STATE_FILE, saved)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        if self.session is not None:
            self._finish()
            self.session.close()  # the trainer may have loaded its best model, which stays


def _checkpoint(args: TrainingArguments, state: TrainerState) -> Path:
    """The trainer's checkpoint folder for the present step."""
    return Path(args.output_dir or ".") / f"{PREFIX_CHECKPOINT_DIR}-{state.global_step}"


__all__ = ["LoscarCallback"]
