"""The properties of a link, and the parser of `--link` (see docs/reference/links.md)."""

from __future__ import annotations

import random
import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from loscar_core.errors import ConfigError
from loscar_core.units import read_duration, read_rate, write_duration, write_rate

LINK_PRESETS = {
    "none": "",
    "lan": "rtt=1ms,rate=1gbit",
    "wan": "rtt=80ms,rate=100mbit",
    "4g": "rtt=60ms,jitter=15ms,up=8mbit,down=20mbit",
    "satellite": "rtt=600ms,jitter=5ms,up=3mbit,down=20mbit",
}

# For each distribution: a sampler in units of the jitter, and the bound at which samples are clipped. The bound limits
# how many bytes can be in flight. "pareto" is the Lomax distribution with shape 3.
_DISTRIBUTIONS: dict[str, tuple[Callable[[random.Random], float], float]] = {
    "uniform": (lambda rng: rng.uniform(-1, 1), 1),
    "normal": (lambda rng: rng.gauss(0, 1), 4),
    "exponential": (lambda rng: rng.expovariate(1), 8),
    "pareto": (lambda rng: 2 * (rng.paretovariate(3) - 1), 20),
}

_MAX_LOSS = 0.2
"""Beyond this, TCP mostly waits for ever longer timeouts, which an outage describes better."""

_MAX_DELAY_S = 60.0
_MAX_EVENT_TIME_S = 30 * 86_400.0


def _check_duration(label: str, value_s: float, max_s: float) -> None:
    if not 0 <= value_s <= max_s:
        raise ConfigError(f"link: {label} must be 0 s to {max_s:.0f} s, got {value_s:g} s (a bare number is seconds)")


def _read_percentage(label: str, text: str) -> float:
    # A bare number could be a fraction or a percentage, which differ by a factor of 100.
    if not re.fullmatch(r"0|\d*\.?\d+(e-\d+)? ?%", text):
        raise ConfigError(f"{label} must be a percentage such as 1% or 0.5%, got {text!r}")
    return float(text.removesuffix("%")) / 100


@dataclass(frozen=True, slots=True)
class OneWayLinkSpec:
    """The properties of one direction of a link.

    Attributes:
        delay_s: One-way delay in seconds.
        jitter_s: Scale in seconds of the random offset that is added to the delay of each chunk.
        rate_bytes_per_s: Bandwidth, or None if it is unlimited.
        distribution: Distribution of the offset: "uniform" within ±jitter, "normal" with the jitter as standard
            deviation, or "exponential" or the heavy-tailed "pareto" with the jitter as mean.
        loss: Probability that a packet is lost and has to be sent again, from 0 to 0.2.

    Raises:
        ConfigError: If a value is out of range, or the distribution is unknown.
    """

    delay_s: float = 0.0
    jitter_s: float = 0.0
    rate_bytes_per_s: float | None = None
    distribution: str = "uniform"
    loss: float = 0.0

    def __post_init__(self) -> None:
        _check_duration("a delay", self.delay_s, _MAX_DELAY_S)
        _check_duration("a jitter", self.jitter_s, _MAX_DELAY_S)
        if self.rate_bytes_per_s is not None and not 1 <= self.rate_bytes_per_s <= 1e12:
            raise ConfigError(f"link: a rate must be 8bit to 8000gbit, got {self.rate_bytes_per_s:g} bytes per second")
        if not 0 <= self.loss <= _MAX_LOSS:
            raise ConfigError(f"link: loss must be 0% to {_MAX_LOSS:.0%}, got {100 * self.loss:g}%")
        if self.distribution not in _DISTRIBUTIONS:
            raise ConfigError(f"link: dist must be one of {', '.join(_DISTRIBUTIONS)}, got {self.distribution!r}")

    @property
    def max_delay_s(self) -> float:
        """The largest delay of a chunk, without queueing."""
        return self.delay_s + _DISTRIBUTIONS[self.distribution][1] * self.jitter_s

    def sample_delay_s(self, rng: random.Random) -> float:
        """Draw the delay of one chunk in seconds. The delay is never negative."""
        if self.jitter_s == 0:
            return self.delay_s
        draw, bound = _DISTRIBUTIONS[self.distribution]
        return max(0.0, self.delay_s + self.jitter_s * min(bound, max(-bound, draw(rng))))


@dataclass(frozen=True, slots=True)
class LinkSpec:
    """The properties of a link: its two directions, and its scheduled outages and connection resets.

    Attributes:
        up: Direction from the client to the server.
        down: Direction from the server to the client.
        outages: (start, duration) of each outage, in seconds since the link's clock started.
        resets: Times at which all connections are reset, in seconds since the link's clock started.

    Raises:
        ConfigError: If a time is negative or longer than 30 days.
    """

    up: OneWayLinkSpec = OneWayLinkSpec()
    down: OneWayLinkSpec = OneWayLinkSpec()
    outages: tuple[tuple[float, float], ...] = ()
    resets: tuple[float, ...] = ()

    def __post_init__(self) -> None:
        for time_s in (*self.resets, *(t for outage in self.outages for t in outage)):
            _check_duration("a time", time_s, _MAX_EVENT_TIME_S)

    @property
    def rtt_s(self) -> float:
        """Round-trip time in seconds, without jitter and queueing."""
        return self.up.delay_s + self.down.delay_s

    @classmethod
    def parse(cls, text: str) -> LinkSpec:
        """Parse the text of `--link`. Raises ConfigError naming the wrong item."""
        first, *rest = [item.strip() for item in text.split(",")]
        preset = LINK_PRESETS.get(first.lower())
        preset_items = preset.split(",") if preset else []
        explicit_items = [first, *rest] if preset is None else rest
        link = cls()
        for items in (preset_items, explicit_items):
            # Items for a single direction are applied last, so that they take precedence.
            for item in sorted(
                items, key=lambda item: re.match(r"[a-z]*-?(up|down)=", item, re.IGNORECASE) is not None
            ):
                link = link._apply_item(item)
        return link

    def _apply_item(self, item: str) -> LinkSpec:
        """Return a copy of this link with one item, such as `rtt=80ms`, applied."""
        # A value without a key is a round-trip time or a rate, depending on its unit.
        if bare_value := re.fullmatch(r"[\d.]+ ?([um]?s|([kmg]?b).*)", item, re.IGNORECASE):
            item = f"{'rate' if bare_value[2] else 'rtt'}={item}"
        key, _, value = (part.strip() for part in item.partition("="))
        key, label = key.lower(), f"link: {key}"
        sides = [side for side in ("up", "down") if key.endswith(side)] or ["up", "down"]

        change: dict[str, Any]
        match key.removesuffix("up").removesuffix("down").removesuffix("-"):
            case "rtt":
                change = {"delay_s": read_duration(label, value) / 2}
            case "delay" | "jitter" as name:
                change = {f"{name}_s": read_duration(label, value)}
            case "loss":
                change = {"loss": _read_percentage(label, value)}
            case "dist":
                change = {"distribution": value.lower()}
            case "rate" | "" if key:
                change = {"rate_bytes_per_s": None if value.lower() == "unlimited" else read_rate(label, value)}
            case "outage" if "@" in value:
                duration_s, start_s = (read_duration(label, part) for part in value.split("@", 1))
                return replace(self, outages=tuple(sorted([*self.outages, (start_s, duration_s)])))
            case name if name.startswith("reset@"):
                return replace(self, resets=tuple(sorted([*self.resets, read_duration(label, name[6:])])))
            case _:
                raise ConfigError(
                    f"link: unknown item {item!r}: use one of {', '.join(LINK_PRESETS)}, and after it or alone "
                    "rtt=200ms, delay-up=10ms, jitter=20ms, dist=normal, rate=10mbit, up=1mbit, loss=1%, "
                    "outage=5s@30s or reset@20s"
                )

        return replace(self, **{side: replace(getattr(self, side), **change) for side in sides})

    def __str__(self) -> str:
        """Return a specification without presets that `parse` turns into an equal link."""
        up, down = self.up, self.down
        if up.delay_s == down.delay_s:
            items = [f"rtt={write_duration(2 * up.delay_s)}"] if up.delay_s else []
        else:
            items = [f"delay-up={write_duration(up.delay_s)}", f"delay-down={write_duration(down.delay_s)}"]

        # Settings that are equal in both directions appear once, and defaults are omitted.
        for key, field, write in (
            ("jitter", "jitter_s", write_duration),
            ("rate", "rate_bytes_per_s", lambda rate: "unlimited" if rate is None else write_rate(rate)),
            ("dist", "distribution", str),
            ("loss", "loss", lambda loss: f"{100 * loss:.12g}%"),
        ):
            up_value, down_value, default = (getattr(direction, field) for direction in (up, down, OneWayLinkSpec()))
            if up_value != down_value:
                items += [f"{key}-up={write(up_value)}", f"{key}-down={write(down_value)}"]
            elif up_value != default:
                items.append(f"{key}={write(up_value)}")

        items += [
            f"outage={write_duration(duration_s)}@{write_duration(start_s)}" for start_s, duration_s in self.outages
        ]
        items += [f"reset@{write_duration(at_s)}" for at_s in self.resets]
        return ",".join(items).replace("rate-", "") or "none"


def parse_links(text: str, count: int) -> tuple[LinkSpec, ...]:
    """Parse either one link for all `count` workers, or `count` links separated by `;`, into one link per worker.

    Raises:
        ConfigError: If a link is invalid, or the number of links is wrong.
    """
    links = tuple(LinkSpec.parse(part) for part in text.split(";"))
    if len(links) not in (1, count):
        raise ConfigError(f"link: {len(links)} specs given for {count} workers: give one for all, or {count}")
    return links if len(links) == count else links * count
