"""A callback that makes a Hugging Face `Trainer` a worker of a run. Requires `loscar[huggingface]`."""

from __future__ import annotations

import json
import sys
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import ModuleType, TracebackType
from typing import Any

from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint
from typing_extensions import Self

from loscar._attach.trainer_integration import TrainerIntegration, is_early_stopping
from loscar._attach.trainer_loops import TransformersLoop
from loscar._attach.transformers_logs import TransformersLogs
from loscar._shared_paths import WORKER_DIR_PREFIX, claim_output_dir
from loscar._torch.model_metadata import dataset_metadata, tokenizer_metadata
from loscar_core.errors import ConfigError

RESULT_FIELDS = "best_metric", "best_global_step", "best_model_checkpoint", "log_history"


class LoscarCallback(TrainerIntegration, TrainerCallback):
    """A `Trainer` callback that joins a run when training begins and stops the trainer when the run finishes.

    `loscar launch`, `loscar join` and `loscar.attach` add this callback by themselves. It then uses their run.
    Otherwise it opens a `loscar.attach` block for the duration of the training.

    If the trainer stops first, the worker stays in the run until it finishes, so `train()` returns with the final
    global model. The run finishes at the latest when the trainers of all its workers have stopped.

    Unless the run splits work, the trainer evaluates and saves the global model instead of the local one. With
    `load_best_model_at_end`, `train()` therefore returns with the best global model that this worker saved.
    If another worker uses the same `output_dir`, the callback changes it to a subdirectory such as `_worker-2`.

    If the server was started with `--split-work`, the workers share the trainer's own steps, data order and schedule,
    and each computes only some of the micro-batches. Otherwise give each worker its own data or `data_seed`, and use
    `loscar.lr_scheduler` for a schedule that spans the run; equal batches and a schedule that is cut off cause
    warnings. A trainer with several processes is one worker.

    Use the callback as a context manager around `train()`, because the trainer does not report exceptions to callbacks.
    An exception that leaves the block closes the session and is reported to the server. Without the block, the session
    would stay open until the next `train()` or the end of the process.

    Args:
        servers: The server address, in any form that `loscar.join` accepts. None uses the environment variable
            LOSCAR_JOIN.
        **options: Further keyword arguments for `loscar.join`.

    Attributes:
        session: The session of the latest `train()`, or None before the first.
        progress: The completed fraction of the run: 0 before joining, and None if the run has no fixed length.

    Raises:
        ConfigError: From `train()`, if the trainer uses DeepSpeed or FSDP, or another thread trains with a callback.
        LoscarError: From `train()`, for the same reasons as in `loscar.join` and `Session.step`.

    Example:
        >>> from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments
        >>> from loscar.integrations.huggingface import LoscarCallback
        >>> model = GPT2LMHeadModel(GPT2Config(vocab_size=16, n_embd=8, n_layer=1, n_head=2))
        >>> samples = [{"input_ids": torch.arange(8), "labels": torch.arange(8)}] * 16
        >>> arguments = TrainingArguments("output", max_steps=4, report_to="none", use_cpu=True)
        >>> with LoscarCallback(address) as callback:
        ...     result = Trainer(model, arguments, train_dataset=samples, callbacks=[callback]).train()
        {...}
        >>> callback.session.finished
        True
    """

    def __init__(self, servers: str | None, **options: Any) -> None:
        super().__init__(servers, **options)
        self._stoppers: list[Any] = []
        self._own_dirs: dict[str | None, str] = {}  # This worker's directory for each one that it may resume from.

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, _: TracebackType | None
    ) -> None:
        self._exit(error)

    def on_init_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        # `train` looks for a checkpoint before the next callback. A worker that has none starts from another worker's.
        own = claim_output_dir(args, self._run.options.get("name"))
        shared = Path(args.output_dir or ".")
        directories = filter(Path.is_dir, (Path(own), shared, *sorted(shared.glob(f"{WORKER_DIR_PREFIX}*"))))
        source = next(filter(get_last_checkpoint, directories), Path(own))
        args.output_dir = own if source == Path(own) else str(source)
        self._own_dirs[args.output_dir] = own

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        if not self._select_run():
            return
        if args.deepspeed:
            raise ConfigError("a trainer with DeepSpeed cannot join: it trains copies of the parameters")
        args.output_dir = self._own_dirs.get(args.output_dir) or claim_output_dir(args, self._run.options.get("name"))
        loader = kwargs["train_dataloader"]
        metadata = dataset_metadata(loader) | tokenizer_metadata([kwargs.get("processing_class")])
        callers = (frame.f_locals.get("self") for frame, _ in traceback.walk_stack(sys._getframe()))
        trainer = next(caller for caller in callers if isinstance(caller, Trainer))  # Callbacks do not receive it.
        make_loop = partial(TransformersLoop, trainer)
        self._join(kwargs["model"], kwargs["optimizer"], metadata, make_loop)
        self._stoppers = list(filter(is_early_stopping, trainer.callback_handler.callbacks))
        for stopper in self._stoppers:
            self._patches.replace(stopper, "on_evaluate", self._on_stopper_evaluate)
        if (results := self._load_results(state.global_step)) is not None:
            for owner, values in zip([state, *self._stoppers], json.loads(results), strict=False):
                vars(owner).update(values)

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self._run.global_model_scope.close()
        if self._has_new_results:
            self._has_new_results = False
            results = {name: getattr(state, name, None) for name in RESULT_FIELDS}
            counters = (s.state()["attributes"] if hasattr(s, "state") else {} for s in self._stoppers)
            self._save_results(state.global_step, json.dumps([results, *counters], default=str))

    def _on_stopper_evaluate(
        self, on_evaluate: Callable[..., Any], args: Any, state: Any, control: TrainerControl, **kwargs: Any
    ) -> None:
        if self._is_quiet(state.global_step):  # With `eval_on_start`.
            return
        was_stopping = control.should_training_stop
        on_evaluate(args, state, control, **kwargs)
        control.should_training_stop = was_stopping or self._agree_on_stop(wants_to_stop=control.should_training_stop)

    def on_evaluate(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        self._has_new_results = True
        self._report_validation(kwargs["metrics"])

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        if self._must_stop(state.global_step):  # Evaluate and save as the trainer does after its last step.
            control.should_training_stop = True
            control.should_evaluate |= args.eval_strategy == "steps"
            control.should_save |= args.save_strategy == "steps"
        self._prepare_evaluation(state, control)

    def on_epoch_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        if isinstance(loop := self._run.loop, TransformersLoop):
            loop.logs.install(self._patches, _LogFilter(loop.logs))

    def on_epoch_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self._prepare_evaluation(state, control)

    def _prepare_evaluation(self, state: TrainerState, control: TrainerControl) -> None:
        """Load the global model before an evaluation or save. After the last step, finish the run first."""
        self._run.global_model_scope.close()
        if control.should_training_stop:
            self._run.finish_training()
        if self._is_quiet(state.global_step):
            control.should_evaluate = control.should_save = control.should_log = False
        elif control.should_evaluate or control.should_save:
            self._load_global_model()

    def on_log(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        if "total_flos" in kwargs["logs"]:  # Only the summary has this key, whereas any entry may have `train_runtime`.
            self._run.finish_training()

    def on_save(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        self._run.global_model_scope.close()
        self._has_new_results = True

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self._finish()


class _LogFilter(TrainerCallback):
    """The first callback, which removes false numbers. It stays, because later evaluations log the counters too."""

    def __init__(self, logs: TransformersLogs) -> None:
        self._logs = logs

    def on_log(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        for key in self._logs.find_false_keys(kwargs["logs"]):
            for entry in (kwargs["logs"], *state.log_history[-1:]):
                entry.pop(key, None)


def install(trainer: Trainer, _: ModuleType) -> None:
    """Add the callback for `loscar.attach`, unless the trainer has one."""
    if not any(isinstance(other, LoscarCallback) for other in trainer.callback_handler.callbacks):
        callback = LoscarCallback(None)
        callback.is_automatic = True
        trainer.add_callback(callback)


__all__ = ["LoscarCallback"]
