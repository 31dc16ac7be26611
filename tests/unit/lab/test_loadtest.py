"""Tests of `loscar loadtest` against real servers: its measurements, its verdicts and its refusals."""

from __future__ import annotations

import json
import signal
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from torch import nn

import loscar
from benchmarks.server.load_fidelity import Case, compare
from loscar_cli.main import build_parser, main
from loscar_core.compression.dtypes import WireDtype, payload_size
from loscar_core.errors import ConfigError, InvalidLoadTestError, LimitMissedError, RunMismatchError
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.aggregation.round_timer import HYSTERESIS_FACTOR
from loscar_core.server.status import MemberStatus, RunStatus
from loscar_core.system.processes import ProcessUsage
from loscar_lab.loadtest.options import LoadTestOptions
from loscar_lab.loadtest.report import LoadTestResult, describe_details, format_text, make_rows
from loscar_lab.loadtest.runner import LoadTest, check_private_address
from loscar_lab.loadtest.stage import AbandonedStage, Counters, Stage, explain_starvation, measure_stage
from loscar_lab.loadtest.synthetic_worker import RoundSample
from tests.harness.processes.commands import Process, Processes, status_of, wait_until
from tests.harness.processes.pseudo_terminal import Terminal

Start = Callable[..., Process]

EXIT_CODES = {"passed": 0, "failed": LimitMissedError.exit_code, "invalid": InvalidLoadTestError.exit_code}


@pytest.fixture
def loadtest(processes: Processes, tmp_path: Path) -> Start:
    """Return a function that starts a short load test, whose results go to `tmp_path`."""
    small = (
        "--workers",
        "2,3",
        "--params",
        "40k",
        "--warm-up",
        "0",
        "--step-time",
        "20ms",
        "--rounds",
        "5",
        "--output",
        str(tmp_path),
    )
    return lambda *flags: processes.loscar("loadtest", *small, *flags)


def stages_of(process: Process, deadline_s: float = 100) -> list[dict[str, Any]]:
    """Return the stages of a test that must not fail. It may be invalid, because other tests share the machine."""
    assert process.wait(deadline_s) in (0, InvalidLoadTestError.exit_code), process.err
    return json.loads(process.out)["stages"]


def test_deployed_server_is_measured_with_its_own_settings(
    loadtest: Start, processes: Processes, tmp_path: Path
) -> None:
    flags = "--min-workers", "2", "--density", "0.5", "--wire-dtype", "float32"
    server = processes.server(*flags, "--advertise", "127.0.0.1", "--credentials-dir", str(tmp_path))
    for link in ("20ms", "none"):  # The second test finds the run of the first.
        process = loadtest(f"@{tmp_path}/join-url", "--json", "--link", link, "--limit", "1h")
        stages = stages_of(process)
        assert "rejects real workers" in process.err
        assert [stage["workers"] for stage in stages] == [2, 3]
        for stage in stages:
            assert (stage["coordinates"], *stage["wire_dtypes"]) == (20_000, "float32")
            rounds = stage["bytes_in_per_s"] * stage["seconds"] / (stage["workers"] * 4 * 20_000)
            assert rounds == pytest.approx(stage["rounds"], abs=1.1)
            assert stage["server_memory_bytes"] > 10e6
    result = json.loads((tmp_path / "loadtest.json").read_text())
    assert (result["max_workers"] == 3) == (result["verdict"] == "passed")
    assert result["server"].items() >= {"density": 0.5, "split_work": False, "tls": True}.items()
    assert server.err.count("left: the load test has ended") == 6


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_rounds_and_bytes_match_those_of_launch() -> None:
    # With such long steps, sleeping sets the pace, and the machine's load does not.
    real, synthetic = compare(Case(100_000, 2.0, "none;200ms", rounds=12))

    # The tuner keeps any interval within a band of this width, so its first, rough step times decide where a run stays.
    ratio = synthetic.rounds / real.rounds
    assert 1 / HYSTERESIS_FACTOR < ratio < HYSTERESIS_FACTOR, (real, synthetic)
    assert synthetic.bytes_in / ratio == pytest.approx(real.bytes_in, rel=0.25), (real, synthetic)
    assert synthetic.bytes_out / ratio == pytest.approx(real.bytes_out, rel=0.25), (real, synthetic)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_default_warm_up_waits_for_the_tuning_of_slow_rounds(processes: Processes, tmp_path: Path) -> None:
    # A run begins with int4. At this bandwidth, the first decision selects a narrower dtype.
    flags = "--workers", "2", "--params", "40k", "--link", "rtt=1s,rate=200kbit", "--json", "--output", str(tmp_path)
    (stage,) = stages_of(processes.loscar("loadtest", *flags), deadline_s=240)
    assert "int4" not in stage["wire_dtypes"]


def test_server_that_splits_work_assigns_micro_batches_and_learns_the_overhead(
    loadtest: Start, processes: Processes
) -> None:
    def has_main_workers_report(member: MemberStatus) -> bool:
        return member.name == "first" and member.steps >= LoadTestOptions().start_step and member.overhead_s > 0

    server = processes.server("--min-workers", "1", "--split-work", "--main-worker", "first")
    for _ in range(2):  # The second test continues the script of the first.
        step = status_of(server.address).step
        process = loadtest(server.address, "--workers", "2", "--rounds", "100000")
        wait_until(lambda step=step: status_of(server.address).step > step + 20, "the workers train micro-batches")
        # The other worker may have trained those before the main one has reported a round.
        wait_until(
            lambda: any(map(has_main_workers_report, status_of(server.address).members)), "the overhead is known"
        )
        process.signal(signal.SIGINT)
        process.wait()


@pytest.mark.extended
def test_rounds_without_a_new_step_are_empty(loadtest: Start) -> None:
    (stage,) = stages_of(
        loadtest("--workers", "2", "--step-time", "10m", "--sync-interval", "10ms", "--rounds", "20", "--json")
    )
    assert stage["payload_bytes_per_contribution"] < 0.5 * payload_size(WireDtype.INT4, stage["coordinates"])


@pytest.mark.extended
def test_missed_limit_shows_the_measurement_and_fails(loadtest: Start, tmp_path: Path) -> None:
    process = loadtest("--link", "none;100ms", "--limit", "50ms", "--density", "0.25")
    code = process.wait()
    verdict = process.out.partition(":")[0]
    assert code == EXIT_CODES[verdict.lower()] != 0, process.err
    _, row, near, far = process.out.split("\n\n")[1].splitlines()
    assert row.split()[:2] == ["2", verdict]
    assert "Method: loscar, selection: range, merge: delay-corrected." in process.out
    assert "Server: split work, TLS, --density 0.25." in process.out
    assert (near[-13:], far[-13:]) == ("(only link 1)", "(only link 2)")
    assert "Link 2: 100ms." in process.out
    assert "Link 2: 100ms." in (tmp_path / "report.html").read_text()


@pytest.mark.slow
def test_stage_whose_rounds_are_far_beyond_the_limit_is_given_up(loadtest: Start) -> None:
    flags = "--server-link", "rate=200kbit", "--selection", "all", "--wire-dtype", "float32", "--no-split-work"
    process = loadtest(*flags, "--limit", "100ms", "--rounds", "1000", "--json")
    code = process.wait(100)
    result = json.loads(process.out)
    assert code == EXIT_CODES[result["verdict"]] != 0, process.err
    assert result["abandoned_stage"].items() >= {"workers": 2, "cause": "a round took more than 15 s"}.items()


@pytest.mark.extended
def test_shards_receive_top_k_indices_and_values(loadtest: Start) -> None:
    flags = (
        "--selection",
        "topk",
        "--wire-dtype",
        "float32",
        "--density",
        "0.02",
        "--shards",
        "2",
        "--server-link",
        "rate=1gbit",
    )
    *_, stage = stages_of(loadtest(*flags, "--rounds", "10", "--json"))
    assert (stage["workers"], stage["coordinates"], stage["errors"]["rejections"]) == (3, 10_000, 0)
    bytes_down = stage["bytes_per_contribution"] * stage["bytes_out_per_s"] / stage["bytes_in_per_s"]
    assert bytes_down > 2 * stage["payload_bytes_per_contribution"], "an aggregate covers the indices of all workers"


@pytest.mark.extended
def test_paper_with_top_k_sends_at_most_k_values_in_several_buckets(loadtest: Start) -> None:
    flags = "--method", "paper", "--selection", "topk", "--params", "4500001", "--density", "0.001"
    process = loadtest(*flags, "--workers", "2", "--json")
    (stage,) = stages_of(process)
    assert (*stage["wire_dtypes"], stage["errors"]["rejections"]) == ("float32", 0)
    assert (stage["method"], stage["selection"], stage["merge"]) == ("paper", "topk", "delay-corrected")


def test_server_with_a_real_run_is_refused_even_without_workers(loadtest: Start, processes: Processes) -> None:
    server = processes.server("--min-workers", "1")
    loscar.join(server.address, nn.Linear(2, 2)).close()
    process = loadtest(server.address)
    assert process.wait() == RunMismatchError.exit_code
    assert "was not tested and is unchanged" in process.err
    assert not status_of(server.address).rejections


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--min-workers 8", "--workers must begin with at least 8"),
        ("--min-workers 2 --rounds 2", "run ended during the load test"),
        ("--min-workers 2 --shard 0/2 --run-name a", "name all shards in order"),
    ],
)
def test_unsuitable_server_is_explained(flags: str, message: str, loadtest: Start, processes: Processes) -> None:
    process = loadtest(processes.server(*flags.split()).address)
    assert process.wait() != 0
    assert message in process.err


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_worker_behind_a_slow_link_counts_as_a_straggler(loadtest: Start) -> None:
    process = loadtest("--workers", "3", "--link", "none;none;2s", "--warm-up", "20s", "--json")
    (stage,) = stages_of(process, deadline_s=240)  # The warm-up may take four periods.
    # An invalid stage names no bottleneck, but it still has the times from which that follows.
    assert (stage["stragglers"], max(stage["busy_s"], key=stage["busy_s"].get)) == (1, "link")
    assert stage["links"]["2s"]["timed_rounds"] < stage["timed_rounds"]
    assert stage["round_s"]["p95"] >= 1.99


@pytest.mark.slow
@pytest.mark.parametrize(("wire_dtype", "needs_numba"), [("float32", False), ("int4", True)])
def test_server_of_many_workers_loads_numba_only_for_packed_values(
    wire_dtype: str, needs_numba: bool, loadtest: Start, processes: Processes
) -> None:
    flags = "--min-workers", "16", "--density", "0.001", "--wire-dtype", wire_dtype
    server = processes.server(*flags, program=("-X", "importtime", "-m", "loscar_cli"))
    stages_of(loadtest(server.address, "--workers", "16", "--params", "5M", "--json"))
    server.signal(signal.SIGTERM)
    server.wait()
    assert ("numba" in server.err) == needs_numba


def measure(server: RunStatus, generator_s: float, link: str = "none", num_stalled: int = 0, **options: Any) -> Stage:
    """Return the result of ten rounds of one second and one megabyte each."""
    plan = RoundPlan(1, RoundKind.TRAIN, SelectionKind.RANGE, 1000, WireDtype.INT8)
    plans = 6 * [plan] + 4 * [replace(plan, wire_dtype=WireDtype.INT4)]
    workers: list[Any] = [SimpleNamespace(index=0, samples=[RoundSample(plan, 1.0, 10**6, 10**6) for plan in plans])]
    workers += num_stalled * [SimpleNamespace(index=1, samples=[])]
    start = Counters(0.0, [RunStatus()], [ProcessUsage(0, 0, 0)], {"missed_rounds": 0}, [0.0] * len(workers))
    end = Counters(10.0, [server], [ProcessUsage(generator_s, 0, 0)], {"missed_rounds": 0}, [0.0] * len(workers))
    return measure_stage(LoadTestOptions(link=link), workers, start, end, **options)


@pytest.mark.parametrize(
    ("server", "generator_s", "link", "bottleneck"),
    [
        (RunStatus(cpu_s=9), 3, "none", "server"),
        (RunStatus(cpu_s=1, cpu_wait_s=8), 2, "none", "server"),
        (RunStatus(cpu_s=5), 8, "none", "load generator"),
        (RunStatus(cpu_s=1), 1, "none", "link"),
        (RunStatus(cpu_s=5), 5, "rate=9mbit", "link"),
    ],
)
def test_bottleneck_is_the_largest_part_of_a_round(
    server: RunStatus, generator_s: float, link: str, bottleneck: str
) -> None:
    assert measure(server, generator_s, link).bottleneck == bottleneck


def test_work_between_the_rounds_is_not_blamed_for_the_delay_of_the_link() -> None:
    assert measure(RunStatus(cpu_s=1), 8, "700ms").bottleneck == "link"


def make_result(*stages: Stage, **options: Any) -> LoadTestResult:
    """Return the result of a test with `stages`, which by default are all that it has planned."""
    options.setdefault("workers", ",".join(str(stage.workers) for stage in stages))
    return LoadTestResult(LoadTestOptions(**options), {"split_work": True, "tls": True}, stages, None, {})


def test_table_shows_the_measured_bytes_and_every_wire_dtype() -> None:
    (row,) = make_rows(make_result(measure(RunStatus(round=10, bytes_in=2_790_000), 1)))
    expected = {"rounds": "10", "rounds/s": "1.00", "upload": "279.0 kB", "dtype": "int8+int4"}
    assert row.items() >= (expected | {"MB/s in/out": "0.28/0.00"}).items()


@pytest.mark.parametrize(
    ("generator_s", "limit", "code", "first_line"),
    [
        (1, [], 0, "PASSED: with 1 workers, p95 of 10 rounds is 1 s; no --limit was given."),
        (1, ["--limit", "2s"], 0, "PASSED: with 1 workers, p95 of 10 rounds is 1 s, within the limit of 2 s."),
        (1, ["--limit", "0.5s"], 99, "FAILED: with 1 workers, p95 of 10 rounds is 1 s, above the limit of 500 ms."),
        (9, ["--limit", "0.5s"], 98, "INVALID: with 1 workers, the load generator used 90% of a core."),
        (9, ["--limit", "2s"], 98, "INVALID: with 1 workers, the load generator used 90% of a core."),
    ],
)
def test_output_report_and_exit_code_give_the_same_verdict(
    generator_s: float,
    limit: list[str],
    code: int,
    first_line: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    async def measure_one_stage(test: LoadTest, *_: object) -> None:
        test.server_settings = {"split_work": True, "tls": True}
        test.stages.append(measure(RunStatus(round=10), generator_s))
        test._on_stage()

    monkeypatch.setattr(LoadTest, "run", measure_one_stage)
    assert main(["loadtest", "--workers", "1", "--params", "1k", "--output", str(tmp_path), *limit]) == code
    first, _, _, row, *_ = capsys.readouterr().out.splitlines()
    assert first == first_line
    assert first_line in (tmp_path / "report.html").read_text()
    result = json.loads((tmp_path / "loadtest.json").read_text())
    assert EXIT_CODES[result["verdict"]] == code
    assert result["verdict"] == result["stages"][0]["verdict"] == row.split()[1].lower()


def test_invalid_stage_does_not_count_toward_the_capacity() -> None:
    result = make_result(measure(RunStatus(), 1), replace(measure(RunStatus(), 9), workers=2), limit_s=2.0)
    assert result.to_json().items() >= {"verdict": "invalid", "max_workers": 1}.items()
    assert [row["verdict"] for row in make_rows(result)] == ["passed", "INVALID"]


@pytest.mark.parametrize(
    ("generator_cpu", "verdict", "reason"),
    [(0.1, "failed", "no round"), (0.9, "invalid", "the load generator used 90% of a core")],
)
def test_abandoned_stage_fails_unless_the_generator_was_starved(
    generator_cpu: float, verdict: str, reason: str
) -> None:
    abandoned = AbandonedStage(8, "no round", explain_starvation(generator_cpu, [2 * (ProcessUsage(0, 0, 0),)], 1))
    first, _, _, row, *_ = format_text(replace(make_result(workers="8"), abandoned=abandoned)).splitlines()
    assert first == f"{verdict.upper()}: with 8 workers, {reason}."
    assert row.split() == ["8", verdict.upper(), "abandoned"]


def test_text_fits_100_columns_with_the_widest_values() -> None:
    link = "rtt=200ms,jitter=20ms,loss=1%,rate=700kbit"
    stage = measure(RunStatus(bytes_in=9_999_000_000), 1, f"{link};none", num_stalled=1)
    stage = replace(stage, workers=1024, timed_rounds=100_000, round_s=dict.fromkeys(stage.round_s, 119.0))
    stage = replace(stage, bottleneck="load generator")
    text = format_text(make_result(stage, link=f"{link};none", limit_s=1.0))
    assert "  load generator\n" in text
    assert max(map(len, text.splitlines())) <= 100


@pytest.mark.parametrize(("timed_rounds", "is_rough"), [(19, True), (20, False)])
def test_percentiles_of_few_rounds_are_called_rough(timed_rounds: int, is_rough: bool) -> None:
    stage = replace(measure(RunStatus(), 1), timed_rounds=timed_rounds)
    assert ("p95 and p99 are rough" in format_text(make_result(stage))) == is_rough


def test_stalled_workers_and_missed_rounds_miss_any_limit() -> None:
    assert measure(RunStatus(), 1).meets(2.0)
    assert not measure(RunStatus(), 1, num_stalled=1).meets(2.0)
    assert not replace(measure(RunStatus(round=10), 1), errors={"missed_rounds": 1, "stalled_workers": 0}).meets(2.0)


@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        ("--workers 0", "--workers"),
        ("--workers 8,x", "--workers must be an integer, got 'x'"),
        ("--workers 5000", "--workers must be at most 1024, got '5000'"),
        ("--workers 1 --link wan;4g", "at most one link for each"),
        ("--limit 0", "--limit must be greater than 0, got '0'"),
        ("127.0.0.1:1 --density 0.001", "--density cannot change a running server"),
        ("127.0.0.1:1 --shards 2", "--shards cannot change a running server"),
        ("127.0.0.1:1 --no-split-work", "--no-split-work cannot change a running server"),
        ("--step-time 0", "step time must be"),
        ("--start-step=-1", "--start-step must be"),
        ("8.8.8.8:50051", "8.8.8.8, a public address: a load test needs its join URL"),
        ("nowhere", "expected HOST:PORT"),
        ("--selection best", "--selection must be one of"),
        ("--density x", "--density"),
        ("--link rtt=fast", "rtt must be a duration"),
        ("--duration 0", "--duration"),
        ("--duration 5s --rounds 3", "give only one"),
        ("--link loss=0.01", "must be a percentage"),
        ("--link loss=100%", "loss must be 0% to 20%"),
        ("--rounds 0", "--rounds"),
        ("--output /dev/null/results", "--output"),
    ],
)
def test_invalid_options_are_rejected(flags: str, reason: str) -> None:
    arguments = build_parser("loadtest").parse_args(["loadtest", *flags.split()])
    with pytest.raises(ConfigError) as raised:
        arguments.handler(arguments)
    assert reason in str(raised.value)


def test_only_private_addresses_are_allowed() -> None:
    for address in ("127.0.0.1:1", "[::1]:1", "10.1.2.3:1", "192.168.0.1:1"):
        check_private_address(address)
    for address in ("1.1.1.1:1", "[2606:4700::1111]:1"):
        with pytest.raises(ConfigError, match="a public address"):
            check_private_address(address)


@pytest.mark.parametrize(
    ("server", "generator_s", "reason"),
    [(RunStatus(cpu_s=1, cpu_wait_s=8), 2, "this host is overloaded"), (RunStatus(cpu_s=10), 9, "generator used 90%")],
)
def test_starved_stage_is_invalid_and_does_not_blame_the_server(
    server: RunStatus, generator_s: float, reason: str
) -> None:
    stage = measure(server, generator_s, owns_servers=True)
    assert reason in make_result(stage).format_verdict()
    assert "bottleneck" not in " ".join(describe_details(make_result(stage)))


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_test_keeps_its_finished_stages(loadtest: Start, tmp_path: Path, number: signal.Signals) -> None:
    process = loadtest("--workers", "1,2", "--link", "none;10s")
    wait_until(lambda: "stage 2 of 2" in process.err, "the progress shows the second stage")
    process.signal(number)
    assert process.wait() == 128 + number, process.err
    assert process.out.startswith("INVALID: the test ended after 1 of 2 stages.\n")
    assert "Report: " in process.out
    assert len(json.loads((tmp_path / "loadtest.json").read_text())["stages"]) == 1


@pytest.mark.extended
@pytest.mark.parametrize("overlap_steps", ["0", "auto"])
def test_only_blocking_rounds_leave_the_workers_idle(loadtest: Start, overlap_steps: str) -> None:
    flags = "--workers", "2", "--link", "100ms,loss=2%", "--no-split-work", "--overlap-steps", overlap_steps, "--json"
    (stage,) = stages_of(loadtest(*flags))
    assert (stage["idle_fraction"] > 0) == (overlap_steps == "0")
    assert not any(stage["errors"].values())


@pytest.mark.slow
def test_terminal_shows_the_progress_in_one_line_below_the_table(tmp_path: Path) -> None:
    flags = "--workers", "1,2", "--link", "none;10s", "--params", "40k", "--warm-up", "0", "--rounds", "2"
    with Terminal("loadtest", *flags, "--output", str(tmp_path), columns=100, lines=24) as terminal:
        terminal.read_until(r"(bottleneck\s+1 .*\n\s*stage 2 of 2[^\n]*){2}")


@pytest.mark.parametrize(("link", "is_lossy"), [("200ms", False), ("none;200ms,loss-down=1%", True)])
def test_verdict_names_the_congestion_control_only_for_lossy_links(link: str, is_lossy: bool) -> None:
    stage = measure(RunStatus(cpu_s=1), 1, link)
    verdict = describe_details(make_result(replace(stage, workers=2), link=link))
    assert ("BBR" in " ".join(verdict)) == is_lossy


def test_server_is_not_blamed_for_the_time_that_a_lossy_link_took_without_load() -> None:
    unloaded = measure(RunStatus(cpu_s=1), 1, "200ms,loss=1%")
    assert measure(RunStatus(cpu_s=5), 4, "200ms,loss=1%", earlier=[unloaded]).bottleneck == "link"
    # Once the server has made its messages much smaller, the earlier time says little.
    larger = replace(unloaded, payload_bytes_per_contribution=4e6)
    assert measure(RunStatus(cpu_s=5), 4, "200ms,loss=1%", earlier=[larger]).bottleneck == "server"


@pytest.mark.slow
def test_many_slow_handshakes_do_not_trigger_the_servers_flood_protection(loadtest: Start) -> None:
    process = loadtest("--workers", "32", "--link", "1s", "--step-time", "200ms", "--rounds", "1", "--json")
    assert stages_of(process)[0]["workers"] == 32
    assert "no server at" not in process.err


@pytest.mark.extended
def test_links_lead_to_the_reachable_address_of_a_join_url(
    loadtest: Start, processes: Processes, tmp_path: Path
) -> None:
    processes.server("--start-delay", "0s", "--advertise", "127.0.0.2,127.0.0.1", "--credentials-dir", str(tmp_path))
    assert len(stages_of(loadtest(f"@{tmp_path}/join-url", "--json", "--link", "20ms"))) == 2
