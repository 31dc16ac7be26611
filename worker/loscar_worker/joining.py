"""`loscar.join`: how a training loop joins a run."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from torch import nn
from torch.optim import Optimizer

from loscar_core.codec.buffers import Buffers
from loscar_core.errors import ConfigError
from loscar_core.methods.merge import parse_rejoin
from loscar_core.protocol.history import incarnation_of
from loscar_core.protocol.layout import Shard
from loscar_core.worker.engine import WorkerEngine
from loscar_wire.memory import in_workers_file
from loscar_wire.transport import ClientSecurity, check_secrecy, parse_servers
from loscar_worker.connection import ConnectionOptions
from loscar_worker.copies import innermost
from loscar_worker.group import GroupSession, group_of
from loscar_worker.log_lines import keep_bars_whole
from loscar_worker.model import ModelView
from loscar_worker.observer import Observer
from loscar_worker.round_record import RoundRecord
from loscar_worker.session import Session
from loscar_worker.training_half import Pace, cycle_of

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup


_unnamed: WeakValueDictionary[str, Session] = WeakValueDictionary()
"""This process's latest sessions with a default name, by their servers."""


def default_name() -> str:
    """A unique name for this process: host and process id."""
    return f"{socket.gethostname()}-{os.getpid()}"


def join(
    servers: str | Sequence[str] | None,
    model: nn.Module,
    *,
    token: str | None = None,
    name: str | None = None,
    slot: int | None = None,
    run_id: bytes = b"",
    over: bytes = b"",
    local_steps: int | str | None = None,
    sync_interval_s: float | None = None,
    overlap_steps: int | str | None = None,
    statistics: Iterable[str] = (),
    own_base: bool = False,
    tls_ca: Path | str | None = None,
    tls_cert: Path | str | None = None,
    tls_key: Path | str | None = None,
    insecure: bool = False,
    connect_timeout_s: float = 60.0,
    server_timeout_s: float = 600.0,
    on_round: Callable[[RoundRecord], None] | None = None,
    on_evaluation: Callable[[Session, int], None] | None = None,
    rejoin: str = "project",
    state: Mapping[str, Any] | None = None,
    observer: Observer | None = None,
    group: ProcessGroup | str | None = "auto",
    optimizer: Optimizer | None = None,
) -> Session:
    """Join a run. The model gets the run's values, and its parameters other memory until the session is closed.

    Returns when the run has started. Move or cast the model before, never after; make the optimizer before or
    after, as you like.

    Args:
        servers: "HOST:PORT" or a ticket, as the server prints it; several separated by commas or as a sequence (tried
            in turn). Where the model is spread over several servers, those of each shard in order, with semicolons
            between them: "a:1;b:1". None takes the environment's LOSCAR_JOIN.
        model: any module; its trainable parameters are averaged.
        token: the run's token; defaults to the environment's LOSCAR_TOKEN.
        name: this worker's name, unique in the run; defaults to host and process id.
        slot: a fixed place in the sums, or None for the smallest free one.
        run_id: 16 bytes, to insist on one run. If it is over, the model gets its final values, and the session is
            finished at once.
        over: a run, in the same form, whose end this worker has seen: it is not joined again, even if a server that has
            lost its memory begins it anew.
        local_steps, sync_interval_s, overlap_steps: see `Pace`.
        statistics: names of buffers and frozen parameters to average in any case; others are found.
        own_base: untrained tensors stay as they are here, and are not compared: for adapters whose base is float16 or
            quantised on some machines. Either all workers say so, or none.
        tls_ca, tls_cert, tls_key: PEM files; TLS is on when `tls_ca` is given.
        insecure: a token may travel to another machine without TLS.
        connect_timeout_s: how long to look for a server.
        server_timeout_s: how long the server may stay away later, while training goes on.
        on_round: called in the training thread after every merge.
        rejoin: what becomes of own unsent progress after an absence of more than 1/density rounds: `project`
            leaves out what the others have done too, `keep` keeps all of it, `drop` none.
        state: from `Session.state_dict`: come back as the worker that saved it (its name and slot count), with its
            parameters and its unsent progress.
        on_evaluation: called right after each `evaluate_every`-th round was merged, with the session and the round.
        observer: told of every contribution and of all that the model follows, for audits.
        group: the processes of `torch.distributed` that are one worker, and all have to call this: rank 0 joins the run
            (its arguments count), and the other ranks' models follow its model. By default those over which
            DistributedDataParallel averages the gradients, or else all; with None this process is a worker of its own.
        optimizer: one that trains the model. Each of its steps counts, so nobody has to call `Session.step`.

    Raises:
        ConfigError: something about the arguments or the model, or not all processes of the group have called this.
        ConnectError: no server in time.
        RunOverError: the run has ended.
        WrongModelError, WrongRunError, VersionMismatchError, AuthenticationError, RefusedError: the server
            does not take this worker.
    """
    keep_bars_whole()
    targets_of = parse_servers(servers)
    security = ClientSecurity(
        token if token is not None else os.environ.get("LOSCAR_TOKEN"),
        Path(tls_ca) if tls_ca else None,
        Path(tls_cert) if tls_cert else None,
        Path(tls_key) if tls_key else None,
        insecure,
    )
    for target in (target for targets in targets_of for target in targets):
        check_secrecy(target, security)
    if optimizer is not None:
        _check_trains(optimizer, model)
    place = repr(targets_of)
    if name is None and (earlier := _unnamed.pop(place, None)) is not None:
        earlier.close()  # such as a notebook's, whose cell is run again: it has this name
    pace = Pace(local_steps, sync_interval_s, overlap_steps)
    cycle_of(pace, 1, 1.0, None, 0.0)

    def enter(view: ModelView) -> Session:
        secret = os.urandom(16)
        incarnation = incarnation_of(secret, os.urandom(16))
        shards = []
        for index, targets in enumerate(targets_of):
            shard = Shard(index, len(targets_of))
            part = view.part(shard)
            engine = WorkerEngine(
                default_name() if name is None else name,
                incarnation,
                part.layout,
                part.vector(),
                part.statistics(),
                run_id=run_id,
                slot=slot,
                shard=shard,
                secret=secret,
                over=over,
                buffers=Buffers(in_workers_file),
            )
            engine.held_back = len(targets_of) > 1  # no shard should wait for this worker before all have welcomed it
            shards.append((engine, ConnectionOptions(targets, security, connect_timeout_s, server_timeout_s)))
        session = Session(
            view,
            shards,
            pace,
            on_round=on_round,
            on_evaluation=on_evaluation,
            rejoin=parse_rejoin(rejoin),
            observer=observer,
        )
        if state is not None:
            session.resume(state)
        session._join()
        return session

    ranks, whole = group_of(model, group), ModelView(model, statistics, own_base=own_base)
    whole.copies.watch()
    session = enter(whole) if ranks is None else GroupSession(ranks, whole, enter, connect_timeout_s)
    if optimizer is not None:
        whole.copies.lay_out(innermost(optimizer))  # it may be about to take a step
        session.count_steps_of(optimizer)
    if name is None:
        _unnamed[place] = session
    return session


def _check_trains(optimizer: Optimizer, model: nn.Module) -> None:
    """Raises ConfigError if the optimizer's steps cannot be counted, or are not this model's."""
    kind = type(optimizer).__name__
    if not isinstance(optimizer, Optimizer):
        raise ConfigError(f"{kind} is no torch.optim.Optimizer, so its steps do not count by themselves").with_hint(
            "leave out optimizer=, and call session.step() after each step"
        )
    parameters = {id(p) for p in model.parameters()}
    if not any(id(p) in parameters for group in optimizer.param_groups for p in group["params"]):
        raise ConfigError(f"{kind} trains no parameter of this model").with_hint(
            "give join the optimizer that trains the model, or the model that it trains"
        )
