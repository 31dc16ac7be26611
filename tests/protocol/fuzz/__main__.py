"""Fuzz the decoders and state machines of the server and the worker.

`make bench NAME=fuzz` runs 10^6 inputs in about 15 minutes. To run the fuzzer directly:

    python tests/protocol/fuzz [--runs N] [--seconds S] [--seed N] [--blind]

Mutations are coverage-guided if atheris is installed, which that command does where a wheel exists. Otherwise, or
with --blind, they are drawn from the seed. `conversation.py` defines the input format and the checks. Inputs run in
a child process, so that one that hangs or crashes the interpreter is detected and saved too. The exit status is 1
after a crash, a hang, memory growth or too few inputs.
"""

from __future__ import annotations

import argparse
import faulthandler
import functools
import gc
import hashlib
import json
import os
import random
import resource
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from types import FunctionType, ModuleType

from benchmarks import _bench
from loscar_core.protocol import round_plan
from tests.protocol.fuzz.conversation import drive
from tests.protocol.fuzz.honest import honest_runs
from tests.protocol.fuzz.mutations import mutated, structured
from tests.protocol.fuzz.progress import Progress

HANG_S = 20.0
"""An input that takes longer counts as a hang. Most take about a millisecond."""

MAX_INPUT_BYTES = 8192
UNINSTRUMENTED_MODULES = {"dtypes", "selectors", "permutation", "sparse", "replica"}
"""Modules that are not instrumented, because atheris retains the result of every array comparison that it traces."""

MAX_MEMORY_GROWTH = 1.05
"""Maximum ratio of the memory at the end to the memory after a tenth of the inputs.

The limit always applies to Python's allocations. It applies to the resident set only without coverage guidance,
because libFuzzer's own memory grows with its corpus.
"""


def options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=lambda text: int(float(text)), default=1_000_000, help="number of inputs")
    parser.add_argument("--seconds", type=float, default=3600.0, help="time limit")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--corpus", type=Path, help="directory for the corpus")
    parser.add_argument("--crashes", type=Path, default=Path("fuzz-crashes"), help="directory for failing inputs")
    parser.add_argument("--blind", action="store_true", help="mutate without coverage guidance")
    parser.add_argument("--input", type=Path, help="run only this input")
    parser.add_argument("--output", type=Path, help="write the results to this JSON file")
    parser.add_argument("--child", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    args.blind = args.blind or find_spec("atheris") is None
    return args


def main() -> int:
    args = options()
    if args.input is not None:
        drive(args.input.read_bytes())
        return 0
    return run_child(args) if args.child is not None else supervise(args)


# --- the parent ---------------------------------------------------------------------------------------------


def supervise(args: argparse.Namespace) -> int:
    """Run the child process, detect hangs, and report the results."""
    with tempfile.TemporaryDirectory(prefix="loscar-fuzz-") as scratch:
        shared = Path(scratch) / "progress"
        progress = Progress(shared)
        command = [sys.executable, __file__, *sys.argv[1:], "--child", str(shared)]
        if args.corpus is None and not args.blind:
            command += ["--corpus", str(Path(scratch) / "corpus")]
        started = time.monotonic()
        # Fix the iteration order of sets, so that a seed reproduces the same inputs.
        child = subprocess.Popen(command, env=dict(os.environ, PYTHONHASHSEED="0"))
        hangs = 0
        try:
            while True:
                try:
                    status = child.wait(0.5)
                    break
                except subprocess.TimeoutExpired:
                    if not hangs and progress.current_s() > HANG_S:
                        hangs = 1
                        child.send_signal(signal.SIGABRT)  # The child's fault handler prints its stack.
        finally:
            child.kill()
            child.wait()
        took = time.monotonic() - started
        died = status != 0 and not hangs
        if died or hangs:
            save_input(args.crashes, progress.current(), "hang" if hangs else "crash")
        how = f"mutated from seed {args.seed}" if args.blind else f"guided by coverage, seed {args.seed}"
        p = progress
        crashes = p.crashes + died
        complete = p.inputs >= args.runs
        flat = p.blocks <= MAX_MEMORY_GROWTH * p.blocks_early and (
            not args.blind or p.peak <= MAX_MEMORY_GROWTH * p.peak_early
        )
        has_passed = complete and flat and not crashes and not hangs
        if args.output is not None:
            cells = [
                ("inputs", f"{p.inputs:,}"),
                ("seconds", f"{took:.0f}"),
                ("mutations", how),
                ("crashes", str(crashes)),
                ("hangs (20 s)", str(hangs)),
                ("slowest input, s", f"{p.slowest_s:.2f}"),
                ("MB after a tenth", f"{p.peak_early / 1e6:.1f}"),
                ("MB at the end", f"{p.peak / 1e6:.1f}"),
                ("Python's blocks after a tenth", f"{p.blocks_early:,}"),
                ("at the end", f"{p.blocks:,}"),
            ]
            table = {"headings": [c[0] for c in cells], "rows": [[c[1] for c in cells]]}
            result = {"table": table, "machine": _bench.machine()}
            args.output.write_text(json.dumps(result, indent=2) + "\n", encoding="utf-8")
        print(
            f"inputs   {p.inputs} in {took:.0f} s ({p.inputs / max(took, 1e-9):.0f} a second), {how}"
            f"{'' if complete else f'; {args.runs} were wanted'}\n"
            f"crashes  {crashes}\n"
            f"hangs    {hangs} (the slowest input took {p.slowest_s:.2f} s)\n"
            f"memory   {p.peak_early / 1e6:.1f} MB after 10 % of the inputs, {p.peak / 1e6:.1f} MB at the end "
            f"(highest resident set until then), {p.blocks_early} and {p.blocks} blocks of Python's"
            f"{'' if flat else ': IT GROWS'}",
            flush=True,
        )
        return 0 if has_passed else 1


def save_input(directory: Path, data: bytes, kind: str) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / f"{kind}-{hashlib.sha256(data).hexdigest()[:12]}"
    path.write_bytes(data)
    print(f"{kind}: the input is in {path}; python tests/protocol/fuzz --input {path} runs it again", file=sys.stderr)


# --- the child ----------------------------------------------------------------------------------------------


def run_child(args: argparse.Namespace) -> int:
    """Run the inputs and record the progress in the shared file."""
    faulthandler.enable()
    # Cache the selection of coordinates, which dominates the run time and is not under test.
    select = round_plan._cached_indexer = functools.lru_cache(maxsize=4096)(round_plan.select_indexer)
    progress, parent = Progress(args.child), os.getppid()
    seen: set[tuple[str, str, int]] = set()

    def run_input(data: bytes) -> None:
        progress.begin(data)
        try:
            drive(data)
        except Exception as error:
            progress.crashes += 1
            frame = traceback.extract_tb(error.__traceback__)[-1]
            cause = (type(error).__name__, frame.filename, frame.lineno or 0)
            if cause not in seen:  # Report each cause once.
                seen.add(cause)
                traceback.print_exc()
                save_input(args.crashes, data, "crash")
        progress.done()
        if progress.inputs % 1000 == 0 or progress.inputs == args.runs // 10:
            progress.peak = max(progress.peak, resident_bytes())
            if progress.inputs <= args.runs // 10:
                progress.peak_early = progress.peak
            if progress.inputs % max(1, args.runs // 10) == 0:
                select.cache_clear()
                gc.collect()
                progress.blocks = sys.getallocatedblocks()
                progress.blocks_early = progress.blocks_early or progress.blocks
            if os.getppid() != parent:
                os._exit(1)  # The parent has died.

    (blind if args.blind else guided)(run_input, args)
    return 0


def resident_bytes() -> int:
    text = Path("/proc/self/statm").read_text(encoding="ascii")
    return int(text.split()[1]) * resource.getpagesize()


def blind(run_input: Callable[[bytes], None], args: argparse.Namespace) -> None:
    rng = random.Random(args.seed)
    pool = honest_runs()
    end = time.monotonic() + args.seconds
    for _ in range(args.runs):
        run_input(mutated(rng.choice(pool), rng))
        if time.monotonic() > end:
            return


def guided(run_input: Callable[[bytes], None], args: argparse.Namespace) -> None:
    import atheris

    args.corpus.mkdir(parents=True, exist_ok=True)
    for number, data in enumerate(honest_runs()):
        (args.corpus / f"honest-{number}").write_bytes(data)

    def instrument(module: ModuleType) -> None:
        """Instrument a module's own functions. Instrumenting NumPy and protobuf too would be ten times slower."""
        for value in vars(module).values():
            if getattr(value, "__module__", "") != module.__name__:
                continue
            functions = vars(value).values() if isinstance(value, type) else [value]
            for function in functions:
                if isinstance(function, FunctionType):
                    atheris.instrument_func(function)

    def mutate(data: bytes, max_size: int, seed: int) -> bytes:
        rng = random.Random(seed)
        if data and rng.random() < 0.6:
            return structured(data, rng)[:max_size]
        return bytes(atheris.Mutate(data, max_size))

    for module in [m for name, m in sys.modules.items() if name.startswith(("loscar_core.", "loscar_proto."))]:
        if "_generated" not in module.__name__ and module.__name__.rpartition(".")[2] not in UNINSTRUMENTED_MODULES:
            instrument(module)
    flags = [f"-atheris_runs={args.runs}", f"-max_total_time={int(args.seconds)}", f"-seed={args.seed}"]
    # The parent detects hangs, because libFuzzer's own timeout would exit without a report.
    flags += [f"-timeout={int(100 * HANG_S)}", "-rss_limit_mb=2048", f"-max_len={MAX_INPUT_BYTES}"]
    # Entropic scheduling would keep feature counts for every corpus entry, which grows the fuzzer's memory.
    flags += ["-entropic=0", "-print_funcs=0", "-reduce_inputs=0", f"-artifact_prefix={args.corpus}/"]
    atheris.Setup([sys.argv[0], *flags, str(args.corpus)], run_input, custom_mutator=mutate)
    atheris.Fuzz()


if __name__ == "__main__":
    sys.exit(main())
