"""Scripts and libraries whose loops stay as they are."""

from __future__ import annotations

import gc
import signal
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from processes import Process, Processes, Server, status_of, wait_until
from torch import Tensor, nn
from torch.optim import SGD, Adagrad, Adam, Optimizer
from torch.utils.data import DataLoader, TensorDataset

import loscar
from loscar._attach import startup
from loscar._attach.loaders import DataLoaderSplitter
from loscar_core.errors import ConfigError

pytestmark = pytest.mark.timeout(150)

SCRIPT = """
import importlib.util, logging, sys, time
assert importlib.util.find_spec("torch")  # as libraries ask whether it is there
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
        time.sleep(0.001)
with torch.no_grad():
    print("tested", sum(len(inputs) for inputs, _ in loader))
torch.save(model.state_dict(), sys.argv[1])
"""


@pytest.fixture
def script(tmp_path: Path) -> Path:
    path = tmp_path / "train.py"
    path.write_text(SCRIPT)
    return path


def attached(processes: Processes, server: Server, *command: str | Path) -> Process:
    return processes.loscar("worker", "--join", server.address, "--", *map(str, command))


def test_scripts_join_by_words_before_their_command(processes: Processes, script: Path, tmp_path: Path) -> None:
    """They read no data in vain once the run is over, test with all of it, and save the run's model."""
    server = processes.server("--min-workers", "2", "--duration", "2s", "--linger", "100s")
    files = [tmp_path / f"{seed}.pt" for seed in range(2)]
    words = ("worker", "--join", server.address, "--split-data", "--", sys.executable, str(script))
    workers = [processes.loscar(*words, str(file), str(seed), "300") for seed, file in enumerate(files)]
    for worker in workers:
        assert worker.wait() == 0, worker.err
        assert worker.out == "tested 64\n"
        assert worker.err.count("joined run") == 1
    first, second = (torch.load(file) for file in files)
    assert all(torch.equal(first[name], second[name]) for name in first)
    status = status_of(server.address)
    assert status.phase == "finished"
    assert status.epochs > 1, "they share the data"


@pytest.mark.slow
def test_a_script_that_ends_or_dies_early_holds_up_nobody(processes: Processes, script: Path, tmp_path: Path) -> None:
    server = processes.server("--min-workers", "4", "--duration", "1h")

    def there() -> int:
        return len(status_of(server.address).members)

    broken, unhappy = (script.with_name(name) for name in ("broken.py", "unhappy.py"))
    broken.write_text(SCRIPT.replace("with torch.no_grad", "raise ArithmeticError\nwith torch.no_grad"))
    unhappy.write_text(SCRIPT.replace("with torch.no_grad", "raise SystemExit('no luck')\nwith torch.no_grad"))
    ends, fails, gives_up, killed = (
        attached(processes, server, sys.executable, path, tmp_path / "m", 0, epochs)
        for path, epochs in ((script, 20), (broken, 20), (unhappy, 20), (script, 10**6))
    )
    assert fails.wait() == 1
    assert "ArithmeticError" in fails.err
    assert gives_up.wait() == 1
    assert "no luck" in gives_up.err
    wait_until(lambda: there() == 2, "the failed ones have left")
    killed.signal(signal.SIGTERM)
    assert killed.wait() == 128 + signal.SIGTERM
    assert ends.wait() == 0, ends.err  # all that are left have finished, which ends the run
    assert status_of(server.address).phase == "finished"


@pytest.mark.slow
def test_forked_processes_leave_the_model_alone(processes: Processes, script: Path, tmp_path: Path) -> None:
    """At their end each would make a copy of it."""
    forking = """
import multiprocessing
from loscar._torch.flat_model import FlatModel

release = FlatModel.unflatten

def told(view):
    print("released", flush=True)
    release(view)

FlatModel.unflatten = told
child = multiprocessing.get_context("fork").Process(target=int)
child.start()
child.join()
with torch.no_grad"""
    script.write_text(SCRIPT.replace("with torch.no_grad", forking.strip()))
    server = processes.server("--min-workers", "1", "--duration", "1h", "--linger", "100s")
    worker = attached(processes, server, sys.executable, script, tmp_path / "m", 0, 1)
    assert worker.wait() == 0, worker.err
    assert worker.out.count("released") == 1


@pytest.mark.slow
def test_processes_of_torchrun_join_as_one_worker(processes: Processes, script: Path, tmp_path: Path) -> None:
    """They end before the run, and their group before them."""
    end = "\ntorch.distributed.destroy_process_group()\n"
    grouped = SCRIPT.replace(
        "model = nn.Linear(6, 2)",
        "torch.distributed.init_process_group('gloo')\nmodel = nn.Linear(6, 2)\n"
        "model = nn.parallel.DistributedDataParallel(model)",
    )
    script.write_text(grouped + end)
    server = processes.server("--min-workers", "1", "--duration", "1h", "--linger", "100s")
    torchrun = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")
    worker = attached(processes, server, sys.executable, *torchrun, script, tmp_path / "m", 0, 20)
    assert worker.wait(100) == 0, worker.err
    assert status_of(server.address).phase == "finished"


def test_a_command_without_training_and_options_that_do_not_go_with_one(processes: Processes) -> None:
    idle = processes.loscar("worker", "--join", "127.0.0.1:1", "--", sys.executable, "-c", "import torch")
    assert idle.wait() == ConfigError.exit_code
    assert "no PyTorch optimizer has taken a step" in idle.err
    wrong = processes.loscar("worker", "--lr", "0.1", "--", "true")
    assert wrong.wait() == ConfigError.exit_code
    assert "--lr applies only to a task" in wrong.err
    alone = processes.loscar("worker", "--split-data")
    assert alone.wait() == ConfigError.exit_code
    assert "--split-data applies only to a command" in alone.err
    unused = processes.loscar("worker", "--metrics", "127.0.0.1:0", "--", "true")
    assert unused.wait() == ConfigError.exit_code
    assert "--metrics applies only to a task" in unused.err
    missing = processes.loscar("worker", "--", "no-such-program")
    assert missing.wait() == ConfigError.exit_code
    assert "no-such-program" in missing.err


def test_a_script_without_a_data_loader_ends_with_the_run(processes: Processes, script: Path, tmp_path: Path) -> None:
    script.write_text(SCRIPT.replace("in loader:", "in iter(lambda: (x, x[:, :2]), None):"))
    server = processes.server("--min-workers", "1", "--rounds", "5", "--linger", "100s")
    command = sys.executable, str(script), str(tmp_path / "m"), "0", "1"
    worker = processes.loscar("worker", "--join", server.address, "--exit-on-finish", "--", *command)
    assert worker.wait() == 0, worker.err
    assert "Traceback" not in worker.err
    assert status_of(server.address).phase == "finished"


def test_all_models_of_a_loop_are_averaged(processes: Processes, caplog: pytest.LogCaptureFixture) -> None:
    """As of a generator and its critic; a lone parameter is left out, and named."""
    server = processes.server("--min-workers", "1", "--rounds", "5")
    generator, critic, lone = nn.Linear(3, 4), nn.Linear(4, 1), torch.zeros(1, requires_grad=True)
    optimizers = [SGD(critic.parameters(), lr=0.01), SGD(generator.parameters(), lr=0.01), SGD([lone], lr=0.01)]
    data = DataLoader(TensorDataset(torch.randn(64, 3)), batch_size=4)
    epochs = 0
    with loscar.attach(server.address) as run:
        assert run.progress == 0
        batches = 16
        while not run.finished or batches > 1:
            for batches, (x,) in enumerate(data, 1):  # noqa: B007
                (critic(generator(x)) + lone).mean().backward()
                for optimizer in optimizers:
                    optimizer.step()
            epochs += 1
        with torch.no_grad():
            assert len(list(data)) == 16
        assert run.session is not None
        assert [segment.name for segment in run.session.layout.parameters] == [
            "0.weight",
            "0.bias",
            "1.weight",
            "1.bias",
        ]
        assert run.session.layout.parameters[0].shape == (1, 4)
        assert run.session.steps <= 16 * epochs
    assert "SGD trains parameters that the run does not average" in caplog.text
    assert len(list(data)) == 16


def test_models_that_were_given_up_do_not_join(processes: Processes) -> None:
    """As long as nobody has looked for such garbage, it is there."""
    server = processes.server("--min-workers", "1", "--rounds", "3")
    for _ in range(2):
        tried = nn.Linear(2, 1)
        tried.optimizer = SGD(tried.parameters(), lr=0.1)
        tried.optimizer.model = tried  # type: ignore[attr-defined]
    del tried
    model = nn.Linear(3, 1)
    optimizer = SGD(model.parameters(), lr=0.01)
    with loscar.attach(server.address, exit_on_finish=True) as run:
        while True:
            model(torch.randn(2, 3)).mean().backward()
            optimizer.step()
    assert run.session is not None
    assert [segment.shape for segment in run.session.layout.parameters] == [(1, 3), (1,)]


def test_a_critic_that_is_frozen_at_the_first_step_is_averaged(processes: Processes) -> None:
    """Once the run is over, no step of either stays, and no forward pass, so that a script may save both."""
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
def test_a_notebooks_cells_join_with_all_their_models_each_time(processes: Processes) -> None:
    """Resumed ones, interrupted ones, and new ones while a traceback keeps the old alive."""
    server = processes.server("--min-workers", "1", "--duration", "1h")
    Models = tuple[nn.Module, list[Optimizer]]

    def made() -> Models:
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
            joined.append(len(run.session.layout.parameters))
            raise KeyboardInterrupt

    joined: list[int] = []
    resumed, kept = made(), []
    step(resumed)
    for models in (resumed, resumed, None, None):
        with pytest.raises(KeyboardInterrupt) as interrupted:
            cell(models or made())
        kept.append(interrupted)
    assert joined == [4] * 4


def test_steps_count_when_another_optimizer_goes_on_with_a_model(processes: Processes) -> None:
    """As where each phase of a training makes its own."""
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


def test_steps_count_when_parts_of_a_model_are_trained_one_after_the_other(processes: Processes) -> None:
    """With optimizers that are all there from the beginning; while they take turns, they take one step together."""
    server = processes.server("--min-workers", "1", "--duration", "1h")
    model = nn.Sequential(nn.Linear(3, 2), nn.Linear(2, 1))
    first, second = (SGD(part.parameters(), lr=0.01) for part in model)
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


@pytest.mark.slow  # imports the whole compiler
@pytest.mark.filterwarnings("ignore::DeprecationWarning:torch")
def test_compiled_steps_count(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", "--rounds", "3")
    model = nn.Linear(3, 1)
    optimizer = SGD(model.parameters(), lr=0.01)
    step = torch.compile(lambda: optimizer.step(), backend="eager")
    taken = 0
    with loscar.attach(server.address) as run:
        while not run.finished:
            model(torch.randn(2, 3)).mean().backward()
            step()
            taken += 1
        assert run.session is not None
        assert run.session.steps == taken


def test_a_block_is_left_when_the_run_is_over(processes: Processes) -> None:
    server = processes.server("--min-workers", "1", "--rounds", "3")
    model = nn.Linear(3, 1)
    optimizer = Adam(model.parameters())
    with loscar.attach(server.address, exit_on_finish=True) as run:
        while True:
            model(torch.randn(2, 3)).mean().backward()
            optimizer.step()
    assert run.finished


def hidden(model: nn.Module) -> list[SGD]:
    optimizer = SGD(model.parameters(), lr=0.01)
    gc.freeze()  # as before forking, to save memory
    return [optimizer]


def one_for_each(model: nn.Module) -> list[SGD]:
    return [SGD([parameter], lr=0.01) for parameter in model.parameters()]


def counting(model: nn.Module) -> list[SGD]:
    optimizer = SGD(model.parameters(), lr=0.01)
    optimizer.state["calls"] = 0  # type: ignore[assignment, index]
    return [optimizer]


@pytest.mark.parametrize("made", [hidden, one_for_each, counting])
def test_a_model_joins_whatever_its_optimizers_look_like(
    processes: Processes, made: Callable[[nn.Module], list[SGD]]
) -> None:
    server = processes.server("--min-workers", "1", "--rounds", "3")
    model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3))
    try:
        with loscar.attach(server.address) as run:
            optimizers = made(model)
            while not run.finished:
                model(torch.randn(2, 3)).mean().backward()
                for optimizer in optimizers:
                    optimizer.step()
            assert run.session is not None
            assert len(run.session.layout.parameters) == 4
            assert (gc.get_freeze_count() > 0) is (made is hidden)
    finally:
        gc.unfreeze()


def alike() -> Tensor:
    models = [nn.Linear(3, 3) for _ in range(3)]
    optimizers = [SGD(model.parameters(), lr=0.1) for model in models]
    optimizers[0].step()
    return models[0].weight


def homeless() -> None:
    SGD([torch.zeros(1, requires_grad=True)], lr=0.1).step()


def unshuffled() -> None:
    (x,) = next(iter(DataLoader(TensorDataset(torch.randn(4, 3)), batch_size=4)))
    model = nn.Linear(3, 1)
    model(x).mean().backward()
    SGD(model.parameters(), lr=0.1).step()


@pytest.mark.parametrize(
    ("act", "message"),
    [
        (alike, "two optimizers train models that look alike"),
        (homeless, "no module has"),
        (int, "no PyTorch optimizer"),
        (unshuffled, "no DataLoader shuffles a dataset"),
    ],
)
def test_what_cannot_be_attached_is_refused(act: object, message: str) -> None:
    with pytest.raises(ConfigError, match=message), loscar.attach("127.0.0.1:1", split_data=act is unshuffled):
        act()  # type: ignore[operator]


def test_a_shared_loader_outlives_its_run() -> None:
    """Without a session it reads all data once, as before. The next run shares them again, as in a notebook."""
    loader = DataLoader(TensorDataset(torch.arange(10)), batch_size=4, shuffle=True)
    for _ in range(2):
        shared = DataLoaderSplitter(lambda: None)
        with shared.patch_data_loaders():
            assert sorted(torch.cat([numbers for (numbers,) in loader]).tolist()) == list(range(10))
        shared.require_shuffled_loader()


def indexed_loader(length: int, batch_size: int) -> DataLoader[Any]:
    return DataLoader(TensorDataset(torch.randn(length, 4), torch.arange(length)), batch_size, shuffle=True)


@pytest.fixture
def train_step(processes: Processes) -> Iterator[Callable[[Tensor], None]]:
    """A function that takes one step within `attach(split_data=True)`."""
    server = processes.server("--min-workers", "1", "--duration", "1h")
    model = nn.Linear(4, 1)
    optimizer = SGD(model.parameters(), lr=0.01)

    def step(inputs: Tensor) -> None:
        model(inputs).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    with loscar.attach(server.address, split_data=True):
        yield step
    assert status_of(server.address).epochs > 0, "the server has assigned data"


def test_loaders_of_equal_length_are_read_together_in_different_orders(train_step: Callable[[Tensor], None]) -> None:
    first, second = indexed_loader(64, 8), indexed_loader(64, 8)
    for left, right in ((first, second), (first, first)):
        for (a, a_indices), (b, b_indices) in zip(left, right, strict=True):
            assert not torch.equal(a_indices, b_indices)
            train_step(a - b)


def test_batch_size_changes_between_epochs(train_step: Callable[[Tensor], None]) -> None:
    for batch_size in (8, 16, 4):
        for inputs, _ in indexed_loader(64, batch_size):
            assert len(inputs) == batch_size
            train_step(inputs)


def test_passes_without_steps_yield_each_sample_once(train_step: Callable[[Tensor], None]) -> None:
    """Gradients are enabled while the loader is read, as when `no_grad` stands inside the loop."""
    train, trained = indexed_loader(50, 8), Counter[int]()
    for epoch in range(6):
        for inputs, indices in train:
            train_step(inputs)
            trained.update(indices.tolist() if epoch else [])
        for loader in (train, indexed_loader(50, 7), indexed_loader(30, 8)):
            evaluated = torch.cat([indices for _, indices in loader])
            assert sorted(evaluated.tolist()) == list(range(len(loader.dataset)))  # type: ignore[arg-type]
    assert max(trained.values()) - min(trained.values()) <= 2, "the assignment goes through whole epochs"


def test_unshuffled_training_beside_shuffled_validation_is_reported(
    processes: Processes, caplog: pytest.LogCaptureFixture
) -> None:
    server = processes.server("--min-workers", "1", "--duration", "1h")
    model = nn.Linear(4, 1)
    optimizer = SGD(model.parameters(), lr=0.01)
    with loscar.attach(server.address, split_data=True):
        list(indexed_loader(8, 4))
        for _ in range(101):
            optimizer.step()
    assert "the data is not split among the workers" in caplog.text


EXIT_PROBE = """
import multiprocessing, sys, threading
from loscar._attach.exit_status import ExitWatcher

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
        ("p = multiprocessing.Process(target=lambda: 1 / 0); p.start(); p.join()", ["failed", "succeeded"]),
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
    refused = pytest.raises(ConfigError, match="joined a run already")
    with loscar.join(server.address, model), refused, loscar.attach(server.address):
        optimizer.step()


class Derived(SGD):
    def step(self, closure: Any = None) -> Any:
        return super().step(closure)


@pytest.mark.parametrize("kind", [SGD, Derived])
def test_an_optimizer_given_to_join_counts_its_steps(processes: Processes, kind: type[SGD]) -> None:
    server = processes.server("--min-workers", "1", "--rounds", "3")
    model = nn.Linear(3, 1)
    SGD(model.parameters())  # from now on PyTorch tells of both steps of a derived class
    optimizer = kind(model.parameters(), lr=0.01)
    with pytest.raises(ConfigError, match="Linear is not a torch"):
        loscar.join(server.address, model, optimizer=model)  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="trains no parameter of this model"):
        loscar.join(server.address, nn.Linear(3, 1), optimizer=optimizer)
    taken = 0
    with loscar.join(server.address, model, optimizer=optimizer) as session:
        while not session.finished:
            model(torch.randn(2, 3)).mean().backward()
            optimizer.step()
            session.step(loss=1.0)
            taken += 1
        assert session.steps == taken
    optimizer.step()  # afterwards the model is trained as without a session
