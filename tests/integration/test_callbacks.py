"""Tests of the Lightning and Hugging Face callbacks with the real trainers, often next to a plain training loop."""

from __future__ import annotations

import logging
import pickle
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

import loscar
from loscar._attach.attach import attached_blocks
from loscar._hooks.trainers import warn_if_untested
from loscar._torch.flat_model import FlatModel
from loscar.session import Session
from loscar_core.errors import ConfigError, ConnectError
from loscar_proto.formats.model_file import save_model
from tests.harness.processes.commands import Processes, Server, departures
from tests.harness.protocol.session_engine import leader_of

pytestmark = [
    pytest.mark.slow,
    pytest.mark.ci,
    pytest.mark.timeout(200),
    pytest.mark.usefixtures("no_earlier_optimizers"),
    # These warnings come from the frameworks.
    pytest.mark.filterwarnings("ignore:.*does not have many workers"),
    pytest.mark.filterwarnings("ignore:.*LeafSpec:FutureWarning"),
    pytest.mark.filterwarnings("ignore:.*callbacks used to create the checkpoint"),
    pytest.mark.filterwarnings("ignore:.*your dataloader is not resumable"),
]
ACCUMULATE = 3
BATCHES = 24
"""Number of batches in an epoch, which gives 8 optimizer steps."""


class Samples(Dataset[dict[str, Tensor]]):
    """Noiseless linear data, with the keys that the Hugging Face trainer passes to `forward`."""

    def __len__(self) -> int:
        return 4 * BATCHES

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        x = torch.randn(6, generator=torch.Generator().manual_seed(index))
        return {"x": x, "labels": x[:2]}


class Net(nn.Module):
    """The model of all workers. `forward` also returns the loss, as the Hugging Face trainer requires."""

    def __init__(self, seed: int = 0) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.net = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 2))
        self.forwards = 0
        self.fails_at: int | None = None

    def forward(self, x: Tensor, labels: Tensor) -> dict[str, Tensor]:
        self.forwards += 1
        if self.forwards == self.fails_at:
            raise ArithmeticError("the batch is broken")
        out = self.net(x)
        return {"loss": (out - labels).square().mean(), "logits": out}

    def vector(self) -> np.ndarray:
        return torch.cat([p.detach().reshape(-1) for p in self.net.parameters()]).numpy()


def plain_worker(server: Server, model: nn.Module, net: Net, name: str, step_s: float) -> Session:
    """Train in a plain loop until the run finishes.

    The loop uses neither an optimizer nor `backward`, because the callback's block observes those in all threads.
    """
    parameters = list(model.parameters())
    batches = list(DataLoader(Samples(), 4))
    with loscar.join(
        server.address, model, name=name, network=loscar.NetworkOptions(connect_timeout_s=15, server_timeout_s=5)
    ) as session:
        while not session.finished:
            gradients = torch.autograd.grad(net(**batches[session.steps % BATCHES])["loss"], parameters)
            with torch.no_grad():
                for parameter, gradient in zip(parameters, gradients, strict=True):
                    parameter.sub_(gradient, alpha=0.05)
            time.sleep(step_s)
            session.step()
    return session


@contextmanager
def second_worker(server: Server, model: nn.Module, net: Net, step_s: float = 0.0) -> Iterator[None]:
    """Run a second worker in a thread. If the block fails, kill the server so that this worker exits too."""
    with ThreadPoolExecutor(1) as pool:
        plain = pool.submit(plain_worker, server, model, net, "plain", step_s)
        try:
            yield
        except BaseException:
            server.popen.kill()
            raise
        assert plain.result(60).finished


SERVER_FLAGS = ["--density", "0.5", "--local-steps", "2"]
NO_WAIT_FOR_RESTART = ["--recovery-timeout", "1s"]
"""Otherwise the run's end waits a minute for a worker that has failed."""


# --- Lightning ----------------------------------------------------------------------------------------------


@pytest.fixture
def lightning() -> Iterator[Any]:
    """Yield `lightning.pytorch` with its logging limited to errors."""
    module = pytest.importorskip("lightning.pytorch", reason="lightning is not installed")
    logger = logging.getLogger("lightning.pytorch")
    before = logger.level
    logger.setLevel(logging.ERROR)
    yield module
    logger.setLevel(before)


def lightning_net(lightning: Any, seed: int = 0, manual: bool = False) -> Any:
    class Module(lightning.LightningModule):  # type: ignore[name-defined, misc]
        def __init__(self) -> None:
            super().__init__()
            self.automatic_optimization = not manual
            self.inner = Net(seed)
            self.optimizer_steps = 0

        def configure_optimizers(self) -> torch.optim.Optimizer:
            optimizer = torch.optim.Adam(self.parameters(), lr=0.01)
            optimizer.register_step_post_hook(self.count)
            return optimizer

        def count(self, *_: object) -> None:
            self.optimizer_steps += 1

        def training_step(self, batch: dict[str, Tensor], _: int) -> Tensor | None:
            loss = self.inner(**batch)["loss"]
            if not manual:
                return loss
            optimizer = self.optimizers()
            self.manual_backward(loss)
            optimizer.step()
            optimizer.zero_grad()
            return None

    return Module()


def lightning_trainer(lightning: Any, directory: Path, *callbacks: Any, **options: Any) -> Any:
    settings: dict[str, Any] = {"max_epochs": -1, "enable_checkpointing": False, "accumulate_grad_batches": ACCUMULATE}
    return lightning.Trainer(
        **(settings | options),
        accelerator="cpu",
        devices=1,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        default_root_dir=directory,
        callbacks=list(callbacks),
    )


@pytest.mark.parametrize("manual", [False, True], ids=["automatic", "manual"])
def test_lightning_trains_until_the_run_finishes(
    processes: Processes, lightning: Any, tmp_path: Path, manual: bool
) -> None:
    from loscar.integrations.lightning import LoscarCallback

    server = processes.server(*SERVER_FLAGS, "--min-workers", "2", "--rounds", "6")
    other = lightning_net(lightning, seed=1)
    module = lightning_net(lightning, manual=manual)
    accumulate = 1 if manual else ACCUMULATE
    callback = LoscarCallback(server.address, name="lightning")
    trainer = lightning_trainer(lightning, tmp_path, callback, accumulate_grad_batches=accumulate)
    with second_worker(server, other, other.inner):
        trainer.fit(module, DataLoader(Samples(), 4))
    session = callback.session
    assert session is not None
    assert session.finished
    assert session.steps == module.optimizer_steps == trainer.global_step
    assert module.inner.forwards == accumulate * session.steps
    assert session.status.contributions["included"] == 7
    assert np.array_equal(module.inner.vector(), other.inner.vector())
    assert departures(server, "lightning")[0].reason == "finished"


def test_lightning_with_the_same_max_steps_as_the_run_saves_the_global_model(
    processes: Processes, lightning: Any, tmp_path: Path
) -> None:
    """The trainer stops before the final round, but its last checkpoint still holds the global model."""
    from loscar.integrations.lightning import LoscarCallback

    server = processes.server(*SERVER_FLAGS, "--min-workers", "2", "--max-steps", "40")
    module, other = lightning_net(lightning), lightning_net(lightning, seed=1)
    saver = lightning.callbacks.ModelCheckpoint(tmp_path / "saved", save_last=True, every_n_epochs=1000)
    callback = LoscarCallback(server.address, name="lightning")
    scheduler = loscar.lr_scheduler(
        module.configure_optimizers(), callback, shape="linear", warmup_ratio=0, min_lr_ratio=0
    )
    schedule = {"scheduler": scheduler, "interval": "step"}
    module.configure_optimizers = lambda: {"optimizer": scheduler.optimizer, "lr_scheduler": schedule}
    trainer = lightning_trainer(lightning, tmp_path, callback, saver, max_steps=40, enable_checkpointing=True)
    with second_worker(server, other, other.inner, step_s=0.25):  # The trainer must be the first to take 40 steps.
        trainer.fit(module, DataLoader(Samples(), 4, shuffle=True))
    assert scheduler.get_last_lr()[0] < 0.0003, "39 or 40 of the 40 steps were taken"
    assert module.inner.vector().tobytes() == other.inner.vector().tobytes()
    saved = torch.load(tmp_path / "saved" / "last.ckpt", weights_only=False)["state_dict"]
    assert all(torch.equal(saved[name], value) for name, value in other.state_dict().items())


def test_lightning_validates_and_saves_the_global_model(processes: Processes, lightning: Any, tmp_path: Path) -> None:
    from loscar.integrations.lightning import LoscarCallback

    server = processes.server(*SERVER_FLAGS, "--min-workers", "2", "--rounds", "12")
    module, other = lightning_net(lightning), lightning_net(lightning, seed=1)
    local_values: list[np.ndarray] = []
    validated: dict[int, np.ndarray] = {}

    class Watch(lightning.Callback):  # type: ignore[name-defined, misc]
        def on_train_batch_end(self, *_: object) -> None:
            local_values.append(module.inner.vector())

        def on_validation_batch_start(self, trainer: Any, *_: object) -> None:
            validated[trainer.global_step] = module.inner.vector()
            if local_values and not trainer.should_stop:
                assert not np.array_equal(local_values[-1], module.inner.vector())

        def on_train_batch_start(self, *_: object) -> None:
            assert not local_values or np.array_equal(local_values[-1], module.inner.vector())

    module.validation_step = lambda batch: module.log("loss", module.inner(**batch)["loss"])
    saver = lightning.callbacks.ModelCheckpoint(tmp_path / "saved", "{step}", monitor="loss", save_top_k=-1)
    callback = LoscarCallback(server.address, name="lightning")
    options = {"enable_checkpointing": True, "val_check_interval": 3 * ACCUMULATE, "num_sanity_val_steps": 1}
    trainer = lightning_trainer(lightning, tmp_path, callback, Watch(), saver, **options)
    with second_worker(server, other, other.inner):
        trainer.fit(module, DataLoader(Samples(), 4), DataLoader(Samples(), 4 * BATCHES))
    saved_during_run = 0
    for file in (tmp_path / "saved").glob("*.ckpt"):
        saved = torch.load(file, weights_only=False)
        vector = torch.cat([p.reshape(-1) for p in saved["state_dict"].values()]).numpy()
        step = saved["global_step"]
        if step < trainer.global_step:
            saved_during_run += 1
            assert np.array_equal(vector, validated[step])
            assert not np.array_equal(vector, local_values[step * ACCUMULATE - 1])
        else:
            assert np.array_equal(vector, other.inner.vector())
    assert saved_during_run > 1


def test_lightning_saves_during_validation(processes: Processes, lightning: Any, tmp_path: Path) -> None:
    """The checkpoint holds the global model, and training continues with the local model."""
    from loscar.integrations.lightning import LoscarCallback

    server = processes.server(*SERVER_FLAGS, "--min-workers", "1")
    module = lightning_net(lightning)
    validated: list[np.ndarray] = []

    def save() -> None:
        module.trainer.save_checkpoint(tmp_path / "within.ckpt")
        validated.append(module.inner.vector())

    module.validation_step = lambda batch: None
    module.on_validation_epoch_end = save
    local_values: list[np.ndarray] = []
    module.on_train_batch_start = lambda *_: local_values.append(module.inner.vector())
    options = {"max_steps": 4, "val_check_interval": 3 * ACCUMULATE, "num_sanity_val_steps": 0}
    trainer = lightning_trainer(lightning, tmp_path, LoscarCallback(server.address), **options)
    trainer.fit(module, DataLoader(Samples(), 4), DataLoader(Samples(), 4 * BATCHES))
    saved = torch.load(tmp_path / "within.ckpt", weights_only=True)
    vector = torch.cat([p.reshape(-1) for p in saved["state_dict"].values()]).numpy()
    assert np.array_equal(vector, validated[0]), "validation continues with the global model"
    assert not np.array_equal(vector, local_values[3 * ACCUMULATE])


def test_lightning_reports_the_loss(processes: Processes, lightning: Any, tmp_path: Path) -> None:
    from loscar.integrations.lightning import LoscarCallback

    server = processes.server(*SERVER_FLAGS, "--min-workers", "1")
    module = lightning_net(lightning)
    callback = LoscarCallback(server.address, name="lightning")
    seen: list[float] = []

    class Watch(lightning.Callback):  # type: ignore[name-defined, misc]
        def on_before_backward(self, trainer: object, module: object, loss: Tensor) -> None:
            seen.append(loss.item() * ACCUMULATE)

    lightning_trainer(lightning, tmp_path, callback, Watch(), max_steps=4).fit(module, DataLoader(Samples(), 4))
    assert len(seen) == 4 * ACCUMULATE
    assert callback.session is not None
    assert leader_of(callback.session).servers.stats.losses.recent_mean() == pytest.approx(np.mean(seen))
    [departure] = departures(server, "lightning")
    assert (departure.reason, departure.detail) == ("finished", "")


def test_lightning_reports_an_exception_to_the_server(processes: Processes, lightning: Any, tmp_path: Path) -> None:
    from loscar.integrations.lightning import LoscarCallback

    server = processes.server(*SERVER_FLAGS, "--min-workers", "1", *NO_WAIT_FOR_RESTART)
    module = lightning_net(lightning)
    module.inner.fails_at = 20
    saver = lightning.callbacks.ModelCheckpoint(tmp_path / "saved", filename="failed", save_on_exception=True)
    callback = LoscarCallback(server.address, name="lightning")
    trainer = lightning_trainer(lightning, tmp_path, callback, saver, enable_checkpointing=True)
    with pytest.raises(ArithmeticError):
        trainer.fit(module, DataLoader(Samples(), 4))
    assert [(d.reason, d.detail) for d in departures(server, "lightning")] == [
        ("failed", "ArithmeticError: the batch is broken")
    ]
    # The trainer can also resume from the checkpoint that Lightning saves on an exception.
    module.inner.fails_at = None
    again = LoscarCallback(server.address)
    trainer = lightning_trainer(lightning, tmp_path, again, max_steps=10)
    trainer.fit(module, DataLoader(Samples(), 4), ckpt_path=tmp_path / "saved" / "failed.ckpt")
    assert again.session is not None
    assert again.session.steps == 4, "the checkpoint has 6 of the 10 steps"


def test_lightning_resumes_its_checkpoint_as_a_new_worker_with_the_old_name(
    processes: Processes, lightning: Any, tmp_path: Path
) -> None:
    from loscar.integrations.lightning import LoscarCallback

    server = processes.server(*SERVER_FLAGS, "--min-workers", "1")
    module = lightning_net(lightning)
    saver = lightning.callbacks.ModelCheckpoint(tmp_path / "saved", every_n_train_steps=5, filename="fifth")
    callback = LoscarCallback(server.address, name="returning", slot=3)
    trainer = lightning_trainer(lightning, tmp_path, callback, saver, max_steps=12, enable_checkpointing=True)
    module.inner.fails_at = 6 * ACCUMULATE
    with pytest.raises(ArithmeticError):
        trainer.fit(module, DataLoader(Samples(), 4))

    resumed = lightning_net(lightning, seed=5)
    callback = LoscarCallback(server.address, name="returning")
    trainer = lightning_trainer(lightning, tmp_path, callback, max_steps=12)
    trainer.fit(resumed, DataLoader(Samples(), 4), ckpt_path=tmp_path / "saved" / "fifth.ckpt", weights_only=True)
    session = callback.session
    assert session is not None
    assert (session.name, session.slot, session.steps) == ("returning", 3, 7)
    assert resumed.optimizer_steps == 7
    assert [d.reason for d in departures(server, "returning", 2)] == ["failed", "finished"]


def test_lightning_callback_joins_after_pickling(processes: Processes, lightning: Any, tmp_path: Path) -> None:
    """The strategy `ddp_spawn` pickles the trainer with its callbacks."""
    from loscar.integrations.lightning import LoscarCallback

    server = processes.server(*SERVER_FLAGS, "--min-workers", "1")
    callback = pickle.loads(pickle.dumps(LoscarCallback(server.address, name="copy")))
    lightning_trainer(lightning, tmp_path, callback, max_steps=2).fit(
        lightning_net(lightning), DataLoader(Samples(), 4)
    )
    assert (callback.session.name, callback.session.steps) == ("copy", 2)
    assert not attached_blocks


def test_lightning_that_ends_without_joining_fails(lightning: Any, tmp_path: Path) -> None:
    """Manual optimization joins in its first optimizer step."""
    from loscar.integrations.lightning import LoscarCallback

    module = lightning_net(lightning, manual=True)
    module.training_step = lambda *_: None
    callback = LoscarCallback("127.0.0.1:1")
    trainer = lightning_trainer(lightning, tmp_path, callback, max_epochs=1, accumulate_grad_batches=1)
    with pytest.raises(ConfigError, match="optimizer"):
        trainer.fit(module, DataLoader(Samples(), 4))
    assert not attached_blocks


def test_lightning_trainer_with_fsdp_is_rejected(lightning: Any) -> None:
    from loscar.integrations.lightning import LoscarCallback

    callback = LoscarCallback("127.0.0.1:1")
    trainer: Any = SimpleNamespace(world_size=2, strategy=lightning.strategies.FSDPStrategy())
    with pytest.raises(ConfigError, match="needs DDP to join, not FSDPStrategy"):
        callback.on_train_start(trainer, lightning_net(lightning))


# --- Hugging Face -------------------------------------------------------------------------------------------


@pytest.fixture
def huggingface(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return `transformers` in offline mode."""
    pytest.importorskip("accelerate", reason="accelerate is not installed")
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    return pytest.importorskip("transformers", reason="transformers is not installed")


def huggingface_trainer(transformers: Any, directory: Path, model: nn.Module, callback: Any, **options: Any) -> Any:
    settings: dict[str, Any] = {"num_train_epochs": 100_000, "save_strategy": "no", "logging_steps": 2}
    settings["disable_tqdm"] = True
    arguments = transformers.TrainingArguments(
        **(settings | options),
        output_dir=str(directory),
        gradient_accumulation_steps=ACCUMULATE,
        per_device_train_batch_size=4,
        learning_rate=0.01,
        use_cpu=True,
        report_to="none",
        dataloader_pin_memory=False,
    )
    data = Samples()
    trainer = transformers.Trainer(model, arguments, train_dataset=data, eval_dataset=data, callbacks=[callback])
    trainer.remove_callback(transformers.PrinterCallback)
    return trainer


def test_huggingface_trains_until_the_run_finishes(processes: Processes, huggingface: Any, tmp_path: Path) -> None:
    from loscar.integrations.huggingface import LoscarCallback

    server = processes.server(*SERVER_FLAGS, "--min-workers", "2", "--rounds", "6")
    model, other = Net(), Net(1)
    with second_worker(server, other, other), LoscarCallback(server.address, name="huggingface") as callback:
        # The last report can cover a single step, whose loss may lie outside of the means of several steps.
        trainer = huggingface_trainer(huggingface, tmp_path, model, callback, logging_steps=1)
        trainer.optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        trainer.lr_scheduler = loscar.lr_scheduler(
            trainer.optimizer, callback, shape="linear", warmup_ratio=0, min_lr_ratio=0
        )
        trainer.train()
        # At the last optimizer step, 5 or 6 of the 6 rounds had finished.
        assert trainer.lr_scheduler.get_last_lr()[0] in (0, pytest.approx(0.01 / 6))
    session = callback.session
    assert session is not None
    assert session.finished
    assert session.steps == trainer.state.global_step
    assert model.forwards == ACCUMULATE * session.steps
    assert session.status.contributions["included"] == 7
    assert np.array_equal(model.vector(), other.vector())
    losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
    servers = leader_of(session).servers
    reported = servers.stats.make_report(servers.primary.communicator.status).loss  # Mean since the last heartbeat.
    assert reported is not None
    assert min(losses) - 1e-6 <= reported <= max(losses) + 1e-6
    assert departures(server, "huggingface")[0].reason == "finished"


def test_huggingface_with_the_same_max_steps_as_the_run_ends_with_the_global_model(
    processes: Processes, huggingface: Any, tmp_path: Path
) -> None:
    """The trainer stops before the final round."""
    from loscar.integrations.huggingface import LoscarCallback

    server = processes.server(*SERVER_FLAGS, "--min-workers", "2", "--max-steps", "40")
    model, other = Net(), Net(1)
    callback = LoscarCallback(server.address, name="huggingface")
    with second_worker(server, other, other, step_s=0.25):  # Its steps during a stall of the trainer count too.
        huggingface_trainer(huggingface, tmp_path, model, callback, max_steps=40).train()
    assert model.vector().tobytes() == other.vector().tobytes()


def test_huggingface_evaluates_and_saves_the_global_model(
    processes: Processes, huggingface: Any, tmp_path: Path
) -> None:
    """The trainer's own schedule spans far more steps than the run. The highest loss counts as the best."""
    from loscar.integrations.huggingface import LoscarCallback

    server = processes.server(*SERVER_FLAGS, "--min-workers", "2", "--rounds", "12")
    model, other = Net(), Net(1)
    evaluated: dict[int, np.ndarray] = {}
    local_values: dict[int, np.ndarray] = {}

    class Watch(huggingface.TrainerCallback):  # type: ignore[name-defined, misc]
        def on_evaluate(self, args: object, state: Any, *_: object, **__: object) -> None:
            evaluated[state.global_step] = model.vector()

        def on_step_begin(self, args: object, state: Any, *_: object, **kwargs: Any) -> None:
            local_values[state.global_step] = model.vector()

    def saved(step: int) -> np.ndarray:
        tensors = load_file(tmp_path / f"checkpoint-{step}" / "model.safetensors")
        return np.concatenate([tensors[name].reshape(-1) for name, _ in model.named_parameters()])

    steps = {"eval_strategy": "steps", "eval_steps": 3, "save_strategy": "steps", "save_steps": 3}
    best = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": True}
    with second_worker(server, other, other), LoscarCallback(server.address, name="huggingface") as callback:
        trainer = huggingface_trainer(
            huggingface, tmp_path, model, callback, **steps, **best, lr_scheduler_type="cosine"
        )
        trainer.add_callback(Watch())
        trainer.train()
    last = trainer.state.global_step
    assert len(evaluated) > 2
    for step, values in evaluated.items():
        assert values.tobytes() == saved(step).tobytes()
        if step != last:
            assert local_values[step].tobytes() != values.tobytes()
    assert evaluated[last].tobytes() == other.vector().tobytes(), "the last evaluation sees the final global model"
    assert trainer.state.best_global_step != last
    assert model.vector().tobytes() == evaluated[trainer.state.best_global_step].tobytes()


def test_huggingface_stops_early_with_its_best_model(processes: Processes, huggingface: Any, tmp_path: Path) -> None:
    """The first model counts as the best, so the second evaluation stops the trainer before the run ends."""
    from loscar.integrations.huggingface import LoscarCallback

    server = processes.server(*SERVER_FLAGS, "--min-workers", "2", "--rounds", "20")
    model, other = Net(), Net(1)
    epochs = {"eval_strategy": "epoch", "save_strategy": "epoch"}
    best = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": True}
    with second_worker(server, other, other), LoscarCallback(server.address) as callback:
        trainer = huggingface_trainer(huggingface, tmp_path, model, callback, **epochs, **best)
        trainer.add_callback(huggingface.EarlyStoppingCallback())
        trainer.train()
    assert trainer.state.global_step == 2 * BATCHES // ACCUMULATE
    tensors = load_file(Path(trainer.state.best_model_checkpoint) / "model.safetensors")
    assert all(np.array_equal(tensors[name], value.numpy()) for name, value in model.state_dict().items())
    assert not np.array_equal(model.vector(), other.vector())


def test_huggingface_reports_an_exception_to_the_server(processes: Processes, huggingface: Any, tmp_path: Path) -> None:
    from loscar.integrations.huggingface import LoscarCallback

    server = processes.server(*SERVER_FLAGS, "--min-workers", "1", *NO_WAIT_FOR_RESTART)
    model = Net()
    model.fails_at = 20
    callback = LoscarCallback(server.address, name="inside")
    trainer = huggingface_trainer(huggingface, tmp_path, model, callback)
    with pytest.raises(ArithmeticError), callback:
        trainer.train()
    assert [(d.reason, d.detail) for d in departures(server, "inside")] == [
        ("failed", "ArithmeticError: the batch is broken")
    ]

    # Without a `with` block, `train` itself reports it, and the callback can join again.
    model = Net()
    model.fails_at = 20
    callback = LoscarCallback(server.address, name="outside")
    with pytest.raises(ArithmeticError):
        huggingface_trainer(huggingface, tmp_path, model, callback).train()
    huggingface_trainer(huggingface, tmp_path, model, callback, max_steps=2).train()
    assert [d.reason for d in departures(server, "outside", 2)] == ["failed", "finished"]


def test_huggingface_resumes_its_checkpoint_as_a_new_worker_with_the_old_name(
    processes: Processes, huggingface: Any, tmp_path: Path
) -> None:
    from loscar.integrations.huggingface import LoscarCallback

    def model() -> Any:
        config = huggingface.GPT2Config(vocab_size=11, n_positions=8, n_embd=8, n_layer=1, n_head=2)
        return huggingface.GPT2LMHeadModel(config)

    class Tokens(Dataset[dict[str, Tensor]]):
        def __len__(self) -> int:
            return 4 * BATCHES

        def __getitem__(self, index: int) -> dict[str, Tensor]:
            tokens = (torch.arange(8) + index) % 11
            return {"input_ids": tokens, "labels": tokens}

    def trainer(callback: Any, steps: int) -> Any:
        options = {"max_steps": steps, "save_strategy": "steps", "save_steps": 5}
        result = huggingface_trainer(huggingface, tmp_path, model(), callback, **options)
        result.train_dataset = Tokens()
        return result

    class FailsAfterSaving(LoscarCallback):
        def on_save(self, *args: Any, **kwargs: Any) -> None:
            super().on_save(*args, **kwargs)
            raise ArithmeticError

    server = processes.server(*SERVER_FLAGS, "--min-workers", "1")
    with pytest.raises(ArithmeticError), FailsAfterSaving(server.address, name="returning", slot=3) as failing:
        trainer(failing, 12).train()
    with LoscarCallback(server.address, name="returning") as callback:
        trainer(callback, 12).train(resume_from_checkpoint=True)
    session = callback.session
    assert session is not None
    assert (session.name, session.slot, session.steps) == ("returning", 3, 7)
    assert [d.reason for d in departures(server, "returning", 2)] == ["failed", "finished"]


def test_huggingface_reports_a_fingerprint_of_its_data_order(
    processes: Processes, huggingface: Any, tmp_path: Path
) -> None:
    """The server warns about workers whose fingerprints are equal."""
    from loscar.integrations.huggingface import LoscarCallback

    def fingerprint(slot: int, data_seed: int) -> int:
        server = processes.server(*SERVER_FLAGS, "--min-workers", "1")
        with LoscarCallback(server.address, slot=slot) as callback:
            huggingface_trainer(huggingface, tmp_path, Net(), callback, max_steps=4, data_seed=data_seed).train()
        return leader_of(callback.session).servers.stats.batch_fingerprint

    first = fingerprint(slot=0, data_seed=1)
    assert fingerprint(slot=1, data_seed=1) == first
    assert fingerprint(slot=0, data_seed=2) != first


def test_huggingface_that_cannot_join_leaves_no_block_open(huggingface: Any, tmp_path: Path) -> None:
    from loscar.integrations.huggingface import LoscarCallback

    callback = LoscarCallback("127.0.0.1:1", network=loscar.NetworkOptions(connect_timeout_s=0.1))
    with pytest.raises(ConnectError):
        huggingface_trainer(huggingface, tmp_path, Net(), callback).train()
    assert not attached_blocks


def test_second_callback_is_refused_until_the_first_training_has_failed(
    processes: Processes, huggingface: Any, tmp_path: Path
) -> None:
    from loscar.integrations.huggingface import LoscarCallback

    server = processes.server(*SERVER_FLAGS, "--min-workers", "1")
    model = Net()
    first, second = LoscarCallback(server.address), LoscarCallback(server.address)
    failing = huggingface_trainer(huggingface, tmp_path, model, first)
    trainer = huggingface_trainer(huggingface, tmp_path, model, second, max_steps=2)

    def train_in_another_thread(*_: Any) -> None:
        with ThreadPoolExecutor(1) as pool, pytest.raises(ConfigError, match="another trainer"):
            pool.submit(trainer.train).result()
        assert not first.session.closed
        raise ArithmeticError

    with model.register_forward_pre_hook(train_in_another_thread), pytest.raises(ArithmeticError):
        failing.train()
    assert first.session.closed
    trainer.train()
    assert second.session.finished
    assert not attached_blocks


@pytest.mark.parametrize(("version", "num_warnings"), [("2.5.6", 1), ("2.6.0", 0), ("2.6.99", 0), ("2.10.0rc1", 1)])
def test_trainer_of_an_untested_version_gets_one_warning(
    version: str, num_warnings: int, lightning: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    from loscar.integrations.lightning import LoscarCallback

    monkeypatch.setattr("lightning.__version__", version)
    warn_if_untested.cache_clear()
    for _ in range(2):
        trainer = lightning.Trainer(max_epochs=0, callbacks=[LoscarCallback("127.0.0.1:1")], barebones=True)
        trainer.fit(lightning_net(lightning), [0])
    assert caplog.text.count(f"tested with lightning 2.6, but this script uses {version}") == num_warnings


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_saved_model_loads_with_from_pretrained(huggingface: Any, tmp_path: Path, dtype: torch.dtype) -> None:
    """The model has tied weights. The server's float32 values and the worker's rounded values give the same file."""
    config = huggingface.GPT2Config(n_layer=1, n_head=2, n_embd=8, vocab_size=11, n_positions=8, dtype=dtype)
    model = huggingface.GPT2LMHeadModel(config).to(dtype)
    view = FlatModel(model)
    global_model = np.random.default_rng(1).normal(size=view.layout.num_parameters).astype(np.float32)
    view.load_parameters(global_model)
    model.config.save_pretrained(tmp_path)
    save_model(tmp_path / "worker", view.layout, view.read_parameters(), view.read_buffers())
    save_model(tmp_path / "model.safetensors", view.layout, global_model, view.read_buffers())
    assert (tmp_path / "worker").read_bytes() == (tmp_path / "model.safetensors").read_bytes()
    loaded = huggingface.GPT2LMHeadModel.from_pretrained(tmp_path, dtype=dtype)
    for name, values in model.state_dict().items():
        assert torch.equal(loaded.state_dict()[name], values), name
