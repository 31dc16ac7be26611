"""Converts the arrays of an earlier checkpoint to those that `loscar_proto.formats.checkpoint` decodes."""

from __future__ import annotations

import json
import zlib
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace

import msgspec
import numpy as np
from google.protobuf.message import DecodeError

from loscar_core.compression.dtypes import WireDtype
from loscar_core.errors import ConfigError, MalformedMessageError
from loscar_core.methods.loscar_sgd import MergeKind
from loscar_core.protocol.checkpoint import SavedState
from loscar_core.protocol.config import Aggregation, FinalRound, OuterStepMode, RunConfig
from loscar_core.protocol.global_model_replica import GlobalModelReplica
from loscar_core.protocol.model_layout import PARTIAL_LAYOUT_METADATA, Layout, TensorSpec
from loscar_core.protocol.position import Position
from loscar_core.protocol.shard import parse_shard
from loscar_core.selection.selectors import SelectionKind
from loscar_core.split_work.loop_comparison import MAX_UNCOMPARED_STEPS
from loscar_proto._generated import parameter_server_pb2 as pb
from loscar_proto.formats.checkpoint import NamedArrays, encode_server_state
from loscar_proto.formats.version import FORMAT_VERSION, describe_newer_format


def migrate_checkpoint(metadata: Mapping[str, str], arrays: NamedArrays) -> NamedArrays:
    """Return a checkpoint's arrays in the current format, without copying the model.

    Args:
        metadata: The metadata of the safetensors file.
        arrays: Its arrays, whose checksums are right.

    Raises:
        ConfigError: If the metadata are corrupt.
        MalformedMessageError: If the file is intact, but invalid or from a newer release.
    """
    if "loscar" in metadata:
        return encode_server_state(_read_format_1(metadata, arrays))

    with suppress(KeyError, DecodeError):  # The decoder explains these.
        message = pb.SavedState.FromString(arrays["state"].tobytes())
        if message.format > FORMAT_VERSION:
            raise MalformedMessageError(describe_newer_format(message.format))
        if message.format == 2:  # The checkpoints of format 3 have this number too.
            _drop_hashes_of_format_2(message.account.loop)
        if 2 <= message.format <= 4:
            _estimate_steps_of_workers(message)
        if 2 <= message.format < FORMAT_VERSION:
            message.format = FORMAT_VERSION
            return {**arrays, "state": np.frombuffer(message.SerializeToString(), np.uint8)}
    return arrays


def _estimate_steps_of_workers(message: pb.SavedState) -> None:
    """Derive the optimizer steps, which accounts up to format 4 lack, from the work that they record."""
    splits_work = message.state.config.split_work
    for worker in message.account.workers:
        current, earlier = (round(w.amount) if splits_work else w.batches for w in (worker.current, worker.earlier))
        worker.current_steps = worker.current_steps or current
        worker.earlier_steps = worker.earlier_steps or earlier


def _drop_hashes_of_format_2(loop: pb.MicroBatchReport) -> None:
    """Remove what only that release could compare with a restarted script, and what would now look like a change."""
    if loop.num_ranks:  # Format 3 always has this field.
        return
    for setting in [setting for setting in loop.settings if " with checksum " in setting.value]:
        loop.settings.remove(setting)
    # The steps have no sketches of their batches. The last ones suffice to compare the sizes, the order and the rate.
    del loop.steps[:-MAX_UNCOMPARED_STEPS]


# --- Format 1, whose state is JSON in the metadata ----------------------------------------------------------

_FINAL_ROUND_KIND = 3
_MIXVR_PREFIX = "vector:"

_Tensor1 = tuple[str, tuple[int, ...], str]


class _Layout1(msgspec.Struct):
    parameters: list[_Tensor1]
    statistics: list[_Tensor1]


class _Config1(msgspec.Struct):
    seed: int
    density: float
    coordinates: int | None
    selection: str
    value_type: str
    merge: MergeKind
    local_steps: int | None
    sync_interval_s: float
    overlap_steps: int | None
    rounds: int | None
    duration_s: float | None
    max_steps: int | None
    final_round: FinalRound
    method: str
    shard: str = "0/1"


class _State1(msgspec.Struct):
    """The fields that outlive the run's workers. The others only let a worker of that release catch up."""

    run_id: str
    epoch: int
    config: _Config1
    layout: _Layout1
    position: tuple[int, int]
    digest: int
    history: list[tuple[int, int, int, str, int, str, int]]
    members: int
    elapsed_s: float


def _read_format_1(metadata: Mapping[str, str], arrays: NamedArrays) -> SavedState:
    if json.loads(metadata["crc"]).get("metadata") != zlib.crc32(metadata["loscar"].encode()):
        raise ConfigError("its checksums are wrong")
    try:
        content = msgspec.json.decode(metadata["loscar"], type=dict)
        if content["format"] != 1:
            raise MalformedMessageError(f"it has the unknown format {content['format']}")
        return _convert_state_1(msgspec.convert(content, _State1), arrays)
    except (msgspec.DecodeError, KeyError, ValueError, ConfigError) as error:
        raise MalformedMessageError(f"its state of format 1 is invalid: {error}") from None


def _convert_state_1(state: _State1, arrays: NamedArrays) -> SavedState:
    parameters = [TensorSpec(*tensor) for tensor in state.layout.parameters]
    buffers = [TensorSpec(*tensor) for tensor in state.layout.statistics]
    vector, buffer_values, residual = arrays["vector"], arrays["statistics"], arrays.get("residual")

    # MixVR's w and d have followed the parameters. They are buffers now, with the round in which d was averaged.
    if mixvr_state := [spec for spec in parameters if spec.name.startswith(_MIXVR_PREFIX)]:
        del parameters[-len(mixvr_state) :]
        size = sum(spec.size for spec in parameters)
        buffers += [replace(s, name=s.name.replace(_MIXVR_PREFIX, "mixvr_"), persistent=False) for s in mixvr_state]
        buffers.append(TensorSpec("mixvr_d_round", (), "float32", persistent=False))
        buffer_values = np.concatenate([buffer_values, vector[size:], np.full(1, state.position[1], np.float32)])
        vector, residual = vector[:size], None if residual is None else residual[:size]

    run_id = bytes.fromhex(state.run_id)
    has_finished = any(entry[2] == _FINAL_ROUND_KIND for entry in state.history[-1:])
    return SavedState(
        run_id=run_id,
        term=state.epoch,
        config=_convert_config_1(state.config, vector.size, start_id=zlib.crc32(run_id)),
        layout=Layout(tuple(parameters), tuple(buffers), metadata=(PARTIAL_LAYOUT_METADATA,)),
        replica=GlobalModelReplica(
            vector, buffer_values, Position(*state.position), state.digest, members=state.members
        ),
        residual=residual,
        elapsed_s=state.elapsed_s,
        finish_reason="its final round was committed" if has_finished else "",
    )


def _convert_config_1(config: _Config1, num_parameters: int, *, start_id: int) -> RunConfig:
    """Return settings with which the run keeps its training rule, although the defaults have changed."""
    name, _, options = config.method.partition(":")
    merge = {"cocod": MergeKind.DELAY_CORRECTED, "sparta": MergeKind.OVERWRITE}.get(name)
    defaults = {"dppf": "lambda=0.1", "mixvr": "schedule=theory,gamma=0.95,beta=0.1"}.get(name, "")
    entries = f"{defaults},{options}".replace(" ", "").replace("share=", "sync_fraction=").split(",")
    options = ",".join({entry.partition("=")[0]: entry for entry in entries if entry}.values())
    return RunConfig(
        density=config.density if config.coordinates is None else config.coordinates / num_parameters,
        selection=SelectionKind.RANGE if config.selection == "block" else SelectionKind(config.selection),
        wire_dtype=WireDtype.BFLOAT16 if config.value_type == "float16" else WireDtype(config.value_type),
        merge=merge or config.merge,
        aggregation=Aggregation.MEAN,
        outer_step=OuterStepMode.OFF,
        method="loscar" if merge else f"{name}:{options}".removesuffix(":"),
        local_steps=None if name == "mixvr" else config.local_steps,
        sync_interval_s=config.sync_interval_s,
        overlap_steps=config.overlap_steps,
        rounds=config.rounds,
        duration_s=config.duration_s,
        max_steps=config.max_steps,
        final_round=config.final_round,
        seed=config.seed,
        shard=parse_shard(config.shard),
        start_id=start_id,
    )
