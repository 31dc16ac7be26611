"""proto/SPEC.md against the code: its test vectors, its rules, and its reasons."""

from __future__ import annotations

import re

import numpy as np
import torch

from loscar._torch.flat_model import FlatModel
from loscar.client.retry_policy import may_retry
from loscar_core.compression.dtypes import WireDtype, decode, encode
from loscar_core.compression.sparse import decode_sparse
from loscar_core.errors import all_errors
from loscar_core.protocol.config import run_id_from_name
from loscar_core.protocol.global_model_replica import GlobalModelReplica, state_checksum
from loscar_core.protocol.messages import RECONNECT_REASONS
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.protocol.shard import Shard
from loscar_core.selection.selectors import SelectionKind, indexer_size
from loscar_proto.rpc.join_url import compute_fingerprint, sign_token
from tests.harness.doc_pages import ROOT

PAGE = (ROOT / "proto" / "SPEC.md").read_text(encoding="utf-8")


def table(heading: str) -> list[list[str]]:
    """The rows of the first table below a heading, without its two header lines."""
    section = PAGE.split(f"# {heading}\n", 1)[1].split("\n#", 1)[0]
    rows = [line for line in section.splitlines() if line.startswith("|")]
    return [[cell.strip() for cell in row.strip("|").split(" | ")] for row in rows[2:]]


def test_values() -> None:
    values = np.array([1, -2.5, 0.1, 0], np.float32)
    assert dict(table("Values")) == {kind.value: encode(values, kind).hex() for kind in WireDtype}


def test_rotated_values_match_the_test_vectors() -> None:
    values = np.full(256, 1 / 1024, np.float32)
    values[[1, 70, 200]] = 4, -2, 1
    for name, coded, decoded in table("Rotated values"):
        assert encode(values, WireDtype(name)).hex() == coded
        expected = [float(value) for value in decoded.split()]
        assert decode(bytes.fromhex(coded), WireDtype(name), 256)[[0, 1, 70, 200]].tolist() == expected


def test_parts() -> None:
    for selection, round_, dimension, count, size, parts in table("Buckets"):
        kind = SelectionKind(selection.split("`")[1])
        plan = RoundPlan(int(round_), RoundKind.TRAIN, kind, int(count), WireDtype.INT8)
        assert indexer_size(plan.indexer(1, int(dimension))) == int(size)
        assert " ".join(str(part.size) for part in plan.buckets(1, int(dimension))) == parts


def test_top_k_payloads_decode_to_the_listed_pairs() -> None:
    for name, positions, values, coded in table("Indices and values"):
        entries = decode_sparse(bytes.fromhex(coded), WireDtype(name), 1 << 18)
        assert entries.indices.tolist() == [int(position) for position in positions.split()]
        assert entries.values.tolist() == [float(value) for value in values.split()]


def test_names_and_checksums() -> None:
    model = torch.nn.Linear(2, 3)
    model.base = torch.nn.Parameter(torch.arange(10.0), requires_grad=False)
    (frozen,) = FlatModel(model).layout.frozen
    parameters, none = np.array([1, 2, 3, 4], np.float32), np.empty(0, np.float32)
    state = GlobalModelReplica.initial(parameters, none)
    assert [result for _, result in table("Names and checksums")] == [
        run_id_from_name("first-run").hex(),
        str(Shard(1, 2).derive_seed(42)),
        " ".join(f"{value:g}" for value in frozen.fingerprint),
        compute_fingerprint(bytes(range(16))),
        sign_token(bytes(range(32)), "anna", 1_800_000_000),
        f"{state.digest:08x}",
        f"{state_checksum(parameters, np.array([7], np.float32)):08x}",
        f"{state.next_digest(np.array([2.5, 4.5], np.float32), None):08x}",
    ]


def test_the_rules_are_those_that_can_be_switched_off() -> None:
    numbers = re.findall(r"^\| R(\d+) \| ", PAGE, re.MULTILINE)
    source = (ROOT / "tests" / "harness" / "protocol" / "rules.py").read_text(encoding="utf-8")
    rules = source.partition("RULES: ")[2].partition("\n}")[0]
    assert numbers == [str(i + 1) for i in range(len(re.findall(r"^ {8}\w+,$", rules, re.MULTILINE)))]


def test_who_comes_back() -> None:
    rows = {what: set(re.findall(r"`([\w-]+):?`", cell)) for what, cell in table("When to reconnect")}
    assert rows["`Goodbye.reason`"] == {reason.value for reason in RECONNECT_REASONS}
    always, joined = rows["status whose details begin with"], rows["the same, if the worker has been a member"]
    # No server ends a member's stream with these.
    away = {"ServerLostError", "ModelUnavailableError", "RunFinishedError", "StopDeniedError"}
    away.add("ProxyError")  # Only clients raise it.
    assert {e.__name__ for e in all_errors() if may_retry(e(""))} - away == always
    assert {e.__name__ for e in all_errors() if may_retry(e(""), has_joined=True)} - away - always == joined
