"""Run generated training scripts alone and on two workers. The exit status is 1 if any of them fails."""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path

from tests.harness.paths import START
from tests.harness.scripts.generated.combinations import PARTS, Combination, generate, pair_coverage
from tests.harness.scripts.generated.comparison import Verdict, run_combination


def run_and_report(combination: Combination, *, keeps_files: bool) -> Verdict:
    directory = Path(tempfile.mkdtemp(prefix="loscar-script-"))
    verdict, detail = run_combination(combination, directory)
    if keeps_files or verdict is Verdict.FAILED:
        detail += f"\n        script and logs: {directory}"
    else:
        shutil.rmtree(directory)
    print(f"{verdict.value:7} {combination.id}: {detail}", flush=True)
    return verdict


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("ids", nargs="*", type=Combination.from_id, help="run only these, and keep their files")
    parser.add_argument("--count", type=int, default=200, help="number of combinations (default: %(default)s)")
    parser.add_argument("--seed", type=int, default=0, help="selects the combinations (default: %(default)s)")
    parser.add_argument("--jobs", type=int, default=3, help="combinations that run at once (default: %(default)s)")
    options = parser.parse_args()
    # The processes get the environment that tests/conftest.py gives them.
    path = os.pathsep.join(filter(None, [str(START), os.environ.get("PYTHONPATH")]))
    os.environ.update(PYTHONPATH=path, LOSCAR_LOG_FORMAT="text", LOSCAR_LOG_FILE="-", GRPC_ENABLE_FORK_SUPPORT="0")

    if missing := [part.name for part in PARTS.values() if not part.is_installed]:
        print("omitting the parts whose libraries are not installed:", ", ".join(missing))
    sample = options.ids or list(islice(generate(options.seed), options.count))
    with ThreadPoolExecutor(options.jobs) as pool:
        verdicts = Counter(pool.map(lambda item: run_and_report(item, keeps_files=bool(options.ids)), sample))
    summary = ", ".join(f"{verdicts[verdict]} {verdict.value}" for verdict in Verdict)
    print(f"{summary}; the scripts cover {pair_coverage(sample):.0%} of all pairs of parts")
    return 1 if verdicts[Verdict.FAILED] else 0


if __name__ == "__main__":
    sys.exit(main())
