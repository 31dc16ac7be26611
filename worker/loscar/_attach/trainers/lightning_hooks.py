"""The callback for Lightning without its base class, of which `lightning` and `pytorch_lightning` each have one."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Iterator
from copy import deepcopy
from enum import Enum, auto
from functools import partial
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from loscar._attach.splitting.local_state import state_root
from loscar._attach.stages.sharing import repeated_training_error
from loscar._attach.trainers.lightning_logs import LightningLogs
from loscar._attach.trainers.trackers import (
    disable_wandb,
    mute_lightning,
    record_versions,
    reuse_versions,
    scratch_directory,
)
from loscar._attach.trainers.trainer_integration import Role, TrainerIntegration, is_early_stopping
from loscar._attach.trainers.trainer_loops import LightningLoop, has_epoch_hook
from loscar._attach.unfreezing import UNFREEZING_DOCS
from loscar._hooks.patches import Patches
from loscar._hooks.tensors import pytree
from loscar._hooks.trainers import CALL_CALLBACKS, CALL_MODULE, CALLBACK_METRICS, LOG_METRICS, VALIDATE, is_tuning
from loscar._torch.model_metadata import dataset_metadata, tokenizer_metadata
from loscar_core.errors import ConfigError, LoscarError

log = logging.getLogger("loscar.worker")

RANDOM_STATE_KEY = "loscar_random_state"
"""Key in a checkpoint for the state of PyTorch's generator, from which the following epochs are shuffled."""

SUMMARY_HOOKS = "on_train_epoch_end", "on_train_end", "on_fit_end"
"""The hooks in which scripts read what their validation has left behind."""

MONITOR_HOOKS = *SUMMARY_HOOKS, "on_train_batch_end", "on_validation_end", "on_exception"
"""The hooks in which callbacks save checkpoints or stop early."""


class ExtraValidation(Enum):
    """How often a trainer whose results are ignored validates anyway, because the script's hooks read them."""

    NEVER = auto()
    ONCE = auto()
    ALWAYS = auto()


class LightningHooks(TrainerIntegration):
    """See `loscar.integrations.lightning.LoscarCallback`."""

    def __init__(self, servers: str | None, **options: Any) -> None:
        super().__init__(servers, **options)
        self._is_batch_quiet = False
        self._extra_validation = ExtraValidation.NEVER
        self._logs: LightningLogs | None = None
        self._shared_random_state: Tensor | None = None  # During a validation, which has random numbers of its own.
        self._resumed_random_state: Tensor | None = None  # From loading a checkpoint to the next batch.
        self._resumed_loaders: tuple[int, list[Any]] | None = None  # A checkpoint's epoch, and its loaders' states.

    def run_training(self, train: Callable[..., Any], trainer: Any, *args: Any, **kwargs: Any) -> Any:
        """Call the trainer's `fit`, after preparing a worker that only trains."""
        self._predict_role()
        has_trained = trainer.interrupted and trainer.global_step > 0
        if self._role is not Role.EQUAL and has_trained and kwargs.get("ckpt_path") is None:
            raise repeated_training_error("trainer")  # It would keep its step, but begin its epoch and schedule anew.

        if self._role is Role.TRAINS_ONLY:
            _mute_loggers(trainer, self._patches)
            path = str(kwargs.get("ckpt_path"))
            if Path(path).suffix and "://" not in path and not Path(path).exists():
                kwargs["ckpt_path"] = None  # This worker has saved none, so it skips forward instead.
        elif self._role is not Role.EQUAL:
            if self._is_continued:
                reuse_versions(trainer.loggers, state_root(), self._training)
            with self._own_random_numbers():  # MLflow draws the name of its run from Python's generator.
                for logger in trainer.loggers:
                    getattr(logger, "run_id", None)
        return train(trainer, *args, **kwargs)

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        if stage == "fit":
            self._patches.wrap(VALIDATE, partial(self._validate, trainer), trainer.fit_loop.epoch_loop.val_loop)

    def on_load_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        """Shuffle like the workers that skip forward without a checkpoint. Lightning would repeat its first shuffle."""
        if trainer.state.fn != "fit":
            return
        if states := checkpoint.get("loops", {}).get("fit_loop", {}).get("state_dict", {}).get("combined_loader"):
            self._resumed_loaders = checkpoint["epoch"], deepcopy(states)  # Loading may consume the states.
        if self._role is not Role.EQUAL and RANDOM_STATE_KEY in checkpoint:
            self._resumed_random_state = checkpoint[RANDOM_STATE_KEY].cpu()
            torch.set_rng_state(self._resumed_random_state)

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        if is_tuning() or not self._select_run():
            return
        if trainer.world_size > 1 and all(cls.__name__ != "DDPStrategy" for cls in type(trainer.strategy).__mro__):
            raise ConfigError(
                f"a trainer of several processes needs DDP to join, not {type(trainer.strategy).__name__}"
            )
        self._advance_stateful_loaders(trainer)
        owners = (pl_module, getattr(trainer, "datamodule", None))
        metadata = dataset_metadata(trainer.train_dataloader)
        metadata |= tokenizer_metadata(getattr(owner, "tokenizer", None) for owner in owners)
        # Otherwise `training_step` takes the optimizer steps or loads the batches, and every machine must do that.
        loads_batches = "dataloader_iter" in pl_module.training_step.__code__.co_varnames
        start = LightningLoop.describe(trainer) if pl_module.automatic_optimization and not loads_batches else None
        self._join(pl_module, trainer.optimizers[0], metadata, start)
        call = _import_from_lightning(trainer, "trainer.call")
        self._patches.wrap(CALL_CALLBACKS, self._call_callbacks, call)
        self._patches.wrap(CALL_MODULE, self._call_module, call)
        self._take_role_if_joined(trainer)

    def _advance_stateful_loaders(self, trainer: Any) -> None:
        """Begin the next epoch of loaders that were saved after an epoch's last batch, before they reported their end.

        Lightning would train that epoch without batches, or in the order of the first epoch
        (findings/lightning-loses-an-epoch-of-a-stateful-loader.sh).
        """
        saved_epoch, states = self._resumed_loaders or (math.inf, [])
        self._resumed_loaders = None
        # Lightning reads ahead in a loader without a length, which has therefore reported its end.
        if trainer.current_epoch <= saved_epoch or trainer.num_training_batches == math.inf:
            return
        trainer.fit_loop._combined_loader._load_state_dicts(states)
        iter(trainer.fit_loop._data_fetcher)  # The loaders return to the end of the saved epoch.
        if self._resumed_random_state is not None:
            torch.set_rng_state(self._resumed_random_state)
        iter(trainer.fit_loop._data_fetcher)

    def _take_role_if_joined(self, trainer: Any) -> None:
        """Prepare the trainer for its part in the run."""
        if (session := self._new_session) is None:
            return
        _check_finetuning(trainer, session._worker.flat_model.parameters)
        is_logging = bool(trainer.loggers) and not _import_from_lightning(trainer, "utilities").rank_zero_only.rank
        self._take_role(_list_outputs(trainer), has_open_trackers=is_logging)
        if self._role is Role.EQUAL:
            remaining_steps = trainer.estimated_stepping_batches - trainer.global_step
            session._worker.expect_steps(int(remaining_steps) if 0 < remaining_steps < math.inf else 0)
            trainer.should_stop = trainer.should_stop or session.finished
            return

        # The run splits work, so logged numbers must not include the micro-batches that this worker skips.
        if (loop := self._run.loop) is not None:
            self._logs = LightningLogs(trainer, self._patches, loop)
        if isinstance(loop, LightningLoop):
            loop.logs = self._logs
        for cls in set(map(type, trainer.loggers)):  # An instance's attribute would be pickled.
            self._patches.wrap(LOG_METRICS, partial(self._log_metrics, trainer), cls)
        if self._ignores_results(trainer.global_step + 1):
            for config in trainer.lr_scheduler_configs:  # `ReduceLROnPlateau` gets no metric without a validation.
                config.strict = False
        if self._role is Role.TRAINS_ONLY:
            _mute_loggers(trainer, self._patches)
            if trainer.enable_validation:
                Patches().assign(CALLBACK_METRICS, _PartialMetrics(trainer.callback_metrics), trainer._logger_connector)
            return

        # The main worker evaluates. After a restart, its callbacks continue from their earlier results.
        self._extra_validation = ExtraValidation.ONCE if has_epoch_hook(trainer) else ExtraValidation.NEVER
        self._load_results()
        self._restore_monitors(trainer)
        self._is_batch_quiet = super()._is_quiet(trainer.global_step)
        if self._run.stage.continuation is not None and loop is not None and loop.local_state is not None:
            record_versions(trainer.loggers, loop.local_state.directory, self._training)

    def _restore_monitors(self, trainer: Any) -> None:
        for monitor, state in zip(_monitors(trainer), self._pop_results() or (), strict=False):
            if "dirpath" in state:  # In the logger's next directory, it would forget its best checkpoints.
                monitor.dirpath = state["dirpath"]
            monitor.load_state_dict(state)

    def _log_metrics(self, trainer: Any, log_metrics: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        if not self._ignores_results(trainer.global_step):
            log_metrics(*args, **kwargs)

    def _call_callbacks(self, call: Callable[..., None], trainer: Any, name: str, *args: Any, **kwargs: Any) -> None:
        """Call a hook of all callbacks, but leave out the monitors while the trainer's results are ignored."""
        if name not in MONITOR_HOOKS or self not in trainer.callbacks:
            return call(trainer, name, *args, **kwargs)
        if name == "on_train_batch_end":
            self._take_role_if_joined(trainer)
            self._restore_monitors(trainer)
            self._is_batch_quiet = super()._is_quiet(trainer.global_step)
            trainer.should_stop = trainer.should_stop or self._must_stop(trainer.global_step)
        if not self._ignores_results(trainer.global_step):
            self._has_new_results |= name != "on_train_batch_end"
            call(trainer, name, *args, **kwargs)
        elif not kwargs.pop("monitoring_callbacks", False):
            module, monitors = trainer.lightning_module, _monitors(trainer)
            outer_name, module._current_fx_name = module._current_fx_name, name  # `self.log` needs its hook's name.
            for callback in (other for other in trainer.callbacks if other not in monitors):
                self._call_hook(trainer, name, partial(getattr(callback, name), trainer, module, *args, **kwargs))
            module._current_fx_name = outer_name

    def _call_module(self, call: Callable[..., Any], trainer: Any, name: str, *args: Any, **kwargs: Any) -> Any:
        result = self._call_hook(trainer, name, partial(call, trainer, name, *args, **kwargs))
        if name == "on_train_batch_end" and self._logs is not None and self in trainer.callbacks:
            self._logs.on_batch_end()
        return result

    def _call_hook(self, trainer: Any, name: str, hook: Callable[[], Any]) -> Any:
        """Call a hook. A worker that only trains validates after all if the hook fails without that."""
        if name not in SUMMARY_HOOKS or not isinstance(trainer._logger_connector._callback_metrics, _PartialMetrics):
            return hook()
        was_stopping = trainer.should_stop
        try:
            hook()
        except Exception as error:
            if isinstance(error, LoscarError) or trainer.fit_loop.epoch_loop.val_loop._has_run:
                raise
            self._extra_validation = ExtraValidation.ALWAYS
            log.warning(
                "%s has failed without a validation (%r), so this worker omits the rest of that call, and validates "
                "from now on. To save that time, put the hook's use of the results under `if loscar.is_main_worker():`",
                name,
                error,
            )
        trainer.should_stop = was_stopping  # Early stopping by hand sees no improvement in a missing metric.

    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
        if self._resumed_random_state is not None and batch_idx:  # The saved state follows this epoch's shuffle.
            torch.set_rng_state(self._resumed_random_state)
        self._resumed_random_state = None
        if self._logs is not None and batch_idx % trainer.accumulate_grad_batches == 0:
            self._logs.on_step_start()
        if self._has_new_results:
            self._save_results(trainer.global_step, [monitor.state_dict() for monitor in _monitors(trainer)])

    def _is_quiet(self, step: int) -> bool:
        """Keep the decision until the next batch, because the monitors fail without a preceding validation."""
        return self._is_batch_quiet

    def _validate(self, trainer: Any, run: Callable[[], Any]) -> Any:
        """Validate unless the trainer is behind or only trains. Either way, the next epoch gets the same shuffle."""
        trainer.fit_loop.epoch_loop.val_loop.setup_data()
        if not self._is_in_run:  # The sanity check may have to initialize lazy parameters.
            is_needed = self._role is not Role.TRAINS_ONLY or any(map(is_lazy, trainer.lightning_module.parameters()))
            return run() if is_needed else []

        random_state = torch.get_rng_state()
        is_timed = getattr(trainer, "_val_check_time_interval", None) is not None  # Each machine has its own clock.
        if self._run.loop is not None and not is_timed:
            for _ in pytree.tree_leaves(trainer.val_dataloaders):
                torch.empty((), dtype=torch.int64).random_()  # The seed that a loader would draw without LOSCAR.

        if self._ignores_results(trainer.global_step) and self._extra_validation is ExtraValidation.NEVER:
            return []
        if self._extra_validation is ExtraValidation.ONCE:
            self._extra_validation = ExtraValidation.NEVER

        # A trainer that resumes from a checkpoint of this validation repeats the validation only at an epoch's end.
        self._shared_random_state = random_state if trainer.is_last_batch else torch.get_rng_state()
        # This encloses all callbacks' hooks, some of which swap their own averaged weights in and out.
        with self._run.global_model_scope:
            self._load_global_model()
            results = self._evaluate(run)
        self._shared_random_state = None
        return results

    def on_validation_end(self, trainer: Any, pl_module: Any) -> None:
        if not trainer.sanity_checking:
            self._report_validation(trainer.callback_metrics)

    def on_save_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        self._has_new_results = True
        if self._run.splitter is not None:
            shared_state = self._shared_random_state
            checkpoint[RANDOM_STATE_KEY] = torch.get_rng_state() if shared_state is None else shared_state
        if self._shared_random_state is None and self._load_global_model():  # A validation has loaded it already.
            with self._run.global_model_scope:  # The checkpoint refers to the module's tensors.
                tensors = checkpoint["state_dict"]
                tensors.update(pytree.tree_map_only(Tensor, lambda value: value.to("cpu", copy=True), dict(tensors)))

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        self._finish()  # Before the last checkpoint is written.

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        self._logs = self._shared_random_state = None
        self._exit(exception)

    def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:
        self._logs = None
        self._close_own_block()
        self._exit(None)


class _PartialMetrics(dict[str, Any]):
    """The metrics of a trainer that does not validate. A missing metric is NaN, so that hooks can still format it."""

    def __missing__(self, name: str) -> Tensor:
        return torch.tensor(math.nan)

    def get(self, name: str, default: Any = None) -> Any:
        return self[name] if default is None else super().get(name, default)


def _import_from_lightning(trainer: Any, name: str) -> ModuleType:
    """Return a module of `lightning.pytorch` or `pytorch_lightning`, whichever defines the trainer."""
    return import_module(type(trainer.state).__module__.replace("trainer.states", name))


def _check_finetuning(trainer: Any, synced: Iterable[Tensor]) -> None:
    """Raise ConfigError if a callback will unfreeze parameters that are not `synced`, and warn if one may do so."""
    callbacks, module = _import_from_lightning(trainer, "callbacks"), trainer.lightning_module
    unsynced = set(module.parameters()).difference(synced)
    remedy = (
        "give the optimizer the later layers from the start, as its last parameter group. If they are too large for "
        f"that, give them a learning rate of 0 instead of freezing them ({UNFREEZING_DOCS})"
    )
    for callback in trainer.callbacks:
        if not unsynced or not isinstance(callback, callbacks.BaseFinetuning):
            continue
        name = type(callback).__name__
        if type(callback).finetune_function is not callbacks.BackboneFinetuning.finetune_function:
            log.warning("the script is refused if %s unfreezes layers that the run lacks. If it will, %s", name, remedy)
            continue

        epoch = callback.unfreeze_backbone_at_epoch
        step = epoch * trainer.num_training_batches / trainer.accumulate_grad_batches  # Infinite if it is unknown.
        ends_earlier = 0 <= (trainer.max_epochs or -1) <= epoch or 0 <= trainer.max_steps <= step < math.inf
        if not ends_earlier and not unsynced.isdisjoint(module.backbone.parameters()):
            raise ConfigError(f"{name} would unfreeze a backbone in epoch {epoch} that the run lacks").with_hint(remedy)


def _mute_loggers(trainer: Any, patches: Patches) -> None:
    mute_lightning(patches)
    disable_wandb()
    for logger in trainer.loggers:
        if hasattr(logger, "_get_next_version"):  # Scripts write to `log_dir`, whose last part is the version.
            logger._version = scratch_directory().name


def _list_outputs(trainer: Any) -> Iterator[tuple[str, str]]:
    """Yield the directory and the pattern of the file names of each `ModelCheckpoint` that saves in this process."""
    for callback in trainer.checkpoint_callbacks:
        if trainer.is_global_zero and hasattr(callback, "save_last"):
            yield callback.dirpath, "" if callback.save_last else callback.filename or ""


def _monitors(trainer: Any) -> list[Any]:
    return [*trainer.checkpoint_callbacks, *filter(is_early_stopping, trainer.callbacks)]


def _make_automatic_callback(base: type) -> LightningHooks:
    attributes = {"is_automatic": True, "__reduce__": lambda _: (_make_automatic_callback, (base,))}  # For ddp_spawn.
    callback: LightningHooks = type("LoscarCallback", (LightningHooks, base), attributes)(None)
    return callback


def find_callback(trainer: Any) -> LightningHooks | None:
    return next((other for other in trainer.callbacks if isinstance(other, LightningHooks)), None)


def add_callback(trainer: Any, module: ModuleType) -> LightningHooks:
    """Give the trainer a callback for `loscar.attach`, and return that callback. `module` defines the trainer."""
    callback = _make_automatic_callback(module.Callback)
    trainer.callbacks.insert(0, callback)
    return callback
