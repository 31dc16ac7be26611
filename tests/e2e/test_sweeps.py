"""Tests that each training of a launched command is a run of its own."""

from __future__ import annotations

import json
import os
import signal
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from loscar_core.errors import ConfigError
from tests.harness.processes.commands import Process, Processes, wait_until
from tests.harness.scripts.sweep_project import COMMANDS, RATES, count_passes, write_project

WAIT_S = 240
pytestmark = pytest.mark.timeout(2 * WAIT_S)

PATH = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
NAMES = "run-1/1", "run-1/2", "run-1/3"
KINDS = "python", pytest.param("shell", marks=pytest.mark.slow)  # Each of a shell's scripts imports PyTorch anew.


class Sweep:
    """A launching machine and another one, each with the project."""

    def __init__(self, processes: Processes, directory: Path) -> None:
        self._processes = processes
        self.main, self.other = write_project(directory / "main"), write_project(directory / "other")

    def loscar(self, *arguments: str) -> Process:
        return self._processes.loscar(*arguments, cwd=self.main, PATH=PATH)

    def launch(self, command: tuple[str, ...], *options: str) -> Process:
        addresses = "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"
        return self.loscar("launch", "--name", "main", *addresses, *options, "--", *command)

    def join(self, launch: Process, command: tuple[str, ...]) -> Process:
        url = launch.wait_for_join_url(WAIT_S)
        return self._processes.loscar("join", url, "--name", "other", "--", *command, cwd=self.other, PATH=PATH)

    def list_runs(self) -> dict[str, dict]:
        return {entry["name"]: entry for entry in json.loads(succeed(self.loscar("runs", "--json")).out)}

    def slow_down(self, rate: str) -> Path:
        (file := self.main.with_name(f"slow-{rate}")).write_bytes(bytes(3))
        return file

    def wait_for_training(self, rate: str, project: Path | None = None) -> None:
        goal = count_passes(project or self.main, rate) + 6
        wait_until(lambda: count_passes(project or self.main, rate) >= goal, f"{rate} trains", WAIT_S)

    def assert_final_models(self, project: Path, rates: tuple[str, ...] = RATES) -> None:
        runs = self.list_runs()
        for rate in rates:
            final = load_file(self.main / runs[NAMES[RATES.index(rate)]]["directory"] / "model.safetensors")
            torch.testing.assert_close(dict(torch.load(project / f"out/{rate}.pt")), final, rtol=0, atol=0)

    def read_results(self) -> dict[str, float]:
        rows = [line.split(",") for line in (self.main / "results.csv").read_text().splitlines()]
        assert len(rows) == len(dict(rows))
        return {name: float(loss) for name, loss in rows}


def succeed(process: Process) -> Process:
    assert process.wait(WAIT_S) == 0, process.out + process.err
    return process


@pytest.fixture
def sweep(processes: Processes, tmp_path: Path) -> Sweep:
    return Sweep(processes, tmp_path)


@pytest.mark.parametrize("kind", KINDS)
def test_all_machines_share_each_training_in_a_run_of_its_own(kind: str, sweep: Sweep) -> None:
    launch = sweep.launch(COMMANDS[kind], "--min-workers", "2")
    join = sweep.join(launch, COMMANDS[kind])
    succeed(launch), succeed(join)
    assert launch.err.count("Finished in") == 3

    runs = sweep.list_runs()
    assert tuple(runs) == NAMES
    for run, rate in zip(runs.values(), RATES, strict=True):
        assert (run["state"], run["steps"], sorted(run["machines"])) == ("finished", 80, ["main", "other"])
        assert count_passes(sweep.main, rate) + count_passes(sweep.other, rate) < 120
        assert run["script"] == (["train.py", "--lr", rate] if kind == "shell" else ["folds.py"])
    sweep.assert_final_models(sweep.main)
    sweep.assert_final_models(sweep.other)
    losses = sweep.read_results()
    assert losses["0.001"] > 2 * losses["0.01"]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("end", ["pause", pytest.param("crash", marks=pytest.mark.slow)])
def test_continued_command_leaves_the_finished_training_and_its_files_alone(kind: str, end: str, sweep: Sweep) -> None:
    slow = sweep.slow_down("0.01")
    launch = sweep.launch(COMMANDS[kind], "--min-workers", "2", "--checkpoint-every", "1s")
    join = sweep.join(launch, COMMANDS[kind])
    sweep.wait_for_training("0.01", sweep.other)
    join.signal(signal.SIGTERM)
    join.wait(WAIT_S)
    if end == "pause":
        assert "run-1/2 is paused at step" in succeed(sweep.loscar("pause")).out
    else:
        launch.signal_group(signal.SIGKILL)
    assert launch.wait(WAIT_S) != 0
    assert not (sweep.main / "log-0.03.txt").exists()

    def describe_files() -> dict[Path, tuple[bytes, int]]:
        paths = [*sweep.main.glob("**/*0.001*"), sweep.main / ".loscar/run-1/summary.json"]
        return {
            path: (path.read_bytes(), path.stat().st_mtime_ns) for path in paths if ".loscar/run-1/e" not in str(path)
        }

    before, num_passes = describe_files(), count_passes(sweep.main, "0.001")
    resumed = sweep.loscar("resume", "run-1")
    join = sweep.join(resumed, COMMANDS[kind])
    sweep.wait_for_training("0.01", sweep.other)
    slow.unlink()
    succeed(resumed), succeed(join)

    assert describe_files() == before
    assert count_passes(sweep.main, "0.001") < num_passes + 10
    assert tuple(sweep.read_results()) == RATES
    assert [run["state"] for run in sweep.list_runs().values()] == ["finished"] * 3
    assert len((sweep.main / "out/0.01.csv").read_text().splitlines()) == 4
    sweep.assert_final_models(sweep.main)
    sweep.assert_final_models(sweep.other)


@pytest.mark.slow
def test_training_ends_although_the_script_never_uses_its_model(sweep: Sweep) -> None:
    succeed(sweep.launch((*COMMANDS["python"], "--no-use")))
    assert [(run["state"], run["steps"]) for run in sweep.list_runs().values()] == [("finished", 80)] * 3


@pytest.mark.slow
def test_sweep_continues_after_a_failed_training_and_says_so(sweep: Sweep) -> None:
    failure = "if name == '0.01' and epoch == 1: raise MemoryError\n            log.write("
    for project in (sweep.main, sweep.other):
        (project / "common.py").write_text((project / "common.py").read_text().replace("log.write(", failure))
    launch = sweep.launch(COMMANDS["shell"], "--min-workers", "2")
    join = sweep.join(launch, COMMANDS["shell"])
    assert "although run-1/2 has not finished (failed" in succeed(launch).err
    succeed(join)
    assert [run["state"] for run in sweep.list_runs().values()] == ["finished", "failed", "finished"]
    sweep.assert_final_models(sweep.main, ("0.001", "0.03"))


@pytest.mark.slow
def test_stop_ends_the_named_training_or_else_the_whole_command(sweep: Sweep) -> None:
    sweep.slow_down("0.001"), sweep.slow_down("0.01")
    launch = sweep.launch(COMMANDS["shell"])
    for rate, name in (("0.001", "run-1/1"), ("0.01", "run-1")):
        sweep.wait_for_training(rate)
        succeed(sweep.loscar("stop", name))
    assert launch.wait(WAIT_S) != 0
    assert "further trainings do not begin" in launch.err
    assert tuple(sweep.list_runs()) == NAMES[:2]
    sweep.assert_final_models(sweep.main, RATES[:2])
    epochs = [row[0] for row in (sweep.main / "out/0.001.csv").read_text().splitlines()]
    assert epochs == ["0", "3"]  # The stopped epoch, and what follows the loop's last step.


EXPLICIT = """
from common import *
import loscar
for rate in (0.001, 0.01):
    model = nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), rate)
    with loscar.join(None, model, optimizer=optimizer) as session:
        for _ in range(20):
            model(torch.ones(4)).sum().backward()
            optimizer.step()
    torch.save(model.state_dict(), f"out/{rate}.pt")
"""

TRAINERS = {
    "transformers": """
import transformers
class Trainer(transformers.Trainer):
    def compute_loss(self, model, batch, **options):
        return cross_entropy(model(batch["x"]), batch["labels"])
def fit(model, rate):
    options = dict(save_strategy="no", use_cpu=True, remove_unused_columns=False, per_device_train_batch_size=32)
    arguments = transformers.TrainingArguments("trainer", learning_rate=rate, **options)
    samples = [{"x": row, "labels": label} for row, label in zip(x, y)]
    Trainer(model, arguments, train_dataset=samples).train()
""",
    "lightning": """
import lightning
class Module(lightning.LightningModule):
    def __init__(self, model, rate):
        super().__init__()
        self.model, self.rate = model, rate
    def training_step(self, batch):
        return cross_entropy(self.model(batch[0]), batch[1])
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), self.rate)
def fit(model, rate):
    trainer = lightning.Trainer(max_epochs=3, enable_progress_bar=False)
    trainer.fit(Module(model, rate), DataLoader(TensorDataset(x, y), 32, shuffle=True))
""",
}

TRAINER_FOLDS = """
x = torch.randn(640, 16)
y = x[:, :4].argmax(1)
for rate in (0.001, 0.01):
    model = nn.Linear(16, 4)
    model.bias.register_hook(lambda _: record_pass(str(rate)))
    fit(model, rate)
    torch.save(model.state_dict(), f"{rate}.pt")
"""


@pytest.mark.slow
def test_each_explicit_join_gets_a_run(sweep: Sweep) -> None:
    (sweep.main / "out").mkdir()
    (sweep.main / "folds.py").write_text(EXPLICIT)
    succeed(sweep.launch(COMMANDS["python"]))
    sweep.assert_final_models(sweep.main, RATES[:2])


@pytest.mark.slow
@pytest.mark.parametrize("library", TRAINERS)
def test_all_machines_share_each_trainer_of_a_loop(library: str, sweep: Sweep) -> None:
    pytest.importorskip(library)
    for project in (sweep.main, sweep.other):
        (project / "folds.py").write_text(f"from common import *\n{TRAINERS[library]}{TRAINER_FOLDS}")
    launch = sweep.launch(COMMANDS["python"], "--min-workers", "2")
    join = sweep.join(launch, COMMANDS["python"])
    succeed(launch), succeed(join)
    for run, rate in zip(sweep.list_runs().values(), RATES[:2], strict=True):
        assert (run["state"], run["steps"], sorted(run["machines"])) == ("finished", 60, ["main", "other"])
        final = load_file(sweep.main / run["directory"] / "model.safetensors")
        saved = torch.load(sweep.main / f"{rate}.pt")
        assert all(torch.equal(saved[name.removeprefix("model.")], tensor) for name, tensor in final.items())


@pytest.mark.slow
def test_worker_that_lacks_the_best_checkpoint_leaves_without_failing_the_run(sweep: Sweep) -> None:
    pytest.importorskip("lightning")
    trainer = (
        TRAINERS["lightning"] + "    torch.load(trainer.checkpoint_callback.best_model_path, weights_only=False)\n"
    )
    for project in (sweep.main, sweep.other):
        (project / "folds.py").write_text(f"from common import *\n{trainer}{TRAINER_FOLDS}")
    launch = sweep.launch(COMMANDS["python"], "--min-workers", "2")
    join = sweep.join(launch, COMMANDS["python"])
    succeed(join)
    assert "only the main worker runs the rest of the script" in join.err
    launch.wait_for_output("next training is the run run-1/2", WAIT_S)
    first = sweep.list_runs()["run-1/1"]
    assert (first["state"], sorted(first["machines"])) == ("finished", ["main", "other"])


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["shared directory", "mode switch"])
def test_worker_exits_after_its_trainer_unless_it_can_train_again(cause: str, sweep: Sweep) -> None:
    pytest.importorskip("transformers")
    script = f"from common import *\n{TRAINERS['transformers']}{TRAINER_FOLDS}".replace("(0.001, 0.01)", "[0.01]")
    if cause == "shared directory":  # With another command, the worker gets no private copy.
        sweep.other, command = sweep.main, ("python", "-u", "folds.py")
    else:
        script = script.replace("for rate in [0.01]:", "if rate := 0.01:").replace(
            ".train()", ".train()\n    model.train()"
        )
        command = COMMANDS["python"]
    for project in (sweep.main, sweep.other):
        (project / "folds.py").write_text(f"{script}print('the rest has run')")
    launch = sweep.launch(COMMANDS["python"], "--min-workers", "2")
    join = sweep.join(launch, command)
    assert ["the rest has run" in succeed(process).out for process in (launch, join)] == [True, False]


SHELLS = {
    "left out": "[ -f out/$rate.pt ] || python train.py --lr $rate",
    "evaluated": "python train.py --lr $rate; python -c \"print('$rate')\" >> table.txt",
}


@pytest.mark.slow
@pytest.mark.parametrize("name", SHELLS)
def test_restarted_shell_gives_each_setting_its_own_run_and_row(name: str, sweep: Sweep) -> None:
    (sweep.main / "sweep.sh").write_text(f"for rate in {' '.join(RATES)}; do {SHELLS[name]}; done; true")
    slow = sweep.slow_down("0.03")
    launch = sweep.launch(COMMANDS["shell"])
    sweep.wait_for_training("0.03")
    succeed(sweep.loscar("pause"))
    launch.wait(WAIT_S)
    slow.unlink()

    # Without the records, a setting could get the model of one that the command leaves out.
    records = sweep.main / ".loscar/run-1/trainings.json"
    intact = records.read_bytes()
    records.write_bytes(intact[:-9])
    refused = sweep.loscar("resume")
    assert refused.wait(WAIT_S) == ConfigError.exit_code
    assert "trainings.json is damaged" in refused.err
    records.write_bytes(intact)

    succeed(sweep.loscar("resume"))
    assert [run["script"][-1] for run in sweep.list_runs().values()] == list(RATES)
    assert tuple(sweep.read_results()) == RATES
    assert name != "evaluated" or tuple((sweep.main / "table.txt").read_text().split()) == RATES
    sweep.assert_final_models(sweep.main)


@pytest.mark.slow
def test_setting_in_a_variable_is_no_retry_of_a_failed_one(sweep: Sweep) -> None:
    script = "from common import *\nrate = os.environ['RATE']\ntrain(rate, float(rate))\nassert rate != '0.001'\n"
    (sweep.main / "train.py").write_text(script)
    (sweep.main / "sweep.sh").write_text("for rate in 0.001 0.01; do RATE=$rate python train.py; done")
    succeed(sweep.launch(COMMANDS["shell"]))
    losses = sweep.read_results()
    assert losses["0.001"] > 2 * losses["0.01"]
