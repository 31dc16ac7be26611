"""Train one model on many heterogeneous machines over slow and unreliable connections.

    import torch

    import loscar

    with loscar.join("loscar://...", model) as session:
        torch.manual_seed(session.seed)  # Each worker shuffles differently, also after a restart.
        while not session.finished:
            for x, y in loader:
                loss = loss_fn(model(x), y)
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                session.step(loss=loss)
                if session.finished:
                    break

Importing this package is fast. PyTorch and gRPC are imported only when a name that needs them is first used.
"""

from __future__ import annotations

import os
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from loscar_core.errors import (
    AuthenticationError,
    ConfigError,
    ConnectError,
    DivergedError,
    InterruptedRunError,
    LoscarError,
    ModelChangedError,
    ModelMismatchError,
    NonFiniteError,
    ProtocolError,
    ProxyError,
    RejectedError,
    ReplicaDivergedError,
    RunFinishedError,
    RunMismatchError,
    ServerLostError,
    SessionFailedError,
    SupersededError,
    VersionMismatchError,
)

# Set before gRPC is imported: with its fork support, forked DataLoader workers sometimes crash while a stream is
# open. They never use the stream, so gRPC does not need the support.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

# Under `loscar launch`, importing torch imports this package's modules, which fails if one of them is the importer.
if "LOSCAR_ATTACH" in os.environ and find_spec("torch") is not None:
    import_module("torch")

if TYPE_CHECKING:
    from loscar._attach.attach import attach
    from loscar._attach.main_worker import is_main_worker
    from loscar._attach.questions import is_catching_up, should_compute
    from loscar._join import join
    from loscar._torch.validation import log_validation_loss
    from loscar.network_options import NetworkOptions
    from loscar.optim.lr_scheduler import lr_scheduler
    from loscar.round_record import RoundRecord
    from loscar.session import Session, SessionStatus

__all__ = [
    "AuthenticationError",
    "ConfigError",
    "ConnectError",
    "DivergedError",
    "InterruptedRunError",
    "LoscarError",
    "ModelChangedError",
    "ModelMismatchError",
    "NetworkOptions",
    "NonFiniteError",
    "ProtocolError",
    "ProxyError",
    "RejectedError",
    "ReplicaDivergedError",
    "RoundRecord",
    "RunFinishedError",
    "RunMismatchError",
    "ServerLostError",
    "Session",
    "SessionFailedError",
    "SessionStatus",
    "SupersededError",
    "VersionMismatchError",
    "attach",
    "is_catching_up",
    "is_main_worker",
    "join",
    "log_validation_loss",
    "lr_scheduler",
    "should_compute",
]


_LAZY_MODULES = {
    "NetworkOptions": "network_options",
    "RoundRecord": "round_record",
    "Session": "session",
    "SessionStatus": "session",
    "attach": "_attach.attach",
    "is_catching_up": "_attach.questions",
    "is_main_worker": "_attach.main_worker",
    "join": "_join",
    "log_validation_loss": "_torch.validation",
    "lr_scheduler": "optim.lr_scheduler",
    "should_compute": "_attach.questions",
}


def __getattr__(name: str) -> Any:
    if name not in _LAZY_MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        return getattr(import_module(f"loscar.{_LAZY_MODULES[name]}"), name)
    except ModuleNotFoundError as error:
        if error.name != "torch":
            raise
        message = f"loscar.{name} needs PyTorch; in your clone of LOSCAR, run: pip install '.[worker]'"
        raise ModuleNotFoundError(message, name="torch") from None


def __dir__() -> list[str]:
    return __all__
