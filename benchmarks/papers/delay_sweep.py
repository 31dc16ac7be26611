"""Record the result of `loscar compare --delays`: the time to a loss for the paper's three kinds of round.

Four simulated workers train the digit classifier. Each kind of round gets its best learning rate at each delay.

    python benchmarks/papers/delay_sweep.py      ten minutes
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks import _bench
from loscar_lab.delay_sweep import tabulate_sweep

DELAYS = "0,250ms,500ms,1s,2s"
METHODS = "paper,overwrite,blocking"


def main() -> int:
    arguments = _bench.parser(__doc__).parse_args()
    chart = arguments.output.with_suffix(".png") if arguments.output else _bench.PLOT_DIR / "delay_sweep.png"
    with tempfile.TemporaryDirectory() as directory:
        flags = ["--delays", DELAYS, "--method", METHODS, "--json", "--output", directory]
        result = json.loads(subprocess.check_output(_bench.loscar(["compare", *flags])))
        shutil.copyfile(Path(directory, "comparison.png"), chart)

    rows = tabulate_sweep(result["runs"])
    headings = [heading.capitalize() for heading in rows[0]]
    return _bench.finish("delay_sweep", arguments, result, headings, [list(row.values()) for row in rows])


if __name__ == "__main__":
    sys.exit(main())
