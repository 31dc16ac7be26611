"""Tests of `loscar plan`: its output, and its predictions against simulated runs."""

from __future__ import annotations

import re
import shlex
from typing import Any

import pytest
from paths import ROOT
from proxy_task import PROXY_SIZE, ProxyTask

from loscar_cli.main import build_parser, main
from loscar_core.protocol.config import RunConfig
from loscar_lab.commands.plan import estimate_run
from loscar_lab.netem.link_spec import LinkSpec
from loscar_lab.simulator.simulator import Simulation, SimulationPlan

MODEL = ["plan", "--params", "124e6", "--step-time", "350ms", "--link", "4g", "--workers", "8"]


def plan(options: str) -> dict[str, Any]:
    return estimate_run(build_parser("plan").parse_args([*MODEL, *options.split()]))


@pytest.mark.parametrize("link", ["rtt=10ms,rate=100mbit", "rtt=200ms,rate=1mbit", "rtt=60ms,up=10kbit,down=50kbit"])
def test_simulated_run_has_the_planned_settings_and_traffic(link: str) -> None:
    expected = plan(f"--params {PROXY_SIZE} --workers 2 --step-time 0.5 --no-split-work --link {link}")
    links = (LinkSpec.parse(link),) * 2
    simulation = Simulation(SimulationPlan(ProxyTask(), RunConfig(duration_s=120), 2, links, (0.5, 0.5)))
    result = simulation.run()
    assert simulation._server.handler.aggregator.tuner.wire_dtype.value == expected["wire_dtype"]
    assert result.workers[1]["bytes_down"] / 120 == pytest.approx(expected["worker_bytes_per_day"] / 86_400, rel=0.3)


def test_server_link_is_shared_among_workers() -> None:
    shared = plan("--link 50ms,20mbit --server-link 50mbit")
    assert shared == plan("--link 50ms,6.25mbit")
    assert 20e6 < 8 * shared["server_bytes_per_day"] / 86_400 < 50e6


def test_explicit_settings_are_kept() -> None:
    estimate = plan("--density 0.02 --wire-dtype bfloat16 --sync-interval 1s --link none")
    assert (estimate["density"], estimate["wire_dtype"], estimate["seconds_per_coordinate"]) == (0.02, "bfloat16", 50)


def test_split_run_on_a_fast_link_uses_two_bits_about_every_twenty_steps() -> None:
    estimate = plan("--params 1M --step-time 8s --link lan")
    assert estimate["wire_dtype"] == "int2"
    assert 15 < estimate["steps_per_coordinate"] < 25


WRONG = [
    (["--params", "0"], "--params must be at least 1, got '0'"),
    (["--params", "big"], "--params must be an integer, got 'big'"),
    (["--step-time", "0ms"], "--step-time must be greater than 0, got '0ms'"),
    (["--step-time", "5w"], "--step-time must be a duration such as 15ms (units: us, ms, s, m, h or d), got '5w'"),
    (["--link", "5g"], "link: unknown item '5g'"),
    (["--workers", "0"], "--workers must be at least 1, got '0'"),
    (["--density", "1.5"], "--density must be in (0, 1], got 1.5"),
    (["--density", "0"], "--density must be in (0, 1], got 0"),
    (["--density", "nan"], "--density must be a finite number, got 'nan'"),
]


@pytest.mark.parametrize(("wrong", "text"), WRONG, ids=[" ".join(w) for w, _ in WRONG])
def test_invalid_values_are_rejected_without_traceback(
    wrong: list[str], text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([*MODEL, *wrong]) == 3
    printed = capsys.readouterr()
    assert printed.out == ""
    assert text in printed.err
    assert "Traceback" not in printed.err


def test_documented_example_prints_the_line_that_the_page_explains(capsys: pytest.CaptureFixture[str]) -> None:
    page = (ROOT / "docs" / "speedup.md").read_text(encoding="utf-8")
    [command] = re.findall(r"^\$ (loscar plan .*)$", page, re.MULTILINE)
    [label] = re.findall(r"The line `(.+?)`", page)
    assert main(shlex.split(command)[1:]) == 0
    assert any(line.startswith(label) for line in capsys.readouterr().out.splitlines())
