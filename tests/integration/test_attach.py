"""Tests of `loscar.attach` and `loscar join -- COMMAND`, which join a run without changes to the training loop."""

from __future__ import annotations

import gc
import inspect
import re
import signal
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD, Adagrad, Optimizer
from torch.utils.data import DataLoader, TensorDataset

import loscar
from loscar import startup
from loscar._hooks.frames import iter_callers, iter_frames
from loscar._hooks.heap import live_instances
from loscar._hooks.process_exit import ExitWatcher
from loscar_core.errors import ConfigError, ModelMismatchError
from tests.harness.processes.commands import Process, Processes, Server, status_of, wait_until

pytestmark = [pytest.mark.timeout(150), pytest.mark.usefixtures("no_earlier_optimizers")]

SCRIPT = """
import importlib.util, logging, sys, time
assert importlib.util.find_spec("torch")  # Libraries check for PyTorch in this way.
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

logging.basicConfig(level="INFO")
torch.manual_seed(int(sys.argv[2]))
x = torch.randn(64, 6)
loader = DataLoader(TensorDataset(x, x[:, :2]), batch_size=8, shuffle=True)
model = nn.Linear(6, 2)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
for epoch in range(int(sys.argv[3])):
    for inputs, targets in loader:
        loss = (model(inputs) - targets).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(0.01)
with torch.no_grad():
    print("tested", sum(len(inputs) for inputs, _ in loader))
torch.save(model.state_dict(), sys.argv[1])
"""


@pytest.fixture
def script(tmp_path: Path) -> Path:
    path = tmp_path / "train.py"
    path.write_text(SCRIPT)
    return path


def start_attached(processes: Processes, server: Server, *command: str | Path) -> Process:
    return processes.loscar("join", server.address, "--", *map(str, command))


@pytest.mark.cold_start
def test_unmodified_scripts_join_through_the_join_command(processes: Processes, script: Path, tmp_path: Path) -> None:
    """After the run, the scripts skip the remaining training data, test on all data, and save the global model."""
    server = processes.server("--min-workers", "2", "--duration", "2s", "--linger", "100s")
    files = [tmp_path / f"{seed}.pt" for seed in range(2)]
    arguments = ("join", server.address, "--", sys.executable, str(script))
    workers = [processes.loscar(*arguments, str(file), str(seed), "70") for seed, file in enumerate(files)]
    for worker in workers:
        assert worker.wait() == 0, worker.err
        assert worker.out == "tested 64\n"
        assert worker.err.count("joined run") == 1
    first, second = (torch.load(file) for file in files)
    assert all(torch.equal(first[name], second[name]) for name in first)
    assert status_of(server.address).phase == "finished"


@pytest.mark.slow
def test_script_that_ends_or_dies_early_blocks_no_other_worker(
    processes: Processes, script: Path, tmp_path: Path
) -> None:
    # The server paces the short loops. If it took their data for different, they would become 128 times as slow.
    options = "--duration", "1h", "--recovery-timeout", "1s", "--aggregation", "adaptive"
    server = processes.server("--min-workers", "4", *options)

    def member_count() -> int:
        return len(status_of(server.address).members)

    broken, exiting = (script.with_name(name) for name in ("broken.py", "unhappy.py"))
    broken.write_text(SCRIPT.replace("with torch.no_grad", "raise ArithmeticError\nwith torch.no_grad"))
    exiting.write_text(SCRIPT.replace("with torch.no_grad", "raise SystemExit('no luck')\nwith torch.no_grad"))
    ends, fails, gives_up, killed = (
        start_attached(processes, server, sys.executable, path, tmp_path / "m", 0, epochs)
        for path, epochs in ((script, 5), (broken, 5), (exiting, 5), (script, 10**6))
    )
    assert fails.wait() == 1
    assert "ArithmeticError" in fails.err
    assert gives_up.wait() == 1
    assert "no luck" in gives_up.err
    wait_until(lambda: member_count() == 2, "the failed workers have left")
    killed.signal(signal.SIGTERM)
    assert killed.wait() == 128 + signal.SIGTERM
    assert ends.wait() == 0, ends.err  # The terminated worker does not return, so the run ends.
    assert status_of(server.address).phase == "finished"


@pytest.mark.slow
def test_forked_child_does_not_unflatten_the_model_on_exit(processes: Processes, script: Path, tmp_path: Path) -> None:
    """Unflattening would copy the model in every child process."""
    forking = """
import multiprocessing
from loscar._torch.flat_model import FlatModel

release = FlatModel.unflatten

def logged_unflatten(view):
    print("released", flush=True)
    release(view)

FlatModel.unflatten = logged_unflatten
child = multiprocessing.get_context("fork").Process(target=int)
child.start()
child.join()
with torch.no_grad"""
    script.write_text(SCRIPT.replace("with torch.no_grad", forking.strip()))
    server = processes.server("--min-workers", "1", "--duration", "1h", "--linger", "100s")
    worker = start_attached(processes, server, sys.executable, script, tmp_path / "m", 0, 1)
    assert worker.wait() == 0, worker.err
    assert worker.out.count("released") == 1


@pytest.mark.slow
def test_processes_of_torchrun_join_as_one_worker(processes: Processes, script: Path, tmp_path: Path) -> None:
    """The ranks exit before the run ends, and they destroy their process group first."""
    end = "\ntorch.distributed.destroy_process_group()\n"
    grouped = SCRIPT.replace(
        "model = nn.Linear(6, 2)",
        "torch.distributed.init_process_group('gloo')\nmodel = nn.Linear(6, 2)\n"
        "model = nn.parallel.DistributedDataParallel(model)",
    )
    script.write_text(grouped + end)
    server = processes.server("--min-workers", "1", "--duration", "1h", "--linger", "100s")
    torchrun = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")
    worker = start_attached(processes, server, sys.executable, *torchrun, script, tmp_path / "m", 0, 20)
    assert worker.wait(100) == 0, worker.err
    assert status_of(server.address).phase == "finished"


def test_command_without_training_and_misplaced_options_are_rejected(processes: Processes) -> None:
    server = processes.server()
    idle = processes.loscar("join", server.address, "--", sys.executable, "-c", "import torch")
    assert idle.wait() == ConfigError.exit_code
    assert "no PyTorch optimizer has taken a step" in idle.err
    wrong = processes.loscar("join", "--lr", "0.1", "--", "true")
    assert wrong.wait() == ConfigError.exit_code
    assert "--lr is a script's argument" in wrong.err
    unused = processes.loscar("join", "--download", "--", "true")
    assert unused.wait() == ConfigError.exit_code
    assert "--download is a script's argument" in unused.err
    missing = processes.loscar("join", server.address, "--", "no-such-program")
    assert missing.wait() == ConfigError.exit_code
    assert "no-such-program" in missing.err


def test_a_script_without_a_data_loader_ends_with_the_run(processes: Processes, script: Path, tmp_path: Path) -> None:
    script.write_text(SCRIPT.replace("in loader:", "in iter(lambda: (x, x[:, :2]), None):"))
    server = processes.server("--min-workers", "1", "--rounds", "5", "--linger", "100s")
    command = sys.executable, str(script), str(tmp_path / "m"), "0", "1"
    worker = processes.loscar("join", server.address, "--exit-on-finish", "--", *command)
    assert worker.wait() == 0, worker.err
    assert "Traceback" not in worker.err
    assert status_of(server.address).phase == "finished"


def test_all_models_of_a_loop_are_averaged(processes: Processes, caplog: pytest.LogCaptureFixture) -> None:
    """The loop trains a generator and a critic. A tensor with a late optimizer is left out with a warning."""
    server = processes.server("--min-workers", "1", "--rounds", "5")
    generator, critic, standalone = nn.Linear(3, 4), nn.Linear(4, 1), torch.zeros(1, requires_grad=True)
    optimizers = [SGD(critic.parameters(), lr=0.01), SGD(generator.parameters(), lr=0.01)]
    data = DataLoader(TensorDataset(torch.randn(64, 3)), batch_size=4)
    epochs = 0
    with loscar.attach(server.address) as run:
        assert run.progress == 0
        epochs_after_run = 0
        while epochs_after_run < 2:
            epochs_after_run += run.finished
            for (x,) in data:
                critic(generator(x)).mean().backward()
                for optimizer in optimizers:
                    optimizer.step()
            SGD([standalone], lr=0.01).step()  # An evaluation may fit parameters of its own.
            epochs += 1
        with torch.no_grad():
            assert len(list(data)) == 16
        assert run.session is not None
        assert [spec.name for spec in run.session.layout.parameters] == [
            "0.weight",
            "0.bias",
            "1.weight",
            "1.bias",
        ]
        assert run.session.layout.parameters[0].shape == (1, 4)
        assert run.session.steps <= 16 * epochs
    assert "SGD trains parameters that the run does not average" in caplog.text
    assert len(list(data)) == 16


def test_discarded_models_do_not_join(processes: Processes) -> None:
    """Models in reference cycles stay in memory until the garbage collector runs."""
    server = processes.server("--min-workers", "1", "--rounds", "3")
    for _ in range(2):
        discarded = nn.Linear(2, 1)
        discarded.optimizer = SGD(discarded.parameters(), lr=0.1)
        discarded.optimizer.model = discarded  # type: ignore[attr-defined]
    del discarded
    model = nn.Linear(3, 1)
    optimizer = SGD(model.parameters(), lr=0.01)
    with loscar.attach(server.address, exit_on_finish=True) as run:
        while True:
            model(torch.randn(2, 3)).mean().backward()
            optimizer.step()
    assert run.finished
    assert run.session is not None
    assert [spec.shape for spec in run.session.layout.parameters] == [(1, 3), (1,)]


def test_a_critic_that_is_frozen_at_the_first_step_is_averaged(processes: Processes) -> None:
    """After the run, steps and forward passes change neither model, so that a script can save both."""
    server = processes.server("--min-workers", "1", "--rounds", "5")
    generator, critic = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4)), nn.Linear(4, 1)
    optimizers = [SGD(generator.parameters(), lr=0.01), SGD(critic.parameters(), lr=0.01)]
    data = DataLoader(TensorDataset(torch.randn(8, 3)), batch_size=4)
    with loscar.attach(server.address) as run:

        def epoch(*, steps: bool = True) -> dict[str, Tensor]:
            for (x,) in data:
                critic.requires_grad_(False)
                critic(generator(x)).mean().backward()
                critic.requires_grad_(True)
                critic(generator(x)).mean().backward()
                for optimizer in optimizers if steps else ():
                    optimizer.step()
            return {name: value.clone() for name, value in nn.ModuleList([generator, critic]).state_dict().items()}

        critic.requires_grad_(False)
        critic(generator(torch.randn(4, 3))).mean().backward()
        optimizers[0].step()
        assert run.session is not None
        assert len(run.session.layout.parameters) == 6
        while not run.finished:
            epoch()
        final = epoch()
        for later in (epoch(), epoch(steps=False)):
            assert all(torch.equal(value, final[name]) for name, value in later.items())


@pytest.mark.slow
def test_each_notebook_cell_joins_with_all_its_models(processes: Processes) -> None:
    """This covers resumed models, interrupted models, and new models while a traceback keeps the old ones alive."""
    server = processes.server("--min-workers", "1", "--duration", "1h")
    Models = tuple[nn.Module, list[Optimizer]]

    def make_models() -> Models:
        model = nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 1))
        # Adagrad has a state before its first step.
        return model, [SGD(model[0].parameters(), lr=0.1, momentum=0.9), Adagrad(model[1].parameters())]

    def step(models: Models) -> None:
        models[0](torch.randn(2, 3)).mean().backward()
        for optimizer in models[1]:
            optimizer.step()

    def cell(models: Models) -> None:
        with loscar.attach(server.address) as run:
            step(models)
            assert run.session is not None
            parameter_counts.append(len(run.session.layout.parameters))
            raise KeyboardInterrupt

    parameter_counts: list[int] = []
    resumed, exceptions = make_models(), []
    step(resumed)
    for models in (resumed, resumed, None, None):
        with pytest.raises(KeyboardInterrupt) as interrupted:
            cell(models or make_models())
        exceptions.append(interrupted)
    assert parameter_counts == [4] * 4


def test_steps_count_when_a_new_optimizer_takes_over_the_model(processes: Processes) -> None:
    """Some scripts create an optimizer for each training phase."""
    server = processes.server("--min-workers", "1", "--duration", "1h")
    model = nn.Linear(3, 1)
    with loscar.attach(server.address) as run:
        for _ in range(3):
            optimizer = SGD(model.parameters(), lr=0.01)
            for _ in range(4):
                model(torch.randn(2, 3)).mean().backward()
                optimizer.step()
        assert run.session is not None
        assert run.session.steps == 12


def test_steps_count_when_layers_are_trained_one_after_another(processes: Processes) -> None:
    """All optimizers exist from the start. When they alternate, one step of each counts as a single step."""
    server = processes.server("--min-workers", "1", "--duration", "1h")
    model = nn.Sequential(nn.Linear(3, 2), nn.Linear(2, 1))
    first, second = (SGD(layer.parameters(), lr=0.01) for layer in model)
    with loscar.attach(server.address) as run:
        counted = []
        for optimizers in ([first], [second], [first, second]):
            for _ in range(10):
                model(torch.randn(2, 3)).mean().backward()
                for optimizer in optimizers:
                    optimizer.step()
            assert run.session is not None
            counted.append(run.session.steps)
        assert counted == [10, 19, 29]


@pytest.mark.slow  # This test imports the whole compiler.
@pytest.mark.filterwarnings("ignore::DeprecationWarning:torch")
def test_compiled_steps_count(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", "--rounds", "3")
    model = nn.Linear(3, 1)
    optimizer = SGD(model.parameters(), lr=0.01)
    step = torch.compile(lambda: optimizer.step(), backend="eager")
    steps_taken = 0
    with loscar.attach(server.address) as run:
        while not run.finished:
            model(torch.randn(2, 3)).mean().backward()
            step()
            steps_taken += 1
        assert run.session is not None
        assert run.session.steps == steps_taken


def one_per_parameter(model: nn.Module) -> list[SGD]:
    return [SGD([parameter], lr=0.01) for parameter in model.parameters()]


def with_custom_state(model: nn.Module) -> list[SGD]:
    optimizer = SGD(model.parameters(), lr=0.01)
    optimizer.state["calls"] = 0  # type: ignore[assignment, index]
    return [optimizer]


@pytest.mark.parametrize("make_optimizers", [one_per_parameter, with_custom_state])
def test_model_joins_with_unusual_optimizers(
    processes: Processes, make_optimizers: Callable[[nn.Module], list[SGD]]
) -> None:
    server = processes.server("--min-workers", "1", "--rounds", "3")
    model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3))
    with loscar.attach(server.address) as run:
        optimizers = make_optimizers(model)
        while not run.finished:
            model(torch.randn(2, 3)).mean().backward()
            for optimizer in optimizers:
                optimizer.step()
        assert run.session is not None
        assert len(run.session.layout.parameters) == 4


@pytest.mark.parametrize("frozen", [False, True])
def test_live_instances_finds_frozen_objects_and_keeps_them_frozen(
    frozen: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Scripts call `gc.freeze` before forking, to save memory."""
    monkeypatch.undo()  # Restore the functions that `no_earlier_optimizers` has replaced.
    optimizer = Derived(nn.Linear(1, 1).parameters())
    if frozen:
        gc.freeze()
    else:
        gc.unfreeze()
    assert optimizer in live_instances(SGD)
    assert (gc.get_freeze_count() > 0) is frozen


def test_live_instances_does_not_disturb_a_thread_that_builds_tuples() -> None:
    """CPython resizes a tuple that it fills from a generator, and raises SystemError if anything else refers to it."""
    _heap = [[] for _ in range(300_000)]  # The search must outlast the interpreter's switch interval.
    is_done = threading.Event()

    def build_tuples() -> None:
        while not is_done.is_set():
            tuple([] for _ in range(100))

    with ThreadPoolExecutor(1) as pool:
        building = pool.submit(build_tuples)
        for _ in range(5):
            live_instances(SGD)
        is_done.set()
        building.result()


def train_master_weights() -> None:
    model = nn.Linear(3, 3)
    SGD([model.weight.detach().clone().requires_grad_()], lr=0.1).step()


@pytest.mark.parametrize(
    ("train", "message"),
    [
        (train_master_weights, "trains master weights"),
        (int, "no PyTorch optimizer"),
    ],
)
def test_attach_rejects_unsupported_loops(train: object, message: str) -> None:
    with (
        pytest.raises(ConfigError, match=message),
        loscar.attach("127.0.0.1:1"),
    ):
        train()  # type: ignore[operator]


# The probe contains the class instead of importing it, because its module imports PyTorch.
EXIT_PROBE = f"""
from __future__ import annotations
import gc, multiprocessing, sys, threading, types

EXIT_CODE = types.SimpleNamespace(owner=SystemExit, name="code")
{inspect.getsource(iter_frames)}
{inspect.getsource(iter_callers)}
{inspect.getsource(ExitWatcher)}
watcher = ExitWatcher()
threading._register_atexit(lambda: print("failed" if watcher.find_failure() else "succeeded", flush=True))
"""


@pytest.mark.parametrize(
    ("ending", "reports"),
    [
        ("raise SystemExit('bad data')", ["failed"]),
        ("exit(2)", ["failed"]),
        ("sys.exit(1)", ["failed"]),
        ("1 / 0", ["failed"]),
        ("raise SystemExit(0)", ["succeeded"]),
        ("try: sys.exit(1)\nexcept SystemExit as error: assert error.code == 1", ["succeeded"]),
        ("p = multiprocessing.get_context('fork').Process(target=abs); p.start(); p.join()", ["failed", "succeeded"]),
    ],
)
def test_exit_handler_knows_whether_the_script_failed(ending: str, reports: list[str], processes: Processes) -> None:
    script = processes.python("-c", EXIT_PROBE + ending, PYTHONPATH=startup.__path__[0])
    assert (script.wait() != 0) is (reports[-1] == "failed")
    assert script.out.split() == reports


def test_a_model_does_not_join_twice(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", "--rounds", "3")
    model = nn.Linear(3, 1)
    optimizer = SGD(model.parameters(), lr=0.01)
    rejected = pytest.raises(ConfigError, match="joined a run already")
    with loscar.join(server.address, model), rejected, loscar.attach(server.address):
        optimizer.step()


class Derived(SGD):
    def step(self, closure: Any = None) -> Any:
        return super().step(closure)


@pytest.mark.parametrize("optimizer_class", [SGD, Derived])
def test_an_optimizer_given_to_join_counts_its_steps(processes: Processes, optimizer_class: type[SGD]) -> None:
    server = processes.server("--min-workers", "1", "--rounds", "3")
    model = nn.Linear(3, 1)
    SGD(model.parameters())  # From now on, PyTorch runs its hooks for both `step` calls of a subclass.
    optimizer = optimizer_class(model.parameters(), lr=0.01)
    with pytest.raises(ConfigError, match="Linear is not a torch"):
        loscar.join(server.address, model, optimizer=model)  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="trains no parameter of this model"):
        loscar.join(server.address, nn.Linear(3, 1), optimizer=optimizer)
    steps_taken = 0
    with loscar.join(server.address, model, optimizer=optimizer) as session:
        while not session.finished:
            model(torch.randn(2, 3)).mean().backward()
            optimizer.step()
            session.step(loss=1.0)
            steps_taken += 1
        assert session.steps == steps_taken
    optimizer.step()  # After the block, the model trains without a session.


def test_expected_error_of_a_script_is_one_message_and_one_hint(processes: Processes, script: Path) -> None:
    server = processes.server("--min-workers", "1")
    with loscar.join(server.address, nn.Linear(3, 2)):
        worker = start_attached(processes, server, sys.executable, script, script.with_suffix(".pt"), "0", "1")
        assert worker.wait() == ModelMismatchError.exit_code, worker.err
    # The command may print the run's progress while the script exits.
    [(message, hint)] = re.findall(r"^(loscar: .*)\n(.*)", worker.err, re.MULTILINE)
    assert message.startswith("loscar: wrong model: ")
    assert hint == f"  {ModelMismatchError.hint}"
    assert "Traceback" not in worker.err
