"""Tracks terms. Each server process opens a new term to distinguish its rounds from those of other servers."""

from __future__ import annotations

from loscar_core.errors import MalformedMessageError, RoundMismatchError
from loscar_core.protocol.global_model_replica import GlobalModelReplica
from loscar_core.protocol.messages import Contribution, Hello, Ready, WorkerMessage


class TermTracker:
    """This server's term, and the workers' reports of later terms.

    Attributes:
        highest_seen: The latest term that any worker or checkpoint has reported.
    """

    def __init__(self, highest_seen: int = 0) -> None:
        self.current = highest_seen + 1
        self.highest_seen = highest_seen
        self.announced_to: set[bytes] = set()  # Incarnations that learned the current term from this server.

    def start_term(self, state: GlobalModelReplica) -> bool:
        """Open the term after all known terms and that of `state`, and return whether the current term has changed."""
        previous = self.current
        self.current = max(self.highest_seen, state.position.term) + 1
        self.announced_to.clear()
        return self.current != previous

    def retire_current_term(self) -> None:
        """Make the next `start_term` choose a later term, because the rounds of the current term are abandoned."""
        self.highest_seen = max(self.highest_seen, self.current)

    def on_hello(self, hello: Hello) -> bool:
        """Record the terms in a hello, and return whether another server has opened the current term or a later one."""
        self.highest_seen = max(self.highest_seen, hello.term, hello.position.term)
        return hello.term >= self.current and hello.incarnation not in self.announced_to

    def stale_reason(self, hello: Hello, state: GlobalModelReplica | None, *, no_workers: bool) -> str | None:
        """Return why a worker's hello implies that this server is stale, or None if it does not.

        Args:
            no_workers: Whether the run is unfinished and has no connected worker.
        """
        position = hello.position
        if position.term > self.current:
            return f"{hello.name} holds round {position.round} from a newer server"
        if hello.term > self.current and no_workers:
            # Another server has opened a term, perhaps without closing a round in it.
            return f"{hello.name} has been connected to a newer server"
        if state is not None and position.term == self.current and position.round > state.position.round:
            # Another process has used the same term number, since no worker can be ahead of its server.
            return f"{hello.name} holds round {position.round} of another server; this one is at {state.position.round}"
        return None

    def check_message(self, message: WorkerMessage) -> None:
        """Reject a message whose term is missing or later than any term that this server knows."""
        match message:
            case Ready(position=position) if position.term == 0:
                raise MalformedMessageError(
                    "ready message without a position: send the position of the last catch-up or commit"
                )
            case Contribution(term=0):
                raise MalformedMessageError("contribution without a term: send the term of the last welcome")
            case Contribution(term=term) if term > max(self.current, self.highest_seen):
                raise RoundMismatchError(f"contribution to term {term}; this server is in term {self.current}")
