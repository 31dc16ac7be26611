#!/bin/sh
# iroh 1.2.0 for Python copies every bytes argument to Rust one byte at a time, in a Python loop.
#
# The loop is `_UniffiRustBufferBuilder.write` in iroh_ffi.py, which UniFFI 0.31 generates. It makes `write_all` the
# bottleneck of a stream at a few megabytes per second. This script counts the lines that Python executes for one call.
#
# Workaround: replace that method with one that calls `ctypes.memmove`.
#
# Output:
#     1000 more bytes execute 2000 more lines of Python
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet iroh==1.2.0
cd "$dir"
env/bin/python - <<'PY'
import sys

import iroh

key = iroh.SecretKey.generate()


def count_lines(size):
    events = []

    def trace(frame, event, argument):
        events.append(event)
        return trace

    sys.settrace(trace)
    signature = key.sign(bytes(size))
    sys.settrace(None)
    return events.count("line")


extra = count_lines(2000) - count_lines(1000)
assert extra >= 1000, "this has changed"
print(f"1000 more bytes execute {extra} more lines of Python")
PY
