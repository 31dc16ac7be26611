"""A callback that makes a Hugging Face `Trainer` a worker of a run. Requires `loscar[huggingface]`."""

from __future__ import annotations

import json
import linecache
import logging
import math
import re
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import ModuleType, TracebackType
from typing import Any

from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR, TrainOutput, get_last_checkpoint
from typing_extensions import Self

from loscar._attach.loops.read_names import is_script_scope
from loscar._attach.random_numbers import record_generators
from loscar._attach.trainers.reference_model import make_up_reference_updates, reference_metadata
from loscar._attach.trainers.trackers import disable_wandb, mute_transformers
from loscar._attach.trainers.trainer_integration import Role, TrainerIntegration, is_early_stopping
from loscar._attach.trainers.trainer_loops import TransformersLoop
from loscar._attach.trainers.transformers_logs import TransformersLogs
from loscar._hooks.frames import iter_callers
from loscar._hooks.patches import Patches
from loscar._hooks.trainers import CALL_EVENT, EVALUATE, LOG
from loscar._torch.model_metadata import dataset_metadata, tokenizer_metadata
from loscar_core.errors import ConfigError
from loscar_core.system.log_handler import KEY_FACT

log = logging.getLogger("loscar.worker")

RESULT_FIELDS = "best_metric", "best_global_step", "best_model_checkpoint", "log_history"

EPOCH_START_DIR = "loscar_epoch_start"
"""Subdirectory of a checkpoint with the states that the global generators had before its epoch was shuffled."""

OWN_GPU_USE = re.compile(r"\b(device_count|n_gpu|device_map)\b")
"""Matches the source of a script that may adapt its batch to the number of GPUs, or spread its model across them."""

LOADS_BEST_MODEL_FIRST = not hasattr(Trainer, "_finalize_training")
"""Whether the trainer loads its best model before it logs its summary, as Transformers 4 does."""


class LoscarCallback(TrainerIntegration, TrainerCallback):
    """A `Trainer` callback that joins a run when training begins and stops the trainer when the run finishes.

    `loscar launch`, `loscar join` and `loscar.attach` add this callback by themselves. It then uses their run.
    Otherwise it opens a `loscar.attach` block for the duration of the training.

    If the trainer stops first, the worker stays in the run until it finishes, so `train()` returns with the final
    global model. The run finishes at the latest when the trainers of all its workers have stopped.

    Unless the run splits work, the trainer evaluates and saves the global model instead of the local one. With
    `load_best_model_at_end`, `train()` therefore returns with the best global model that this worker saved.

    If the server was started with `--split-work`, the workers share the trainer's own steps, data order and schedule,
    and each computes only some of the micro-batches. Only the main worker evaluates, saves checkpoints, stops early and
    reports to trackers and the Hub. On the others, `is_world_process_zero` is False, and `train()` ends the script
    with `SystemExit(0)`.

    Otherwise give each worker its own data or `data_seed`, and use `loscar.lr_scheduler` for a schedule that spans the
    run; equal batches and a schedule that is cut off cause warnings. Each worker also needs its own `output_dir`.

    A trainer with several processes is one worker, with DistributedDataParallel or FSDP2.

    An exception that leaves `Trainer.train` closes the session and is reported to the server. As a context manager,
    the callback does the same for a subclass that has replaced that method.

    Args:
        servers: The server address, in any form that `loscar.join` accepts. None uses the environment variable
            LOSCAR_JOIN.
        **options: Further keyword arguments for `loscar.join`.

    Attributes:
        session: The session of the latest `train()`, or None before the first.
        progress: The completed fraction of the run: 0 before joining, and None if the run has no fixed length.

    Raises:
        ConfigError: From `train()`, if the trainer uses DeepSpeed or FSDP1, another thread trains with a callback,
            or another worker saves checkpoints in the same directory.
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
        self._resumed_checkpoint: str | None = None  # Until the first epoch begins.
        self._rewind_to_epoch_start: Callable[[], object] = lambda: None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, _: TracebackType | None
    ) -> None:
        self._exit(error)

    def on_init_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        self._predict_role()
        if self._role is Role.TRAINS_ONLY:
            _mute(_find_trainer())

    def run_training(
        self, train: Callable[..., Any], trainer: Any, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        """Call the trainer's `train`, after preparing a worker that only trains."""
        self._predict_role()
        self._resumed_checkpoint = _find_complete_checkpoint(resume_from_checkpoint, trainer.args.output_dir)
        if self._role is Role.TRAINS_ONLY:  # This worker saves none. Without a checkpoint, it skips forward instead.
            _mute(trainer)
            resume_from_checkpoint = self._resumed_checkpoint
        with self:
            self._restore_step_size(trainer)
            handler = trainer.callback_handler
            self._patches.wrap(CALL_EVENT, partial(self._call_callbacks, handler), handler)
            output = train(trainer, resume_from_checkpoint, *args, **kwargs)
        if self._role is not Role.EQUAL and isinstance(output, TrainOutput):  # Only the metrics have been corrected.
            return output._replace(training_loss=output.metrics.get("train_loss", math.nan))
        return output

    def _restore_step_size(self, trainer: Any) -> None:
        """Give a step the samples that it has if the script runs by itself, where the trainer uses all GPUs at once."""
        args, factor = trainer.args, self._accumulation_factor
        if factor > 1 and _would_use_all_gpus(trainer):
            self._patches.callback(setattr, args, "gradient_accumulation_steps", args.gradient_accumulation_steps)
            args.gradient_accumulation_steps *= factor
            log.info("a step has the samples of %d GPUs, as without LOSCAR", factor, extra=KEY_FACT)

    def _call_callbacks(
        self, handler: Any, call_event: Any, event: str, args: Any, state: Any, control: Any, **kwargs: Any
    ) -> Any:
        """Call the callbacks one by one, so that none of them evaluates, saves or stops against the worker's role."""
        callbacks = handler.callbacks
        if event == "on_train_begin" and self._joins_before_trackers(callbacks):
            callbacks = sorted(callbacks, key=lambda callback: callback is not self)
        if event == "on_evaluate" and self._ignores_results(state.global_step):  # A script may evaluate at any step.
            callbacks = [callback for callback in callbacks if callback not in self._stoppers]

        for callback in callbacks:
            if self._role is Role.TRAINS_ONLY and type(callback).__name__ == "JITCheckpointCallback":
                continue  # It saves regardless of `should_save`.
            # SetFit replaces the method to pass its own model and arguments, which only its callbacks expect.
            dispatch = partial(type(handler).call_event, handler) if callback is self else call_event
            # MLflow draws the name of its run from Python's generator.
            is_main_only = event in ("on_log", "on_save") or (event == "on_train_begin" and _is_tracker(callback))
            with self._own_random_numbers() if is_main_only else nullcontext():
                handler.callbacks = _select_once(handler, handler.callbacks, callback)
                control = dispatch(event, args, state, control, **kwargs)
            if self._role is Role.TRAINS_ONLY:
                control.should_evaluate = control.should_save = False

        is_last_result = event == "on_save" or (event == "on_evaluate" and not control.should_save)
        if LOADS_BEST_MODEL_FIRST and is_last_result and control.should_training_stop:
            self._run.finish_training()
        return control

    def _joins_before_trackers(self, callbacks: list[Any]) -> bool:
        """Return whether the role is still open, and no hook of the script may change the model before the join."""
        hooks = (callback.on_train_begin for callback in callbacks if callback is not self)
        return self._role is Role.UNDECIDED and all(hook.__module__.startswith("transformers.") for hook in hooks)

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        if not self._select_run():
            return
        if args.deepspeed:
            raise ConfigError("a trainer with DeepSpeed cannot join: it trains copies of the parameters")
        loader = kwargs["train_dataloader"]
        metadata = dataset_metadata(loader) | tokenizer_metadata([kwargs.get("processing_class")])
        trainer = _find_trainer()
        metadata |= reference_metadata(trainer)
        self._join(kwargs["model"], kwargs["optimizer"], metadata, TransformersLoop.describe(trainer))
        self._take_role_if_joined(args, state)
        if args.eval_on_start and self._ignores_results(state.global_step):  # `control` has no flag for it.
            args.eval_on_start = False
            self._patches.callback(setattr, args, "eval_on_start", True)

    def on_epoch_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Shuffle a resumed epoch as before. The trainer restores the generators only after a sampler has used them."""
        checkpoint, self._resumed_checkpoint = self._resumed_checkpoint, None
        if not self._is_in_run:
            return
        if checkpoint is not None:
            is_within_epoch = (state.epoch or 0) % 1 > 0
            _find_trainer()._load_rng_state(str(Path(checkpoint, EPOCH_START_DIR if is_within_epoch else "")))
        self._rewind_to_epoch_start = record_generators()

    def _take_role_if_joined(self, args: TrainingArguments, state: TrainerState) -> None:
        """Prepare the trainer for its part in the run."""
        if (session := self._new_session) is None:
            return
        trainer = _find_trainer()
        callbacks = trainer.callback_handler.callbacks
        earlier_callbacks = [] if self._joins_before_trackers(callbacks) else callbacks[: callbacks.index(self)]
        is_logging = state.is_world_process_zero and any(map(_is_tracker, earlier_callbacks))
        session._worker.expect_steps(max(0, state.max_steps - state.global_step))
        saves_checkpoints = args.should_save and args.save_strategy != "no"
        self._take_role([(args.output_dir, "")] if saves_checkpoints else [], has_open_trackers=is_logging)
        if getattr(args, "sync_ref_model", False):
            self._check_reference_model(trainer, args.ref_model_sync_steps)
        if self._role is Role.EQUAL:
            return

        self._patches.wrap(EVALUATE, self._evaluate, trainer)
        if isinstance(loop := self._run.loop, TransformersLoop):
            self._patches.wrap(LOG, loop.logs.log, trainer)
            # The trainer may be iterating over the old list.
            trainer.callback_handler.callbacks = [_LogFilter(loop.logs), *callbacks]
        self._stoppers = list(filter(is_early_stopping, callbacks))
        if self._role is Role.TRAINS_ONLY:
            _mute(trainer)
            state.best_model_checkpoint = None  # A resumed trainer would load it at its end, and delete the others.
        else:
            self._load_results()
            self._restore_results(state)

    def _restore_results(self, state: TrainerState) -> None:
        if (results := self._pop_results()) is not None:
            for owner, values in zip([state, *self._stoppers], json.loads(results), strict=False):
                vars(owner).update(values)

    def _check_reference_model(self, trainer: Any, sync_interval: int) -> None:
        """Handle a worker that has missed an update of TRL's reference model, which nothing saves or sends."""
        worker = self._run.worker
        assert worker is not None
        num_missed = 0 if worker.finished else worker.read_run_steps() // sync_interval
        continuation = self._run.stage.continuation
        if not num_missed or (continuation is not None and continuation.is_restart):
            return
        if self._role is Role.EQUAL and trainer.ref_model is not None and not worker.flat_model.is_sharded:
            make_up_reference_updates(trainer, num_missed)  # Its penalty would pull the run back to the initial model.
            return
        if self._role is Role.TRAINS_ONLY:
            raise ConfigError(
                "sync_ref_model has changed the reference model before this machine has joined"
            ).with_hint(f"start all machines before step {sync_interval} of a run, as with --min-workers")
        log.warning(
            "the reference model of sync_ref_model begins as the initial model again, because no saved state has "
            "it. Its penalty therefore differs from that of an uninterrupted training "
            "(docs/libraries.md#resuming-a-trainer)"
        )

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self._run.global_model_scope.close()
        if self._has_new_results:
            results = {name: getattr(state, name, None) for name in RESULT_FIELDS}
            counters: list[Any] = [s.state()["attributes"] if hasattr(s, "state") else {} for s in self._stoppers]
            self._save_results(state.global_step, json.dumps([results, *counters], default=str))

    def on_evaluate(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        self._has_new_results = True
        self._report_validation(kwargs["metrics"])

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        self._take_role_if_joined(args, state)
        self._restore_results(state)
        if self._must_stop(state.global_step):  # Evaluate and save as the trainer does after its last step.
            control.should_training_stop = True
            control.should_evaluate |= args.eval_strategy == "steps"
            control.should_save |= args.save_strategy == "steps"
        self._prepare_evaluation(state, control)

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
        elif self._role is not Role.TRAINS_ONLY and (control.should_evaluate or control.should_save):
            self._load_global_model()

    def on_log(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        if "total_flos" in kwargs["logs"]:  # Only the summary has this key, whereas any entry may have `train_runtime`.
            self._run.finish_training()

    def on_save(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        """Add the generators' states from the beginning of the epoch to the new checkpoint."""
        self._run.global_model_scope.close()
        self._has_new_results = True
        checkpoint = Path(args.output_dir, f"{PREFIX_CHECKPOINT_DIR}-{state.global_step}")
        if self._is_in_run and checkpoint.is_dir() and not args.save_only_model:
            return_to_present = record_generators()
            self._rewind_to_epoch_start()
            _find_trainer()._save_rng_state(str(checkpoint / EPOCH_START_DIR))
            return_to_present()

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


class _AutomaticCallback(LoscarCallback):
    is_automatic = True


def _select_once(handler: Any, callbacks: list[Any], callback: object) -> Iterator[object]:
    """Yield only `callback`, but give the handler its list back first, because that callback may cause other events."""
    handler.callbacks = callbacks
    yield callback


def _find_trainer() -> Trainer:
    """Return the trainer that is calling its callbacks, which do not receive it."""
    callers = (frame.f_locals.get("self") for frame in iter_callers())
    return next(caller for caller in callers if isinstance(caller, Trainer))


def _would_use_all_gpus(trainer: Any) -> bool:
    """Return whether more GPUs would enlarge the trainer's steps. The answer must be the same on all machines."""
    # A quantized model stays on its device, and TRL has derived the size of its generations from the arguments.
    if getattr(trainer.model, "is_quantized", False) or hasattr(trainer, "_buffered_inputs"):
        return False
    frames = (frame for frame in iter_callers() if is_script_scope(frame.f_globals))
    return not any(OWN_GPU_USE.search("".join(linecache.getlines(frame.f_code.co_filename))) for frame in frames)


def _is_tracker(callback: object) -> bool:
    return any(cls.__module__.startswith("transformers.integrations.") for cls in type(callback).__mro__)


def _find_complete_checkpoint(requested: str | bool | None, output_dir: str) -> str | None:
    """Return the directory that `resume_from_checkpoint` stands for, or None if it holds no complete checkpoint."""
    if requested is True:
        requested = get_last_checkpoint(output_dir) if Path(output_dir).is_dir() else None
    # The main worker writes the trainer's state last.
    return str(requested) if requested and Path(str(requested), TRAINER_STATE_NAME).exists() else None


def _mute(trainer: Trainer) -> None:
    if trainer.is_world_process_zero():
        mute_transformers(Patches(), trainer)
    trainer.state.is_world_process_zero = False
    disable_wandb()


def find_callback(trainer: Trainer) -> LoscarCallback | None:
    return next((other for other in trainer.callback_handler.callbacks if isinstance(other, LoscarCallback)), None)


def add_callback(trainer: Trainer, _: ModuleType) -> LoscarCallback:
    """Give the trainer a callback for `loscar.attach`, and return that callback."""
    callback = _AutomaticCallback(None)
    trainer.add_callback(callback)
    return callback


__all__ = ["LoscarCallback"]
