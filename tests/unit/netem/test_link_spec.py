"""Tests of link specifications: parsing, formatting and error messages."""

from __future__ import annotations

import random
import statistics

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from loscar_cli.link_spec import LinkSpec, OneWayLinkSpec, parse_links
from loscar_core.errors import ConfigError

DISTRIBUTIONS = ["uniform", "normal", "exponential", "pareto"]
durations = st.floats(0, 60, allow_nan=False) | st.integers(0, 60_000).map(lambda ms: ms / 1000)
times = st.floats(0, 86_400, allow_nan=False)
rates = st.none() | st.floats(1, 1e12) | st.integers(1, 10_000).map(lambda mbit: mbit * 125_000.0)
directions = st.builds(OneWayLinkSpec, durations, durations, rates, st.sampled_from(DISTRIBUTIONS))
links = st.builds(
    LinkSpec,
    directions,
    directions,
    st.lists(st.tuples(times, times), max_size=3).map(sorted).map(tuple),
    st.lists(times, max_size=3).map(sorted).map(tuple),
)


@given(links)
@settings(max_examples=200, deadline=None)
def test_spec_round_trips_through_text(link: LinkSpec) -> None:
    text = str(link)
    assert LinkSpec.parse(text) == link
    assert str(LinkSpec.parse(text)) == text


@given(directions)
@settings(max_examples=50, deadline=None)
def test_equal_directions_are_written_once(direction: OneWayLinkSpec) -> None:
    link = LinkSpec(direction, direction)
    assert LinkSpec.parse(str(link)) == link
    assert "-up" not in str(link)


def test_none_is_a_link_without_limits() -> None:
    assert LinkSpec.parse("none") == LinkSpec()
    assert str(LinkSpec()) == "none"


@pytest.mark.parametrize(
    ("name", "rtt_s", "jitter_s", "up_mbit", "down_mbit"),
    [
        ("lan", 0.001, 0.0, 1000, 1000),
        ("wan", 0.080, 0.0, 100, 100),
        ("4g", 0.060, 0.015, 8, 20),
        ("satellite", 0.600, 0.005, 3, 20),
    ],
)
def test_presets(name: str, rtt_s: float, jitter_s: float, up_mbit: float, down_mbit: float) -> None:
    link = LinkSpec.parse(name)
    assert link.rtt_s == pytest.approx(rtt_s)
    assert link.up.delay_s == link.down.delay_s == pytest.approx(rtt_s / 2)
    assert link.up.jitter_s == link.down.jitter_s == jitter_s
    assert link.up.rate_bytes_per_s == up_mbit * 125_000
    assert link.down.rate_bytes_per_s == down_mbit * 125_000


def test_full_syntax_is_parsed() -> None:
    link = LinkSpec.parse(
        " RTT=200ms, jitter=20ms ,rate=10mbit,up=1mbit,dist=Normal,reset@50s,outage=5s@1m,outage=500ms@2,reset@250us"
    )
    assert link.up == OneWayLinkSpec(0.1, 0.02, 125_000.0, "normal")
    assert link.down == OneWayLinkSpec(0.1, 0.02, 1_250_000.0, "normal")
    assert link.outages == ((2.0, 0.5), (60.0, 5.0))
    assert link.resets == (0.00025, 50.0)


def test_directions_can_differ_in_everything() -> None:
    link = LinkSpec.parse("rtt=1s,delay-up=10ms,jitter=1ms,jitter-down=2ms,dist-up=pareto,up=1mbit,down=unlimited")
    assert link.up == OneWayLinkSpec(0.01, 0.001, 125_000.0, "pareto")
    assert link.down == OneWayLinkSpec(0.5, 0.002, None, "uniform")
    assert LinkSpec.parse(str(link)) == link


def test_per_direction_item_overrides_shared_item_in_any_order() -> None:
    assert LinkSpec.parse("up=1mbit,rate=2mbit") == LinkSpec.parse("rate=2mbit,up=1mbit")


@pytest.mark.parametrize(
    ("text", "same_as"),
    [
        ("satellite,rate=5mbit", "rtt=600ms,jitter=5ms,rate=5mbit"),
        ("4g,up=1mbit", "rtt=60ms,jitter=15ms,up=1mbit,down=20mbit"),
        ("4g,rate=unlimited,jitter=0ms", "rtt=60ms"),
        ("wan,outage=1s@2s,reset@3s", "rtt=80ms,rate=100mbit,outage=1s@2s,reset@3s"),
        ("none,rtt=5ms", "rtt=5ms"),
        ("20mbit,50ms", "rate=20mbit,rtt=50ms"),
        ("satellite, 5 MB/s", "satellite,rate=40mbit"),
    ],
)
def test_items_after_a_preset_override_it(text: str, same_as: str) -> None:
    assert LinkSpec.parse(text) == LinkSpec.parse(same_as)


@pytest.mark.parametrize(
    ("text", "rate_bytes_per_s"),
    [
        ("8bit", 1),
        ("80kbit", 10_000),
        ("0.5mbit", 62_500),
        ("1Gbit/s", 125e6),
        ("100B/s", 100),
        ("3kB/s", 3000),
        ("2MB/s", 2e6),
        ("1GB/s", 1e9),
    ],
)
def test_units_of_rate(text: str, rate_bytes_per_s: float) -> None:
    assert LinkSpec.parse(f"rate={text}").up.rate_bytes_per_s == rate_bytes_per_s


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", "unknown item '': use one of none, lan, wan, 4g, satellite, and after it or alone rtt=200ms"),
        ("wann", "unknown item 'wann'"),
        ("rtt", "rtt must be a duration such as 15ms (units: us, ms, s, m, h or d), got ''"),
        ("rtt=nan", "must be a duration such as 15ms (units: us, ms, s, m, h or d), got 'nan'"),
        ("rtt=200", "a delay must be 0 s to 60 s, got 100 s (a bare number is seconds)"),
        ("jitter=-1ms", "a jitter must be 0 s to 60 s, got -0.001 s"),
        ("rtt=1ms,,rate=1mbit", "unknown item ''"),
        ("rtt=1ms,wan", "unknown item 'wan'"),
        ("up=0mbit", "a rate must be 8bit to 8000gbit, got 0 bytes per second"),
        ("rate=5", "rate must be a rate such as 20mbit (units: bit, kbit, mbit or gbit"),
        ("rate=5mbps", "GB/s), got '5mbps'"),
        ("rate=5mb/s", "GB/s), got '5mb/s'"),
        ("dist=gauss", "dist must be one of uniform, normal, exponential, pareto, got 'gauss'"),
        ("outage=5s", "outage=5s@30s"),
        ("outage=5s@", "must be a duration such as 15ms (units: us, ms, s, m, h or d), got ''"),
        ("outage=5s@-3s", "a time must be 0 s to 2592000 s, got -3 s"),
        ("reset=20s", "reset@20s"),
        ("loss=1", "must be a percentage"),
    ],
)
def test_invalid_spec_error_explains_syntax(text: str, expected: str) -> None:
    with pytest.raises(ConfigError) as caught:
        LinkSpec.parse(text)
    message = str(caught.value)
    assert expected in message
    assert "\n" not in message


@given(st.text(alphabet="rtupdown=jier@,;.-0123456789msbkgMB/ ", max_size=40))
@settings(max_examples=300, deadline=None)
def test_any_text_parses_or_raises_config_error(text: str) -> None:
    try:
        link = LinkSpec.parse(text)
    except ConfigError:
        return
    assert LinkSpec.parse(str(link)) == link


@pytest.mark.parametrize(
    "values",
    [
        {"delay_s": -1.0},
        {"delay_s": float("nan")},
        {"jitter_s": float("inf")},
        {"rate_bytes_per_s": 0.0},
        {"rate_bytes_per_s": float("nan")},
        {"distribution": "gauss"},
    ],
)
def test_invalid_direction_values_are_rejected(values: dict[str, float]) -> None:
    with pytest.raises(ConfigError):
        OneWayLinkSpec(**values)  # type: ignore[arg-type]


def test_single_spec_applies_to_all_workers() -> None:
    assert parse_links("wan", 3) == (LinkSpec.parse("wan"),) * 3


def test_each_worker_can_have_its_own_spec() -> None:
    assert parse_links("wan; 4g,rate=1mbit;none", 3) == tuple(
        LinkSpec.parse(text) for text in ("wan", "4g,rate=1mbit", "none")
    )


def test_a_wrong_number_of_specs_names_both_numbers() -> None:
    with pytest.raises(ConfigError, match="2 specs given for 3 workers"):
        parse_links("wan;lan", 3)


@pytest.mark.parametrize(
    ("distribution", "mean_s", "low_s", "high_s"),
    [
        ("uniform", 0.100, 0.090, 0.110),
        ("normal", 0.100, 0.060, 0.140),
        ("exponential", 0.110, 0.100, 0.180),
        ("pareto", 0.110, 0.100, 0.300),
    ],
)
def test_delay_distributions_have_expected_mean_and_range(
    distribution: str, mean_s: float, low_s: float, high_s: float
) -> None:
    direction = OneWayLinkSpec(0.1, 0.01, None, distribution)
    rng = random.Random(1)
    samples = [direction.sample_delay_s(rng) for _ in range(20_000)]
    assert statistics.fmean(samples) == pytest.approx(mean_s, abs=0.0005)
    assert low_s <= min(samples)
    assert max(samples) <= high_s + 1e-12
    assert direction.max_delay_s == pytest.approx(high_s)


def test_delays_are_never_negative() -> None:
    direction = OneWayLinkSpec(0.001, 0.05, None, "normal")
    rng = random.Random(1)
    assert min(direction.sample_delay_s(rng) for _ in range(1000)) == 0.0
