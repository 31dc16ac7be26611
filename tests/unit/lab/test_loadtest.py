"""Tests of `loscar loadtest` against real servers: its measurements and its option checks."""

from __future__ import annotations

import json
import re
import signal
import sys
from typing import Any

import numpy as np
import pytest
from processes import Process, Processes, status_of, token_flags, wait_until

from loscar_cli.main import build_parser, main
from loscar_core.errors import ConfigError
from loscar_core.protocol.global_model_replica import state_checksum
from loscar_lab.loadtest.options import LoadTestOptions
from loscar_lab.loadtest.report import format_capacity, format_result
from loscar_lab.loadtest.runner import LoadTest, check_private_address
from loscar_netem.link_spec import LinkSpec

pytestmark = pytest.mark.timeout(120)

SMALL = ["--workers", "4", "--params", "20000", "--density", "0.05"]


def loadtest(processes: Processes, *flags: str) -> Process:
    return processes.loscar("loadtest", *SMALL, "--json", *flags)


def result_of(process: Process) -> dict[str, Any]:
    assert process.wait() == 0, process.err
    result: dict[str, Any] = json.loads(process.out)
    return result


@pytest.mark.slow
def test_every_contribution_is_measured(processes: Processes) -> None:
    result = result_of(loadtest(processes, "--rounds", "40"))
    assert (result["workers"], result["coordinates"], result["rounds"]) == (4, 1000, 40)
    # Every worker takes part in every round, but may be one round ahead or behind at either end of the measurement.
    assert abs(result["contributions"] - 4 * 40) <= 2 * 4
    assert 0 < result["round_ms"]["p50"] <= result["round_ms"]["p95"] <= result["round_ms"]["p99"]
    assert result["model_bytes"] == 80_000
    assert result["server_peak_bytes"] > result["model_bytes"]
    assert result["server_cpu_ms_per_contribution"] > 0
    lines = format_result(result)
    assert lines[0] == "4 workers, 1,000 of 20,000 coordinates per round, link none"
    assert lines[1].startswith("40 rounds in ")
    assert len(lines) == 4


@pytest.mark.slow
@pytest.mark.parametrize(("wire_dtype", "needs_numba"), [("float32", False), ("int4", True)])
def test_server_loads_numba_only_for_packed_values(processes: Processes, wire_dtype: str, needs_numba: bool) -> None:
    """Loading it takes about a second of CPU time, which a load test would attribute to its rounds."""
    flags = "--min-workers", "1", "--density", "0.001", "--wire-dtype", wire_dtype
    server = processes.server(*flags, program=("-X", "importtime", "-m", "loscar_cli"))
    result_of(processes.loscar("loadtest", server.address, "--workers", "1", "--rounds", "20", "--json"))
    server.signal(signal.SIGTERM)
    server.wait()
    assert ("numba" in server.err) == needs_numba


@pytest.mark.slow
def test_link_delay_is_included_in_round_time(processes: Processes) -> None:
    result = result_of(loadtest(processes, "--rounds", "5", "--link", "rtt=120ms"))
    assert result["round_ms"]["p50"] >= 120


def test_capacity_search_works_without_optional_packages(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The server's image has neither PyTorch nor psutil."""
    for name in ("torch", "psutil"):
        monkeypatch.setitem(sys.modules, name, None)
    flags = ["--params", "20000", "--rounds", "5", "--link", "50ms", "--json"]
    assert main(["loadtest", "--workers", "4,2", "--limit", "1h", *flags]) == 0
    out, err = capsys.readouterr()
    psutil_notice, *tests = err.splitlines()
    assert "without psutil" in psutil_notice
    assert [line.split(":")[0].strip() for line in tests] == ["2 workers", "4 workers"]
    report = json.loads(out)
    assert (report["limit_s"], report["max_workers"]) == (3600, 4)
    assert [(t["workers"], t["rounds"]) for t in report["tests"]] == [(2, 5), (4, 5)]


@pytest.mark.slow
def test_clearly_exceeded_limit_stops_load_test_early(capsys: pytest.CaptureFixture[str]) -> None:
    flags = ["--params", "20000", "--rounds", "1000", "--link", "50ms", "--json"]
    assert main(["loadtest", "--workers", "1,2", "--limit", "20ms", *flags]) == 0
    (test,) = json.loads(capsys.readouterr().out)["tests"]
    assert test["rounds"] == 10


def test_format_capacity_reports_largest_count_within_limit() -> None:
    def make_result(workers: int, p95: float, cpu: float = 0.1) -> dict[str, Any]:
        return {"workers": workers, "round_ms": {"p95": p95}, "workers_cpu": cpu}

    results = [make_result(8, 300), make_result(16, 900), make_result(32, 1100)]
    link = LinkSpec.parse("200ms,20mbit")
    assert format_capacity(results, LinkSpec.parse("200ms"), 1.0) == (
        "up to 16 workers at 200 ms: 95 % of the rounds below 1 s"
    )
    assert format_capacity(results, LinkSpec(), 0.3) == "not even 8 workers: 95 % of the rounds below 300 ms"
    assert format_capacity(results, LinkSpec(), 2.0) == (
        "up to 32 workers: 95 % of the rounds below 2 s; more were not tried"
    )
    busy = format_capacity([*results, make_result(64, 5000, 1.0)], link, 1.0)
    assert busy.startswith("up to 16 workers at rtt=200ms,rate=20mbit: 95 %")
    assert "The synthetic workers kept 1.0 cores busy" in busy


def test_existing_server_can_be_measured(processes: Processes) -> None:
    token = token_flags("secret")
    server = processes.server("--min-workers", "4", "--density", "0.05", "--wire-dtype", "int8", *token)
    result = result_of(loadtest(processes, server.address, *token, "--rounds", "10"))
    status = processes.loscar("status", "--json", server.address, *token)
    assert result_of(status)["bytes_in"] > 1000 * result["contributions"], "zeros must be sent at full size"
    assert result["rounds"] == 10
    assert result["server_cpu_ms_per_contribution"] is None
    wait_until(lambda: re.search(r"load-\S+ left(?!:)", server.err), "the workers leave cleanly")
    server.end_run()
    assert server.wait() == 0


@pytest.mark.slow
def test_run_that_ends_too_early_is_an_error(processes: Processes) -> None:
    server = processes.server("--min-workers", "4", "--density", "0.05", "--rounds", "5", "--final-round", "none")
    process = loadtest(processes, server.address, "--rounds", "50")
    assert process.wait() == 20
    assert "the run ended after 5 rounds, before enough were measured" in process.err
    assert status_of(server.address).phase == "finished"


@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        (["--workers", "0"], "--workers"),
        (["--workers", "8,x"], "--workers must be an integer, got 'x'"),
        (["--limit", "0"], "--limit must be greater than 0, got '0'"),
        (["--workers", "1,2", "127.0.0.1:1"], "each number needs a fresh server"),
        (["--workers", "5000"], "--workers must be at most 1024, got '5000'"),
        (["8.8.8.8:50051"], "8.8.8.8, a public address: load tests are limited to private networks"),
        (["nowhere"], "expected HOST:PORT"),
        (["--selection", "best"], "--selection must be one of"),
        (["--selection", "topk"], "--selection topk: synthetic workers have no changes"),
        (["--density", "x"], "--density"),
        (["--link", "rtt=fast"], "rtt must be a duration such as 15ms (units: us, ms, s, m, h or d), got 'fast'"),
        (["--rounds", "0"], "--rounds"),
    ],
)
def test_invalid_options_are_rejected(flags: list[str], reason: str) -> None:
    arguments = build_parser().parse_args(["loadtest", *flags])
    with pytest.raises(ConfigError) as raised:
        arguments.handler(arguments)
    assert reason in str(raised.value)


def test_only_private_addresses_are_allowed() -> None:
    for address in ("127.0.0.1:1", "[::1]:1", "10.1.2.3:1", "192.168.0.1:1"):
        check_private_address(address)
    for address in ("1.1.1.1:1", "[2606:4700::1111]:1"):
        with pytest.raises(ConfigError, match="a public address"):
            check_private_address(address)


def test_synthetic_replica_is_all_zeros() -> None:
    zeros = np.zeros(5_000_000, np.float32)
    test = LoadTest(LoadTestOptions(num_parameters=zeros.size))
    assert test.digest == state_checksum(zeros, zeros[:0])
    np.testing.assert_array_equal(test.zeros, zeros)
