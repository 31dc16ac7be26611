"""A callback for Lightning: `Trainer.fit` as one worker of a run. Needs `loscar[lightning]`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack, nullcontext
from typing import Any

from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.strategies import DDPStrategy
from lightning.pytorch.trainer.states import TrainerFn
from torch import Tensor

from loscar._attach.loaders import DataLoaderSplitter
from loscar._group_session import MultiRankSession
from loscar._join import join
from loscar._torch.metadata import dataset_metadata, tokenizer_metadata
from loscar.session import Session
from loscar_core.errors import ConfigError


class LoscarCallback(Callback):
    """Joins a run when training starts, and stops the trainer when the run is over.

    A trainer that stops earlier still takes part until the run's end, so that `fit` returns with the run's model.

    The trainer validates and saves what the run has learned so far, not what this worker has. (With
    `save_weights_only=True`, Lightning saves this worker's own model.)

    The whole LightningModule is averaged. A trainer of several processes is one worker.

    Lightning's checkpoints include the session's state, so that `Trainer.fit(ckpt_path=…)` goes on as the worker that
    saved it.

    Args:
        servers: as for `join`.
        split_data: all machines have the same data set, and each trains its share. See `Session.batch_sampler`.
        options: further arguments of `join`. A `state` is used for the first `fit` without a checkpoint.

    Attributes:
        session: the session of the newest `fit`; None before the first.

    Raises:
        ConfigError: by `fit`, if the trainer has several processes with another strategy than DDP, or there are no data
            to share.
        LoscarError: by `fit`, as `join` and `Session.step`.
    """

    def __init__(self, servers: str | Sequence[str] | None, *, split_data: bool = False, **options: Any) -> None:
        self.session: Session | None = None
        self._servers = servers
        self._state: Mapping[str, Any] | None = options.pop("state_dict", None)
        self._options = options
        self._shared = DataLoaderSplitter(lambda: self.session, assume_training=True) if split_data else None
        self._sharing = ExitStack()
        self._optimizer_steps = 0
        self._lent = ExitStack()  # while the model has the run's values
        self._validates = False  # whether it has them for a validation

    @property
    def progress(self) -> float | None:
        """As `Session.progress`, and 0 before there is a session: `loscar.lr_scheduler` takes this callback."""
        return 0.0 if self.session is None else self.session.progress

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        if self._shared is not None and stage == TrainerFn.FITTING:
            self._sharing.enter_context(self._shared.patch_data_loaders())

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if trainer.world_size > 1 and not isinstance(trainer.strategy, DDPStrategy):
            raise ConfigError(
                f"a trainer of several processes needs DDP to join, not {type(trainer.strategy).__name__}"
            )
        if self._shared is not None:
            self._shared.require_shuffled_loader()
        state, self._state = self._state, None
        owners = (pl_module, getattr(trainer, "datamodule", None))
        metadata = dataset_metadata(trainer.train_dataloader)
        metadata |= tokenizer_metadata(getattr(owner, "tokenizer", None) for owner in owners)
        metadata |= self._options.get("metadata") or {}
        self.session = join(self._servers, pl_module, state_dict=state, **{**self._options, "metadata": metadata})
        self._optimizer_steps = trainer.global_step
        trainer.should_stop = trainer.should_stop or self.session.finished

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        assert self.session is not None
        if trainer.global_step == self._optimizer_steps:  # gradients are being accumulated
            return
        self._optimizer_steps = trainer.global_step
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        # Lightning has divided the loss by the number of accumulated batches.
        self.session.step(loss=loss * trainer.accumulate_grad_batches if isinstance(loss, Tensor) else None)
        if self.session.finished:
            trainer.should_stop = True

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self.session is not None and trainer.state.fn == TrainerFn.FITTING and not trainer.sanity_checking:
            self._lent.enter_context(self.session.global_model())
            self._validates = True

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._validates = False
        self._lent.close()

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        if self.session is not None and self._can_save:
            # The checkpoint has the module's own tensors.
            with nullcontext() if self._validates else self.session.global_model():
                checkpoint["state_dict"] = {name: value.clone() for name, value in checkpoint["state_dict"].items()}

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self.session is not None:  # before the last checkpoint is written
            if not self.session.finished:
                self.session.__exit__(None, None, None)
            self.session.close()  # what other callbacks make of the model stays

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        self._validates = False
        self._sharing.close()
        self._lent.__exit__(type(exception), exception, exception.__traceback__)
        if self.session is not None:
            self.session.__exit__(type(exception), exception, exception.__traceback__)

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        self._sharing.close()
        if self.session is not None:
            self.session.close()

    @property
    def _can_save(self) -> bool:
        """Whether there is more to save than the module. Once closed, a session of several processes has no state."""
        session = self.session
        return not (session is None or session.finished or (isinstance(session, MultiRankSession) and session.closed))

    def state_dict(self) -> dict[str, Any]:
        """The session's state for Lightning's checkpoint; empty if there is none."""
        if self.session is None or not self._can_save:
            return {}
        self._lent.close()  # the state has this worker's own model
        state = self.session.state_dict()
        if self._validates:
            self._lent.enter_context(self.session.global_model())
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._state = state_dict or None


__all__ = ["LoscarCallback"]
