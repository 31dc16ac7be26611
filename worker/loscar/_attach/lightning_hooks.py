"""The callback for Lightning without its base class, of which `lightning` and `pytorch_lightning` each have one."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from types import ModuleType
from typing import Any

import torch
from torch import Tensor

from loscar._attach.lightning_logs import LightningLogs
from loscar._attach.trainer_integration import TrainerIntegration, is_early_stopping
from loscar._attach.trainer_loops import LIGHTNING_PACKAGES, LightningLoop, is_tuning
from loscar._shared_paths import separate_lightning_checkpoints
from loscar._torch.model_metadata import dataset_metadata, tokenizer_metadata
from loscar._torch.private_api import pytree
from loscar_core.errors import ConfigError


class LightningHooks(TrainerIntegration):
    """See `loscar.integrations.lightning.LoscarCallback`."""

    def __init__(self, servers: str | None, **options: Any) -> None:
        super().__init__(servers, **options)
        self._holds_global_model = False
        self._is_batch_quiet = False
        self._has_loaded_results = False
        self._needs_metrics = False

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        if is_tuning() or not self._select_run():
            return
        if trainer.world_size > 1 and all(cls.__name__ != "DDPStrategy" for cls in type(trainer.strategy).__mro__):
            raise ConfigError(
                f"a trainer of several processes needs DDP to join, not {type(trainer.strategy).__name__}"
            )
        separate_lightning_checkpoints(trainer, self._run.options.get("name"))
        owners = (pl_module, getattr(trainer, "datamodule", None))
        metadata = dataset_metadata(trainer.train_dataloader)
        metadata |= tokenizer_metadata(getattr(owner, "tokenizer", None) for owner in owners)
        # Otherwise `training_step` takes the optimizer steps or loads the batches, and every machine must do that.
        loads_batches = "dataloader_iter" in pl_module.training_step.__code__.co_varnames
        make_loop = partial(LightningLoop, trainer) if pl_module.automatic_optimization and not loads_batches else None
        self._join(pl_module, trainer.optimizers[0], metadata, make_loop)
        self._has_loaded_results = False
        # The script's own hooks may read the validation's metrics, so they get one validation while skipping.
        packages = {owner.on_train_epoch_end.__module__.partition(".")[0] for owner in (pl_module, *trainer.callbacks)}
        self._needs_metrics = not packages <= LIGHTNING_PACKAGES | {"loscar"}
        self._patches.replace(trainer.fit_loop.epoch_loop.val_loop, "run", partial(self._validate, trainer))
        if self.session is not None and self._run.loop is None:  # The run does not split the work.
            trainer.should_stop = trainer.should_stop or self.session.finished
            return
        LightningLogs(trainer, self._patches, lambda: self._run.loop)
        # The classes are patched, because an instance's attribute would be pickled.
        for cls in set(map(type, _monitors(trainer))):
            self._patches.replace(cls, "on_train_batch_end", self._unless_quiet)
            self._patches.replace(cls, "on_train_epoch_end", self._on_monitor_hook)
            self._patches.replace(cls, "on_validation_end", self._on_monitor_hook)
        for cls in set(map(type, trainer.loggers)):
            self._patches.replace(cls, "log_metrics", self._unless_quiet)

    def _unless_quiet(self, function: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        if not self._is_batch_quiet:
            function(*args, **kwargs)

    def _on_monitor_hook(self, hook: Callable[..., None], monitor: Any, trainer: Any, pl_module: Any) -> None:
        if self._is_batch_quiet:
            return
        was_stopping = trainer.should_stop
        hook(monitor, trainer, pl_module)
        self._has_new_results = True
        if is_early_stopping(monitor) and not was_stopping:
            trainer.should_stop = self._agree_on_stop(wants_to_stop=trainer.should_stop)

    def on_train_batch_start(self, trainer: Any, *_: Any, **__: Any) -> None:
        if self._has_new_results:
            self._has_new_results = False
            self._save_results(trainer.global_step, [monitor.state_dict() for monitor in _monitors(trainer)])

    def on_train_batch_end(self, trainer: Any, *_: Any, **__: Any) -> None:
        if self._splitter is not None and not self._has_loaded_results:  # Manual optimization joins in its first step.
            self._has_loaded_results = True
            for monitor, state in zip(_monitors(trainer), self._load_results(trainer.global_step) or (), strict=False):
                if "dirpath" in state:  # In the logger's next directory, it would forget its best checkpoints.
                    monitor.dirpath = state["dirpath"]
                monitor.load_state_dict(state)
        self._is_batch_quiet = super()._is_quiet(trainer.global_step)
        trainer.should_stop = trainer.should_stop or self._must_stop(trainer.global_step)

    def _is_quiet(self, step: int) -> bool:
        """Keep the decision until the next batch, because the monitors fail without a preceding validation."""
        return self._is_batch_quiet

    def _validate(self, trainer: Any, run: Callable[[], Any]) -> Any:
        """Validate unless the trainer is behind. Either way, the next epoch must get the same shuffle."""
        if self._run.loop is not None:
            for _ in pytree.tree_leaves(trainer.val_dataloaders):
                torch.empty((), dtype=torch.int64).random_()  # The seed that a loader would draw without LOSCAR.
        if self._is_batch_quiet and not self._needs_metrics:
            return []
        self._needs_metrics = False
        # This encloses all callbacks' hooks, some of which swap their own averaged weights in and out.
        with self._run.global_model_scope, self._run.loop.random_numbers if self._run.loop else nullcontext():
            self._holds_global_model = self._load_global_model()
            results = run()
        self._holds_global_model = False
        return results

    def on_validation_end(self, trainer: Any, pl_module: Any) -> None:
        if not trainer.sanity_checking:
            self._report_validation(trainer.callback_metrics)

    def on_save_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        self._has_new_results = True
        if not self._holds_global_model and self._load_global_model():
            with self._run.global_model_scope:  # The checkpoint refers to the module's tensors.
                tensors = checkpoint["state_dict"]
                tensors.update(pytree.tree_map_only(Tensor, lambda value: value.to("cpu", copy=True), dict(tensors)))

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        self._finish()  # Before the last checkpoint is written.

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        self._holds_global_model = False
        self._exit(exception)

    def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:
        self._close()


def _monitors(trainer: Any) -> list[Any]:
    return [*trainer.checkpoint_callbacks, *filter(is_early_stopping, trainer.callbacks)]


def _make_automatic_callback(base: type) -> LightningHooks:
    attributes = {"is_automatic": True, "__reduce__": lambda _: (_make_automatic_callback, (base,))}  # For ddp_spawn.
    callback: LightningHooks = type("LoscarCallback", (LightningHooks, base), attributes)(None)
    return callback


def install(trainer: Any, module: ModuleType) -> None:
    """Add the callback for `loscar.attach`, unless the trainer has one. `module` defines the trainer's class."""
    if not any(isinstance(callback, LightningHooks) for callback in trainer.callbacks):
        trainer.callbacks.insert(0, _make_automatic_callback(module.Callback))
