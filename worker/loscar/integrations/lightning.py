"""A callback that makes a Lightning `Trainer` a worker of a run. Requires `loscar[lightning]`."""

from __future__ import annotations

from lightning.pytorch import Callback

from loscar._attach.trainers.lightning_hooks import LightningHooks


class LoscarCallback(LightningHooks, Callback):
    """A Lightning callback that joins a run when training starts and stops the trainer when the run finishes.

    `loscar launch`, `loscar join` and `loscar.attach` add this callback by themselves, and it then uses their run.
    Otherwise it opens a `loscar.attach` block for the duration of the training.

    If the trainer stops first, the worker stays in the run until it finishes, so `fit` returns with the final global
    model. The smallest module that has all parameters of the optimizers is averaged. A trainer with several processes
    is one worker.

    Unless the run splits work, the trainer validates and saves the global model instead of the local one, except that
    `save_weights_only=True` saves the local model.

    If the server was started with `--split-work`, each worker computes only some of the micro-batches, and only the
    main worker validates, saves checkpoints, stops early and writes to its loggers. On the others, a missing metric is
    NaN, and `fit` ends the script with `SystemExit(0)`. In other runs, each worker needs its own checkpoint files.

    Args:
        servers: The server address, in any form that `loscar.join` accepts. None uses the environment variable
            LOSCAR_JOIN.
        **options: Further keyword arguments for `loscar.join`.

    Attributes:
        session: The session of the latest `fit`, or None before the first.
        progress: The completed fraction of the run: 0 before joining, and None if the run has no fixed length.

    Raises:
        ConfigError: From `fit`, if several processes use a strategy other than DDP, another thread trains with a
            callback, or another worker writes the same checkpoint files.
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


__all__ = ["LoscarCallback"]
