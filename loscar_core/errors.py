"""Every error that the project raises on purpose, in one tree.

    LoscarError
    ├── ConfigError              an option or a configuration value is wrong
    │   ├── UnknownTaskError     --task names nothing that can be loaded
    │   ├── DataMissingError     a data file is not where the task looks for it
    │   └── PortInUseError       the server's address is taken
    ├── ConnectError             no server answered in time
    ├── AuthenticationError      missing or wrong token, or certificate
    │   └── JoinUrlError          a ticket that has expired, was withdrawn, or is for another server
    │       ├── JoinUrlRevokedError  the ticket was withdrawn, so reconnecting is pointless
    │       └── StopDeniedError     the ticket is valid, but may not stop the run
    ├── ProtocolError            a message breaks the protocol's rules
    │   ├── VersionMismatchError
    │   ├── RunMismatchError
    │   │   └── RunFinishedError     the run has ended
    │   ├── ModelMismatchError      the peer's model differs; names the first tensor that does
    │   │   └── MetadataMismatchError  equal tensors, but another configuration, tokenizer or label order
    │   ├── RoundMismatchError
    │   ├── SelectionMismatchError
    │   ├── MalformedMessageError       counts, indices, sizes, order
    │   └── DivergedError        the worker's updates are far too large
    │       └── NonFiniteError   NaN or infinity among the values
    ├── RejectedError             the server refuses a member: full, slot taken, too many peers
    ├── SupersededError          a newer process went on from the same saved state
    ├── ReplicaDivergedError     the anchor's digest left the server's chain twice in a row
    ├── ModelChangedError        the model's storage was replaced after joining
    ├── SessionFailedError       the background task died; raised by the next step()
    ├── ServerLostError          the server stayed away longer than allowed
    ├── ModelUnavailableError             the server has no model to give away yet
    ├── WorkerFailedError        a worker process of a run ended with an error
    ├── ResourceError       the operating system refused: disk full, no permission, too many open files
    └── InterruptedRunError      the user forced the end

`summary` says in a few words what happened, `exit_code` is the process's exit status, `grpc_status` the name of the
gRPC status code under which the error travels, `retriable` whether the same call may succeed later without anybody
changing anything, and `hint` one line that says what to do, unless `with_hint` gave one error a better one.
"""

from __future__ import annotations

from typing import ClassVar, Self


class LoscarError(Exception):
    """Base of all errors raised on purpose; `str(error)` is one readable line."""

    summary: ClassVar[str] = "an error inside loscar"
    exit_code: ClassVar[int] = 1
    grpc_status: ClassVar[str] = "INTERNAL"
    retriable: ClassVar[bool] = False
    hint: str = "this is a bug in loscar: please report it with the log"

    def with_hint(self, hint: str) -> Self:
        """This error, with a more specific hint than that of its class."""
        self.hint = hint
        return self

    @property
    def __notes__(self) -> list[str]:  # type: ignore[override]
        """The hint, which Python shows below a traceback."""
        return [self.hint]


class ConfigError(LoscarError):
    summary = "an option or a setting is wrong"
    exit_code = 3
    grpc_status = "INVALID_ARGUMENT"
    hint = "correct the option named above; `loscar COMMAND --help` lists the accepted values"


class UnknownTaskError(ConfigError):
    summary = "the task cannot be loaded"
    exit_code = 8
    hint = "give a built-in task's name or package.module:factory"


class DataMissingError(ConfigError):
    summary = "a data file is missing"
    exit_code = 9
    hint = "put the file where the message says, name its folder with --data-dir, or try --download"


class PortInUseError(ConfigError):
    summary = "the port is taken"
    exit_code = 10
    hint = "choose another port, or stop the process that holds this one"


class ConnectError(LoscarError):
    summary = "no server answered in time"
    exit_code = 4
    grpc_status = "UNAVAILABLE"
    retriable = True
    hint = "check that the server runs and that its address and port are reachable from here"


class AuthenticationError(LoscarError):
    summary = "wrong token or certificate"
    exit_code = 11
    grpc_status = "UNAUTHENTICATED"
    hint = "give the run's token with --token or LOSCAR_TOKEN, and check the certificates"


class JoinUrlError(AuthenticationError):
    hint = "ask for another ticket: on the server's machine `loscar invite` prints one"


class JoinUrlRevokedError(JoinUrlError):
    pass


class StopDeniedError(JoinUrlError):
    grpc_status = "PERMISSION_DENIED"
    hint = "use the server's own ticket, or one that `loscar invite --name NAME --allow-stop` has printed"


class ProtocolError(LoscarError):
    summary = "a message broke the protocol"
    exit_code = 12
    grpc_status = "INVALID_ARGUMENT"
    hint = "worker and server disagree: run the same loscar version on both sides"


class VersionMismatchError(ProtocolError):
    summary = "the two sides speak different protocol versions"
    exit_code = 6
    grpc_status = "FAILED_PRECONDITION"
    hint = "install the same loscar version on the worker and the server"


class RunMismatchError(ProtocolError):
    summary = "the server holds another run"
    exit_code = 7
    grpc_status = "FAILED_PRECONDITION"
    hint = (
        "join the run that this server holds, with its shards in order: leave out --run-name, and the --checkpoint "
        "of another run. Or start the server with the worker's --run-name"
    )


class RunFinishedError(RunMismatchError):
    participated = False
    """Whether this worker was in the run, and has its end."""

    hint = (
        "stop that server and start the new one, or join that at its own address; `loscar fetch` writes the old run's "
        "model"
    )


class ModelMismatchError(ProtocolError):
    summary = "the worker's model is not the run's"
    exit_code = 5
    grpc_status = "FAILED_PRECONDITION"
    hint = (
        "every worker builds the same model, and loads the same pretrained weights before it joins; a frozen tensor "
        "that training changes, or that each process makes for itself, has to be named in join(extra_buffers=…); if the "
        "base of adapters is of other types, all workers join with sync_frozen=False"
    )


class MetadataMismatchError(ModelMismatchError):
    hint = (
        "give all workers the same value, or their equal weights would compute different functions. If the difference "
        "is harmless, exclude the key with join(metadata={KEY: None}) or `loscar worker --metadata KEY=`"
    )


class RoundMismatchError(ProtocolError):
    grpc_status = "FAILED_PRECONDITION"


class SelectionMismatchError(ProtocolError):
    grpc_status = "FAILED_PRECONDITION"


class MalformedMessageError(ProtocolError):
    pass


class DivergedError(ProtocolError):
    summary = "this worker's training has diverged"
    exit_code = 13
    hint = (
        "the training diverged: check this worker's learning rate and data, or clip gradients; if its large updates "
        "are intended, raise the server's --divergence-factor"
    )


class NonFiniteError(DivergedError):
    summary = "the model holds NaN or infinity"
    hint = (
        "the training diverged: lower the learning rate, or clip gradients. If some weights must stay in a range, "
        "restore it after each merge with join(project=…)"
    )


class RejectedError(LoscarError):
    summary = "the server is full, or the name or the slot is taken"
    exit_code = 14
    grpc_status = "RESOURCE_EXHAUSTED"
    retriable = True
    hint = "wait for a member to leave, or raise the server's limit"


class SupersededError(LoscarError):
    summary = "a newer worker took over the name"
    exit_code = 15
    grpc_status = "ABORTED"
    hint = "another process goes on from this worker's saved state: start one of them only"


class ReplicaDivergedError(LoscarError):
    summary = "this machine's replica differs from the server's"
    exit_code = 16
    grpc_status = "DATA_LOSS"
    hint = "this machine computes different sums: check its memory, and that nothing sets flush-to-zero"


class ModelChangedError(LoscarError):
    summary = "the model trains other tensors than those that joined"
    exit_code = 17
    hint = "move, cast, unfreeze and extend the model before joining, never after"


class SessionFailedError(LoscarError):
    summary = "the background task died"
    exit_code = 18
    hint = "the cause is shown above"


class ServerLostError(LoscarError):
    summary = "the server stayed away too long"
    exit_code = 19
    grpc_status = "UNAVAILABLE"
    retriable = True
    hint = "restart the server with the same --run-name; workers hold the state and hand it back"


class ModelUnavailableError(LoscarError):
    summary = "the server has no model yet"
    exit_code = 22
    grpc_status = "UNAVAILABLE"
    retriable = True
    hint = "wait until the run has begun: `loscar status` shows its phase"


class WorkerFailedError(LoscarError):
    summary = "a process of the run failed"
    exit_code = 20
    hint = "the processes' own messages are in the folder `logs` of the run folder"


class ResourceError(LoscarError):
    summary = "the operating system refused something"
    exit_code = 21
    hint = "check the free space, the permissions and the limits (ulimit -a) of this machine"


class InterruptedRunError(LoscarError):
    summary = "the run was forced to end"
    exit_code = 130
    hint = "a signal asked for it; what was written until then is kept"


def all_errors() -> list[type[LoscarError]]:
    """Every class of the tree, parents first."""
    found: list[type[LoscarError]] = []
    todo: list[type[LoscarError]] = [LoscarError]
    while todo:
        cls = todo.pop(0)
        found.append(cls)
        todo.extend(cls.__subclasses__())
    return found
