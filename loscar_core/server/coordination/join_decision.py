"""Decides how the server answers a worker's hello. These functions read the server's state, and never change it."""

from __future__ import annotations

from dataclasses import dataclass

from loscar_core.errors import (
    LoscarError,
    MainWorkerPendingError,
    MissingStateError,
    ModelMismatchError,
    RejectedError,
    RoundMismatchError,
    RunMismatchError,
    VersionMismatchError,
)
from loscar_core.methods.mixvr import MixVr
from loscar_core.protocol.config import PROTOCOL_VERSION
from loscar_core.protocol.messages import (
    Hello,
)
from loscar_core.protocol.model_layout import Layout, require_same_layout, require_same_metadata
from loscar_core.server.config import ServerLimits
from loscar_core.server.coordination import link_verdict
from loscar_core.server.state import ServerPhase, ServerState, other_start_error


@dataclass(frozen=True)
class Accept:
    """The worker becomes a member.

    Attributes:
        hello: The worker's hello, without any replica that belongs to another run.
        run_id: The run's ID from now on. An unnamed server may adopt the worker's.
    """

    hello: Hello
    run_id: bytes


@dataclass(frozen=True)
class Recover(Accept):
    """The worker becomes a member, and the server recovers the run from its workers instead of starting it."""


@dataclass(frozen=True)
class Wait:
    """The worker has to measure its link, and may join once the server finds it fast enough."""

    hello: Hello


@dataclass(frozen=True)
class Refuse:
    """The worker's stream ends with `error`.

    Attributes:
        is_shown: Whether the run's status shows the error until that worker joins.
    """

    error: LoscarError
    is_shown: bool = False


def decide_join(server: ServerState, hello: Hello) -> Accept | Recover | Wait | Refuse:
    """Return what to do with a worker that has passed `check_compatibility`."""
    if server.ending.shutdown_reason is not None:
        return Refuse(RoundMismatchError(server.ending.shutdown_reason))

    # The user has started this run from another one's checkpoint, so the later rounds of that run must not return.
    initial = server.limits.initial_model
    if initial is not None and hello.config is not None and hello.config.start_id == initial.start_id:
        text = f"worker {hello.name} belongs to the run that --init-from has replaced: start that worker again"
        return Refuse(RoundMismatchError(text), is_shown=True)

    # A replica from another run is useless, so its worker starts like a new one.
    run_id = hello.run_id if _should_adopt_run(server, hello) else server.run_id
    if hello.run_id not in (b"", run_id):
        hello = hello.as_new_worker()

    if link_verdict.must_wait(server, hello):
        return Wait(hello)

    # Until its first round, a server that was about to start the run can still recover it instead.
    has_rounds = hello.position.round > 0
    if not (server.has_opened_round or server.has_committed_model):
        holds_run = has_rounds and not server.handler.is_straggler_replica(hello)
        return Recover(hello, run_id) if holds_run and not server.handler.is_recovering else Accept(hello, run_id)

    # A catch-up would overwrite the worker's replica, from which the right server could continue.
    if hello.is_from_another_start(server.config):
        return Refuse(other_start_error(hello), is_shown=True)
    if has_rounds and hello.position.term > server.term:
        text = (
            f"worker {hello.name} holds round {hello.position.round} from a newer server: to continue from that round, "
            "restart this server, and otherwise restart the worker"
        )
        return Refuse(RoundMismatchError(text), is_shown=True)
    return Accept(hello, run_id)


def without_straggler_replica(server: ServerState, hello: Hello) -> Hello:
    """Remove a replica from `hello` if it comes from asynchronous rounds, which are not those of the run."""
    return hello.without_state() if server.handler.is_straggler_replica(hello) else hello


def _should_adopt_run(server: ServerState, hello: Hello) -> bool:
    """Return whether this server has trained nothing, and a worker returns from an earlier one without a name."""
    holds_unnamed_run = hello.position.round > 0 and hello.config is not None and not hello.config.name
    return server.adopts_run and holds_unnamed_run and bool(hello.run_id) and not server.has_committed_model


def check_compatibility(server: ServerState, hello: Hello) -> None:
    """Raise a LoscarError if a worker's protocol version, run, shard or model does not match this server's."""
    if hello.protocol_version != PROTOCOL_VERSION:
        version = hello.protocol_version
        raise VersionMismatchError(f"the worker speaks protocol {version}, this server {PROTOCOL_VERSION}")
    if hello.run_id and hello.run_id != server.run_id and not (hello.any_run or _should_adopt_run(server, hello)):
        name = (hello.config and hello.config.name) or hello.run_id.hex()
        raise RunMismatchError(f"this server holds run {server.run_name}, not the worker's (--run-name {name})")
    if hello.shard != server.config.shard:
        raise RunMismatchError(
            f"this server is shard {server.config.shard} of the run; the worker expects shard {hello.shard}. "
            "Give the worker the address of each shard, in order and separated by semicolons"
        )

    # The first worker's layout becomes the run's, so it must fit the method. A returning worker is exempt, because
    # its run's method replaces that of a restarted server.
    needs_state = server.config.method.partition(":")[0] == MixVr.name and hello.shard.index == 0 and hello.term == 0
    if needs_state and not hello.layout.has_mixvr_state:
        raise MissingStateError("the run's method is mixvr, but the worker's model lacks its buffers")
    if server.layout is None:
        _check_first_model(server.limits, hello)
    else:
        _check_same_model(server, server.layout, hello)


def _check_first_model(limits: ServerLimits, hello: Hello) -> None:
    if limits.main_worker not in (None, hello.name) and not hello.has_model_state:
        raise MainWorkerPendingError(f"waiting until the main worker, {limits.main_worker}, begins to train")
    size = hello.layout.num_parameters + hello.layout.buffer_size
    if size > limits.max_parameters:
        raise RejectedError(
            f"the model has {size} coordinates; this server accepts at most {limits.max_parameters}, "
            "so split the model among several servers"
        )
    if limits.initial_model is not None:
        limits.initial_model.check(hello.layout)


def _check_same_model(server: ServerState, layout: Layout, hello: Hello) -> None:
    try:
        require_same_layout(layout, hello.layout)
        if hello.layout != layout:  # Other members may have settings or buffers that the first lacked.
            for member in server.members.workers():
                if member.name != hello.name:
                    require_same_metadata(member.hello.layout, hello.layout)
    except ModelMismatchError:
        if server.phase is ServerPhase.FINISHED:  # The worker was probably started for the next run.
            raise RunMismatchError(
                f"run {server.run_id.hex()} has finished, and it trained a different model"
            ) from None
        raise
