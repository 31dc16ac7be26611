"""`loscar.join`: how a training loop joins a run."""

from __future__ import annotations

import logging
import os
import socket
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import count
from numbers import Integral, Real
from pathlib import Path
from typing import TYPE_CHECKING, Any
from weakref import ref

from torch import nn
from torch.optim import Optimizer

from loscar._group_session import MultiRankSession, resolve_process_group
from loscar._sync.connection import ConnectionOptions
from loscar._sync.log_handler import install_default_handler
from loscar._sync.model_sync import SyncOverrides, make_sync_schedule
from loscar._sync.observer import Observer
from loscar._torch.flat_model import FlatModel
from loscar._torch.metadata import encode_metadata, model_metadata
from loscar._torch.optimizer_hooks import post_step_hook
from loscar._torch.shadow_weights import unwrap_optimizer
from loscar.round_record import RoundRecord
from loscar.session import Session
from loscar_core.array_pool import ArrayPool
from loscar_core.errors import ConfigError
from loscar_core.protocol.config import run_id_from_name
from loscar_core.protocol.identity import make_incarnation
from loscar_core.protocol.inclusion import MAX_SLOTS
from loscar_core.protocol.layout import Shard
from loscar_core.worker.machine import WorkerEngine
from loscar_proto.rpc.address import parse_servers
from loscar_proto.rpc.auth import ClientSecurity, check_client_security
from loscar_proto.system.memory import allocate_in_temp_file_or_warn, tune_malloc_for_training

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup


log = logging.getLogger("loscar.worker")

_default_names: dict[tuple[str, str], Callable[[], Session | None] | None] = {}
"""The sessions of this process that have a default name, by servers and name; None while a session is joining."""

_default_names_lock = threading.Lock()


def default_name() -> str:
    """A unique name for this process: host and process id."""
    return f"{socket.gethostname()}-{os.getpid()}"


def _reserve_default_name(servers: str) -> str:
    """Return a default name that no open session of this process uses at these servers.

    A session that the calling thread has left open, as an interrupted notebook cell does, is closed first.
    """
    with _default_names_lock:
        for number in count(1):
            name = default_name() if number == 1 else f"{default_name()}-{number}"
            reference = _default_names.get((servers, name), lambda: None)
            if reference is None:
                continue
            session = reference()
            if session is not None and not session.closed:
                if not session._is_abandoned:
                    continue
                log.warning("closing the earlier session %s of this thread; pass name= to keep both open", name)
                session.close()
            break
        _default_names[servers, name] = None
        return name


def _parse_run_name(run_name: str | None) -> bytes:
    """Return the 16-byte id of the named run, or no bytes for any run. Raises ConfigError if the name is no string."""
    if run_name is not None and not isinstance(run_name, str):
        raise ConfigError(f"run_name must be the server's --run-name or a `Session.run_id`, got {run_name!r}")
    return run_id_from_name(run_name) if run_name else b""


def _check_types(**arguments: tuple[object, Any]) -> None:
    """Raise ConfigError for an argument of a wrong type, which would otherwise fail in the background thread."""
    for name, (value, expected) in arguments.items():
        if not isinstance(value, expected):
            raise ConfigError(f"{name} must be of type {getattr(expected, '__name__', expected)}, got {value!r}")


def join(
    servers: str | Sequence[str] | None,
    model: nn.Module,
    *,
    token: str | None = None,
    name: str | None = None,
    slot: int | None = None,
    run_name: str | None = None,
    seen_end_marker: bytes = b"",
    local_steps: int | str | None = None,
    sync_interval_s: float | None = None,
    overlap_steps: int | str | None = None,
    extra_buffers: Iterable[str] = (),
    sync_frozen: bool = True,
    tls_ca: Path | str | None = None,
    tls_cert: Path | str | None = None,
    tls_key: Path | str | None = None,
    insecure: bool = False,
    connect_timeout_s: float = 60.0,
    server_timeout_s: float = 600.0,
    on_round: Callable[[RoundRecord], None] | None = None,
    on_evaluation: Callable[[Session, int], None] | None = None,
    state_dict: Mapping[str, Any] | None = None,
    observer: Observer | None = None,
    process_group: ProcessGroup | str | None = "auto",
    optimizer: Optimizer | None = None,
    project: Callable[[], object] | None = None,
    metadata: Mapping[str, Any] | None = None,
    tune_allocator: bool = False,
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
        run_name: the server's `--run-name` or a `Session.run_id`, to insist on one run. If it is over, the model gets
            its final values, and the session is finished at once.
        seen_end_marker: the bytes of a `Session.end_marker` that this worker has seen: that run is not joined again, even if a
            server that has lost its memory begins it anew.
        local_steps, sync_interval_s, overlap_steps: see `SyncOverrides`.
        extra_buffers: names of buffers and frozen parameters to average in any case; others are found.
        sync_frozen: If False, frozen tensors stay as they are here, and are not compared: for adapters whose base is float16 or
            quantised on some machines. Either all workers say so, or none.
        tls_ca, tls_cert, tls_key: PEM files; TLS is on when `tls_ca` is given.
        insecure: a token may travel to another machine without TLS.
        connect_timeout_s: how long to look for a server.
        server_timeout_s: how long the server may stay away later, while training goes on.
        on_round: called in the training thread after every merge.
        state_dict: from `Session.state_dict`: come back as the worker that saved it (its name and slot count), with its
            parameters and its unsent progress.
        on_evaluation: called right after each `eval_every`-th round was merged, with the session and the round.
        observer: told of every contribution and of all that the model follows, for audits.
        process_group: the processes of `torch.distributed` that are one worker, and all have to call this: rank 0 joins the run
            (its arguments count), and the other ranks' models follow its model. By default those over which
            DistributedDataParallel averages the gradients, or else all; with None this process is a worker of its own.
        optimizer: one that trains the model. Each of its steps counts, so nobody has to call `Session.step`.
        project: restores the constraints on the weights in place, for example by clamping or normalizing them. It is
            called without gradients whenever the session has changed the weights, including for the final model.
        metadata: further settings that must be equal in all workers, such as `{"labels": ["cat", "dog"]}`. The model's
            configuration and its adapters' settings are included by default; a value of None excludes a key.
        tune_allocator: make glibc keep up to 256 MiB of freed memory, which can speed up training on a CPU. This
            affects the whole process and cannot be undone.

    Raises:
        ConfigError: something about the arguments or the model, or not all processes of the group have called this.
        ConnectError: no server in time.
        RunFinishedError: the run has ended.
        ModelMismatchError, RunMismatchError, VersionMismatchError, AuthenticationError, RejectedError: the server
            does not take this worker.
    """
    install_default_handler()
    _check_types(
        model=(model, nn.Module),
        name=(name, str | None),
        token=(token, str | None),
        slot=(slot, Integral | None),
        connect_timeout_s=(connect_timeout_s, Real),
        server_timeout_s=(server_timeout_s, Real),
        project=(project, Callable | None),
        metadata=(metadata, Mapping | None),
    )
    if slot is not None and not 0 <= slot < MAX_SLOTS:
        raise ConfigError(f"slot must be in [0, {MAX_SLOTS}), got {slot}")
    wanted_run = _parse_run_name(run_name)
    targets_of = parse_servers(servers)
    security = ClientSecurity(
        token if token is not None else os.environ.get("LOSCAR_TOKEN"),
        Path(tls_ca) if tls_ca else None,
        Path(tls_cert) if tls_cert else None,
        Path(tls_key) if tls_key else None,
        insecure,
    )
    for target in (target for targets in targets_of for target in targets):
        check_client_security(target, security)
    if optimizer is not None:
        _check_trains(optimizer, model)
    pace = SyncOverrides(local_steps, sync_interval_s, overlap_steps)
    make_sync_schedule(pace, 1, 1.0, None, 0.0)

    def enter(view: FlatModel) -> Session:
        secret = os.urandom(16)
        incarnation = make_incarnation(secret, os.urandom(16))
        shards = []
        for index, targets in enumerate(targets_of):
            shard = Shard(index, len(targets_of))
            part = view.shard_view(shard)
            engine = WorkerEngine(
                worker_name,
                incarnation,
                part.layout,
                part.read_parameters(),
                part.read_buffers(),
                run_id=wanted_run,
                slot=slot,
                shard=shard,
                secret=secret,
                finished_run_marker=seen_end_marker,
                array_pool=ArrayPool(allocate_in_temp_file_or_warn),
            )
            engine.ready_withheld = (
                len(targets_of) > 1
            )  # no shard should wait for this worker before all have welcomed it
            shards.append((engine, ConnectionOptions(targets, security, connect_timeout_s, server_timeout_s)))
        session = Session(
            view,
            shards,
            pace,
            on_round=on_round,
            on_evaluation=on_evaluation,
            observer=observer,
        )
        if state_dict is not None:
            session.resume(state_dict)
            for argument, given, saved in (("name", name, session.name), ("slot", slot, session.slot)):
                if given not in (None, saved):
                    log.warning("ignoring %s %r: the saved state belongs to the worker with %r", argument, given, saved)
        session._join()
        return session

    place = repr(targets_of)
    worker_name = _reserve_default_name(place) if name is None else name
    try:
        ranks = resolve_process_group(model, process_group)
        settings = encode_metadata({**model_metadata(model), **(metadata or {})})
        whole = FlatModel(model, extra_buffers, sync_frozen=sync_frozen, metadata=settings)
        whole.shadow_weights.register_hooks()
        session = enter(whole) if ranks is None else MultiRankSession(ranks, whole, enter, connect_timeout_s)
    except BaseException:
        if name is None:
            del _default_names[place, worker_name]
        raise
    if name is None:
        _default_names[place, worker_name] = ref(session)
    session._training_thread = threading.get_ident()
    post_step_hook.add_listener(session._after_step)
    if optimizer is not None:
        whole.shadow_weights.make_state_contiguous(unwrap_optimizer(optimizer))  # it may be about to take a step
        session.register_optimizer(optimizer)
    whole.constraints.start(project, expects_session_step=optimizer is None)
    whole.constraints.apply()
    if tune_allocator:
        tune_malloc_for_training()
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
