"""List all results in benchmarks/results/ with their targets and whether they were met.

python benchmarks/summary.py
"""

from __future__ import annotations

import json
import sys

from benchmarks import _bench


def main() -> int:
    rows = []
    for path in sorted(_bench.RESULTS.glob("*.json")):
        result = json.loads(path.read_text(encoding="utf-8"))
        targets = ", ".join(f"{name} {threshold}" for name, threshold in result["targets"].items())
        rows.append((path.stem, targets or "none", ("met" if result["met"] else "MISSED") if targets else ""))
    width = max(len(name) for name, _, _ in rows)
    print("\n".join(f"{name.ljust(width)}  {verdict.ljust(6)}  {targets}" for name, targets, verdict in rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
