"""Record the result of `loscar compare`: the papers' methods and LOSCAR's default on the digit classifier.

Four simulated workers train with each method at its best learning rate, and the fastest of them also trains alone.

    python benchmarks/papers/methods.py      five minutes
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile

from benchmarks import _bench


def main() -> int:
    arguments = _bench.parser(__doc__).parse_args()
    with tempfile.TemporaryDirectory() as directory:
        comparison = json.loads(subprocess.check_output(_bench.loscar(["compare", "--json", "--output", directory])))

    rows = [
        [
            f"`{method['method']}`",
            _bench.spread([run["loss"] for run in method["seeds"]]),
            _bench.spread([run["seconds"] for run in method["seeds"]], 2),
            f"{method['speedup']:.2f}×",
            f"{method['idle_fraction']:.0%}",
            f"{(method['bytes_up'] or 0) / 1e3:,.0f}",
        ]
        for method in comparison["runs"]
    ]
    level = comparison["compared_loss"]
    headings = ["Method", "Final test loss", f"Time to {level:.3f} (s)", "Speedup", "Idle", "Sent (kB)"]
    rates = {method["method"]: method["lr"] for method in comparison["runs"]}
    return _bench.finish("methods", arguments, {"compared_loss": level, "learning_rates": rates}, headings, rows)


if __name__ == "__main__":
    sys.exit(main())
