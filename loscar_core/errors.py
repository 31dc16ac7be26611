"""The exceptions that LOSCAR raises deliberately. All of them derive from `LoscarError`."""

from __future__ import annotations

from typing import ClassVar

from typing_extensions import Self

import loscar_core.backports  # noqa: F401  Python 3.10 needs it to show `__notes__`.

NO_SPLIT_REMEDY = "give `loscar launch` --no-split-work, or start `loscar server` without --split-work; omit --steps"
"""The end of a hint for a worker that cannot take part in a run that splits the work."""


class LoscarError(Exception):
    """Base class of all LOSCAR errors. `str(error)` is one line that says what happened.

    Attributes:
        summary: Short description of the error class, for tables of exit codes.
        exit_code: Exit status of a command that fails with this error.
        grpc_status: Name of the gRPC status code with which the error is sent to a peer.
        retriable: Whether the same call may succeed later without any change by the user.
        hint: Advice on what to do. Python shows it below the traceback.

    Example:
        >>> import loscar
        >>> try:
        ...     raise loscar.ConnectError("no server at host:50051")
        ... except loscar.LoscarError as error:
        ...     print(error, error.retriable, error.exit_code)
        no server at host:50051 True 4
    """

    summary: ClassVar[str] = "an error inside loscar"
    exit_code: ClassVar[int] = 1
    grpc_status: ClassVar[str] = "INTERNAL"
    retriable: ClassVar[bool] = False
    hint: str = "this is a bug in loscar: please report it with the log"

    def with_hint(self, hint: str) -> Self:
        """Replace this error's hint with a more specific one, and return the error."""
        self.hint = hint
        return self

    @property
    def __notes__(self) -> list[str]:  # type: ignore[override]
        """The hint, which Python shows below a traceback."""
        return [self.hint]


class ConfigError(LoscarError):
    """An argument, an option or a configuration value is invalid, or conflicts with another one."""

    summary = "an option or a setting is invalid"
    exit_code = 3
    grpc_status = "INVALID_ARGUMENT"
    hint = "change the setting or the call that the message describes"


class UnknownTaskError(ConfigError):
    """`--task` names neither a built-in task nor a factory that can be imported."""

    summary = "the task cannot be loaded"
    exit_code = 8
    hint = "give a built-in task's name or package.module:factory"


class DataMissingError(ConfigError):
    """A dataset file is not where the task expects it."""

    summary = "a data file is missing"
    exit_code = 9
    hint = "put the file where the message says, name its directory with --data-dir, or try --download"


class MissingStateError(ConfigError):
    """The run's method averages optimizer state, for which the worker's model has no buffers."""

    hint = "create loscar.optim.MixVR before loscar.join, and train with it"


class UnreadableFileError(ConfigError):
    """A file that LOSCAR has stored is damaged, cannot be read, or is from a newer release."""

    hint = "restore the file from a backup, or use the release that has written it; nothing was changed"


class PortInUseError(ConfigError):
    """The server cannot listen on its address, because another process uses it."""

    summary = "the port is in use"
    exit_code = 10
    hint = "choose another port, or stop the process that holds this one"


class ConnectError(LoscarError):
    """No server replied before the connection timeout. Trying again later may succeed."""

    summary = "no server replied in time"
    exit_code = 4
    grpc_status = "UNAVAILABLE"
    retriable = True
    hint = "check that the server runs and that its address and port are reachable from here"


class ProxyError(ConnectError):
    """Something other than the server answered, such as a proxy or a web server. Trying again later may succeed."""

    hint = "check the address, and that the proxy forwards gRPC calls over HTTP/2 to a server that is running"


class AuthenticationError(LoscarError):
    """The token or the TLS certificate is missing or was not accepted."""

    summary = "wrong token or certificate"
    exit_code = 11
    grpc_status = "UNAUTHENTICATED"
    hint = "give the run's token with --token-file or LOSCAR_TOKEN, and check the certificates"


class JoinUrlError(AuthenticationError):
    """A join URL has expired, was revoked, or belongs to another server."""

    hint = "ask for a new join URL: `loscar invite` prints one on the server's machine"


class JoinUrlRevokedError(JoinUrlError):
    """A join URL was revoked, so the worker does not try to reconnect."""


class StopDeniedError(JoinUrlError):
    """A join URL is valid, but does not permit stopping the run."""

    grpc_status = "PERMISSION_DENIED"
    hint = "use the join URL that the server printed, or one from `loscar invite --name NAME --allow-stop`"


class ProtocolError(LoscarError):
    """A message violates the protocol. This is also the base class of all mismatches between worker and server."""

    summary = "a message violated the protocol"
    exit_code = 12
    grpc_status = "INVALID_ARGUMENT"
    hint = "worker and server disagree: run the same loscar version on both sides"


class VersionMismatchError(ProtocolError):
    """The worker and the server use different protocol versions."""

    summary = "worker and server use different protocol versions"
    exit_code = 6
    grpc_status = "FAILED_PRECONDITION"
    hint = "install the same loscar version on the worker and the server"


class RunMismatchError(ProtocolError):
    """The server hosts a different run from the one that the worker asked for."""

    summary = "the server hosts a different run"
    exit_code = 7
    grpc_status = "FAILED_PRECONDITION"
    hint = (
        "to join this server's run, start the worker again without --run-name. "
        "To continue the worker's run, check the address, or serve that run with its --run-name"
    )


class RunFinishedError(RunMismatchError):
    """The run has already finished, so the worker cannot join it."""

    hint = (
        "start a new run first: repeat `loscar launch`, or replace that `loscar server`, whose --min-workers N waits "
        "for N workers; `loscar fetch` saves the finished run's model"
    )


class ModelMismatchError(ProtocolError):
    """The worker's model differs from the run's in a tensor's name, shape or kind of dtype, or in frozen weights.

    The message names the first tensor that differs.
    """

    summary = "the worker's model differs from the run's"
    exit_code = 5
    grpc_status = "FAILED_PRECONDITION"
    hint = (
        "all workers must build the same model from the same pretrained weights, with library versions that name its "
        "tensors alike; if frozen tensors differ on purpose, see `extra_buffers` and `sync_frozen` of loscar.join"
    )


class MetadataMismatchError(ModelMismatchError):
    """The tensors match, but a setting such as the tokenizer or the order of labels differs from the run's."""

    hint = (
        "give all workers the same value, or their equal weights would compute different functions. If the difference "
        "is harmless, exclude the key with join(metadata={KEY: None}) or `loscar join --metadata KEY=`"
    )


class RoundMismatchError(ProtocolError):
    """A message belongs to a different round from the one that is open."""

    grpc_status = "FAILED_PRECONDITION"


class SelectionMismatchError(ProtocolError):
    """The worker and the server selected different coordinates for a round."""

    grpc_status = "FAILED_PRECONDITION"


class MalformedMessageError(ProtocolError):
    """A message has an invalid count, index, size or order."""


class DivergedError(ProtocolError):
    """A worker's large updates keep making its loss much worse, or its values are too large to be averaged."""

    summary = "this worker's training has diverged"
    exit_code = 13
    hint = (
        "the training diverged: check this worker's learning rate and data, or clip gradients; if its higher loss "
        "is intended, start the run with --divergence-factor off"
    )


class NonFiniteError(DivergedError):
    """Parameters, buffers or an update contain NaN or infinity."""

    summary = "the model contains NaN or infinity"
    hint = (
        "the training diverged: lower the learning rate, or clip gradients. If some weights must stay in a range, "
        "restore it after each merge with join(project=…)"
    )


class RejectedError(LoscarError):
    """The server did not admit the worker: it is full, or its name or index is in use. A later attempt may succeed."""

    summary = "the server is full, or the worker's name or index is in use"
    exit_code = 14
    grpc_status = "RESOURCE_EXHAUSTED"
    retriable = True
    hint = "try again later; if the server is full, raise its --max-workers"


class MainWorkerPendingError(RejectedError):
    """The main worker has not joined a new run yet. The other workers keep trying."""


class LinkPendingError(RejectedError):
    """The server has not found the worker's link fast enough yet. The worker measures it and waits for the verdict."""


class SupersededError(LoscarError):
    """A newer process with the same name has replaced a custom client that does not protect its name."""

    summary = "a newer worker took over the name"
    exit_code = 15
    grpc_status = "ABORTED"
    hint = "give each worker a name of its own"


class ReplicaDivergedError(LoscarError):
    """The worker's replica had the wrong checksum again, right after it was downloaded anew."""

    summary = "this machine's copy of the global model differs from the server's"
    exit_code = 16
    grpc_status = "DATA_LOSS"
    hint = "this machine computes different sums: check its memory, and that nothing sets flush-to-zero"


class ModelChangedError(LoscarError):
    """A trainable parameter was added, removed, moved or replaced after the model joined the run."""

    summary = "the model's trainable tensors changed after joining"
    exit_code = 17
    hint = "move, cast, unfreeze and extend the model before joining, never after"


class SessionFailedError(LoscarError):
    """The session cannot continue, because its background thread failed or a call was made in an invalid state."""

    summary = "the session failed"
    exit_code = 18
    hint = "the cause is shown above"


class ServerLostError(LoscarError):
    """The connection to the server was lost, and could not be restored within the reconnect timeout."""

    summary = "the server was unreachable for too long"
    exit_code = 19
    grpc_status = "UNAVAILABLE"
    retriable = True
    hint = "repeat `loscar launch`, or `loscar server` (with --resume if it has checkpoints); then join again"


class ModelUnavailableError(LoscarError):
    """A client asked for the global model before the server had one."""

    summary = "the server has no model yet"
    exit_code = 22
    grpc_status = "UNAVAILABLE"
    retriable = True
    hint = "wait until the run has started: `loscar status` shows its phase"


class WorkerFailedError(LoscarError):
    """A process that was launched for the run exited with an error."""

    summary = "a process of the run failed"
    exit_code = 20
    hint = "see the processes' output in `logs` in the run directory"


class ResourceError(LoscarError):
    """An operating system call failed, for example because of a full disk, a missing permission or a limit."""

    summary = "an operating system call failed"
    exit_code = 21
    hint = "check the free space, the permissions and the limits (ulimit -a) of this machine"


class IncompleteRunError(LoscarError):
    """More than 2% of a script's micro-batches are missing from the final model, or it has ended without that model."""

    summary = "the final model lacks a part of the script's training, or the script ended without it"
    exit_code = 23
    hint = "the model is saved, but may be worse than the script's alone; the run's warnings name the workers concerned"


class SlowLinkError(LoscarError):
    """A run that splits work has ended without this worker, because waiting for its link would have prolonged it."""

    summary = "the connection was too slow for the run"
    exit_code = 24
    grpc_status = "FAILED_PRECONDITION"
    hint = "the main worker has the final model; to take part, use a faster connection or train fewer parameters"


class InvalidLoadTestError(LoscarError):
    """The host of a load test was overloaded, so the result says nothing about the server."""

    summary = "a load test is invalid, because its own host was overloaded"
    exit_code = 98
    hint = "use fewer workers, or run the test from another or a faster machine"


class LimitMissedError(LoscarError):
    """A stage of a load test was slower than `--limit`. The exit code is the one that k6 uses for a threshold."""

    summary = "a load test has failed, because its rounds were too slow"
    exit_code = 99
    hint = "remove the bottleneck that the result names, or use fewer workers"


class InterruptedRunError(LoscarError):
    """A signal ended the run before it could finish in an orderly way."""

    summary = "the run was interrupted"
    exit_code = 130
    hint = "a signal ended the run; the files written so far are kept"


def all_errors() -> list[type[LoscarError]]:
    """Return `LoscarError` and all of its subclasses, each after its base class."""
    classes: list[type[LoscarError]] = [LoscarError]
    for cls in classes:  # The loop also visits the classes that it appends.
        classes.extend(cls.__subclasses__())
    return classes
