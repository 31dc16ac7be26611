"""A minimal worker that implements proto/SPEC.md with only gRPC, the generated stubs and NumPy.

It fits 64 weights and a bias, laid out like `torch.nn.Linear(64, 1)`, so a regular worker can join the same run.

    loscar server --listen 127.0.0.1:50051 --min-workers 2 --duration 1m
    python examples/smallest_worker.py 127.0.0.1:50051 first
"""

from __future__ import annotations

import hashlib
import hmac
import os
import queue
import struct
import sys
import tempfile
import time
import zlib
from collections.abc import Iterator
from pathlib import Path

import grpc
import numpy as np

from loscar_proto._generated import parameter_server_pb2 as pb

MAX_CHUNK_SIZE = 1 << 18  # Limits the values in a message of a snapshot.
RECONNECT_REASONS = {"server-stopped", "lease-expired", "stream-closed"}
RETRIABLE = {"RejectedError", "RoundMismatchError"}
INPUTS = 64
LAYOUT = pb.Layout(
    parameters=[
        pb.TensorSpec(name="weight", shape=[1, INPUTS], dtype="float32"),
        pb.TensorSpec(name="bias", shape=[1], dtype="float32"),
    ]
)


def ceil_div(a: int, b: int) -> int:
    return (a + b - 1) // b


def bucket_size(plan: pb.Plan, selected: int) -> int:
    """Return the number of coordinates in a bucket: the maximum, or about a quarter of the selected ones."""
    return 1 << 18 if plan.has_large_buckets else min(1 << 18, max(1 << 14, ceil_div(selected, 2048) * 512))


def digest_bytes(values: np.ndarray) -> bytes:
    """Return the bytes with which a round's new values enter the digest. A large round sums blocks of them first."""
    end = values.size // 1024 * 1024 if values.size > 1 << 16 else 0
    sums: np.ndarray = values[:end].view(np.uint32).reshape(-1, 1024).sum(axis=1, dtype=np.uint32)
    return sums.tobytes() + values[end:].tobytes()


def train(x: np.ndarray, steps: int, random: np.random.Generator) -> None:
    """Take SGD steps in place on a linear regression whose true weights are 0, 1, 2, ..."""
    for _ in range(steps):
        inputs = np.append(random.normal(size=INPUTS), 1).astype(np.float32)
        error = inputs @ (x - np.arange(INPUTS + 1, dtype=np.float32))
        x -= np.float32(0.01) * error * inputs


# --- Coordinate selection: proto/SPEC.md ---


def mix64(z: int) -> int:
    z = (z ^ z >> 30) * 0xBF58476D1CE4E5B9 % 2**64
    z = (z ^ z >> 27) * 0x94D049BB133111EB % 2**64
    return z ^ z >> 31


def keys(purpose: int, seed: int, number: int) -> list[int]:
    state, step = 2, 0x9E3779B97F4A7C15
    for word in (purpose, seed, number):
        state = mix64(((state ^ word) + step) % 2**64)
    return [mix64((state + (i + 1) * step) % 2**64) for i in range(24)]


def scramble(values: np.ndarray, key: int, width: int) -> np.ndarray:
    t = (values * (key % 2**32 | 1) + (key >> 32)) & 0xFFFFFFFF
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
    """Return the coordinates of a round, given the model size `d` and the requested count `k`."""
    if kind == ALL or d == 1:
        return np.arange(d)
    if kind == RANDOM:
        return np.sort(permute(np.arange(k, dtype=np.uint64), d, keys(RANDOM, seed, round_))).astype(np.int64)
    if kind == SWEEP:
        length = ceil_div(d, k)
        groups = np.arange(ceil_div(d, length), dtype=np.uint64)
        offsets = scramble(groups, keys(SWEEP, seed, 0)[0], 16) * length >> 16
        chosen = groups * length + (offsets + round_ % length) % length
        return chosen[chosen < d].astype(np.int64)
    if kind == RANGE:
        length = ceil_div(d, k)
        index = (round_ - 1) % length
        return np.arange(d * index // length, d * (index + 1) // length)
    raise SystemExit(f"this worker does not know selection {kind}")


# --- Wire dtypes: proto/SPEC.md ---

GROUP_SIZE = {"int8": 512, "int4": 128, "int2": 256}  # Number of values that have a common scale.
LEVELS = {"int4": [0, *range(-7, 8)], "int2": [1, -1, 3, -3]}
SPARSE_LEVELS = np.array([0, 1, 0, -1])
SIGNS = 1 - 2.0 * np.unpackbits(np.frombuffer(hashlib.sha256(b"loscar").digest(), "u1"), bitorder="little")
ROTATION = np.array([[(-1) ** (i & j).bit_count() for j in range(256)] for i in range(256)]) * SIGNS / 16


def quantize(group: np.ndarray, dtype: str) -> tuple[bytes, np.ndarray]:
    """Return the encoded scale of a group and its codes. In int2, whole groups without zeros are rotated."""
    if dtype in ("int8", "int4"):
        scale = np.abs(group).max() / (127 if dtype == "int8" else 7)
        integers = np.rint(group / max(scale, 1e-30))
        return (scale.tobytes(), integers) if dtype == "int8" else (scale.tobytes()[2:], integers + 8)
    is_sparse = not group.all()
    is_rotated = group.size == 256 and not is_sparse
    if is_sparse:
        codes = (np.abs(group) > np.abs(group).max() / 4) * np.where(group < 0, 3, 1)
    else:
        group = ROTATION @ group if is_rotated else group
        codes = (group < 0) + 2 * (np.abs(group) > 1.25 * np.abs(group).mean())
    levels = np.array(SPARSE_LEVELS if is_sparse else LEVELS[dtype])[codes]
    scale = int(np.float32(levels @ group / max(1, levels @ levels)).view("<u4")) >> 16 & 0x7FFE
    return (scale | int(is_rotated) << 15 | is_sparse).to_bytes(2, "little"), codes


def encode(values: np.ndarray, dtype: str) -> bytes:
    """Encode float32 values in a wire dtype."""
    if dtype == "float32":
        return values.tobytes()
    if dtype == "bfloat16":
        bits = values.view("<u4")
        return (bits + 0x7FFF + (bits >> 16 & 1) >> 16).astype("<u2").tobytes()
    if dtype not in GROUP_SIZE:
        raise SystemExit(f"this worker does not know wire dtype {dtype}")
    groups = np.split(values, range(GROUP_SIZE[dtype], values.size, GROUP_SIZE[dtype]))
    scales, codes = zip(*(quantize(group, dtype) for group in groups), strict=True)
    if dtype == "int8":
        return b"".join(scale + code.astype("i1").tobytes() for scale, code in zip(scales, codes, strict=True))
    per_byte = 8 // int(dtype[3:])
    flat = np.concatenate(codes).astype("u1")
    packed = np.resize(np.append(flat, np.zeros(per_byte, "u1")), (ceil_div(flat.size, per_byte), per_byte))
    return b"".join(scales) + (packed << np.arange(0, 8, 8 // per_byte, "u1")).sum(1, dtype="u1").tobytes()


def decode(data: bytes, dtype: str, count: int) -> np.ndarray:
    """Decode the `count` values of a bucket to float32."""
    if dtype == "float32":
        return np.frombuffer(data, "<f4")
    if dtype == "bfloat16":
        return (np.frombuffer(data, "<u2").astype("<u4") << 16).view("<f4")
    if dtype == "int8":
        groups = [data[i : i + 516] for i in range(0, len(data), 516)]
        return np.concatenate([np.frombuffer(group[4:], "i1") * np.frombuffer(group[:4], "<f4") for group in groups])
    per_byte, size = 8 // int(dtype[3:]), GROUP_SIZE[dtype]
    headers = np.frombuffer(data, "<u2", ceil_div(count, size))
    is_sparse = headers & (dtype != "int4")
    scales = decode((headers - is_sparse).tobytes(), "bfloat16", 0)
    packed = np.frombuffer(data, "u1", offset=2 * scales.size)
    codes = (packed[:, None] >> np.arange(0, 8, 8 // per_byte, "u1") & len(LEVELS[dtype]) - 1).reshape(-1)[:count]
    levels = np.array(LEVELS[dtype], np.float32)[codes]
    in_sparse_group = np.repeat(is_sparse > 0, size)[:count]
    levels[in_sparse_group] = SPARSE_LEVELS[codes[in_sparse_group]]
    groups = levels[: count // size * size].reshape(-1, size)
    if (rotated := np.flatnonzero((np.signbit(scales) > is_sparse)[: len(groups)])).size:
        groups[rotated] = groups[rotated] @ ROTATION + 0.0  # Adding zero turns -0 into 0.
    return levels * np.repeat(np.abs(scales), size)[:count]


def encode_top_k(values: np.ndarray, dtype: str) -> bytes:
    """Encode the nonzero values of a bucket with their indices. In int2 and int4, all get the mean magnitude."""
    indices = np.flatnonzero(values)
    if not indices.size:
        return b""
    gaps, kept = (np.diff(indices, prepend=-1) - 1).astype("<u4"), values[indices]
    body = gaps.view("u1").reshape(-1, 4).T[:3].tobytes()
    if dtype in LEVELS:
        body += bytes(kept.size) + np.packbits(kept < 0, bitorder="little").tobytes() + np.abs(kept).mean().tobytes()
    else:
        body += encode(kept, dtype)
    deflate = zlib.compressobj(wbits=-zlib.MAX_WBITS)
    return struct.pack("<I", kept.size) + deflate.compress(body) + deflate.flush()


def decode_top_k(data: bytes, dtype: str, count: int) -> np.ndarray:
    """Decode the index/value pairs of a bucket to `count` float32 values."""
    values = np.full(count, -0.0, np.float32)  # Unlike 0.0, adding this leaves every bit of a weight unchanged.
    if n := int.from_bytes(data[:4], "little"):
        body = np.frombuffer(zlib.decompress(data[4:], -zlib.MAX_WBITS), "u1")
        gaps, codes, signs, table = np.split(body, [3 * n, 4 * n, 4 * n + ceil_div(n, 8)])
        indices = np.cumsum([1, 1 << 8, 1 << 16] @ gaps.reshape(3, n) + 1) - 1
        if dtype in LEVELS:
            values[indices] = table.view("<f4")[codes] * (1 - 2.0 * np.unpackbits(signs, count=n, bitorder="little"))
        else:
            values[indices] = decode(body[3 * n :].tobytes(), dtype, n)
    return values


def unpack(chunk: pb.SnapshotChunk) -> np.ndarray:
    """Return the float32 values of a chunk. On a slow link the server sends them as byte planes."""
    if not chunk.deflated_size:
        return np.frombuffer(chunk.values, "<f4")
    highest = zlib.decompress(chunk.values[: chunk.deflated_size], -zlib.MAX_WBITS)
    planes = (highest + chunk.values[chunk.deflated_size :]).ljust(4 * len(highest), b"\0")
    return np.frombuffer(np.frombuffer(planes, "u1").reshape(4, -1)[::-1].T.tobytes(), "<f4")


# --- One stream. If it breaks, the worker joins again as a new member. ---


class Member:
    def __init__(self, name: str, x: np.ndarray) -> None:
        self.x, self.replica = x, x.copy()
        self.random = np.random.default_rng(zlib.crc32(name.encode()))
        self.incarnation = os.urandom(16)  # New for each stream, so that nothing is counted twice.
        self.outgoing: queue.SimpleQueue[pb.WorkerMessage | None] = queue.SimpleQueue()
        self.caught_up = self.finished = False
        self.steps = 0
        self.plan: pb.Plan | None = None
        hello = pb.Hello(protocol_version=11, name=name, incarnation=self.incarnation, layout=LAYOUT)
        hello.vector_checksum = zlib.crc32(x.tobytes())
        self.send(hello=hello)

    def send(self, **body: object) -> None:
        self.outgoing.put(pb.WorkerMessage(**body))

    def requests(self) -> Iterator[pb.WorkerMessage]:
        """Yield the messages for gRPC to send. A heartbeat every 2 s renews the lease, even while `train` runs."""
        while True:
            try:
                message = self.outgoing.get(timeout=2)
            except queue.Empty:
                message = pb.WorkerMessage(heartbeat=pb.Heartbeat(timestamp_ns=time.monotonic_ns()))
            if message is None:
                return
            yield message

    def on_message(self, message: pb.ServerMessage) -> None:
        body = message.WhichOneof("body")
        if hasattr(self, f"on_{body}"):  # Other messages, such as heartbeat replies, are ignored.
            getattr(self, f"on_{body}")(getattr(message, body))
        for following in message.batched:
            self.on_message(following)

    def on_welcome(self, m: pb.Welcome) -> None:  # May arrive twice; the last one applies.
        self.term, self.slot, self.config = m.term, m.slot, m.config

    def on_snapshot_request(self, m: pb.SnapshotRequest) -> None:  # the initial model
        for i in range(m.offset, self.x.size, MAX_CHUNK_SIZE):
            values = self.x[i : i + MAX_CHUNK_SIZE].tobytes()
            self.send(snapshot_chunk=pb.SnapshotChunk(kind=m.kind, offset=i, total=self.x.size, values=values))

    def on_catch_up(self, m: pb.CatchUp) -> None:
        self.position, self.digest, self.caught_up, self.plan = m.position, m.digest, False, None
        if m.num_replayed:
            raise SystemExit("this worker has fallen behind, and cannot replay the rounds that it has missed")
        self.stale = m.stale
        if not m.stale:  # the run begins with this worker's own model
            self.ready()

    def on_snapshot_chunk(self, m: pb.SnapshotChunk) -> None:
        if m.kind == pb.SNAPSHOT_KIND_CATCH_UP:
            values = unpack(m)
            self.replica[m.offset : m.offset + values.size] = values
            if m.offset + values.size == self.stale[-1].stop:
                self.x[:] = self.replica
                self.ready()

    def ready(self) -> None:
        self.caught_up = True
        self.send(ready=pb.Ready(position=self.position))
        if self.plan is not None:
            self.contribute()

    def on_open_round(self, m: pb.OpenRound) -> None:
        self.open_round(m.plan, m.slot if m.HasField("slot") else None)

    def open_round(self, plan: pb.Plan, bit: int | None) -> None:
        previous, self.plan = self.plan, plan
        self.bit = bit  # It stands for this worker in the round's bitmaps.
        if plan.kind == pb.ROUND_KIND_END:
            if previous is not None and previous.kind == pb.ROUND_KIND_FINAL:
                self.x[:] = self.replica  # All workers drop the last round's rounding error.
            self.finished = True
            self.send(leave=pb.Leave(reason="finished"))
            self.outgoing.put(None)
            return
        self.indices = select(plan.selection, self.config.seed, plan.round, self.x.size, plan.count)
        self.encode, self.decode = (encode_top_k, decode_top_k) if plan.top_k else (encode, decode)
        self.average = np.full(self.indices.size, -0.0, np.float32)
        self.included = np.zeros(self.indices.size, bool)
        self.sent = np.zeros(self.indices.size, np.float32)
        if self.caught_up:
            self.contribute()

    def contribute(self) -> None:
        plan = self.plan
        if plan.kind != pb.ROUND_KIND_FINAL:
            train(self.x, self.config.local_steps or 10, self.random)
            self.steps += self.config.local_steps or 10
        # The server weights contributions by step count. Each coordinate is sent every size / count rounds.
        unsent_steps = min(self.steps, (self.config.local_steps or 10) * self.x.size // plan.count)
        self.sent = self.x[self.indices] - self.replica[self.indices]
        if plan.top_k:
            self.sent[np.argsort(-np.abs(self.sent))[plan.top_k :]] = 0
        words = 2, plan.selection, self.config.seed, plan.round, self.x.size, plan.count
        checksum = zlib.crc32(struct.pack("<IIQQQQ", *words))
        size = bucket_size(plan, self.sent.size)
        for bucket, start in enumerate(range(0, self.sent.size, size)):
            values = self.encode(self.sent[start : start + size], plan.wire_dtype)
            # Only the quantized value counts as sent. The error stays in x - replica.
            self.sent[start : start + size] = self.decode(values, plan.wire_dtype, min(size, self.sent.size - start))
            message = pb.Contribution(round=plan.round, bucket=bucket, values=values, checksum=checksum)
            if bucket == 0:
                message.total_steps, message.update_steps = self.steps, unsent_steps
                message.run_steps = self.steps  # A worker that may join late would add the steps that it has missed.
            self.send(contribution=message)

    def on_aggregate_chunk(self, m: pb.AggregateChunk) -> None:
        size = bucket_size(self.plan, self.sent.size)
        start = m.bucket * size
        if m.values:  # empty if the snapshot that is being received will cover this bucket
            count = min(size, self.sent.size - start)
            self.average[start : start + count] = self.decode(m.values, self.plan.wire_dtype, count)
        bits = np.unpackbits(np.frombuffer(m.included, np.uint8), bitorder="little")
        self.included[start : start + size] = self.bit is not None and self.bit < bits.size and bits[self.bit]

    def on_commit(self, m: pb.Commit) -> None:
        s, old = self.indices, self.replica[self.indices]
        self.replica[s] = old + self.average
        if self.caught_up:
            self.digest = zlib.crc32(digest_bytes(self.replica[s]), self.digest)
            if self.digest != m.digest:
                raise SystemExit(f"round {m.round}: the replica differs from the global model")
            progress = self.x[s] - old - np.where(self.included, self.sent, 0)
            self.x[s] = self.replica[s] + progress
        self.digest = m.digest
        self.position = pb.Position(term=self.term, round=m.round)
        if self.caught_up and not self.included.all():
            self.send(ready=pb.Ready(position=self.position))
        m.plan.round = m.round + 1
        self.open_round(m.plan, self.slot)

    def on_goodbye(self, m: pb.Goodbye) -> None:
        self.outgoing.put(None)
        if m.reason not in RECONNECT_REASONS and not self.finished:
            raise SystemExit(f"rejected by the server: {m.reason} ({m.detail})")


def authenticate(channel: grpc.Channel) -> list[tuple[str, str]]:
    """Return the metadata with the token of a server that this account has started on this machine."""
    _, health_check = channel.unary_unary("/grpc.health.v1.Health/Check").with_call(b"")
    challenge = dict(health_check.trailing_metadata()).get("loscar-challenge")
    if challenge is None:
        return []
    file = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state", "loscar/owner-key")
    key = (file if file.exists() else Path(tempfile.gettempdir(), f"loscar-{os.geteuid()}/owner-key")).read_bytes()
    return [("authorization", "Bearer " + hmac.new(key, f"challenge {challenge}".encode(), "sha256").hexdigest())]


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
            for message in call(member.requests(), metadata=authenticate(channel)):
                member.on_message(message)
        except grpc.RpcError as error:
            details = error.details() or ""
            error_name = details.partition(": ")[0]  # A status without an error's name may come from a proxy.
            if error_name.endswith("Error") and error_name not in RETRIABLE:
                raise SystemExit(details) from None
        finished = member.finished
        if not finished:
            time.sleep(1)
    print(f"the run is over: model {zlib.crc32(x.tobytes()):08x}, bias {x[-1]:.2f}")


if __name__ == "__main__":
    main(*sys.argv[1:])
