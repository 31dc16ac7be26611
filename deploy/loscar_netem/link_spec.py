"""The properties of a link, and the parser of `--link`; docs/links.md has the syntax."""

from __future__ import annotations

import random
import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from loscar_core.errors import ConfigError
from loscar_core.units import read_duration, read_rate, write_duration, write_rate

PRESETS = {
    "none": "",
    "lan": "rtt=1ms,rate=1gbit",
    "wan": "rtt=80ms,rate=100mbit",
    "4g": "rtt=60ms,jitter=15ms,up=8mbit,down=20mbit",
    "satellite": "rtt=600ms,jitter=5ms,up=3mbit,down=20mbit",
}

# Random draws in units of the jitter, and their upper bounds, which bound a link's contents. Pareto is Lomax, shape 3.
_DISTRIBUTIONS: dict[str, tuple[Callable[[random.Random], float], float]] = {
    "uniform": (lambda rng: rng.uniform(-1, 1), 1),
    "normal": (lambda rng: rng.gauss(0, 1), 4),
    "exponential": (lambda rng: rng.expovariate(1), 8),
    "pareto": (lambda rng: 2 * (rng.paretovariate(3) - 1), 20),
}

_LONGEST_DELAY_S, _LATEST_S = 60.0, 30 * 86_400.0


def _check(what: str, value_s: float, most_s: float) -> None:
    if not 0 <= value_s <= most_s:
        raise ConfigError(f"link: {what} of {value_s:g} s is outside 0 s to {most_s:.0f} s (a bare number is seconds)")


@dataclass(frozen=True, slots=True)
class DirectionSpec:
    """One direction of a link.

    Attributes:
        delay_s: one way.
        jitter_s: size of the random difference from that delay, for each chunk.
        rate_bytes_per_s: capacity; None for unlimited.
        distribution: of the difference: uniform within ±jitter; normal with the jitter as standard deviation;
            exponential or (with a heavy tail) pareto with the jitter as mean.

    Raises:
        ConfigError: impossible values.
    """

    delay_s: float = 0.0
    jitter_s: float = 0.0
    rate_bytes_per_s: float | None = None
    distribution: str = "uniform"

    def __post_init__(self) -> None:
        _check("a delay", self.delay_s, _LONGEST_DELAY_S)
        _check("a jitter", self.jitter_s, _LONGEST_DELAY_S)
        if self.rate_bytes_per_s is not None and not 1 <= self.rate_bytes_per_s <= 1e12:
            raise ConfigError(f"link: a rate of {self.rate_bytes_per_s:g} bytes per second is outside 8bit to 8000gbit")
        if self.distribution not in _DISTRIBUTIONS:
            raise ConfigError(f"link: dist {self.distribution!r} is not one of {', '.join(_DISTRIBUTIONS)}")

    @property
    def max_delay_s(self) -> float:
        """The largest delay of a chunk, without queueing."""
        return self.delay_s + _DISTRIBUTIONS[self.distribution][1] * self.jitter_s

    def sample_delay_s(self, rng: random.Random) -> float:
        """One chunk's delay, at least 0."""
        if self.jitter_s == 0:
            return self.delay_s
        draw, cut = _DISTRIBUTIONS[self.distribution]
        return max(0.0, self.delay_s + self.jitter_s * min(cut, max(-cut, draw(rng))))


@dataclass(frozen=True, slots=True)
class LinkSpec:
    """A link: both directions, its outages and resets.

    Attributes:
        up: from client to server.
        outages: (start, duration), and `resets` times, in seconds after the link's clock starts.

    Raises:
        ConfigError: negative or excessive times.
    """

    up: DirectionSpec = DirectionSpec()
    down: DirectionSpec = DirectionSpec()
    outages: tuple[tuple[float, float], ...] = ()
    resets: tuple[float, ...] = ()

    def __post_init__(self) -> None:
        for time_s in (*self.resets, *(t for outage in self.outages for t in outage)):
            _check("a time", time_s, _LATEST_S)

    @property
    def rtt_s(self) -> float:
        """The round trip without jitter and queueing."""
        return self.up.delay_s + self.down.delay_s

    @classmethod
    def parse(cls, text: str) -> LinkSpec:
        """Parse the text of `--link`. Raises ConfigError naming the wrong item."""
        first, *rest = [item.strip() for item in text.split(",")]
        preset = PRESETS.get(first.lower())
        groups = ([], [first, *rest]) if preset is None else (preset.split(",") if preset else [], rest)
        link = cls()
        for items in groups:  # items for one direction come last, and override the others
            for item in sorted(
                items, key=lambda item: re.match(r"[a-z]*-?(up|down)=", item, re.IGNORECASE) is not None
            ):
                link = link._with(item)
        return link

    def _with(self, item: str) -> LinkSpec:
        """This link with one item of the text applied."""
        if alone := re.fullmatch(r"[\d.]+ ?([um]?s|([kmg]?b).*)", item, re.IGNORECASE):
            item = f"{'rate' if alone[2] else 'rtt'}={item}"
        key, _, value = (part.strip() for part in item.partition("="))
        key, what = key.lower(), f"link: {item}:"
        sides = [side for side in ("up", "down") if key.endswith(side)] or ["up", "down"]
        change: dict[str, Any]
        match key.removesuffix("up").removesuffix("down").removesuffix("-"):
            case "rtt":
                change = {"delay_s": read_duration(what, value) / 2}
            case "delay" | "jitter" as name:
                change = {f"{name}_s": read_duration(what, value)}
            case "dist":
                change = {"distribution": value.lower()}
            case "rate" | "" if key:
                change = {"rate_bytes_per_s": None if value.lower() == "unlimited" else read_rate(what, value)}
            case "outage" if "@" in value:
                duration_s, start_s = (read_duration(what, part) for part in value.split("@", 1))
                return replace(self, outages=tuple(sorted([*self.outages, (start_s, duration_s)])))
            case name if name.startswith("reset@"):
                return replace(self, resets=tuple(sorted([*self.resets, read_duration(what, name[6:])])))
            case _:
                raise ConfigError(
                    f"link: unknown item {item!r}: use one of {', '.join(PRESETS)}, and after it or alone rtt=200ms, "
                    "delay-up=10ms, jitter=20ms, dist=normal, rate=10mbit, up=1mbit, outage=5s@30s or reset@20s"
                )
        return replace(self, **{side: replace(getattr(self, side), **change) for side in sides})

    def __str__(self) -> str:
        """The text from which `parse` makes an equal link; without presets."""
        up, down = self.up, self.down
        if up.delay_s == down.delay_s:
            items = [f"rtt={write_duration(2 * up.delay_s)}"] if up.delay_s else []
        else:
            items = [f"delay-up={write_duration(up.delay_s)}", f"delay-down={write_duration(down.delay_s)}"]
        for key, field, write in (
            ("jitter", "jitter_s", write_duration),
            ("rate", "rate_bytes_per_s", lambda rate: "unlimited" if rate is None else write_rate(rate)),
            ("dist", "distribution", str),
        ):
            ours, theirs, usual = (getattr(direction, field) for direction in (up, down, DirectionSpec()))
            if ours != theirs:
                items += [f"{key}-up={write(ours)}", f"{key}-down={write(theirs)}"]
            elif ours != usual:
                items.append(f"{key}={write(ours)}")
        items += [
            f"outage={write_duration(duration_s)}@{write_duration(start_s)}" for start_s, duration_s in self.outages
        ]
        items += [f"reset@{write_duration(at_s)}" for at_s in self.resets]
        return ",".join(items).replace("rate-", "") or "none"


def parse_links(text: str, count: int) -> tuple[LinkSpec, ...]:
    """The links of `count` workers by slot: one for all of them, or `count` separated by `;`. Raises ConfigError."""
    links = tuple(LinkSpec.parse(part) for part in text.split(";"))
    if len(links) not in (1, count):
        raise ConfigError(f"link: {len(links)} specs given for {count} workers: give one for all, or {count}")
    return links if len(links) == count else links * count
