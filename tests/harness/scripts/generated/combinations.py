"""Chooses combinations of the parts in `parts.toml`, which explains their fields, and turns them into scripts."""

from __future__ import annotations

import random
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from importlib.util import find_spec
from itertools import combinations
from pathlib import Path
from typing import Any

from loscar_core.backports import tomllib


class Part:
    """One choice on an axis, such as a container or a loader."""

    def __init__(self, axis: str, name: str, table: dict[str, Any]) -> None:
        self.axis = axis
        self.name = name
        self.slots = dict(table)
        self.weight: float = self.slots.pop("weight", 1)
        self.needs: dict[str, list[str]] = self.slots.pop("needs", {})
        self.library: str = self.slots.pop("library", "")
        self.refusal: dict[str, str] = self.slots.pop("refusal", {})
        self.is_installed = not self.library or find_spec(self.library.partition(".")[0]) is not None


_TABLES = tomllib.loads(Path(__file__).with_name("parts.toml").read_text(encoding="utf-8"))
DEFAULT_SLOTS = _TABLES.pop("defaults")
AXES = {axis: [Part(axis, name, table) for name, table in tables.items()] for axis, tables in _TABLES.items()}
PARTS = {part.name: part for parts in AXES.values() for part in parts}


@dataclass(frozen=True)
class Combination:
    """One part for each axis."""

    parts: tuple[Part, ...]

    @classmethod
    def of(cls, parts: Iterable[Part]) -> Combination:
        """Complete `parts` with the first part of each other axis."""
        chosen = {part.axis: part for part in parts}
        return cls(tuple(chosen.get(axis, choices[0]) for axis, choices in AXES.items()))

    @classmethod
    def from_id(cls, text: str) -> Combination:
        """Parse names of parts that are joined by hyphens. Raise ValueError if they make no script."""
        names = set(text.split("-"))
        combination = cls.of(PARTS[name] for name in names & PARTS.keys())
        if not (names <= combination.names and combination.is_valid):
            raise ValueError(f"the parts of {text!r} are unknown or do not combine")
        return combination

    @property
    def id(self) -> str:
        return "-".join(part.name for part in self.parts if part.slots) or self.parts[0].name

    @property
    def names(self) -> set[str]:
        return {part.name for part in self.parts}

    @property
    def libraries(self) -> list[str]:
        return [part.library for part in self.parts if part.library]

    @property
    def refusals(self) -> list[str]:
        """The messages with which a worker may refuse the script."""
        refusals = (part.refusal for part in self.parts if part.refusal)
        return [refusal["message"] for refusal in refusals if refusal.get("unless") not in self.names]

    @property
    def is_valid(self) -> bool:
        replaced = [slot for part in self.parts for slot in part.slots]
        lacks_part = any(self.names.isdisjoint(names) for part in self.parts for names in part.needs.values())
        return not lacks_part and len(replaced) == len(self._expand()[1].intersection(replaced))

    @property
    def script(self) -> str:
        return re.sub(r"(?m)^ +\n", "", self._expand()[0]) + "\n"  # Empty slots leave lines of spaces.

    def _expand(self) -> tuple[str, set[str]]:
        """Return the script's text, and the names of the slots that it uses."""
        slots = DEFAULT_SLOTS | {name: code for part in self.parts for name, code in part.slots.items()}
        slots["imports"] = "\n".join(f"import {library}" for library in self.libraries)
        used = set()

        def expand_line(line: str) -> str:
            newline = "\n" + " " * (len(line) - len(line.lstrip()))
            return re.sub(r"\$(\w+)", lambda match: expand_slot(match[1]).replace("\n", newline), line)

        def expand_slot(name: str) -> str:
            used.add(name)
            return "\n".join(map(expand_line, slots[name].splitlines()))

        return expand_slot("script"), used


def generate(seed: int) -> Iterator[Combination]:
    """Yield combinations without end. Each prefers the parts, and the pairs of parts, that have been rarest so far."""
    rng = random.Random(seed)
    uses: Counter[tuple[Part, Part]] = Counter()  # The pair of a part with itself counts the uses of that part.
    chosen: list[Part] = []

    def priority(part: Part) -> float:
        new_pairs = sum(not uses[part, other] for other in chosen)
        return (uses[part, part] + rng.random()) / part.weight - 2 * new_pairs

    while True:
        chosen.clear()
        for parts in rng.sample(list(AXES.values()), len(AXES)):
            candidates = sorted((part for part in parts if part.is_installed), key=priority)
            chosen.append(next(part for part in candidates if Combination.of([*chosen, part]).is_valid))
        uses.update((part, other) for part in chosen for other in chosen)
        yield Combination.of(chosen)


def pair_coverage(sample: Iterable[Combination]) -> float:
    """Return the fraction of the possible pairs of installed parts that occur in `sample`."""
    covered = {pair for combination in sample for pair in combinations(combination.parts, 2)}
    pairs = combinations((part for part in PARTS.values() if part.is_installed), 2)
    possible = {pair for pair in pairs if pair[0].axis != pair[1].axis and Combination.of(pair).is_valid}
    return len(covered) / len(covered | possible)
