"""Tests that the metrics scraped from a server with two workers agree with its status and event log."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import grpc
import pytest

from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.rpc.channel import STOP_METHOD
from tests.harness.processes.commands import DEADLINE_S, Processes, Server, authenticate, status_of, wait_until
from tests.harness.processes.event_log_reader import read_events
from tests.harness.processes.scraping import Scrape, check_conventions, scrape

METRICS = ["--metrics", "127.0.0.1:0"]
RUN = ["--min-workers", "2", "--local-steps", "3", "--density", "0.1", "--seed", "5", "--linger", "5m"]
STEP_FLOOR_S = 0.005

pytestmark = pytest.mark.timeout(180)


def metrics_of_server(server: Server) -> str:
    address: str = json.loads(server.out)["metrics"]
    return address


@dataclass(frozen=True)
class ScrapedRun:
    """A run that was scraped during training and after its end.

    Attributes:
        at_work: The server's metrics during training.
        after: The server's metrics after the workers left.
        status: Output of `loscar status --json` after the workers left.
    """

    server: Server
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
        flags = ["--task", "digits", server.address, "--step-time", f"{STEP_FLOOR_S * 1000:g}ms"]
        workers = [processes.loscar("join", *flags, "--name", f"w{i}") for i in (0, 1)]
        wait_until(lambda: status_of(server.address).round >= 8, "the workers have merged rounds")
        reported = "loscar_server_max_steps"
        at_work = wait_until(lambda: s if (s := scrape(address)).value(reported) > 0 else None, "heartbeats")
        with grpc.insecure_channel(server.address) as channel:
            stop = channel.unary_unary(STOP_METHOD, pb.StopRequest.SerializeToString, pb.StopReply.FromString)
            stop(pb.StopRequest(reason="enough"), timeout=DEADLINE_S, metadata=authenticate(channel))
        assert [worker.wait() for worker in workers] == [0, 0]
        wait_until(lambda: len(status_of(server.address).departures) == 2, "both workers leave")
        status = processes.loscar("status", "--json", server.address)
        assert status.wait() == 0
        after = scrape(address)
        events = read_events(directory / "events.jsonl")
        yield ScrapedRun(server, at_work, after, json.loads(status.out), events)
    finally:
        processes.kill_all()


@pytest.mark.slow
def test_names_follow_the_conventions(scraped_run: ScrapedRun) -> None:
    scrapes = [scraped_run.at_work, scraped_run.after]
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
