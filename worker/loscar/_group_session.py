"""Several processes as one worker: rank 0 takes part in the run, and the other ranks' models follow its model.

All ranks make the same calls between the same steps. Rank 0 makes them at its session, and tells the others how they
ended. If a call has changed the model, all of it is sent: that is half of what DistributedDataParallel moves at every
step, and leaves no difference.
"""

from __future__ import annotations

import os
import pickle
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from types import TracebackType
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar
from zlib import crc32

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from loscar._torch.flat_model import FlatModel, iter_wrapped_modules
from loscar._torch.optimizer_hooks import post_step_hook
from loscar.session import Session
from loscar_core.data.ranges import DataAssignment
from loscar_core.errors import ConfigError, InterruptedRunError, LoscarError, SessionFailedError
from loscar_core.protocol.layout import require_same_layout
from loscar_core.protocol.messages import Reason

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup

T = TypeVar("T")

FOLLOWER_TIMEOUT = timedelta(days=365)
"""How long the others wait for rank 0, which may wait for the run."""

NUM_CHECKSUM_SAMPLES = 4096
"""About how many coordinates of a storage are compared to find out whether the ranks' models are the same."""

SHORT_MESSAGE_BYTES = 2048
"""Bytes of a short message among the ranks."""

BROADCAST_PROPERTIES = (
    *(
        "name",
        "slot",
        "run_id",
        "run_name",
        "method",
        "joined_at_start",
        "started",
        "draining",
        "in_final_round",
        "finished",
    ),
    "end_marker",
    *("steps", "loss", "round", "position", "progress", "elapsed_s", "idle_s", "idle_fraction", "overhead_s"),
    *("contributions", "bytes_up", "bytes_down", "reconnects", "connected", "rtt_s"),
)
"""What all ranks know about rank 0's session."""


def multi_rank_split_error() -> ConfigError:
    """Says that such a worker does not take part in sharing out data."""
    return ConfigError("several processes that are one worker cannot get their share of the data").with_hint(
        "give each rank a part with torch's DistributedSampler; or make each a worker of its own: join(process_group=None)"
    )


def resolve_process_group(model: nn.Module, process_group: ProcessGroup | str | None) -> ProcessGroup | None:
    """The processes that are one worker with this one; None if there are no others. Arguments as for `join`.

    Raises:
        ConfigError: the model's gradients are averaged over other processes than these; or torchrun has started
            several processes that do not know each other yet.
    """
    wrapper = next((m for m in iter_wrapped_modules(model) if isinstance(m, DistributedDataParallel)), None)
    averaging: Any = None if wrapper is None else wrapper.process_group
    chosen: Any = process_group
    if isinstance(process_group, str):
        if process_group != "auto":
            raise ConfigError(f"group {process_group!r} is neither a process group, nor None, nor auto")
        chosen = averaging or (dist.group.WORLD if dist.is_available() else None)
        if (
            chosen is None
            and dist.is_available()
            and dist.is_torchelastic_launched()
            and os.environ["WORLD_SIZE"] != "1"
        ):
            raise ConfigError("torchrun has started several processes, which do not know each other yet").with_hint(
                "call torch.distributed.init_process_group() before joining, to make them one worker; with "
                "join(process_group=None) each is a worker of its own"
            )
    if averaging is not None and averaging.size() > 1 and chosen is not averaging:
        raise ConfigError(
            "process_group= is not the group over which DistributedDataParallel averages the gradients"
        ).with_hint("leave out process_group=, or join with a model that is not wrapped")
    return chosen if chosen is not None and chosen.size() > 1 else None


class MultiRankSession(Session):
    """One rank's part in the session of several processes; made by `join`.

    All ranks have to call `step`, `all_reduce`, `consensus`, `state_dict`, `part` and `finish`, and to leave the `with`
    block, in the same order. The figures are those of rank 0's session at the end of the last such call, so that a loop
    takes the same way on all ranks. A rank that finds itself apart from rank 0 raises ConfigError. There is no
    `engine`, `halves`, `keep_last` or `last_local_values`.

    Args:
        process_group: the processes.
        flat_model: this rank's model.
        join_run: joins the run with rank 0's model.
        timeout_s: how long to wait for the other ranks to join.

    Raises:
        ConfigError: not all ranks have joined.
        ModelMismatchError: the ranks' models are of different kinds.
        LoscarError: as `join`, on all ranks.
    """

    def __init__(
        self,
        process_group: ProcessGroup,
        flat_model: FlatModel,
        join_run: Callable[[FlatModel], Session],
        timeout_s: float,
    ) -> None:  # without that of Session, since only rank 0 has one
        self._group, self._ranks = process_group, dist.get_process_group_ranks(process_group)
        self._view = flat_model
        self._leads = dist.get_rank() == self._ranks[0]
        self._session: Session  # on rank 0 only
        self._figures: Mapping[str, Any] = {}
        self._sent: list[int] = []  # the state in which the others had rank 0's model
        self.closed = False
        # The first group only finds out in time whether all are there. Neither is ever destroyed: torch names a group
        # by the number of those that exist, so a later one would get a name that is in use.
        try:
            for timeout in (timedelta(seconds=timeout_s), FOLLOWER_TIMEOUT):
                # Over gloo, so that no words wait for a GPU.
                self._words = dist.new_group(self._ranks, timeout, "gloo", use_local_synchronization=True)
        except RuntimeError as error:
            raise ConfigError(
                f"rank {dist.get_rank()} joins, but not all ranks of its worker do: {str(error).splitlines()[0]}"
            ).with_hint(
                "call join on all ranks; with join(process_group=None), each rank is a worker of its own"
            ) from None
        layouts: list[Any] = [None] * len(self._ranks)
        dist.all_gather_object(layouts, flat_model.layout, self._words)
        for layout in layouts:
            require_same_layout(layouts[0], layout)

        def join() -> None:
            self._session = join_run(flat_model)
            self._session.has_follower_ranks = True
            for half in self._session.model_syncs:
                half.merges_incrementally = False  # the other ranks get the whole model after each slice

        self._together("join", join)

    def _together(self, what: str, call: Callable[[], T]) -> T:
        """Make a call on rank 0; all ranks get its outcome, and the model that it leaves.

        Args:
            what: the call, and what else has to be the same on all ranks.
        """
        if self.closed:
            raise SessionFailedError("the session was closed")
        first, error, result, changed, figures = self._told(self._outcome(what, call) if self._leads else None)
        if what != first:
            raise ConfigError(f"rank {dist.get_rank()} calls {what}, but rank {self._ranks[0]} {first}").with_hint(
                "all ranks of a worker make the same calls with the same model: wrap it in DistributedDataParallel; "
                "with join(process_group=None), each rank is a worker of its own"
            )
        if error is not None:
            raise error
        self._figures = figures
        if changed:
            self._follow()
        outcome: T = result
        return outcome

    def _told(self, words: Any) -> Any:
        """Rank 0's words, on all ranks: one message of fixed size if they are short, as after most steps, since
        `broadcast_object_list` takes four times as long."""
        pickled = pickle.dumps(words)
        line = bytearray(
            (pickled if len(pickled) <= SHORT_MESSAGE_BYTES else pickle.dumps(None)).ljust(SHORT_MESSAGE_BYTES, b"\0")
        )
        dist.broadcast(torch.frombuffer(line, dtype=torch.uint8), self._ranks[0], self._words)
        told = [pickle.loads(line)]
        if told[0] is None:
            told = [words]
            dist.broadcast_object_list(told, self._ranks[0], self._words)
        return words if self._leads else told[0]  # an error keeps its traceback

    def _outcome(
        self, what: str, call: Callable[[], T]
    ) -> tuple[str, LoscarError | None, T | None, bool, Mapping[str, Any]]:
        """On rank 0: the call, its error or result, whether it has changed the model, and the figures."""
        try:
            result = call()
        except LoscarError as error:
            return what, error, None, False, {}
        except Exception as error:  # of a callback; not every error can be sent
            failed = SessionFailedError(f"rank {self._ranks[0]}: {error!r}")
            failed.__cause__ = error
            return what, failed, None, False, {}
        except BaseException as error:  # such as Ctrl+C: the others would wait forever
            self._told((what, InterruptedRunError(f"rank {self._ranks[0]}: {error!r}"), None, False, {}))
            raise
        figures = {name: getattr(self._session, name) for name in BROADCAST_PROPERTIES}
        return what, None, result, self._sent != self._state(figures["round"]), figures

    def _state(self, round_: int) -> list[int]:
        """Differs once rank 0's session has changed the model; a round may change the statistics only. Optimizers write
        to the parameters, which have versions of their own."""
        return [round_, *self._view.versions]

    def _follow(self) -> None:
        """Give all ranks rank 0's model."""
        self._view.reattach_parameters()
        self._view.shadow_weights.scan(self._view.storages, wait=True)  # on all ranks the same
        for storage in (*self._view.storages, *self._view.shadow_weights.tensors):
            self._share(storage)
        self._view.broadcast_buffers(self._share)
        self._sent = self._state(self.round)

    def _share(self, values: Tensor) -> None:
        """Give all ranks rank 0's tensor."""
        dist.broadcast(values, self._ranks[0], self._words if values.device.type == "cpu" else self._group)

    def _checksum(self) -> int:
        """Of a sample of the model. Waits for the GPU."""
        samples = [
            storage[:: 1 + storage.numel() // NUM_CHECKSUM_SAMPLES].float().cpu() for storage in self._view.storages
        ]
        return crc32(torch.cat(samples).numpy().data)

    # --- what all ranks do together --------------------------------------------------------------------------

    def _stepped(self, loss: Tensor | float | None = None) -> None:
        if self.finished:
            self._put_back()
            return
        rare = self.steps & (self.steps - 1) == 0  # 0, 1, 2, 4, 8, …: the first steps may change nothing
        what = f"step with model {self._checksum():08x}" if rare else "step"
        self._together(what, lambda: self._session._stepped(loss))

    def _put_back(self, *, keep_parameters: bool = False) -> bool:
        """As in `Session`, for all ranks."""

        def undo() -> bool:
            changed = self._session._put_back(keep_parameters=keep_parameters)
            self._sent = [] if changed else self._sent
            return changed

        return not self.closed and dist.is_initialized() and self._together("the end", undo)

    def all_reduce(
        self, tensor: Tensor, label: str | None = None, *, timeout_s: float = 60.0, at_least: int = 1
    ) -> Tensor:
        """As `Session.all_reduce`; this worker's tensor is the mean over its ranks."""
        self._together("all_reduce", lambda: None)  # otherwise the sum might meet another call
        total = tensor.detach().cpu().to(torch.float64, copy=True)  # not all devices have float64
        dist.all_reduce(total, group=self._words)
        own = (total / len(self._ranks)).to(tensor.dtype)
        mean = self._together(
            "all_reduce", lambda: self._session.all_reduce(own, label, timeout_s=timeout_s, at_least=at_least)
        )
        return mean.to(tensor.device)

    def average_over_ranks(self, tensors: Iterable[Tensor]) -> None:
        for tensor in tensors:
            dist.all_reduce(tensor, group=self._group)
            tensor /= len(self._ranks)

    @contextmanager
    def global_model(self) -> Iterator[None]:
        """As `Session.global_model`. An exception in the block ends the session: the ranks' models differ afterwards."""
        if self.finished:
            self._put_back(keep_parameters=self._keeps_edits)
        with ExitStack() as lent:  # on rank 0; closed at an exception too
            self._together("global_model", lambda: lent.enter_context(self._session.global_model()))
            yield
            self._together("the end of consensus", lent.close)

    def state_dict(self) -> dict[str, Any]:
        """As `Session.state_dict`, on rank 0; empty on the others, which have to call it as well."""
        state: dict[str, Any] = {}
        self._together("state_dict", lambda: state.update(self._session.state_dict()))
        return state

    def drain(self, timeout_s: float) -> bool:
        return self._together("drain", lambda: self._session.drain(timeout_s))

    def finish(self, timeout_s: float | None = None) -> bool:
        return self.finished or self._together("finish", lambda: self._session.finish(timeout_s))

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._is_in_block = False
        if error is None and self.finished:
            self._put_back(keep_parameters=self._keeps_edits)
        # A script may have ended the group before.
        if error is None and not self.finished and not self.closed and dist.is_initialized():
            self._together("the end of the block", lambda: self._session.__exit__(None, None, None))
        elif self._leads:
            self._session.__exit__(kind, error, at)
        self.close()

    def _batches(self, told: DataAssignment, size: int) -> NoReturn:
        raise multi_rank_split_error()

    # --- what concerns rank 0 only ---------------------------------------------------------------------------

    def report_loss(self, loss: Tensor | float) -> None:
        if self._leads:
            self._session.report_loss(loss)

    def set_address(self, servers: str) -> None:
        if self._leads:
            self._session.set_address(servers)

    def interrupt(self) -> None:
        if self._leads:
            self._session.interrupt()

    def stop_run(self, reason: str = "a worker asked for it") -> None:
        if self._leads:
            self._session.stop_run(reason)

    def close(self, reason: Reason | None = None, detail: str = "") -> None:
        post_step_hook.remove_listener(self._after_step)
        self._view.constraints.close()
        if self._leads:
            self._session.close(reason, detail)
        if not self.closed:
            self._view.unflatten()
        self.closed = True


def _figure(name: str) -> property:
    return property(lambda session: session._figures[name])


for _name in BROADCAST_PROPERTIES:
    setattr(MultiRankSession, _name, _figure(_name))
