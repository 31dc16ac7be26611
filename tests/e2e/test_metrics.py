"""Tests that the metrics scraped from a server and two workers agree with the status, event log and results."""

from __future__ import annotations

import json
import re
import signal
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import grpc
import pytest
from event_log_reader import read_events
from paths import HARNESS
from processes import DEADLINE_S, Process, Processes, Server, status_of, wait_until
from scraping import Scrape, check_conventions, scrape

from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.rpc.channel import STOP_METHOD

METRICS = ["--metrics", "127.0.0.1:0"]
RUN = ["--min-workers", "2", "--local-steps", "3", "--density", "0.1", "--seed", "5", "--linger", "5m"]
STEP_FLOOR_S = 0.005

pytestmark = pytest.mark.timeout(180)


def metrics_of_server(server: Server) -> str:
    address: str = json.loads(server.out)["metrics"]
    return address


def metrics_of_worker(worker: Process) -> str:
    worker.wait_for_output("metrics at http://")
    match = re.search(r"metrics at http://(\S+)/metrics", worker.err)
    assert match is not None
    return match[1]


@dataclass(frozen=True)
class ScrapedRun:
    """A run that was scraped during training and after its end.

    Attributes:
        during: Each worker's metrics during training, with its final result.
        at_work: The server's metrics during training.
        after: The server's metrics after the workers left.
        status: Output of `loscar status --json` after the workers left.
    """

    server: Server
    during: list[tuple[Scrape, dict[str, Any]]]
    at_work: Scrape
    after: Scrape
    status: dict[str, Any]
    events: list[dict[str, Any]]


@pytest.fixture(scope="module")
def scraped_run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ScrapedRun]:
    directory = tmp_path_factory.mktemp("watched")
    processes = Processes(directory / "logs")
    try:
        server = processes.server(*RUN, *METRICS, "--event-log", str(directory / "events.jsonl"))
        address = metrics_of_server(server)
        results = [directory / "workers" / f"w{i}.json" for i in (0, 1)]
        flags = ["--task", "digits", server.address, "--step-time", f"{STEP_FLOOR_S * 1000:g}ms"]
        workers = [
            processes.loscar("join", *flags, "--name", f"w{i}", "--output", str(directory), *METRICS) for i in (0, 1)
        ]
        worker_addresses = [metrics_of_worker(worker) for worker in workers]
        for worker in worker_addresses:
            check_conventions(scrape(worker))

        def merged() -> list[Scrape] | None:
            scrapes = [scrape(worker) for worker in worker_addresses]
            return scrapes if all(s.value("loscar_worker_merge_seconds_count") >= 8 for s in scrapes) else None

        during = wait_until(merged, "both workers have merged rounds")
        reported = "loscar_server_max_steps"
        at_work = wait_until(lambda: s if (s := scrape(address)).value(reported) > 0 else None, "heartbeats")
        with grpc.insecure_channel(server.address) as channel:
            stop = channel.unary_unary(STOP_METHOD, pb.StopRequest.SerializeToString, pb.StopReply.FromString)
            stop(pb.StopRequest(reason="enough"), timeout=DEADLINE_S)
        assert [worker.wait() for worker in workers] == [0, 0]
        wait_until(lambda: len(status_of(server.address).departures) == 2, "both workers leave")
        status = processes.loscar("status", "--json", server.address)
        assert status.wait() == 0
        ended = [json.loads(path.read_text()) for path in results]
        after = scrape(address)
        events = read_events(directory / "events.jsonl")
        pairs = list(zip(during, ended, strict=True))
        yield ScrapedRun(server, pairs, at_work, after, json.loads(status.out), events)
    finally:
        processes.kill_all()


@pytest.mark.slow
def test_names_follow_the_conventions(scraped_run: ScrapedRun) -> None:
    scrapes = [scraped_run.at_work, scraped_run.after, *(metrics for metrics, _ in scraped_run.during)]
    for metrics in scrapes:
        assert len(metrics.families) > 20
        check_conventions(metrics)
    openmetrics = scrape(metrics_of_server(scraped_run.server), openmetrics=True)
    check_conventions(openmetrics)
    assert openmetrics.total("loscar_server_rounds_total") == scraped_run.after.total("loscar_server_rounds_total")


def test_server_metrics_match_the_status(scraped_run: ScrapedRun) -> None:
    metrics, status = scraped_run.after, scraped_run.status
    assert metrics.value("loscar_server_round") == status["round"] > 8
    assert metrics.total("loscar_server_rounds_total") == status["round"]
    assert metrics.value("loscar_server_rounds_total", kind="final") == 1
    assert metrics.value("loscar_server_term") == status["term"]
    assert metrics.value("loscar_server_num_parameters") == status["num_parameters"]
    assert metrics.value("loscar_server_received_bytes_total") == status["bytes_in"]
    assert metrics.value("loscar_server_sent_bytes_total") == status["bytes_out"]
    assert metrics.value("loscar_server_run_seconds") == pytest.approx(status["elapsed_s"])
    assert metrics.value("loscar_server_phase", phase="finished") == 1
    assert metrics.labels("loscar_server_info")["run_id"] == status["run_id"] == scraped_run.server.run_id
    assert metrics.total("loscar_server_members") == len(status["members"]) == 0
    departures = {dict(k)["reason"]: v for k, v in metrics.nonzero("loscar_server_departures_total").items()}
    assert departures == {"finished": 2}
    assert metrics.nonzero("loscar_server_rejections_total") == {}
    assert metrics.value("process_resident_memory_bytes") > 1e7


def test_server_round_metrics_match_the_event_log(scraped_run: ScrapedRun) -> None:
    rounds = [e for e in scraped_run.events if e["event"] == "round"]
    metrics = scraped_run.after
    assert metrics.value("loscar_server_round_seconds_count") == len(rounds)
    seconds = sum(e["seconds"] for e in rounds)
    assert metrics.value("loscar_server_round_seconds_sum") == pytest.approx(seconds, abs=1e-4)
    assert metrics.total("loscar_server_contributions_total") == sum(e["n"] for e in rounds)
    complete = sum(len(set.intersection(*map(set, e["buckets"]))) for e in rounds)
    assert metrics.total("loscar_server_contributions_total", outcome="included") == complete


def test_server_metrics_during_training(scraped_run: ScrapedRun) -> None:
    metrics = scraped_run.at_work
    assert metrics.value("loscar_server_phase", phase="running") == 1
    assert metrics.value("loscar_server_members", state="active") == 2
    density = metrics.value("loscar_server_round_coordinates") / metrics.value("loscar_server_num_parameters")
    assert density == pytest.approx(0.1, rel=0.02)
    assert metrics.value("loscar_server_max_deadline_seconds") > 0
    assert 0 < metrics.value("loscar_server_mean_loss") < 10
    assert 0 <= metrics.value("loscar_server_mean_idle_ratio") <= 1
    assert metrics.series == scraped_run.after.series


def test_worker_metrics_are_consistent_with_its_result(scraped_run: ScrapedRun) -> None:
    """The metrics were scraped during training, so no counter may exceed its value in the final result."""
    for metrics, result in scraped_run.during:
        info = metrics.labels("loscar_worker_info")
        assert (info["worker"], info["run_id"]) == (result["name"], scraped_run.server.run_id)
        steps = metrics.value("loscar_worker_steps_total")
        assert 0 < steps <= result["steps"]
        assert abs(metrics.value("loscar_worker_step_seconds_count") - steps) <= 1
        assert metrics.value("loscar_worker_step_seconds_bucket", le="0.002") == 0, "--step-time sets a minimum"
        assert metrics.value("loscar_worker_step_seconds_sum") >= STEP_FLOOR_S * (steps - 1)
        assert 0 <= metrics.value("loscar_worker_idle_seconds_total") <= result["idle_seconds"]
        assert 0 <= metrics.value("loscar_worker_idle_ratio") <= 1
        assert 0 < metrics.value("loscar_worker_overhead_seconds_total") <= result["overhead_seconds"]
        assert 0 < metrics.value("loscar_worker_run_seconds") <= result["run_seconds"]
        merged = metrics.value("loscar_worker_merge_seconds_count")
        assert 8 <= merged <= metrics.value("loscar_worker_round") + 1
        assert metrics.value("loscar_worker_round") <= scraped_run.status["round"]
        assert metrics.value("loscar_worker_term") == 1
        assert metrics.value("loscar_worker_local_steps_bucket", le="2.0") == 0, "--local-steps 3"
        assert metrics.value("loscar_worker_local_steps_bucket", le="5.0") > 0
        assert metrics.value("loscar_worker_overlap_steps_count") <= merged
        sent = metrics.value("loscar_worker_contributions_sent_total")
        assert merged <= sent + 1
        assert 0 < sent <= result["contributions"]["sent"]
        assert abs(metrics.total("loscar_worker_contributions") - sent) <= 1
        assert 0 < metrics.value("loscar_worker_sent_payload_bytes_total") <= result["bytes_up"]
        assert 0 < metrics.value("loscar_worker_received_payload_bytes_total") <= result["bytes_down"]
        assert metrics.value("loscar_worker_connected") == 1
        assert metrics.value("loscar_worker_reconnects_total") == result["reconnects"] == 0


@pytest.mark.slow
def test_worker_metrics_report_a_lost_server(processes: Processes) -> None:
    flags = ["--min-workers", "1", "--run-name", "away", "--local-steps", "2"]
    server = processes.server(*flags)
    options = ["--task", "tiny_task:Tiny", server.address, "--step-time", "2ms", "--log-format", "json"]
    worker = processes.loscar("join", *options, *METRICS, cwd=HARNESS)
    address = metrics_of_worker(worker)

    def metric(name: str) -> float:
        return scrape(address).value(f"loscar_worker_{name}")

    wait_until(lambda: metric("round") >= 2, "rounds are merged")
    assert (metric("connected"), metric("reconnects_total"), metric("term")) == (1, 0, 1)
    server.signal(signal.SIGKILL)
    server.wait()
    wait_until(lambda: metric("connected") == 0, "the connection is lost")
    steps, round_ = metric("steps_total"), metric("round")
    wait_until(lambda: metric("steps_total") > steps, "the worker keeps training")
    processes.server(*flags, listen=server.address)
    wait_until(lambda: metric("round") > round_, "rounds continue")
    assert (metric("connected"), metric("reconnects_total")) == (1, 1)
    assert metric("term") > 1
