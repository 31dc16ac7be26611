"""The callback for Lightning without its base class, of which `lightning` and `pytorch_lightning` each have one."""

from __future__ import annotations

import logging
import math
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from loscar._attach.loops.interception import is_tuning
from loscar._attach.trainers.lightning_logs import LightningLogs
from loscar._attach.trainers.trackers import disable_wandb, do_nothing, mute_logger
from loscar._attach.trainers.trainer_integration import (
    Role,
    TrainerIntegration,
    is_early_stopping,
    save_temporarily,
    warn_about_open_trackers,
)
from loscar._attach.trainers.trainer_loops import LightningLoop, find_script_classes
from loscar._shared_paths import separate_lightning_checkpoints
from loscar._torch.model_metadata import dataset_metadata, tokenizer_metadata
from loscar._torch.patches import Patches
from loscar._torch.private_api import pytree
from loscar_core.errors import ConfigError, LoscarError

log = logging.getLogger("loscar.worker")

RANDOM_STATE_KEY = "loscar_random_state"
"""Key in a checkpoint for the state of PyTorch's generator, from which the following epochs are shuffled."""

SUMMARY_HOOKS = "on_train_epoch_end", "on_train_end", "on_fit_end"
"""The hooks in which scripts read what their validation has left behind."""


class LightningHooks(TrainerIntegration):
    """See `loscar.integrations.lightning.LoscarCallback`."""

    def __init__(self, servers: str | None, **options: Any) -> None:
        super().__init__(servers, **options)
        self._holds_global_model = False
        self._is_batch_quiet = False
        self._has_loaded_results = False
        self._needs_metrics = False
        self._lasting_patches = Patches()
        self._fit_patches: Patches | None = None  # Unlike `_patches`, they cover the hooks that follow the training.
        self._shared_random_state: Tensor | None = None  # During a validation, which has random numbers of its own.
        self._resumed_random_state: Tensor | None = None  # From loading a checkpoint to the next batch.

    def run_training(self, train: Callable[..., Any], trainer: Any, *args: Any, **kwargs: Any) -> Any:
        self._predict_role(trainer.world_size)
        self._fit_patches = Patches()
        with self._fit_patches as patches:
            if self._role is Role.TRAINS_ONLY:
                disable_wandb(patches)
                for logger in trainer.loggers:
                    mute_logger(logger)
                patches.replace(trainer, "_run_sanity_check", partial(_skip_sanity_check, trainer))
                patches.replace(trainer._checkpoint_connector, "_parse_ckpt_path", _ignore_missing_checkpoint)
            elif self._role is not Role.EQUAL:
                with self._own_random_numbers():  # MLflow draws the name of its run from Python's generator.
                    for logger in trainer.loggers:
                        getattr(logger, "run_id", None)
            return train(trainer, *args, **kwargs)

    def on_load_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        """Shuffle like the workers that skip forward without a checkpoint. Lightning would repeat its first shuffle."""
        if self._role is not Role.EQUAL and trainer.state.fn == "fit" and RANDOM_STATE_KEY in checkpoint:
            self._resumed_random_state = checkpoint[RANDOM_STATE_KEY].cpu()
            torch.set_rng_state(self._resumed_random_state)

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        if is_tuning() or not self._select_run():
            return
        if trainer.world_size > 1 and all(cls.__name__ != "DDPStrategy" for cls in type(trainer.strategy).__mro__):
            raise ConfigError(
                f"a trainer of several processes needs DDP to join, not {type(trainer.strategy).__name__}"
            )
        owners = (pl_module, getattr(trainer, "datamodule", None))
        metadata = dataset_metadata(trainer.train_dataloader)
        metadata |= tokenizer_metadata(getattr(owner, "tokenizer", None) for owner in owners)
        # Otherwise `training_step` takes the optimizer steps or loads the batches, and every machine must do that.
        loads_batches = "dataloader_iter" in pl_module.training_step.__code__.co_varnames
        make_loop = partial(LightningLoop, trainer) if pl_module.automatic_optimization and not loads_batches else None
        self._join(pl_module, trainer.optimizers[0], metadata, make_loop)
        self._has_loaded_results = False
        self._patches.replace(trainer.fit_loop.epoch_loop.val_loop, "run", partial(self._validate, trainer))
        self._take_role_if_joined(trainer)

    def _take_role_if_joined(self, trainer: Any) -> None:
        """Prepare the trainer for its part in the run. With manual optimization, it joins only in its first step."""
        if not self._awaits_role or self.session is None:
            return
        self._lasting_patches = self._take_role(saver.dirpath for saver in _savers(trainer))
        if self._role is Role.EQUAL:
            separate_lightning_checkpoints(trainer, self._run.options.get("name"))
            trainer.should_stop = trainer.should_stop or self.session.finished
            return
        LightningLogs(trainer, self._patches, lambda: self._run.loop)
        # The script's own hooks may read the validation's metrics, so they get one validation while skipping.
        self._needs_metrics = self._role is Role.MAIN and bool(find_script_classes(trainer, "on_train_epoch_end"))
        # The classes are patched, because an instance's attribute would be pickled.
        for cls in set(map(type, _monitors(trainer))):
            self._patches.replace(cls, "on_train_batch_end", self._unless_quiet)
            self._patches.replace(cls, "on_train_epoch_end", self._on_monitor_hook)
            self._patches.replace(cls, "on_validation_end", self._on_monitor_hook)
        if self._role is Role.TRAINS_ONLY:
            self._leave_results_to_main_worker(trainer)
        else:
            for cls in set(map(type, trainer.loggers)):
                self._patches.replace(cls, "log_metrics", self._unless_quiet)

    def _leave_results_to_main_worker(self, trainer: Any) -> None:
        """Turn off the trainer's loggers and last checkpoints, and let the script's hooks work without validations."""
        if any(logger.log_metrics is not do_nothing for logger in trainer.loggers):
            warn_about_open_trackers()
        for logger in trainer.loggers:
            mute_logger(logger)
        patches = self._fit_patches or self._patches  # `configure_callbacks` adds a callback only within `fit`.
        for cls in set(map(type, trainer.checkpoint_callbacks)):
            patches.replace(cls, "on_train_end", do_nothing)
            patches.replace(cls, "on_exception", do_nothing)
        if not trainer.enable_validation:
            return
        connector = trainer._logger_connector
        connector._callback_metrics = _PartialMetrics(connector._callback_metrics)
        connector._logged_metrics = _PartialMetrics(connector._logged_metrics)
        for name in SUMMARY_HOOKS:
            for cls in find_script_classes(trainer, name):
                patches.replace(cls, name, partial(self._on_summary_hook, trainer))

    def _on_summary_hook(self, trainer: Any, hook: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        """Call a hook of the script on a worker that only trains, and validate after all if it fails without that."""
        was_stopping = trainer.should_stop
        try:
            hook(*args, **kwargs)
        except Exception as error:
            if isinstance(error, LoscarError) or trainer.fit_loop.epoch_loop.val_loop._has_run:
                raise
            self._needs_metrics = True
            log.warning(
                "%s has failed without a validation (%r), so this worker omits the rest of that call, and validates "
                "from now on. To save that time, put the hook's use of the results under `if loscar.is_main_worker():`",
                hook.__qualname__,
                error,
            )
        trainer.should_stop = was_stopping  # Early stopping by hand sees no improvement in a missing metric.

    @property
    def _ignores_results(self) -> bool:
        return self._is_batch_quiet or self._role is Role.TRAINS_ONLY

    def _unless_quiet(self, function: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        if not self._ignores_results:
            function(*args, **kwargs)

    def _on_monitor_hook(self, hook: Callable[..., None], monitor: Any, trainer: Any, pl_module: Any) -> None:
        if not self._ignores_results:
            hook(monitor, trainer, pl_module)
            self._has_new_results = True

    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
        if self._resumed_random_state is not None and batch_idx:  # The saved state follows this epoch's shuffle.
            torch.set_rng_state(self._resumed_random_state)
        self._resumed_random_state = None
        if self._has_new_results:
            self._has_new_results = False
            self._save_results(trainer.global_step, [monitor.state_dict() for monitor in _monitors(trainer)])

    def on_train_batch_end(self, trainer: Any, *_: Any, **__: Any) -> None:
        self._take_role_if_joined(trainer)
        self._look_for_main_files()
        if self._role is Role.MAIN and not self._awaits_role and not self._has_loaded_results:
            self._has_loaded_results = True
            for monitor, state in zip(_monitors(trainer), self._load_results() or (), strict=False):
                if "dirpath" in state:  # In the logger's next directory, it would forget its best checkpoints.
                    monitor.dirpath = state["dirpath"]
                monitor.load_state_dict(state)
        self._is_batch_quiet = super()._is_quiet(trainer.global_step)
        trainer.should_stop = trainer.should_stop or self._must_stop(trainer.global_step)

    def _is_quiet(self, step: int) -> bool:
        """Keep the decision until the next batch, because the monitors fail without a preceding validation."""
        return self._is_batch_quiet

    def _validate(self, trainer: Any, run: Callable[[], Any]) -> Any:
        """Validate unless the trainer is behind or only trains. Either way, the next epoch gets the same shuffle."""
        trainer.fit_loop.epoch_loop.val_loop.setup_data()
        random_state = torch.get_rng_state()
        is_timed = getattr(trainer, "_val_check_time_interval", None) is not None  # Each machine has its own clock.
        if self._run.loop is not None and not is_timed:
            for _ in pytree.tree_leaves(trainer.val_dataloaders):
                torch.empty((), dtype=torch.int64).random_()  # The seed that a loader would draw without LOSCAR.
        if self._ignores_results and not self._needs_metrics:
            return []
        self._needs_metrics &= self._role is Role.TRAINS_ONLY
        self._pause()
        # A trainer that resumes from a checkpoint of this validation repeats the validation only at an epoch's end.
        self._shared_random_state = random_state if trainer.is_last_batch else torch.get_rng_state()
        # This encloses all callbacks' hooks, some of which swap their own averaged weights in and out.
        with self._run.global_model_scope, self._own_random_numbers():
            self._holds_global_model = self._load_global_model()
            results = run()
        self._holds_global_model = False
        self._shared_random_state = None
        return results

    def on_validation_end(self, trainer: Any, pl_module: Any) -> None:
        if not trainer.sanity_checking:
            self._report_validation(trainer.callback_metrics)

    def on_save_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        self._has_new_results = True
        if self._splitter is not None:
            shared_state = self._shared_random_state
            checkpoint[RANDOM_STATE_KEY] = torch.get_rng_state() if shared_state is None else shared_state
        if not self._holds_global_model and self._load_global_model():
            with self._run.global_model_scope:  # The checkpoint refers to the module's tensors.
                tensors = checkpoint["state_dict"]
                tensors.update(pytree.tree_map_only(Tensor, lambda value: value.to("cpu", copy=True), dict(tensors)))

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        self._finish()  # Before the last checkpoint is written.
        if self._role is Role.TRAINS_ONLY and not is_tuning():
            _substitute_final_model(trainer, self._lasting_patches)

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        self._holds_global_model = False
        self._exit(exception)

    def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:
        self._close()


class _PartialMetrics(dict[str, Any]):
    """The metrics of a trainer that does not validate. A missing metric is NaN, so that hooks can still format it."""

    def __missing__(self, name: str) -> Tensor:
        return torch.tensor(math.nan)

    def get(self, name: str, default: Any = None) -> Any:
        return self[name] if default is None else super().get(name, default)


def _skip_sanity_check(trainer: Any, check: Callable[[], None]) -> None:
    """Do only the parts of the check that draw random numbers, which Lightning hides from the training's shuffles."""
    val_loop = trainer.fit_loop.epoch_loop.val_loop
    with Patches() as patches:
        if not any(map(is_lazy, trainer.lightning_module.parameters())):
            patches.replace(val_loop, "run", lambda _: val_loop.setup_data())
        check()


def _ignore_missing_checkpoint(parse: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Resolve the `ckpt_path` of `fit` on a worker that saves none. Without a checkpoint, it skips forward instead."""
    path = parse(*args, **kwargs)
    return path if path and ("://" in str(path) or Path(path).exists()) else None


def _substitute_final_model(trainer: Any, patches: Patches) -> None:
    """Let the script load the final model wherever it expects a checkpoint that only the main worker has saved."""
    savers = _savers(trainer)

    def save(path: str) -> None:
        for saver in savers:  # Loading the checkpoint restores these attributes, so they are set first.
            saver.best_model_path = saver.last_model_path = path
            saver.best_model_score = torch.tensor(math.nan) if saver.monitor else None
        trainer.save_checkpoint(path, weights_only=all(saver.save_weights_only for saver in savers))

    if not savers or (final := save_temporarily(save, "final.ckpt")) is None:
        return
    directories = {Path(saver.dirpath).resolve() for saver in savers}

    def load(original: Callable[..., Any], path: Any, *args: Any, **kwargs: Any) -> Any:
        is_missing = isinstance(path, str | Path) and not Path(path).exists()
        return original(final if is_missing and Path(path).resolve().parent in directories else path, *args, **kwargs)

    patches.replace(trainer.strategy.checkpoint_io, "load_checkpoint", load)
    for name in {"lightning.pytorch.core.saving", "pytorch_lightning.core.saving"} & sys.modules.keys():
        patches.replace(sys.modules[name], "pl_load", load)  # For `load_from_checkpoint`.


def _savers(trainer: Any) -> list[Any]:
    """Return the trainer's instances of `ModelCheckpoint`."""
    return [callback for callback in trainer.checkpoint_callbacks if hasattr(callback, "save_last")]


def _monitors(trainer: Any) -> list[Any]:
    return [*trainer.checkpoint_callbacks, *filter(is_early_stopping, trainer.callbacks)]


def _make_automatic_callback(base: type) -> LightningHooks:
    attributes = {"is_automatic": True, "__reduce__": lambda _: (_make_automatic_callback, (base,))}  # For ddp_spawn.
    callback: LightningHooks = type("LoscarCallback", (LightningHooks, base), attributes)(None)
    return callback


def install(trainer: Any, module: ModuleType) -> LightningHooks:
    """Return the trainer's callback, and add one for `loscar.attach` if it has none. `module` defines its class."""
    callback = next((other for other in trainer.callbacks if isinstance(other, LightningHooks)), None)
    if callback is None:
        callback = _make_automatic_callback(module.Callback)
        trainer.callbacks.insert(0, callback)
    return callback
