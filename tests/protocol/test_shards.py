"""Tests of a model that is sharded over several servers: the split of its coordinates, and shard mismatches."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from loscar_core.errors import ConfigError, MalformedMessageError, RunMismatchError
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.config import RunConfig
from loscar_core.protocol.global_model_replica import GlobalModelReplica
from loscar_core.protocol.messages import Welcome
from loscar_core.protocol.model_layout import Layout, TensorSpec
from loscar_core.protocol.shard import Shard, concat_shard_layouts, parse_shard
from loscar_core.server.effects import StreamRejected
from loscar_core.worker.state_machine import WorkerStateMachine
from loscar_proto.formats.checkpoint import decode_server_state, encode_server_state
from tests.harness.protocol.scripted_server import ScriptedServer, incarnation

DIMENSIONS = st.integers(0, 7)
SHAPES = st.lists(st.lists(DIMENSIONS, max_size=3).map(tuple), min_size=1, max_size=8)


def layout_of(shapes: list[tuple[int, ...]]) -> Layout:
    specs = tuple(TensorSpec(f"layer.{i}", shape, "float32") for i, shape in enumerate(shapes))
    return Layout(specs, (TensorSpec("mean", (3,), "float32"),), (TensorSpec("base", (9,), "int8"),))


@given(SHAPES, st.integers(1, 9))
def test_shard_layouts_partition_the_model(shapes: list[tuple[int, ...]], count: int) -> None:
    try:
        full_layout = layout_of(shapes)
    except ConfigError:
        return  # The model has no parameters.
    shards = [Shard(i, count) for i in range(count)]
    if count > full_layout.num_parameters:
        with pytest.raises(ConfigError, match=r"cannot be spread|nothing to average"):
            [shard.slice_layout(full_layout) for shard in shards]
        return
    layouts = [shard.slice_layout(full_layout) for shard in shards]
    ranges = [shard.coordinate_range(full_layout.num_parameters) for shard in shards]
    assert [end - first for first, end in ranges] == [shard_layout.num_parameters for shard_layout in layouts]
    assert [first for first, _ in ranges] == [0, *(end for _, end in ranges[:-1])]
    assert ranges[-1][1] == full_layout.num_parameters
    assert max(p.num_parameters for p in layouts) - min(p.num_parameters for p in layouts) <= 1
    assert concat_shard_layouts(layouts) == full_layout
    assert [shard_layout.buffer_size for shard_layout in layouts] == [3] + [0] * (count - 1)
    assert len({shard_layout.structure_hash for shard_layout in layouts}) == count


def test_mismatched_shard_layouts_cannot_be_concatenated() -> None:
    full_layout = layout_of([(4, 4), (5,)])
    first, second, third = (Shard(i, 3).slice_layout(full_layout) for i in range(3))
    for wrong in ([first, third], [second, third], [first, second], [third, second, first], [first, first]):
        with pytest.raises(MalformedMessageError, match="do not fit together"):
            concat_shard_layouts(wrong)
    other = Layout(third.parameters)
    with pytest.raises(MalformedMessageError, match="frozen parameters differ"):
        concat_shard_layouts([first, second, other])


def test_shard_is_parsed_and_formatted() -> None:
    assert parse_shard("0/2") == Shard(0, 2)
    assert str(Shard(1, 2)) == "1/2"
    for text in ("", "2", "1/", "/2", "-1/2", "0/2/3", "a/b", "0x1/2", "1.0/2", " 0/2"):
        with pytest.raises(ConfigError, match="not of the form K/N"):
            parse_shard(text)
    for text, message in (("2/2", "no shard 2 of 2"), ("0/0", "0 shards"), ("0/99999", "99999 shards")):
        with pytest.raises(ConfigError, match=message):
            parse_shard(text)


def test_each_shard_derives_a_distinct_seed() -> None:
    seeds = {Shard(i, 8).derive_seed(seed) for i in range(8) for seed in range(4)}
    assert len(seeds) == 32
    assert Shard(0, 8).derive_seed(5) == 5
    assert all(0 <= seed < 1 << 63 for seed in seeds)


def test_only_shard_zero_may_have_an_end_condition() -> None:
    for ending in ({"rounds": 3}, {"duration_s": 1.0}, {"max_steps": 3}):
        with pytest.raises(ConfigError, match="only shard 0 ends a run"):
            RunConfig(shard=Shard(1, 2), **ending)  # type: ignore[arg-type]


def test_server_rejects_a_worker_that_expects_another_shard() -> None:
    server = ScriptedServer(config={"shard": Shard(1, 2)})
    for peer, shard in enumerate((Shard(), Shard(0, 2), Shard(1, 3))):
        rejections = [e for e in server.hello(peer, shard=shard) if isinstance(e, StreamRejected)]
        assert [type(e.error) for e in rejections] == [RunMismatchError]
        assert "this server is shard 1/2" in str(rejections[0].error)
    assert not [e for e in server.hello(9, shard=Shard(1, 2)) if isinstance(e, StreamRejected)]


def test_worker_rejects_a_welcome_from_another_shard() -> None:
    vector, buffers = np.zeros(4, np.float32), np.zeros(3, np.float32)
    engine = WorkerStateMachine("w", incarnation("w"), layout_of([(4,)]), vector, buffers, shard=Shard(1, 2))
    assert engine.make_hello().shard == Shard(1, 2)
    welcome = Welcome(b"r" * 16, 1, 0, RunConfig(), 1.0, 5.0, (), -1.0)
    with pytest.raises(RunMismatchError, match="the server is shard 0/1 of the run, not 1/2"):
        engine.on_message(welcome)


def test_checkpoint_preserves_the_shard() -> None:
    layout = Shard(1, 2).slice_layout(layout_of([(4, 4)]))
    state = GlobalModelReplica.initial(np.zeros(8, np.float32), np.empty(0, np.float32))
    saved = SavedState(b"r" * 16, 1, RunConfig(shard=Shard(1, 2)), layout, state, None, 0.0)
    restored = decode_server_state(encode_server_state(saved))
    assert restored.config == saved.config
    assert restored.layout == layout
