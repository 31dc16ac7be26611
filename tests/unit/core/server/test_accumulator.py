"""Tests of how the server stores, combines and commits the contributions to one round."""

from __future__ import annotations

import numpy as np
import pytest

from loscar_core.compression.dtypes import WireDtype, block_norms, decode, encode
from loscar_core.compression.encoded_vector import EncodedVector
from loscar_core.errors import DivergedError
from loscar_core.protocol.global_model_replica import Floats, GlobalModelReplica
from loscar_core.protocol.messages import Contribution
from loscar_core.protocol.round_plan import RoundKind, RoundPlan
from loscar_core.selection.selectors import SelectionKind
from loscar_core.server.aggregation.accumulator import RoundAccumulator
from loscar_core.server.aggregation.update_rule import BucketWeights, aggregate
from loscar_core.server.config import ServerLimits

SIZE = 3000
SLOTS = {0: b"a" * 16, 1: b"b" * 16}
WEIGHTS = BucketWeights((1.0, 1.0), 1.0625, (1.0, 0.5), 0.5)


def make_round(
    wire_dtype: WireDtype, selection: SelectionKind = SelectionKind.RANGE
) -> tuple[RoundAccumulator, GlobalModelReplica, Floats]:
    vector, residual = np.random.default_rng(0).standard_normal((2, 2 * SIZE), np.float32)
    replica = GlobalModelReplica.initial(vector, np.empty(0, np.float32))
    plan = RoundPlan(1, RoundKind.TRAIN, selection, SIZE, wire_dtype)
    return RoundAccumulator(plan, 0, replica, residual, SLOTS, ServerLimits(), lambda *_: WEIGHTS), replica, residual


def upload(accumulator: RoundAccumulator, slot: int, values: Floats) -> Floats:
    """Send `values`, and return the values that the message decodes to."""
    payload = encode(values, accumulator.plan.wire_dtype)
    assert accumulator.add(slot, Contribution(1, 1, 0, payload, accumulator.checksum))
    return decode(payload, accumulator.plan.wire_dtype, SIZE)


@pytest.mark.parametrize("selection", [SelectionKind.RANGE, SelectionKind.SWEEP])
@pytest.mark.parametrize("wire_dtype", list(WireDtype))
def test_commit_gives_the_bits_of_the_decoded_computation_and_nothing_changes_before(
    wire_dtype: WireDtype, selection: SelectionKind
) -> None:
    accumulator, replica, residual = make_round(wire_dtype, selection)
    expected_vector, expected_residual = replica.vector.copy(), residual.copy()
    updates = np.random.default_rng(1).standard_t(2, (2, SIZE)).astype(np.float32)
    sent = [upload(accumulator, slot, update) for slot, update in enumerate(updates)]
    accumulator.aggregate_bucket(0)
    assert np.array_equal(replica.vector, expected_vector)
    assert np.array_equal(residual, expected_residual)

    accumulator.commit(1)
    norms = [block_norms(values, wire_dtype) for values in sent]
    exact = (
        aggregate(WEIGHTS, map(EncodedVector.from_float32, sent), SIZE, norms) + expected_residual[accumulator.indexer]
    )
    rounded = decode(encode(exact, wire_dtype), wire_dtype, SIZE)
    expected_vector[accumulator.indexer] += rounded
    expected_residual[accumulator.indexer] = exact - rounded
    assert replica.vector.tobytes() == expected_vector.tobytes()
    assert residual.tobytes() == expected_residual.tobytes()


@pytest.mark.parametrize("wire_dtype", list(WireDtype))
def test_huge_contribution_is_rejected_on_arrival_and_leaves_no_trace(wire_dtype: WireDtype) -> None:
    accumulator, _, _ = make_round(wire_dtype)
    with pytest.raises(DivergedError):
        upload(accumulator, 0, np.full(SIZE, 1e32, np.float32))
    assert accumulator.is_empty


@pytest.mark.parametrize("position", [0, 1023, 40_000, 70_000 - 1])
def test_digest_of_a_large_round_depends_on_the_last_bit_of_every_value(position: int) -> None:
    values = np.random.default_rng(0).standard_normal(70_000, np.float32)
    replica = GlobalModelReplica.initial(values.copy(), np.empty(0, np.float32))
    digest = replica.next_digest(values, None)
    values.view(np.uint32)[position] ^= 1
    assert replica.next_digest(values, None) != digest
