"""Warns of differences and similarities between workers that are allowed, but probably mistakes."""

from __future__ import annotations

from collections.abc import Sequence

from loscar_core.protocol.model_layout import differing_buffers
from loscar_core.server.membership.member import Member, OneTimeWarning
from loscar_core.server.state import ServerState

MAX_NAMED_WORKERS = 4


def warn_about_buffers(server: ServerState, member: Member) -> None:
    """Warn if the non-persistent buffers of a worker that has just joined differ from those of the others."""
    if server.config.shard.index > 0:  # The warning would be a repetition.
        return
    for layout in filter(None, (server.layout, *(other.hello.layout for other in server.members.workers()))):
        if layout is not member.hello.layout and (found := differing_buffers(layout, member.hello.layout)):
            first, *others = found.values()
            more = f" ({len(others)} more buffers differ)" if others else ""
            text = (
                f"worker {member.name}: {first}{more}. Each worker keeps its own values. If the model's output "
                "depends on such buffers, name them in --extra-buffers or `extra_buffers`"
            )
            server.warn_while(lambda: server.takes_part(member), text, member)
            return


def warn_about_batches(server: ServerState, member: Member) -> None:
    """Warn in the logs of the server and the workers concerned if `member` has the same batches as others.

    Only connected workers are compared, because a restarted worker may repeat the batches of its previous process.
    `member` must have reported its fingerprint.
    """
    fingerprint = member.stats.report.batch_fingerprint
    workers = server.members.workers()
    concerned = [m for m in workers if m is not member and m.stats.report.batch_fingerprint == fingerprint]
    if not concerned:
        return
    text = (
        f"workers {_list_names([member, *concerned])} train on identical batches, so they only repeat each other's "
        "work. Let the run split the work, as `loscar launch` and `loscar server --split-work` do, or give each worker "
        "its own data or seed. A DistributedSampler needs its own argument `seed`, and a Trainer its own `data_seed`"
    )
    unwarned = [m for m in (member, *concerned) if m.should_warn_once(OneTimeWarning.BATCHES)]
    if unwarned:
        server.warn_while(lambda: server.takes_part(member) and any(map(server.takes_part, concerned)), text, *unwarned)


def _list_names(members: Sequence[Member]) -> str:
    """Return the names of at least two members as an English list of bounded length."""
    names = [member.name for member in members]
    if len(names) > MAX_NAMED_WORKERS:
        names[MAX_NAMED_WORKERS - 1 :] = [f"{len(names) - MAX_NAMED_WORKERS + 1} more"]
    return f"{', '.join(names[:-1])} and {names[-1]}"
