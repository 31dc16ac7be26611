"""Derives the names of a machine's workers from the machine's name, so that two machines never share one."""

from __future__ import annotations

import re


def name_worker(machine: str, number: int) -> str:
    """Return the name of a machine's worker, counted from 1. A host's name cannot contain the separator.

    Example:
        >>> name_worker("box", 1), name_worker("box", 2)
        ('box', 'box#2')
    """
    return machine if number == 1 else f"{machine}#{number}"


def find_machine(worker: str) -> str:
    """Return the machine of a worker. The server appends `~2` to a name whose earlier holder is still connected.

    Example:
        >>> [find_machine(name) for name in ("box#2", "box~2", "box-2")]
        ['box', 'box', 'box-2']
    """
    return re.split("[#~]", worker)[0]
