"""Measure the encoding and decoding speed of each wire dtype.

Normally distributed float32 values are encoded and decoded on one core, with all checks, in three message sizes. The
table shows millions of values per second, and the time relative to a plain copy. Each result is the fastest of many
interleaved repetitions. int4, int2 and int1 use their compiled kernels, as they do with large models, unless
`--numpy` is given. Target: they reach 200 M values/s in messages of 65,536 values.

    python benchmarks/links/wire_dtypes.py      half a minute
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import Any

import numpy as np

from benchmarks import _bench
from loscar_core.compression.dtypes import WireDtype, decode, encode
from loscar_core.compression.packed import load_kernels
from loscar_core.server.aggregation.accumulator import MAX_MAGNITUDE

MESSAGE_SIZES, SECONDS = (1 << 14, 1 << 16, 1 << 20), 1.5
TARGET = 200
HEADINGS = ["values in a message", "type", "encoded, M/s", "× a copy", "decoded, M/s", "× a copy", "bytes per value"]


def seconds(function: Callable[[], object]) -> float:
    started = time.perf_counter()
    function()
    return time.perf_counter() - started


def measure(dtype: WireDtype, message: int) -> dict[str, Any]:
    values = np.random.default_rng(0).standard_normal(message, np.float32)
    payload, target = encode(values, dtype), np.empty(message, np.float32)
    steps: list[Callable[[], object]] = [
        lambda: np.copyto(target, values),
        lambda: encode(values, dtype),
        lambda: decode(payload, dtype, message, MAX_MAGNITUDE),
    ]
    timings, end = [], time.perf_counter() + SECONDS
    while time.perf_counter() < end:
        timings.append([seconds(step) for step in steps])
    copied, encoded, decoded = map(min, zip(*timings, strict=True))
    return {
        "type": dtype.value,
        "message": message,
        "encode_m_per_s": round(message / encoded / 1e6),
        "encode_to_copy": round(encoded / copied, 1),
        "decode_m_per_s": round(message / decoded / 1e6),
        "decode_to_copy": round(decoded / copied, 1),
        "bytes": round(len(payload) / message, 3),
    }


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--numpy", action="store_true", help="measure the codecs that small models use")
    arguments = parser.parse_args()
    if not arguments.numpy:
        load_kernels()
    cases = [measure(dtype, message) for message in MESSAGE_SIZES for dtype in WireDtype]
    usual = [c for c in cases if c["message"] == 1 << 16 and c["type"] in ("int4", "int2", "int1")]
    slowest = min(min(c["encode_m_per_s"], c["decode_m_per_s"]) for c in usual)
    rows = [
        [
            f"{c['message']:,}",
            c["type"],
            str(c["encode_m_per_s"]),
            f"{c['encode_to_copy']:.1f}",
            str(c["decode_m_per_s"]),
            f"{c['decode_to_copy']:.1f}",
            f"{c['bytes']:.3f}",
        ]
        for c in cases
    ]
    target = _bench.Target("int4, int2 and int1, M/s", slowest, "at least", TARGET)
    return _bench.finish("value_types", arguments, {"cases": cases}, HEADINGS, rows, [target])


if __name__ == "__main__":
    sys.exit(main())
