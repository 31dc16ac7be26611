"""Implements `loscar.join`, which validates its arguments and assembles a session."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from functools import partial, wraps
from inspect import signature
from itertools import count
from numbers import Integral, Real
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, ParamSpec
from weakref import ref

from torch import nn
from torch.optim import Optimizer

from loscar._hooks.optimizer import parameters_of
from loscar._hooks.tensors import TRAINING
from loscar._sync.group import Group, LeaderFactory, RankGroup, SingleProcess
from loscar._sync.model_sync import SyncScheduleOverrides, make_sync_schedule
from loscar._sync.ranks import RankChannel, resolve_process_group
from loscar._sync.server_group import ServerGroup, make_server_group
from loscar._sync.update_observer import NO_OBSERVER, SyncObserver
from loscar._sync.worker import Worker
from loscar._torch.flat_model import FlatModel
from loscar._torch.group_model import GroupModel
from loscar._torch.master_weights import reject_master_weights
from loscar._torch.model_metadata import model_metadata
from loscar.client.connection import ConnectionOptions
from loscar.client.early_link import EarlyLink
from loscar.client.event_loop import get_shared_loop
from loscar.network_options import NetworkOptions
from loscar.round_record import RoundRecord
from loscar.session import Session
from loscar_core.errors import ConfigError, LoscarError
from loscar_core.project.trainings import split_training
from loscar_core.protocol.config import run_id_from_name
from loscar_core.protocol.messages import MAX_SLOTS, make_incarnation_id
from loscar_core.protocol.model_size_policy import MemoryPolicy
from loscar_core.system.kernel_loader import start_loading_kernels
from loscar_core.system.log_handler import install_default_handler
from loscar_core.system.memory import tune_malloc_for_training
from loscar_core.units import parse_bandwidth_limit
from loscar_proto.rpc.address import parse_servers
from loscar_proto.rpc.auth import ClientSecurity, check_client_security
from loscar_proto.rpc.flow_control import BandwidthLimit

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup

    from loscar_core.server.status import RunStatus


log = logging.getLogger("loscar.worker")

_default_names: dict[tuple[str, str], Callable[[], Worker | None] | None] = {}
"""Weak references to the workers with a default name, keyed by servers and name. None while a session is joining."""

_default_names_lock = threading.Lock()

P = ParamSpec("P")
JoinInterceptor = Callable[[Callable[..., Session], dict[str, Any]], Session]
"""Receives the function that joins and the caller's arguments by name, and returns the session."""


def _join_directly(function: Callable[..., Session], arguments: dict[str, Any]) -> Session:
    return function(**arguments)


_interceptor: JoinInterceptor = _join_directly
_override_arguments: Callable[[dict[str, Any]], dict[str, Any]] = dict


class _InternalOptions(NamedTuple):
    """Options of `join` that are not part of the public API.

    Attributes:
        observer: Receives the worker's uploads and merges, for example to log them.
        trains_all_batches: Whether to tell the server that this worker cannot split work.
        early_link: What the supervisor has found out about the link to the first server.
    """

    observer: SyncObserver = NO_OBSERVER
    trains_all_batches: bool = False
    early_link: EarlyLink = EarlyLink()


_internal_options: ContextVar[_InternalOptions] = ContextVar("internal_options")


@contextmanager
def internal_join_options(**options: Any) -> Iterator[None]:
    """Set fields of `_InternalOptions` for the calls of `join` that this thread makes in the block."""
    token = _internal_options.set(_internal_options.get(_InternalOptions())._replace(**options))
    try:
        yield
    finally:
        _internal_options.reset(token)


def intercept_joins(interceptor: JoinInterceptor, override: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
    """Pass all later calls of `join` in this process to `interceptor`, which applies `override` to their arguments."""
    global _interceptor, _override_arguments
    _interceptor = interceptor
    _override_arguments = override


def override_arguments(arguments: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments with which a call of `join` would be performed in this process."""
    return _override_arguments(arguments)


def _interceptable(function: Callable[P, Session]) -> Callable[P, Session]:
    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> Session:
        arguments = signature(function).bind(*args, **kwargs).arguments
        check_join_arguments(arguments)
        return _interceptor(function, arguments)

    return call


def _default_name() -> str:
    """Return a worker name made of the host name and the process ID."""
    return f"{socket.gethostname()}-{os.getpid()}"


def _reserve_default_name(servers: str) -> str:
    """Return a default name that no open session of this process uses at these servers.

    A session that the calling thread has left open, as an interrupted notebook cell does, is closed first.
    """
    with _default_names_lock:
        for number in count(1):
            name = _default_name() if number == 1 else f"{_default_name()}-{number}"
            reference = _default_names.get((servers, name), lambda: None)
            if reference is None:
                continue
            worker = reference()
            if worker is not None and not worker.closed:
                if worker.is_in_block or worker.step_counter.thread_id != threading.get_ident():
                    continue
                log.warning("closing the earlier session %s of this thread; pass name= to keep both open", name)
                worker.close()
            break
        _default_names[servers, name] = None
        return name


def _check_types(**arguments: tuple[object, Any]) -> None:
    """Raise ConfigError for an argument of a wrong type, which would otherwise fail in the background thread."""
    for name, (value, expected) in arguments.items():
        if not isinstance(value, expected):
            raise ConfigError(f"{name} must be of type {getattr(expected, '__name__', expected)}, got {value!r}")


def check_join_arguments(arguments: Mapping[str, Any]) -> None:
    """Raise ConfigError if one of these arguments of `join` has a wrong type.

    Call this before merging them with other settings, which would hide the mistake or fail with a bare TypeError.
    """
    types = {
        "model": nn.Module,
        "name": str | None,
        "slot": Integral | None,
        "extra_buffers": Iterable,
        "network": NetworkOptions | None,
        "on_round": Callable | None,
        "project": Callable | None,
        "metadata": Mapping | None,
    }
    _check_types(**{name: (value, types[name]) for name, value in arguments.items() if name in types})
    buffers = arguments.get("extra_buffers", ())
    names = buffers if isinstance(buffers, Collection) else ()  # Checking an iterator would exhaust it.
    if isinstance(buffers, str) or not all(isinstance(name, str) for name in names):
        raise ConfigError(f"extra_buffers must be a list of names, got {buffers!r}")


def _make_connection_options(
    addresses: Sequence[str], network: NetworkOptions, run_name: str | None, *, trains_all_batches: bool
) -> list[ConnectionOptions]:
    """Return the options for the connection to each address. Raises ConfigError if `network` is invalid or unsafe."""
    _check_types(
        token=(network.token, str | None),
        connect_timeout_s=(network.connect_timeout_s, Real),
        server_timeout_s=(network.server_timeout_s, Real),
        max_bandwidth=(network.max_bandwidth, str | Real | None),
    )
    bandwidth = BandwidthLimit(None if network.max_bandwidth is None else parse_bandwidth_limit(network.max_bandwidth))
    security = ClientSecurity(
        token=os.environ.get("LOSCAR_TOKEN") if network.token is None else network.token,
        ca=Path(network.tls_ca) if network.tls_ca else None,
        insecure=network.insecure,
        training=split_training(run_name or "")[1],
    )
    for address in addresses:
        check_client_security(address, security)
    return [
        ConnectionOptions(
            address,
            security,
            network.connect_timeout_s,
            network.server_timeout_s,
            bandwidth,
            trains_all_batches,
            measures_link=len(addresses) == 1,  # Shards could come to different verdicts.
        )
        for address in addresses
    ]


def preview_join(arguments: dict[str, Any]) -> tuple[str, RunStatus | None]:
    """Return the worker's name and the run's status for a later call of `join` with these arguments.

    The server is asked only once. The status is None after any error, which `join` will retry or report.
    """
    # This import includes most of the server, which would delay the first step of every script.
    from loscar_proto.rpc.admin_client import AdminClient

    arguments = _override_arguments(arguments)
    name = arguments["name"] or _default_name()

    async def fetch_status() -> RunStatus:
        addresses = parse_servers(arguments["servers"])
        network = arguments["network"] or NetworkOptions()
        options, *_ = _make_connection_options(addresses, network, arguments.get("run_name"), trains_all_batches=False)
        async with AdminClient(addresses[0], options.security) as client:
            return await client.status()

    try:
        return name, asyncio.run_coroutine_threadsafe(fetch_status(), get_shared_loop()).result()
    except LoscarError:
        return name, None


@_interceptable
def join(
    servers: str | None,
    model: nn.Module,
    *,
    name: str | None = None,
    slot: int | None = None,
    run_name: str | None = None,
    local_steps: int | str | None = None,
    sync_interval_s: float | None = None,
    overlap_steps: int | str | None = None,
    extra_buffers: Iterable[str] = (),
    sync_frozen: bool = True,
    network: NetworkOptions | None = None,
    on_round: Callable[[RoundRecord], None] | None = None,
    process_group: ProcessGroup | str | None = "auto",
    optimizer: Optimizer | None = None,
    project: Callable[[], object] | None = None,
    metadata: Mapping[str, Any] | None = None,
    tune_allocator: bool = False,
) -> Session:
    """Join a run as a worker, and block until the run has started.

    The model receives the run's current weights, and its parameters become views into a flat tensor until the session
    is closed. Move or cast the model before this call, never after it. The optimizer may be created before or after.

    Under `loscar launch` and `loscar join`, that command selects the run and the worker's name, and the options on its
    command line take precedence over these arguments.

    Args:
        servers: "HOST:PORT" or a join URL, as the server prints it. If the model is split into shards, list their
            servers in order with semicolons: "a:1;b:1". None reads the environment variable LOSCAR_JOIN.
        model: The module whose trainable parameters are averaged.
        name: Name of this worker, unique in the run. Defaults to the host name and process ID.
        slot: Index to request for this worker, which fixes the order of summation. None takes the lowest free index.
        run_name: Join only the run with this `--run-name` or `session.status.run_id`. If that run has ended, the model
            receives its final weights and the session is finished immediately.
        local_steps: Steps between a merge and the next upload, or "auto" to wait for `sync_interval_s` instead.
            None uses the server's setting.
        sync_interval_s: Seconds between a merge and the next upload if `local_steps` is "auto". None uses the
            server's setting.
        overlap_steps: Steps between an upload and the merge of its average, or "auto" to merge on arrival. With 0,
            training blocks during each round. None uses the server's setting.
        extra_buffers: Names of buffers and frozen parameters to average in addition to those that are detected.
        sync_frozen: If False, frozen tensors keep their local values and are not compared between workers. Use this for
            adapters whose base model is quantized on only some machines. All workers must pass the same value.
        network: The token, TLS settings, timeouts and bandwidth limit of the connection.
        on_round: Called in the training thread with a `RoundRecord` after each round was merged.
        process_group: The `torch.distributed` ranks that form one worker, all of which must call this function. Rank 0
            joins with its arguments, and the other ranks hold copies or FSDP2's shards of its model. "auto" uses the
            group of DistributedDataParallel, or else the default group. None makes this process a worker by itself.
        optimizer: An optimizer whose steps are counted automatically, so that the loop need not call `Session.step`.
        project: Restores constraints on the weights in place, for example by clamping or normalizing them. It is called
            without gradients whenever the session has changed the weights, including for the final model.
        metadata: Further settings that must be equal in all workers, such as `{"labels": ["cat", "dog"]}`. The model's
            configuration and its adapters' settings are included by default; a value of None excludes a key.
        tune_allocator: Whether to make glibc keep up to 256 MiB of freed memory, which can speed up training on a CPU.
            This affects the entire process and cannot be undone.

    Returns:
        The session. Use it in a `with` block, or call its `finish` and `close` methods.

    Raises:
        ConfigError: If an argument or the model is invalid, or not all ranks have called this function.
        ConnectError: If no server was reachable within `network.connect_timeout_s`.
        RunFinishedError: If the run has already ended and `run_name` was not given.
        ModelMismatchError: If the model differs from that of the run.
        RunMismatchError: If the server hosts another run than `run_name` requires.
        VersionMismatchError: If the server uses another protocol version.
        AuthenticationError: If the token or certificate is not accepted.
        RejectedError: If the run is full or the requested index is taken.

    Example:
        >>> with loscar.join(address, model, optimizer=optimizer) as session:
        ...     _ = torch.manual_seed(session.seed)
        ...     for inputs, targets in loader:
        ...         loss_fn(model(inputs), targets).backward()
        ...         optimizer.step()
        ...         optimizer.zero_grad()
        >>> session.steps
        4
    """
    install_default_handler()
    TRAINING.require()
    if slot is not None and not 0 <= slot < MAX_SLOTS:
        raise ConfigError(f"slot must be in [0, {MAX_SLOTS}), got {slot}")
    if not isinstance(run_name, str | None):
        raise ConfigError(f"run_name must be the server's --run-name or a `session.status.run_id`, got {run_name!r}")
    run_id = run_id_from_name(run_name) if run_name else b""  # An empty ID accepts any run.
    addresses = parse_servers(servers)
    network = network or NetworkOptions()
    internal = _internal_options.get(_InternalOptions())
    connection_options = _make_connection_options(
        addresses, network, run_name, trains_all_batches=internal.trains_all_batches
    )
    connection_options[0] = replace(connection_options[0], early_link=internal.early_link)
    if optimizer is not None:
        _check_optimizer(optimizer, model)
    overrides = SyncScheduleOverrides(local_steps, sync_interval_s, overlap_steps)
    make_sync_schedule(overrides, 1, 1.0, None, 0.0)  # Validates the overrides before connecting.

    def make_servers() -> ServerGroup:
        """Create the worker's side of the run. With several ranks, only rank 0 calls this."""
        incarnation = make_incarnation_id(os.urandom(16))
        identity: dict[str, Any] = {"run_id": run_id, "slot": slot}
        identity |= {"name": worker_name, "incarnation": incarnation}
        if MemoryPolicy.for_model(flat_model.layout.num_parameters).compiles_codecs:
            start_loading_kernels()
        return make_server_group(flat_model, identity, connection_options, on_round, internal.observer)

    servers_key = repr(addresses)
    worker_name = _reserve_default_name(servers_key) if name is None else name
    try:
        ranks = resolve_process_group(model, process_group)
        settings = {**model_metadata(model), **(metadata or {})}
        flat_model, make_group = _flatten(
            ranks, network.connect_timeout_s, model, extra_buffers, sync_frozen=sync_frozen, metadata=settings
        )
        worker = Worker(flat_model, make_group, make_servers, overrides, optimizer, project)
    except BaseException:
        if name is None:
            del _default_names[servers_key, worker_name]
        raise
    if name is None:
        _default_names[servers_key, worker_name] = ref(worker)
    flat_model.apply_constraints()
    if tune_allocator:
        tune_malloc_for_training()
    return Session(worker)


def _flatten(
    ranks: ProcessGroup | None, timeout_s: float, *arguments: Any, **options: Any
) -> tuple[FlatModel, Callable[[LeaderFactory], Group]]:
    """Return the `FlatModel` with these arguments, and a function that creates the group of processes that hold it."""
    if ranks is None:
        model = FlatModel(*arguments, **options)
        return model, partial(SingleProcess, model)
    channel = RankChannel(ranks, timeout_s)
    group_model = GroupModel(channel, *arguments, **options)
    return group_model, partial(RankGroup, channel, group_model)


def _check_optimizer(optimizer: Optimizer, model: nn.Module) -> None:
    """Raise ConfigError unless `optimizer` is a PyTorch optimizer that trains a parameter of `model`."""
    class_name = type(optimizer).__name__
    if not isinstance(optimizer, Optimizer):
        raise ConfigError(f"{class_name} is not a torch.optim.Optimizer, so its steps cannot be counted").with_hint(
            "leave out optimizer=, and call session.step() after each step"
        )
    parameters = {id(p) for p in model.parameters()}
    trained = parameters_of(optimizer)
    if not any(id(p) in parameters for p in trained):
        reject_master_weights(trained, [model], (p for p in model.parameters() if p.requires_grad))
        raise ConfigError(f"{class_name} trains no parameter of this model").with_hint(
            "give join the optimizer that trains the model, or the model that it trains"
        )
