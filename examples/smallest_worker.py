"""The smallest worker: docs/protocol.md in one file, with nothing but gRPC, the protocol's stubs and NumPy.

It fits 64 weights and a bias, as `torch.nn.Linear(64, 1)` would, so the official worker can join the same run.

    loscar server --listen 127.0.0.1:50051 --min-workers 2 --duration 1m
    python examples/smallest_worker.py 127.0.0.1:50051 first
"""

from __future__ import annotations

import os
import queue
import struct
import sys
import time
import zlib
from collections.abc import Iterator

import grpc
import numpy as np

from loscar_proto._generated import parameter_server_pb2 as pb

MOST = 1 << 18  # values in one message, and selected positions in one part
COME_BACK = {"server-stopped", "stepped-down", "no-quorum", "lease-expired", "stream-closed"}
TRANSIENT = {"UNAVAILABLE", "CANCELLED", "DEADLINE_EXCEEDED", "UNKNOWN", "RESOURCE_EXHAUSTED"}
INPUTS = 64
LAYOUT = pb.Layout(
    parameters=[
        pb.TensorSpec(name="weight", shape=[1, INPUTS], dtype="float32"),
        pb.TensorSpec(name="bias", shape=[1], dtype="float32"),
    ]
)


def part_of(selected: int) -> int:
    """Positions in one part: a quarter of them, in whole units of 512."""
    return min(MOST, max(1 << 14, -(-selected // 2048) * 512))


def train(x: np.ndarray, steps: int, random: np.random.Generator) -> None:
    """Local steps, in place: linear regression towards the weights 0, 1, 2, …"""
    for _ in range(steps):
        inputs = np.append(random.normal(size=INPUTS), 1).astype(np.float32)
        error = inputs @ (x - np.arange(INPUTS + 1, dtype=np.float32))
        x -= np.float32(0.01) * error * inputs


# --- which coordinates a round carries: docs/selection.md ---


def mix64(z: int) -> int:
    z = (z ^ z >> 30) * 0xBF58476D1CE4E5B9 % 2**64
    z = (z ^ z >> 27) * 0x94D049BB133111EB % 2**64
    return z ^ z >> 31


def keys(purpose: int, seed: int, number: int) -> list[int]:
    state, step = 2, 0x9E3779B97F4A7C15
    for word in (purpose, seed, number):
        state = mix64(((state ^ word) + step) % 2**64)
    return [mix64((state + (i + 1) * step) % 2**64) for i in range(24)]


def scramble(half: np.ndarray, key: int, width: int) -> np.ndarray:
    t = (half * (key % 2**32 | 1) + (key >> 32)) & 0xFFFFFFFF
    t = ((t ^ t >> 16) * 0x7FEB352D) & 0xFFFFFFFF
    t = ((t ^ t >> 15) * 0x846CA68B) & 0xFFFFFFFF
    return t >> (32 - width)


def permute(positions: np.ndarray, n: int, key: list[int]) -> np.ndarray:
    bits = max(2, (n - 1).bit_length())
    widths = bits // 2, bits - bits // 2

    def feistel(x: np.ndarray) -> np.ndarray:
        halves = [x >> widths[1], x & (2 ** widths[1] - 1)]
        for i in range(8 if bits >= 16 else 24):
            halves[i % 2] = halves[i % 2] ^ scramble(halves[1 - i % 2], key[i], widths[i % 2])
        return halves[0] << widths[1] | halves[1]

    x = feistel(positions)
    while (outside := x >= n).any():
        x[outside] = feistel(x[outside])
    return x


ALL, RANDOM, SWEEP, RANGE = 5, 1, 2, 8


def select(kind: int, seed: int, round_: int, d: int, k: int) -> np.ndarray:
    if kind == ALL or d == 1:
        return np.arange(d)
    if kind == RANDOM:
        return np.sort(permute(np.arange(k, dtype=np.uint64), d, keys(RANDOM, seed, round_))).astype(np.int64)
    if kind == SWEEP:
        length = -(-d // k)
        runs = np.arange(-(-d // length), dtype=np.uint64)
        first = scramble(runs, keys(SWEEP, seed, 0)[0], 16) * length >> 16
        chosen = runs * length + (first + round_ % length) % length
        return chosen[chosen < d].astype(np.int64)
    if kind == RANGE:
        length = -(-d // k)
        turn = (round_ - 1) % length
        return np.arange(d * turn // length, d * (turn + 1) // length)
    raise SystemExit(f"this worker does not know selection {kind}")


# --- what a value is on the wire: docs/protocol.md, "Parts and values" ---

RUN = {"int8": 512, "int4": 128, "int2": 128}  # values with the same scale
LEVELS = {"int4": np.array([0, *range(-7, 8)], np.float32), "int2": np.array([1, -1, 3.5, -3.5], np.float32)}


def encode(values: np.ndarray, kind: str) -> bytes:
    if kind == "float32":
        return values.tobytes()
    if kind == "bfloat16":
        bits = values.view("<u4")
        return (bits + 0x7FFF + (bits >> 16 & 1) >> 16).astype("<u2").tobytes()
    if kind not in RUN:
        raise SystemExit(f"this worker does not know value type {kind}")
    scales, codes = [], []
    for run in np.split(values, range(RUN[kind], values.size, RUN[kind])):
        size = np.abs(run)
        scale = {"int8": size.max() / 127, "int4": size.max() / 7, "int2": size.mean() * 9 / 16}[kind]
        scales.append(np.float32(scale).tobytes()[0 if kind == "int8" else 2 :])
        share = run / max(scale, 1e-30)
        codes.append((share < 0) + 2 * (np.abs(share) > 2.25) if kind == "int2" else np.rint(share))
    if kind == "int8":
        return b"".join(scale + code.astype("i1").tobytes() for scale, code in zip(scales, codes, strict=True))
    count = 2 if kind == "int4" else 4  # values in a byte
    flat = np.concatenate(codes).astype("u1") + (8 if kind == "int4" else 0)
    packed = np.resize(np.append(flat, np.zeros(count, "u1")), (-(-flat.size // count), count))
    return b"".join(scales) + (packed << np.arange(0, 8, 8 // count, "u1")).sum(1, dtype="u1").tobytes()


def decode(data: bytes, kind: str, most: int) -> np.ndarray:
    """The values of a message, of which a part has at most so many left."""
    if kind == "float32":
        return np.frombuffer(data, "<f4")
    if kind == "bfloat16":
        return (np.frombuffer(data, "<u2").astype("<u4") << 16).view("<f4")
    if kind == "int8":
        runs = [data[i : i + 516] for i in range(0, len(data), 516)]
        return np.concatenate([np.frombuffer(r[4:], "i1") * np.frombuffer(r[:4], "<f4") for r in runs])
    count = 2 if kind == "int4" else 4
    if len(data) != 2 * -(-most // 128) + -(-most // count):  # not the rest of its part: whole runs
        most = len(data) // (2 + 128 // count) * 128
    scales, packed = data[: 2 * -(-most // 128)], np.frombuffer(data, "u1", offset=2 * -(-most // 128))
    codes = packed[:, None] >> np.arange(0, 8, 8 // count, "u1") & len(LEVELS[kind]) - 1
    return LEVELS[kind][codes.reshape(-1)[:most]] * np.repeat(decode(scales, "bfloat16", 0), 128)[:most]


def unpack(chunk: pb.SnapshotChunk) -> np.ndarray:
    """Return the float32 values of a chunk. On a slow link the server sends them as byte planes."""
    if not chunk.deflated_size:
        return np.frombuffer(chunk.values, "<f4")
    highest = zlib.decompress(chunk.values[: chunk.deflated_size], -zlib.MAX_WBITS)
    planes = (highest + chunk.values[chunk.deflated_size :]).ljust(4 * len(highest), b"\0")
    return np.frombuffer(np.frombuffer(planes, "u1").reshape(4, -1)[::-1].T.tobytes(), "<f4")


# --- one stream: a worker whose stream breaks begins again as a newcomer ---


class Member:
    def __init__(self, name: str, x: np.ndarray) -> None:
        self.x, self.anchor = x, x.copy()
        self.random = np.random.default_rng(zlib.crc32(name.encode()))
        self.incarnation = os.urandom(16)  # new with every stream, so that nothing is counted twice
        self.outgoing: queue.SimpleQueue[pb.WorkerMessage | None] = queue.SimpleQueue()
        self.caught_up = self.finished = False
        self.steps = 0
        self.plan: pb.Plan | None = None
        hello = pb.Hello(protocol_version=4, name=name, incarnation=self.incarnation, layout=LAYOUT)
        hello.vector_checksum = zlib.crc32(x.tobytes())
        self.say(hello=hello)

    def say(self, **body: object) -> None:
        self.outgoing.put(pb.WorkerMessage(**body))

    def requests(self) -> Iterator[pb.WorkerMessage]:
        """What gRPC sends. A heartbeat every 2 s keeps the lease, also while `train` runs."""
        while True:
            try:
                message = self.outgoing.get(timeout=2)
            except queue.Empty:
                message = pb.WorkerMessage(heartbeat=pb.Heartbeat(timestamp_ns=time.monotonic_ns()))
            if message is None:
                return
            yield message

    def hear(self, message: pb.ServerMessage) -> None:
        body = message.WhichOneof("body")
        if hasattr(self, f"on_{body}"):  # heartbeats' replies tell it nothing
            getattr(self, f"on_{body}")(getattr(message, body))
        for following in message.batched:
            self.hear(following)

    def on_welcome(self, m: pb.Welcome) -> None:  # may come twice: the last one counts
        self.term, self.slot, self.config, self.roster = m.term, m.slot, m.config, list(m.roster)

    def on_roster_change(self, m: pb.RosterChange) -> None:
        for taken in m.slots:
            self.roster += [b""] * (taken.slot + 1 - len(self.roster))
            self.roster[taken.slot] = taken.incarnation

    def on_snapshot_request(self, m: pb.SnapshotRequest) -> None:  # the initial model
        for i in range(0, self.x.size, MOST):
            piece = self.x[i : i + MOST].tobytes()
            self.say(snapshot_chunk=pb.SnapshotChunk(kind=m.kind, offset=i, total=self.x.size, values=piece))

    def on_catch_up(self, m: pb.CatchUp) -> None:
        self.position, self.digest, self.caught_up, self.plan = m.position, m.digest, False, None
        if not m.full:  # the run begins with this worker's own model
            self.ready()

    def on_snapshot_chunk(self, m: pb.SnapshotChunk) -> None:
        if m.kind == pb.SNAPSHOT_KIND_CATCH_UP:
            values = unpack(m)
            self.anchor[m.offset : m.offset + values.size] = values
            if m.offset + values.size == m.total:
                self.x[:] = self.anchor
                self.ready()

    def ready(self) -> None:
        self.caught_up = True
        self.say(ready=pb.Ready(position=self.position))
        if self.plan is not None:
            self.contribute()

    def on_open_round(self, m: pb.OpenRound) -> None:
        self.open(m.plan)

    def open(self, plan: pb.Plan) -> None:
        before, self.plan = self.plan, plan
        if plan.kind == pb.ROUND_KIND_END:
            if before is not None and before.kind == pb.ROUND_KIND_FINAL:
                self.x[:] = self.anchor  # what the last round has rounded off is lost, for all workers
            self.finished = True
            self.say(leave=pb.Leave(reason="finished"))
            self.outgoing.put(None)
            return
        self.where = select(plan.selection, self.config.seed, plan.round, self.x.size, plan.count)
        self.average = np.zeros(self.where.size, np.float32)
        self.included = np.zeros(self.where.size, bool)
        self.sent = np.zeros(self.where.size, np.float32)
        if self.caught_up:
            self.contribute()

    def contribute(self) -> None:
        plan = self.plan
        if plan.kind != pb.ROUND_KIND_FINAL:
            train(self.x, self.config.local_steps or 10, self.random)
            self.steps += self.config.local_steps or 10
        # The server weights contributions by these counts. A coordinate has its turn once in size / count rounds.
        unsent_steps = min(self.steps, (self.config.local_steps or 10) * self.x.size // plan.count)
        self.sent = self.x[self.where] - self.anchor[self.where]
        words = 2, plan.selection, self.config.seed, plan.round, self.x.size, plan.count
        checksum = zlib.crc32(struct.pack("<IIQQQQ", *words))
        size = part_of(self.sent.size)
        for part, start in enumerate(range(0, self.sent.size, size)):
            values = encode(self.sent[start : start + size], plan.wire_dtype)
            # Only what arrives counts as sent: the rest stays in x - a.
            self.sent[start : start + size] = decode(values, plan.wire_dtype, min(size, self.sent.size - start))
            message = pb.Contribution(term=self.term, round=plan.round, bucket=part, values=values, checksum=checksum)
            if part == 0:
                message.total_steps, message.update_steps = self.steps, unsent_steps
            self.say(contribution=message)

    def on_aggregate_chunk(self, m: pb.AggregateChunk) -> None:
        size = part_of(self.sent.size)
        start, left = m.bucket * size, min(size, self.sent.size - m.bucket * size) - m.offset
        if m.values:  # empty if the snapshot that is being received will cover this part
            values = decode(m.values, self.plan.wire_dtype, left)
            self.average[start + m.offset : start + m.offset + values.size] = values
        if m.offset == 0:  # a slot's bit is this worker's only while the roster says so
            bits = np.unpackbits(np.frombuffer(m.included, np.uint8), bitorder="little")
            mine = self.slot < len(self.roster) and self.roster[self.slot] == self.incarnation
            self.included[start : start + size] = mine and self.slot < bits.size and bits[self.slot]

    def on_commit(self, m: pb.Commit) -> None:
        s, old = self.where, self.anchor[self.where]
        self.anchor[s] = old + self.average
        if self.caught_up:
            self.digest = zlib.crc32(self.anchor[s].tobytes(), self.digest)
            if self.digest != m.digest:
                raise SystemExit(f"round {m.round}: the anchor differs from the consensus")
            progress = self.x[s] - old - np.where(self.included, self.sent, 0)
            self.x[s] = self.anchor[s] + progress
        self.digest = m.digest
        self.position = pb.Position(term=self.term, round=m.round)
        if self.caught_up and not self.included.all():
            self.say(ready=pb.Ready(position=self.position))
        m.plan.round = m.round + 1
        self.open(m.plan)

    def on_goodbye(self, m: pb.Goodbye) -> None:
        self.outgoing.put(None)
        if m.reason not in COME_BACK and not self.finished:
            raise SystemExit(f"sent away: {m.reason} ({m.detail})")


def main(address: str, name: str) -> None:
    x = np.zeros(INPUTS + 1, np.float32)
    channel = grpc.insecure_channel(address)
    call = channel.stream_stream(
        "/loscar.v1.ParameterServer/Train", pb.WorkerMessage.SerializeToString, pb.ServerMessage.FromString
    )
    finished = False
    while not finished:
        member = Member(name, x)
        try:
            for message in call(member.requests()):
                member.hear(message)
        except grpc.RpcError as error:
            details = error.details() or ""
            if error.code().name not in TRANSIENT and not details.startswith("RoundMismatchError"):
                raise SystemExit(details) from None
        finished = member.finished
        if not finished:
            time.sleep(1)
    print(f"the run is over: model {zlib.crc32(x.tobytes()):08x}, bias {x[-1]:.2f}")


if __name__ == "__main__":
    main(*sys.argv[1:])
