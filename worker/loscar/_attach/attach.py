"""`loscar.attach`: whatever trains in a block joins a run, also a script or a library whose loop cannot be changed.

PyTorch tells of each step that an optimizer takes. Before the first one, the model is looked for and joins.
"""

from __future__ import annotations

import gc
import logging
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import Any, Self
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch.optim import Optimizer
from torch.utils.data import IterableDataset
from torch.utils.data.dataloader import _BaseDataLoaderIter

from loscar._attach.discovery import find_model, has_stepped, is_in_open_session, live_instances, trainable_parameters
from loscar._attach.loaders import DataLoaderSplitter
from loscar._group_session import MultiRankSession
from loscar._join import join
from loscar._torch.metadata import dataset_metadata, tokenizer_metadata
from loscar._torch.optimizer_hooks import pre_step_hook
from loscar._torch.shadow_weights import unwrap_optimizer
from loscar.session import Session
from loscar_core.errors import ConfigError, LoscarError

log = logging.getLogger("loscar.worker")

SPLIT_CHECK_STEP = 100
"""The step by which a loader must have read assigned samples, if the data is to be split."""

_together: WeakKeyDictionary[Optimizer, object] = WeakKeyDictionary()
"""Optimizers whose models have joined from this process, each with a mark that those of one session share."""


def no_optimizer_step_error() -> LoscarError:
    """The error of a training in which PyTorch has told of no step."""
    return ConfigError("no PyTorch optimizer has taken a step, so nothing has joined the run").with_hint(
        "keras and fastai have optimizers of their own: join in a callback (docs/libraries.md)"
    )


class RunFinished(SystemExit):
    """Leaves the block, or ends the process, when the run is over. Libraries let it through."""


class AttachContext:
    """The block of `attach`, which describes its arguments.

    Args:
        joined: a file to make once there is a session.

    Attributes:
        session: None until an optimizer takes a step.
    """

    def __init__(
        self,
        servers: str | Sequence[str] | None,
        *,
        exit_on_finish: bool,
        split_data: bool,
        options: dict[str, Any],
        joined: Path | None = None,
    ) -> None:
        self.session: Session | None = None
        self._servers, self._exit_on_finish, self._options, self._joined = servers, exit_on_finish, options, joined
        self._counted: Optimizer | None = None
        self._beside: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()  # see `_meet`
        self._strangers: WeakSet[Optimizer] = WeakSet()  # which train what is not averaged
        self._averaged: set[int] = set()  # the parameters' ids
        self._data = _TrainingData(self._is_over)
        self._shared = DataLoaderSplitter(lambda: self.session) if split_data else None
        self._sharing = ExitStack()

    @property
    def finished(self) -> bool:
        """Whether the run is over; the model has its final values then."""
        return self.session is not None and self.session.finished

    @property
    def progress(self) -> float | None:
        """As `Session.progress`, and 0 before there is a session: `loscar.lr_scheduler` takes this object."""
        return 0.0 if self.session is None else self.session.progress

    def __enter__(self) -> Self:
        pre_step_hook.add_listener(self._before_step)
        self._data.watch()
        if self._shared is not None:
            self._sharing.enter_context(self._shared.patch_data_loaders())
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> bool:
        pre_step_hook.remove_listener(self._before_step)
        self._sharing.close()
        self._data.leave()
        over = kind is RunFinished
        if self.session is not None:
            self.session.__exit__(*((None, None, None) if over else (kind, error, at)))
        elif error is None:
            raise no_optimizer_step_error()
        return over

    def _before_step(self, optimizer: Optimizer) -> None:
        optimizer = unwrap_optimizer(optimizer)
        if self.session is None:
            self._join(optimizer)
            return
        if optimizer is not self._counted and optimizer not in self._strangers:
            self._meet(optimizer, self.session)
        if optimizer is self._counted:
            self._data.trained()
            if self._shared is not None and self.session.steps == SPLIT_CHECK_STEP:
                self._shared.warn_if_unused()
            if self._exit_on_finish and self.session.finished:
                raise RunFinished

    def _is_over(self) -> bool:
        """Whether no more data are needed. Then what reading these has done to the model is undone: it may be saved
        now, and running means change without a step."""
        if self.session is None or not self.session.finished:
            return False
        if not isinstance(self.session, MultiRankSession):  # whose processes need not read alike
            self.session._put_back(keep_parameters=self.session._keeps_edits)
        return True

    def _meet(self, optimizer: Optimizer, session: Session) -> None:
        """Another one than that whose steps are counted: its successor, or one for other parts of the model. The latter
        takes turns with it, until it steps twice in a row."""
        assert self._counted is not None
        latest, self._beside[optimizer] = self._beside.get(optimizer), session.steps
        if latest is None:
            trained = set(map(id, trainable_parameters(optimizer)))
            if not trained <= self._averaged:
                log.warning(
                    "%s trains parameters that the run does not average: no optimizer had them when the first model "
                    "joined",
                    type(optimizer).__name__,
                )
            if trained.isdisjoint(self._averaged):
                self._strangers.add(optimizer)
            if trained.isdisjoint(map(id, trainable_parameters(self._counted))):
                return
        elif latest != session.steps:
            return
        self._beside.pop(optimizer)
        self._counted = optimizer
        session.register_optimizer(optimizer)

    def _join(self, optimizer: Optimizer) -> None:
        gc.collect()  # or models that a script has given up, as after a search for a learning rate, would join too
        mark, stepped = _together.get(optimizer), has_stepped(optimizer)
        alive = (each for each in live_instances(Optimizer) if each is not optimizer)
        # Others may be left of a notebook's cell that was run before.
        others = [each for each in alive if _together.get(each) is mark and (mark or stepped or not has_stepped(each))]
        _together.update(dict.fromkeys([optimizer, *others], mark or object()))
        if any(is_in_open_session(each, optimizer) for each in live_instances(Session)):
            raise ConfigError("this model has joined a run already, by a call of loscar's").with_hint(
                "leave one of the two out: start the script without `loscar worker`, or take its own join away"
            )
        if self._shared is not None:
            self._shared.require_shuffled_loader()
        # A GAN's critic may be frozen while the generator takes the first step.
        resting = [
            p
            for each in others
            if not trainable_parameters(each)
            for group in each.param_groups
            for p in group["params"]
        ]
        for p in resting:
            p.requires_grad_(True)
        try:
            model = find_model([optimizer, *others])
            self._averaged = {id(p) for p in model.parameters() if p.requires_grad}
            self._counted = optimizer
            metadata = {**self._script_metadata(), **(self._options.get("metadata") or {})}
            self.session = join(self._servers, model, optimizer=optimizer, **{**self._options, "metadata": metadata})
            self.session.__enter__()
        finally:
            for p in resting:
                p.requires_grad_(False)
        log.info("%s joined run %s with %s", self.session.name, self.session.run_name, type(model).__name__)
        if self._joined is not None:
            self._joined.touch()

    def _script_metadata(self) -> dict[str, Any]:
        """Return the label order of the data set that was read last, and the vocabulary of the script's tokenizer."""
        module = sys.modules.get("transformers.tokenization_utils_base")
        tokenizers = [] if module is None else live_instances(module.PreTrainedTokenizerBase)
        return dataset_metadata(self._data.latest) | tokenizer_metadata(tokenizers)


def attach(
    servers: str | Sequence[str] | None = None,
    *,
    exit_on_finish: bool = False,
    split_data: bool = False,
    **options: Any,
) -> AttachContext:
    """Within this block the first model that a PyTorch optimizer trains joins a run, and each step counts.

        with loscar.attach("server:50051"):
            library.fit(…)

    It joins when an optimizer takes its first step, with all models whose optimizers are there by then. Once the run is
    over, the model has its final values and keeps them, and the training comes to its end soon: its `DataLoader` gives
    one more batch an epoch. If the training ends first, the end of the block waits for the run's, as that of `join`.

    Args:
        servers: as for `join`; by default the environment's LOSCAR_JOIN.
        exit_on_finish: leave the block as soon as the run is over, also if the training reads no `DataLoader`.
            What the library does after its loop is left out then.
        split_data: all machines have the same data, and each trains its share: what a `DataLoader` with `shuffle=True`
            reads. See `Session.batch_sampler`.
        options: further arguments of `join`.

    Raises:
        ConfigError: at the end of the block, if no optimizer has taken a step; at the first step, if no module has the
            parameters that the optimizer trains, or there are no data to share.
        LoscarError: at any step, as `join` and `Session.step`.
    """
    return AttachContext(servers, exit_on_finish=exit_on_finish, split_data=split_data, options=options)


class _TrainingData:
    """The data that lead to steps.

    Args:
        over: whether they end after one batch, so that an epoch is short and not empty.
    """

    def __init__(self, over: Callable[[], bool]) -> None:
        self._over = over
        self.latest: Any = None
        self._known: list[Any] = []
        self._next = _BaseDataLoaderIter.__next__

    def watch(self) -> None:
        def following(batches: _BaseDataLoaderIter) -> Any:
            data = batches._dataset
            # A sampler without a length repeats for ever, and its reader does not expect an end.
            ends = isinstance(data, IterableDataset) or hasattr(batches._index_sampler, "__len__")
            # Without gradients it is an evaluation.
            trains = torch.is_grad_enabled() and any(data is known for known in self._known)
            if ends and trains and batches._num_yielded and self._over():
                raise StopIteration
            self.latest = data
            return self._next(batches)

        _BaseDataLoaderIter.__next__ = following  # type: ignore[method-assign, assignment]

    def trained(self) -> None:
        """A step was taken with what was read last."""
        if self.latest is not None and all(self.latest is not data for data in self._known):
            self._known.append(self.latest)

    def leave(self) -> None:
        _BaseDataLoaderIter.__next__ = self._next  # type: ignore[method-assign]
        self._known.clear()
        self.latest = None


__all__ = ["AttachContext", "attach"]
