"""A callback that makes a Lightning `Trainer` a worker of a run. Requires `loscar[lightning]`."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.strategies import DDPStrategy
from lightning.pytorch.trainer.states import TrainerFn

from loscar._attach.deferred_session import DeferredSession
from loscar._shared_paths import on_first_rank, separate_lightning_checkpoints
from loscar._torch.model_metadata import dataset_metadata, tokenizer_metadata
from loscar_core.errors import ConfigError
from loscar_proto.system.claims import try_claim

log = logging.getLogger("loscar.worker")


class LoscarCallback(DeferredSession, Callback):
    """A Lightning callback that joins a run when training starts and stops the trainer when the run finishes.

    If the trainer stops first, the worker stays in the run until it finishes, so `fit` returns with the final global
    model. The entire `LightningModule` is averaged. A trainer with several processes is one worker. If the server was
    started with `--split-work`, each worker computes only some of the trainer's micro-batches.

    The trainer validates and saves the global model rather than this worker's local model, except that
    `save_weights_only=True` saves the local model. Checkpoints include the session's state, so
    `Trainer.fit(ckpt_path=...)` resumes as the same worker. If another worker writes the same checkpoint files, this
    worker's go to a subdirectory such as `_worker-2`.

    Args:
        servers: The server address, in any form that `loscar.join` accepts. None uses the environment variable
            LOSCAR_JOIN.
        **options: Further keyword arguments for `loscar.join`. A `state_dict` applies only to the first `fit`, and only
            if that does not resume from a checkpoint.

    Attributes:
        session: The session of the latest `fit`, or None before the first.
        progress: The completed fraction of the run: 0 before joining, and None if the run has no fixed length.

    Raises:
        ConfigError: From `fit`, if several processes use a strategy other than DDP.
        LoscarError: From `fit`, for the same reasons as in `loscar.join` and `Session.step`.

    Example:
        >>> import lightning
        >>> from loscar.integrations.lightning import LoscarCallback
        >>> class Regression(lightning.LightningModule):
        ...     def __init__(self):
        ...         super().__init__()
        ...         self.linear = torch.nn.Linear(4, 2)
        ...     def training_step(self, batch, batch_idx):
        ...         return loss_fn(self.linear(batch[0]), batch[1])
        ...     def configure_optimizers(self):
        ...         return torch.optim.SGD(self.parameters(), lr=0.01)
        >>> callback = LoscarCallback(address)
        >>> trainer = lightning.Trainer(max_epochs=1, callbacks=[callback], barebones=True)
        >>> trainer.fit(Regression(), loader)
        >>> callback.session.finished
        True
    """

    def __init__(self, servers: str | None, **options: Any) -> None:
        super().__init__(servers, **options)
        self._optimizer_steps = 0
        self._is_validating = False

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if trainer.world_size > 1 and not isinstance(trainer.strategy, DDPStrategy):
            raise ConfigError(
                f"a trainer of several processes needs DDP to join, not {type(trainer.strategy).__name__}"
            )
        state = self._own_state(trainer, separate_lightning_checkpoints(trainer, self._options.get("name")))
        owners = (pl_module, getattr(trainer, "datamodule", None))
        metadata = dataset_metadata(trainer.train_dataloader)
        metadata |= tokenizer_metadata(getattr(owner, "tokenizer", None) for owner in owners)
        session = self._join(pl_module, metadata, state_dict=state)
        self._optimizer_steps = trainer.global_step
        self._start_gate_if_splitting(session, trainer.optimizers[0])
        trainer.should_stop = trainer.should_stop or session.finished

    def _own_state(self, trainer: Trainer, own_dirs: Mapping[Path, Path]) -> Mapping[str, Any] | None:
        """Return the session state to resume from, which is not in the loaded checkpoint if that is another worker's.

        Args:
            own_dirs: This worker's replacement for each checkpoint directory that another worker uses.
        """
        if trainer.ckpt_path is None or "://" in str(trainer.ckpt_path):
            return self._initial_state
        loaded = Path(trainer.ckpt_path)
        own_dir = own_dirs.get(loaded.parent.resolve())
        if own_dir is None and on_first_rank(trainer.world_size, lambda: try_claim(loaded.parent, loaded.name)):
            return self._initial_state
        if own_dir is None or not (own_dir / loaded.name).exists():
            log.warning("%s belongs to another worker, so this worker joins as a new one", loaded)
            return None
        checkpoint = trainer.strategy.checkpoint_io.load_checkpoint(own_dir / loaded.name)
        return checkpoint.get("callbacks", {}).get(self.state_key) or None

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        assert self.session is not None
        if trainer.global_step == self._optimizer_steps:  # gradients are being accumulated
            return
        self._optimizer_steps = trainer.global_step
        self.session.step()
        if self._gate is None and self.session.finished:
            trainer.should_stop = True

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self.session is not None and trainer.state.fn == TrainerFn.FITTING and not trainer.sanity_checking:
            self._global_model_scope.enter_context(self.session.global_model())
            self._is_validating = True

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._is_validating = False
        self._global_model_scope.close()

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        if self.session is not None and self._can_save:
            # The checkpoint refers to the module's tensors, so clone them while they hold the global model.
            with nullcontext() if self._is_validating else self.session.global_model():
                checkpoint["state_dict"] = {name: value.clone() for name, value in checkpoint["state_dict"].items()}

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if self.session is not None:  # Finish the run before the last checkpoint is written.
            if not self.session.finished:
                self.session.__exit__(None, None, None)
            self.session.close()  # Keep any changes that other callbacks make to the model.

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        self._is_validating = False
        self._exit_session(exception)

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        self._close_gate()
        if self.session is not None:
            self.session.close()

    @property
    def _can_save(self) -> bool:
        """Whether there is a session state to save. A finished session and a closed multi-rank session have none."""
        session = self.session
        return not (session is None or session.finished or (session.internals.ranks is not None and session.closed))

    def state_dict(self) -> dict[str, Any]:
        """Return the session's state for Lightning's checkpoint, or an empty dict if there is none."""
        if self.session is None or not self._can_save:
            return {}
        self._global_model_scope.close()  # The session's state contains the local model.
        state = self.session.state_dict()
        if self._is_validating:
            self._global_model_scope.enter_context(self.session.global_model())
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._initial_state = state_dict or None


__all__ = ["LoscarCallback"]
