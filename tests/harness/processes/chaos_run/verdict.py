"""Runs a local training job with random faults, audits it, and reports the verdict.

The run uses real processes: a server that restarts whenever it dies (alternately with and without checkpoints) and
workers that each sit behind a link proxy. For a while, processes are killed or paused and links are cut or reset at
random times. The run is then stopped and audited. The fault schedule depends only on the seed, but its effects also
depend on the machine.
"""

from __future__ import annotations

import shutil
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any

from loscar_core.errors import LoscarError
from loscar_core.system.atomic_files import write_json
from tests.harness.processes.chaos_run.faults import plan_faults
from tests.harness.processes.chaos_run.options import ChaosOptions
from tests.harness.processes.chaos_run.runner import ChaosRun

ACCURACY_MARGIN = 0.01
"""Maximum drop in accuracy relative to a fault-free run of the same length."""

MAX_REPETITION_FACTOR = 1.5
"""Bound on how often a micro-batch is computed on average. Without splitting, it is the number of workers."""


async def execute(options: ChaosOptions) -> dict[str, Any]:
    """Run and audit the chaos test, compare it with the baseline, and return the verdict."""
    base = Path(tempfile.mkdtemp(prefix="loscar-chaos-")) if options.output is None else options.output
    try:
        verdict = await _verdict(options, base)
        write_json(base / "verdict.json", verdict)
        return verdict
    finally:
        if options.output is None:
            shutil.rmtree(base, ignore_errors=True)


async def _verdict(options: ChaosOptions, base: Path) -> dict[str, Any]:
    import torch

    from loscar._torch.flat_model import FlatModel
    from loscar_lab.tasks import load_task
    from tests.harness.processes.chaos_run.audit import AuditResult, RunRecords, audit

    torch.set_num_threads(1)
    task = load_task("digits", None)
    model = task.make_model(options.seed)
    view = FlatModel(model)
    initial = view.read_parameters()
    names = [f"w{i}" for i in range(options.workers)]

    async def attempt(
        name: str, attempted: ChaosOptions, disturbed: bool
    ) -> tuple[ChaosRun, AuditResult, float | None]:
        directory = base / name
        directory.mkdir(parents=True)
        run = ChaosRun(attempted, directory, plan_faults(attempted) if disturbed else [])
        try:
            await run.run()
        except LoscarError as error:
            run.failures.append(str(error))
        result = audit(RunRecords.read(directory, names), names, run.config.seed, initial)
        if result.live_mean is None:
            return run, result, None
        view.load_parameters(result.live_mean.astype("float32"))
        return run, result, task.evaluate(model).accuracy

    run, result, accuracy = await attempt("disturbed", options, disturbed=True)
    left = run.leftovers()
    failures = run.failures + result.failures + [f"left behind: {text}" for text in left]
    if options.config.split_work and not run.failures:
        failures += _audit_micro_batches(run)
    verdict: dict[str, Any] = {
        "seed": options.seed,
        "workers": options.workers,
        "seconds": round(run.seconds, 1),
        "faults": dict(run.injected),
        "faults_total": sum(run.injected.values()),
        "server_starts": run.server.starts,
        "worker_starts": [w.starts for w in run.workers],
        "deaths": {"server": max(0, result.servers - 1), "worker": sum(w.starts - 1 for w in run.workers)},
        **result.summary(),
        "accuracy": accuracy,
        "accuracy_undisturbed": None,
        "left_behind": left,
    }
    if not options.no_baseline and not run.failures:
        baseline_options = replace(options, faulty_s=run.seconds, calm_rounds=1)
        other, baseline_result, expected = await attempt("undisturbed", baseline_options, disturbed=False)
        failures += [f"undisturbed: {text}" for text in other.failures + baseline_result.failures]
        verdict["accuracy_undisturbed"] = expected
        verdict["rounds_undisturbed"] = baseline_result.summary()["rounds"]
        if accuracy is not None and expected is not None and accuracy < expected - ACCURACY_MARGIN:
            failures.append(f"accuracy {accuracy:.4f} where the undisturbed run reached {expected:.4f}")
    verdict["failures"] = failures
    verdict["passed"] = not failures
    return verdict


def _audit_micro_batches(run: ChaosRun) -> list[str]:
    """Return failures if the workers did not split the work, or the server's account hides untrained micro-batches."""
    computed = [int(line) for file in run.directory.glob("*.computed") for line in file.read_text().split()]
    counts = run.final_status.micro_batches
    # Workers compute a little beyond the end of the server's account, until they learn that the run is over.
    missing = set(range(counts["trained"])) - set(computed)
    failures = []
    if len(missing) > counts.get("never_trained", 0):
        failures.append(f"no worker computed {len(missing)} micro-batches, but the server reports {counts}")
    if len(computed) > MAX_REPETITION_FACTOR * len(set(computed)):
        failures.append(f"the workers computed {len(set(computed))} micro-batches {len(computed)} times")
    return failures


def print_verdict(verdict: dict[str, Any]) -> None:
    """Print the verdict as text."""
    print(f"chaos with seed {verdict['seed']}: {verdict['workers']} workers, {verdict['seconds']} s")
    for kind, count in sorted(verdict["faults"].items()):
        print(f"  {count:4d} × {kind}")
    print(
        f"  {verdict['rounds']} rounds closed, {verdict['rounds_abandoned']} more abandoned; "
        f"{verdict['server_starts']} server processes"
    )
    print(
        f"  {verdict['contributions_in_consensus']} contributions in the global model, "
        f"{verdict['async_contributions']} of them from stragglers; "
        f"{verdict['contributions_lost_in_restarts']} lost in restarts, "
        f"{verdict['contributions_lost']} lost otherwise, "
        f"{verdict['contributions_doubled']} counted twice"
    )
    for balance in verdict["ledger"]:
        print(
            f"  {balance['name']}: {balance['steps']} steps, {balance['sent']} contributions sent, "
            f"{balance['in_consensus']} in the global model; out of balance by {balance['error']:.1e}"
        )
    if verdict["accuracy"] is not None:
        other = verdict["accuracy_undisturbed"]
        text = "" if other is None else f", undisturbed {other:.4f}"
        print(f"  accuracy of the live models' average {verdict['accuracy']:.4f}{text}")
    for text in verdict["failures"]:
        print(f"  FAILED: {text}")
    print("passed" if verdict["passed"] else "failed")
