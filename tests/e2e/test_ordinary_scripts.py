"""Tests that ordinary scripts get their own result on two machines, with default settings."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from loscar_core.errors import ConfigError
from tests.harness.processes.commands import Process, Processes

pytestmark = pytest.mark.timeout(200)

WAIT_S = 150
LAUNCH = "launch", "--name", "main", "--listen", "127.0.0.1:0", "--dashboard", "127.0.0.1:0"

HEAD = """
import itertools, json, os, sys, time, torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(0)
is_main = os.path.basename(os.getcwd()) == "main"
x = torch.randn(1280, 16)
y = x[:, :4].argmax(1)
loader = DataLoader(TensorDataset(x, y, torch.arange(1280)), 32, shuffle=True)
model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 4))
parameters = list(model.parameters())
optimizer = torch.optim.Adam(parameters, 0.01)
results, position = {"trained": []}, None

def on_gradient(_):
    time.sleep(0.02)
    results["trained"].append(position)
model[2].bias.register_hook(on_gradient)

def step(loss):
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()

def report(**values):
    with open("results.json", "w") as file:
        json.dump(results | values, file)
"""


class Machines:
    """The directories `main` and `other`, in which two machines run a script."""

    def __init__(self, processes: Processes, directory: Path) -> None:
        self._processes = processes
        self.main, self.other = directory / "main", directory / "other"

    def launch(self, script: str, *options: str, command: tuple[str, ...] = (sys.executable, "train.py")) -> Process:
        self.main.mkdir(exist_ok=True)
        (self.main / "train.py").write_text(HEAD + script)
        return self._processes.loscar(*LAUNCH, *options, "--", *command, cwd=self.main)

    def join(self, launch: Process, script: str, *options: str, arguments: tuple[str, ...] = ()) -> Process:
        self.other.mkdir(exist_ok=True)
        (self.other / "train.py").write_text(HEAD + script)
        command = "--name", "other", *options, "--", sys.executable, "train.py", *arguments
        return self._processes.loscar("join", launch.wait_for_join_url(WAIT_S), *command, cwd=self.other)

    def train(self, script: str) -> tuple[Process, Process]:
        launch = self.launch(script, "--min-workers", "2")
        join = self.join(launch, script)
        assert (launch.wait(WAIT_S), join.wait(WAIT_S)) == (0, 0), launch.err + join.err
        return launch, join

    def train_together(self, script: str) -> list[dict[str, Any]]:
        """Train, and return the results of both machines after checking that they have shared the work."""
        launch, _ = self.train(script)
        results = [json.loads((home / "results.json").read_bytes()) for home in (self.main, self.other)]
        assert "gets no work" not in launch.err
        assert min(len(result["trained"]) for result in results) > 10, launch.err
        return results

    @property
    def final_model(self) -> dict[str, torch.Tensor]:
        return load_file(self.main / ".loscar/run-1/model.safetensors")


@pytest.fixture
def machines(processes: Processes, tmp_path: Path) -> Machines:
    return Machines(processes, tmp_path)


def slow(*values: Any, id: str) -> Any:
    return pytest.param(*values, id=id, marks=pytest.mark.slow)


def assert_equal(first: dict[str, torch.Tensor], second: dict[str, torch.Tensor]) -> None:
    torch.testing.assert_close(dict(first), dict(second), rtol=0, atol=0)


# --- What a script does to its weights ----------------------------------------------------------------------

CONSTRAINED = """
mask = torch.rand(64, 16) < 0.5
for epoch in range(4):
    for inputs, labels, _ in loader:
        step(cross_entropy(model(inputs), labels))
        with torch.no_grad():
            model[0].weight.mul_(mask)
        model[2].weight.data = nn.functional.normalize(model[2].weight.data)
torch.save(model.state_dict(), "model.pt")
report(mask=mask.tolist(), accuracy=(model(x).argmax(1) == y).float().mean().item())
"""


def test_every_copy_of_the_final_model_satisfies_the_loops_constraints(machines: Machines) -> None:
    results, _ = machines.train_together(CONSTRAINED)
    assert results["accuracy"] > 0.9
    for weights in (machines.final_model, *(torch.load(home / "model.pt") for home in (machines.main, machines.other))):
        assert not weights["0.weight"][~torch.tensor(results["mask"])].any()
        torch.testing.assert_close(weights["2.weight"].norm(dim=1), torch.ones(4))


RESTORED = """
for epoch in itertools.count():
    for inputs, labels, _ in loader:
        step(cross_entropy(model(inputs), labels))
    if epoch == 0:
        best = [parameter.detach().clone() for parameter in parameters]
    if str(epoch) == "2":
        break
{restore}
torch.save(model.state_dict(), "model.pt")
report(is_restored=all(map(torch.equal, torch.load("model.pt").values(), best)))
"""


@pytest.mark.parametrize(
    "restore",
    [
        pytest.param("for p, values in zip(parameters, best): p.data.copy_(values)", id="data"),
        slow("for p, values in zip(parameters, best): p.data = values.clone()", id="assignment"),
        slow("for p, values in zip(parameters, best): p.detach().copy_(values)", id="detach"),
        slow("with torch.no_grad(): torch._foreach_copy_(parameters, best)", id="no_grad"),
        slow("with torch.inference_mode(): torch._foreach_copy_(parameters, best)", id="inference_mode"),
    ],
)
def test_weights_that_the_script_restores_after_its_loop_are_saved(restore: str, machines: Machines) -> None:
    assert all(results["is_restored"] for results in machines.train_together(RESTORED.format(restore=restore)))


SAVED_BEFORE_THE_END = """
from safetensors.torch import save_file
for epoch in range(99):
    for inputs, labels, _ in loader:
        step(cross_entropy(model(inputs), labels))
    torch.save({"epoch": epoch, "model": {name: t.clone() for name, t in model.state_dict().items()}}, "partial")
    os.replace("partial", "last.pt")
    save_file(model.state_dict(), "last.safetensors")
    if str(epoch) == "2":
        break
report()
"""


def test_files_that_were_saved_before_an_unforeseen_end_get_the_final_model(machines: Machines) -> None:
    machines.train_together(SAVED_BEFORE_THE_END)
    checkpoint = torch.load(machines.main / "last.pt")
    assert checkpoint["epoch"] == 2
    assert_equal(checkpoint["model"], machines.final_model)
    assert_equal(load_file(machines.main / "last.safetensors"), machines.final_model)


# --- Batches that a loop leaves out -------------------------------------------------------------------------

LEAVING_OUT = """
batches = loader if "slices" not in {body!r} else list(zip(*(tensor.split(32) for tensor in loader.dataset.tensors)))
for epoch in range(4):
    for index, (inputs, labels, _) in enumerate(batches):
        position, is_bad = f"{{epoch}}-{{index}}", index % 10 == 9
        inputs = inputs * torch.tensor(float("nan") if is_bad else 1.0)
{body}
model.eval()
report()
"""

BODIES = {
    "infinite loss": """
        loss = cross_entropy(model(inputs), labels)
        if not torch.isfinite(loss):
            continue
        step(loss)""",
    "slices": """
        loss = cross_entropy(model(inputs), labels)  # The batches are slices.
        if loss.item() < 100:
            step(loss)""",
    "infinite norm": """
        cross_entropy(model(inputs), labels).backward()
        if nn.utils.clip_grad_norm_(parameters, 1.0).isfinite():
            optimizer.step()
        optimizer.zero_grad()""",
    "out of memory": """
        def run_out_of_memory(_, arguments):
            if arguments[0].isnan().any():
                raise torch.OutOfMemoryError
        model[0]._forward_pre_hooks[0] = run_out_of_memory
        try:
            step(cross_entropy(model(inputs), labels))
        except torch.OutOfMemoryError:
            optimizer.zero_grad()""",
}


@pytest.mark.parametrize("name", ["infinite loss", *(slow(name, id=name) for name in list(BODIES)[1:])])
def test_batches_that_only_their_machine_leaves_out_do_not_separate_the_machines(name: str, machines: Machines) -> None:
    first, second = machines.train_together(LEAVING_OUT.format(body=BODIES[name]))
    trained = [position for position in first["trained"] + second["trained"] if not position.endswith("9")]
    assert len(set(trained)) == 4 * 36
    assert len(trained) <= 4 * 36 + 2  # Both machines compute the first two steps.


# --- Differences between the machines -----------------------------------------------------------------------

SLICED = """
for position in range(160):
    rows = torch.randint(len(x), (32,))
    step(cross_entropy(model(x[rows]), y[rows]))
model.eval()
report()
"""


def test_machine_with_another_script_is_refused_until_its_user_allows_that(machines: Machines) -> None:
    script = SLICED.replace("range(160)", "itertools.count()")
    launch = machines.launch(script)
    edited = script + "# A comment."
    refused = machines.join(launch, edited, arguments=("--noise", "2", "--output-dir", "elsewhere"))
    assert refused.wait(WAIT_S) == ConfigError.exit_code
    assert "allow it with --metadata train.py=,noise=" in refused.err

    allowed = machines.join(launch, edited, "--metadata", "train.py=,noise=", arguments=("--noise", "2"))
    allowed.wait_for_output("the training losses and metrics", WAIT_S)


def test_machine_with_other_inputs_gets_no_work(machines: Machines) -> None:
    launch, _ = machines.train("x = x if is_main else x.flip(1)" + SLICED)
    assert "worker other gets no work, so the run takes longer: its inputs have other values" in launch.err
    assert len(json.loads((machines.main / "results.json").read_bytes())["trained"]) > 140


UNSEEN = """
import loscar
batches = itertools.cycle(zip(x.split(32), y.split(32)))
for position in range(80):
    if loscar.should_compute():
        inputs, labels = next(batches)
        step(cross_entropy(model(inputs), labels))
model.eval()
"""


@pytest.mark.slow
def test_machine_that_loads_its_batches_only_after_asking_gets_no_work(machines: Machines) -> None:
    launch, _ = machines.train(UNSEEN)
    assert "should_compute() sees no batch" in launch.err


CARRIED_STATE = """
class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = model
    def forward(self, inputs, state):
        state = (nn.functional.dropout(self.layers[0](inputs), 0.2) + state).tanh()
        return self.layers[2](state), state
recurrent, state = Recurrent(), torch.zeros(32, 64)
for epoch in range(3):
    for inputs, labels in zip(x.split(32), y.split(32)):
        scores, state = recurrent(inputs, state.detach() / 2)
        step(cross_entropy(scores, labels))
recurrent.eval()
report()
"""


@pytest.mark.slow
def test_state_that_the_model_has_produced_is_not_compared(machines: Machines) -> None:
    machines.train_together(CARRIED_STATE)


# --- Schedules and ends -------------------------------------------------------------------------------------

PLATEAU = """
scheduler, rates = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=1), []
for epoch, metric in enumerate([5, 4, 4, 4, 3, 3, 3, 3]):
    for inputs, labels, _ in itertools.islice(loader, 20):
        step(cross_entropy(model(inputs), labels))
    if epoch == 5 and os.path.exists("interrupt"):
        os.remove("interrupt")
        raise KeyboardInterrupt
    scheduler.step(metric if is_main else 1.0)
    rates.append(optimizer.param_groups[0]["lr"])
model.eval()
report(rates=rates)
"""
PLATEAU_RATES = [0.01] * 3 + [0.005] * 3 + [0.0025] * 2


def test_all_machines_follow_the_main_workers_plateau_scheduler(machines: Machines) -> None:
    first, second = machines.train_together(PLATEAU)
    assert first["rates"] == PLATEAU_RATES
    assert second["rates"][:-1] == first["rates"][:-1]  # The run may finish before the last call.


@pytest.mark.slow
def test_continued_run_keeps_the_rate_of_its_plateau_scheduler(machines: Machines) -> None:
    machines.main.mkdir()
    (machines.main / "interrupt").touch()
    assert machines.launch(PLATEAU).wait(WAIT_S) == 130
    launch = machines.launch(PLATEAU)
    assert launch.wait(WAIT_S) == 0, launch.err
    assert json.loads((machines.main / "results.json").read_bytes())["rates"] == PLATEAU_RATES


EARLY_STOP = """
for epoch in range(4):
    for inputs, labels, _ in loader:
        step(cross_entropy(model(inputs), labels))
    if not is_main:
        break
torch.save(model.state_dict(), "model.pt")
"""


@pytest.mark.slow
def test_machine_that_stops_before_the_given_steps_saves_no_local_model(machines: Machines) -> None:
    launch = machines.launch(EARLY_STOP, "--min-workers", "2", "--steps", "160")
    join = machines.join(launch, EARLY_STOP)
    assert launch.wait(WAIT_S) == 0, launch.err
    if join.wait(WAIT_S) == 0:
        assert_equal(torch.load(machines.other / "model.pt"), machines.final_model)
    else:  # The run had passed this machine's last step.
        assert not (machines.other / "model.pt").exists()


TRAINER_HEAD = """
scheduler, rates = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0), set()
def compute(inputs, labels):
    rates.add(optimizer.param_groups[0]["lr"])
    report(rates=sorted(rates))
    return cross_entropy(model(inputs), labels)
"""

TRAINERS = {
    "lightning": """
import lightning
class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = model
    def training_step(self, batch):
        return compute(*batch[:2])
    def validation_step(self, batch):
        self.log("validation_loss", 1.0)
    def configure_optimizers(self):
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "monitor": "validation_loss"}}
options = dict(logger=False, enable_checkpointing=False, enable_progress_bar=False, limit_val_batches=1)
lightning.Trainer(max_epochs=4, **options).fit(Module(), loader, loader)
""",
    "transformers": """
import transformers
class Trainer(transformers.Trainer):
    def compute_loss(self, _, batch, return_outputs=False, **options):
        return (torch.tensor(1.0), {}) if return_outputs else compute(batch["x"], batch["labels"])
samples = [{"x": row, "labels": label} for row, label in zip(x, y)]
arguments = transformers.TrainingArguments(
    "out", num_train_epochs=4, per_device_train_batch_size=32, eval_strategy="epoch", save_strategy="no", use_cpu=True,
    remove_unused_columns=False, label_names=["labels"], prediction_loss_only=True, metric_for_best_model="loss",
)
Trainer(model, arguments, train_dataset=samples, eval_dataset=samples[:8], optimizers=(optimizer, scheduler)).train()
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("library", TRAINERS)
def test_trainer_that_does_not_evaluate_follows_the_plateau_scheduler(library: str, machines: Machines) -> None:
    pytest.importorskip(library)
    for results in machines.train_together(TRAINER_HEAD + TRAINERS[library]):
        assert results["rates"] == [0.0025, 0.005, 0.01]


ENDLESS = """
try:
    while True:
        for inputs, labels, _ in loader:
            step(cross_entropy(model(inputs), labels))
except KeyboardInterrupt:
    torch.save(model.state_dict(), "model.pt")
"""


@pytest.mark.slow
@pytest.mark.parametrize("exception", ["KeyboardInterrupt", "()"])
def test_loop_without_an_end_is_interrupted_after_its_run(exception: str, machines: Machines) -> None:
    launch = machines.launch(ENDLESS.replace("KeyboardInterrupt", exception), "--duration", "2s")
    assert launch.wait(WAIT_S) == 0, launch.err
    assert "the script's loop has no end" in launch.err
    if exception == "KeyboardInterrupt":
        assert_equal(torch.load(machines.main / "model.pt"), machines.final_model)
