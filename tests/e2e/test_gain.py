"""Tests of what a run shows about an unchanged script: its losses, its length and the gain, with real processes."""

from __future__ import annotations

import json
import re
import signal
import sys
from pathlib import Path

import pytest

from loscar_cli.run_dir.reader import read_statuses
from tests.harness.paths import SCRIPTS
from tests.harness.processes.commands import Process, Processes, free_address, read_dashboard, status_of, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SCRIPT = str(SCRIPTS / "timed_script.py")
STEPS = 160


def join(processes: Processes, address: str, name: str, pass_s: str, directory: Path) -> Process:
    return processes.loscar("join", address, "--name", name, "--", sys.executable, SCRIPT, cwd=directory, PASS_S=pass_s)


def test_gain_matches_the_script_alone_and_survives_a_server_restart(processes: Processes, tmp_path: Path) -> None:
    accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    output, address, dashboard = tmp_path / "run", free_address(), free_address()
    flags = ["--split-work", "--min-workers", "2", "--checkpoint-dir", str(output / "checkpoints"), "--resume"]
    flags += ["--output", str(output), "--dashboard", dashboard, "--report-to", "tensorboard"]
    server = processes.server(*flags, listen=address)
    link = Path(json.loads(server.out)["dashboard_file"]).read_text(encoding="utf-8")
    watcher = processes.loscar("status", address, "--watch")
    alone = processes.python(SCRIPT, PASS_S="0.1")
    workers = [join(processes, address, "fast", "0.1", tmp_path), join(processes, address, "slow", "0.2", tmp_path)]
    before = wait_until(lambda: (s := status_of(address)).validation_loss and s, "the first evaluation", 120)
    assert (before.script, before.total_steps) == ("timed_script.py", STEPS)
    wait_until(lambda: status_of(address).step >= 45, "the second evaluation")

    server.signal(signal.SIGTERM)
    assert server.wait() == 143
    assert "Reached step " in (output / "report.html").read_text(encoding="utf-8")
    watcher.wait_for_output("the server is not responding")
    server = processes.server(*flags, listen=address)
    assert read_dashboard(link)["validation_losses"][0][2] == before.validation_loss

    assert [process.wait(120) for process in (alone, *workers, watcher)] == [0] * 4
    server.signal(signal.SIGINT)
    assert server.wait() == 0
    final = read_statuses(output)[-1]
    assert sum(final.micro_batches.values()) == 2 * STEPS
    assert "the run was restarted" in (output / "report.html").read_text(encoding="utf-8")
    if final.alone_s is None:  # Other tests keep the cores busy.
        assert re.search(r"The run does [\d.]+ to [\d.]+× as much work per second as fast alone", watcher.out)
    else:
        assert "fast alone would need about" in watcher.out
        assert final.alone_s == pytest.approx(float(alone.out.split()[0]), rel=0.15)
    assert final.useful_fraction is not None
    assert 0.9 < final.useful_fraction < 1
    for summary in watcher.out, (output / "report.html").read_text(encoding="utf-8"):
        assert "Estimated speedup to an equal loss: " in summary
    assert [share.name for share in final.shares] == ["fast", "slow"]
    num_fast, num_slow = (int(re.findall(r"computed (\d+) of the script's", worker.err)[0]) for worker in workers)
    assert (
        1.3 < num_fast / num_slow < 5
    )  # The slow worker's longer evaluations and the outage raise this ratio above 2.
    assert final.shares[0].share_fraction == pytest.approx(num_fast / (num_fast + num_slow), abs=0.03)
    last_loss = next(float(line.split()[1]) for line in workers[0].out.splitlines() if line[:1].isdigit())
    assert (final.validation_loss, final.validation_step) == (pytest.approx(last_loss), None)
    assert final.loss == pytest.approx(last_loss, rel=0.3)
    assert "(final model)" in (output / "report.html").read_text(encoding="utf-8")
    assert processes.loscar("report", str(output)).wait() == 0
    events = accumulator.EventAccumulator(str(output / "tensorboard")).Reload()
    losses = [point.value for point in events.Scalars("run/validation_loss")]
    assert (losses[0], losses[-1]) == pytest.approx((before.validation_loss, last_loss))
    gain_tags = ("run/speedup", "run/alone_s") if final.alone_s else ()
    assert {"run/loss", *gain_tags, "share_fraction/slow"} <= set(events.Tags()["scalars"])
