"""Tests of the worker's Prometheus metrics: histograms of rounds and steps, and values read from the session."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

from prometheus_client.exposition import generate_latest
from prometheus_client.openmetrics.exposition import generate_latest as generate_openmetrics
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_openmetrics
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.registry import CollectorRegistry
from scraping import Scrape, check_conventions

from loscar.metrics import STEP_COUNT_BUCKETS, WorkerMetrics
from loscar.round_record import RoundRecord
from loscar_core.protocol.term_history import Position

RECORD = RoundRecord(
    round=1,
    kind="train",
    steps=10,
    local_steps=5,
    overlap_steps=3,
    captured_s=1.0,
    received_s=1.5,
    merged_s=1.6,
    merge_s=0.003,
    waited_s=0.0,
    waits=(),
    included=True,
    bytes_up=100,
    bytes_down=200,
)


def scrape(metrics: WorkerMetrics) -> Scrape:
    registry = CollectorRegistry()
    registry.register(metrics)
    return Scrape(text_string_to_metric_families(generate_latest(registry).decode()))


def session(**changes: Any) -> Any:
    """Return a fake session with the attributes that the metrics read."""
    defaults: dict[str, Any] = {
        "name": 'w"0\\\n',
        "run_id": "ab" * 16,
        "steps": 40,
        "idle_s": 1.5,
        "overhead_s": 0.25,
        "elapsed_s": 6.0,
        "idle_fraction": 0.25,
        "contributions": {"sent": 6, "included": 4, "deferred": 1, "outstanding": 1},
        "reconnects": 2,
        "connected": True,
        "rtt_s": 0.05,
        "bytes_up": 100,
        "bytes_down": 200,
        "position": Position(2, 7),
    }
    return SimpleNamespace(status=SimpleNamespace(**defaults | changes))


def test_rounds_and_steps_are_recorded_in_histograms() -> None:
    metrics = WorkerMetrics()
    metrics.record_step(0.004)
    metrics.record_round(RECORD)
    metrics.record_round(dataclasses.replace(RECORD, captured_s=None, local_steps=0, overlap_steps=0, merge_s=0.001))
    scraped = scrape(metrics)
    assert scraped.value("loscar_worker_step_seconds_count") == 1
    assert scraped.value("loscar_worker_step_seconds_bucket", le="0.005") == 1
    assert scraped.value("loscar_worker_merge_seconds_count") == 2
    assert math.isclose(scraped.value("loscar_worker_merge_seconds_sum"), 0.004)
    # A round without a contribution from this worker has no local steps or overlap steps.
    assert scraped.value("loscar_worker_overlap_steps_count") == scraped.value("loscar_worker_local_steps_count") == 1
    assert scraped.value("loscar_worker_overlap_steps_sum") == 3
    assert scraped.value("loscar_worker_local_steps_sum") == 5


def test_session_is_read_at_scrape_time() -> None:
    metrics = WorkerMetrics()
    metrics.session = session()
    scraped = scrape(metrics)
    expected = {
        "steps_total": 40,
        "idle_seconds_total": 1.5,
        "overhead_seconds_total": 0.25,
        "run_seconds": 6,
        "idle_ratio": 0.25,
        "round": 7,
        "term": 2,
        "contributions_sent_total": 6,
        "sent_payload_bytes_total": 100,
        "received_payload_bytes_total": 200,
        "connected": 1,
        "reconnects_total": 2,
        "rtt_seconds": 0.05,
    }
    assert {name: scraped.value(f"loscar_worker_{name}") for name in expected} == expected
    outcomes = {dict(k)["outcome"]: v for k, v in scraped.nonzero("loscar_worker_contributions").items()}
    assert outcomes == {"included": 4, "deferred": 1, "outstanding": 1}
    assert scraped.labels("loscar_worker_info") | {"version": ""} == {
        "run_id": "ab" * 16,
        "worker": 'w"0\\\n',
        "version": "",
    }


def test_series_exist_before_the_worker_has_joined() -> None:
    metrics = WorkerMetrics()
    before = scrape(metrics)
    check_conventions(before)
    assert before.labels("loscar_worker_info")["worker"] == ""
    metrics.session = session(rtt_s=None)
    metrics.record_round(RECORD)
    after = scrape(metrics)
    check_conventions(after)
    assert {name for name, _ in after.series} == {name for name, _ in before.series}
    assert len(after.series) == len(before.series)
    metrics.session = session()
    assert {name for name, _ in scrape(metrics).series - after.series} == {"loscar_worker_rtt_seconds"}


def test_output_is_valid_openmetrics() -> None:
    def families() -> Iterator[Any]:
        registry = CollectorRegistry()
        metrics = WorkerMetrics()
        metrics.session = session()
        registry.register(metrics)
        return parse_openmetrics(generate_openmetrics(registry).decode())

    scraped = Scrape(families())
    check_conventions(scraped)
    assert scraped.value("loscar_worker_steps_total") == 40
    assert scraped.value("loscar_worker_overlap_steps_bucket", le=str(float(STEP_COUNT_BUCKETS[-1]))) == 0
