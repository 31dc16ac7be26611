"""Checks the metrics, labels, queries and log fields of docs/reference/metrics.md against the code."""

from __future__ import annotations

import re
from collections.abc import Iterable

from prometheus_client import CollectorRegistry, Metric, ProcessCollector

from loscar_core.errors import LoscarError
from loscar_core.server.status import MemberStatus, RunStatus, numeric_fields
from loscar_core.system.log_handler import EXTRA_FIELDS, JsonFormatter
from loscar_server.metrics import ServerMetrics, _metric_name
from tests.harness.paths import ROOT

PAGE = (ROOT / "docs" / "reference" / "metrics.md").read_text(encoding="utf-8")
ROW = re.compile(r"^\| `(\w+)` \| (counter|gauge|histogram) \|(.*?)\|(.+)\|$", re.MULTILINE)
SUFFIX = {"counter": "_total", "info": "_info"}
SAMPLES = {"histogram": ("_bucket", "_count", "_sum")}

Described = dict[str, tuple[str, tuple[str, ...]]]


def documented_metrics() -> Described:
    """Return the type and labels of each metric in the page's tables, by name."""
    rows = ROW.findall(PAGE)
    assert len({name for name, *_ in rows}) == len(rows), "a metric is described twice"
    return {name: (kind, tuple(re.findall(r"`(\w+)`", labels))) for name, kind, labels, _ in rows}


def exported_metrics(families: Iterable[Metric]) -> Described:
    """Return the type and labels of each exported metric, by name."""
    metrics = {}
    for family in families:
        labels = {label for sample in family.samples for label in sample.labels} - {"le"}
        kind = "gauge" if family.type == "info" else family.type
        metrics[family.name + SUFFIX.get(family.type, "")] = (kind, tuple(sorted(labels)))
    return metrics


def all_families() -> list[Metric]:
    process = ProcessCollector(registry=CollectorRegistry())
    return [*ServerMetrics().collect(), *process.collect()]


def test_page_lists_exactly_the_exported_metrics() -> None:
    """Metrics of status fields may be omitted, because the page gives a rule for their names."""
    by_rule = {
        f"loscar_server_{of}{_metric_name(name)}" for of in ("mean_", "max_") for name in numeric_fields(MemberStatus())
    }
    by_rule |= {f"loscar_server_{_metric_name(name)}" for name in numeric_fields(RunStatus())}
    described = {name: (kind, tuple(sorted(labels))) for name, (kind, labels) in documented_metrics().items()}
    metrics = exported_metrics(ServerMetrics().collect())
    assert described == {name: spec for name, spec in metrics.items() if name not in by_rule - described.keys()}


def test_mentioned_metrics_and_labels_exist() -> None:
    kinds = exported_metrics(all_families())
    samples = {name + suffix for name, (kind, _) in kinds.items() for suffix in ("", *SAMPLES.get(kind, ()))}
    mentioned = set(re.findall(r"\b(?:loscar_server|process)_[a-z_]+\b", PAGE))
    assert mentioned - {"loscar_server_mean_", "loscar_server_max_"} <= samples
    queries = re.findall(r"^\| .+ \| `(.*loscar_.*)` \|$", PAGE, re.MULTILINE)
    assert len(queries) > 5
    for query in queries:
        for name, selector in re.findall(r"(loscar_\w+)(?:\{(.*?)\})?", query):
            labels = set(re.findall(r"(\w+)!?=", selector))
            base = re.sub(r"_(bucket|count|sum)$", "", name)
            assert labels <= set((kinds.get(name) or kinds[base])[1]), query


def test_log_fields_match_the_code() -> None:
    section = PAGE.partition("## Log fields")[2]
    cells = re.findall(r"^\| ((?:`\w+`(?:, )?)+) \|", section, re.MULTILINE)
    fields = {field for cell in cells for field in re.findall(r"`(\w+)`", cell)}
    always = {"time", "level", "logger", "message", *JsonFormatter().context}
    assert fields == always | set(EXTRA_FIELDS) | {"exception"}
    assert all(hasattr(LoscarError, name) for name in EXTRA_FIELDS)
