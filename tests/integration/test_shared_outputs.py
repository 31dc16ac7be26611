"""Tests that workers with the same output paths save and resume without overwriting each other."""

from __future__ import annotations

import errno
import re
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import torch
from paths import HARNESS
from processes import Processes, descendants, kill_tree, status_of, wait_until

from loscar import _shared_paths
from loscar_proto.system import claims
from loscar_proto.system.atomic_files import open_atomic


def test_simultaneous_writers_of_a_shared_file_both_succeed(tmp_path: Path) -> None:
    path = tmp_path / "model"
    with open_atomic(path, is_shared=True) as slow:
        slow.write(b"slow")
        with open_atomic(path, is_shared=True) as fast:
            fast.write(b"the fast one")
        assert path.read_bytes() == b"the fast one"
    assert path.read_bytes() == b"slow"


@pytest.mark.slow
def test_claim_ends_with_its_process_and_is_not_inherited(
    processes: Processes, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """The processes of a data loader are forked, and outlive a worker that is killed."""
    directory = tmp_path / "shared"
    script = f"""
import os, pathlib, signal
from loscar_proto.system.claims import try_claim
assert try_claim(pathlib.Path({str(directory)!r}), "state")
if os.fork() == 0:
    print("forked", flush=True)
signal.pause()
"""
    owner = processes.python("-c", script)
    owner.wait_for_output("forked")
    (child,) = descendants(owner.pid)
    request.addfinalizer(child.kill)
    assert not claims.try_claim(directory, "state")
    assert claims.try_claim(directory, "another state")
    owner.popen.kill()
    owner.wait()
    assert claims.try_claim(directory, "state")


def test_name_counts_as_free_on_a_file_system_without_locks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: int) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(claims, "lock_exclusively", fail)
    assert claims.try_claim(tmp_path, "state")


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("is_attached", [False, True], ids=["callback", "unchanged script"])
@pytest.mark.parametrize(("library", "package"), [("huggingface", "transformers"), ("lightning", "lightning")])
def test_trainers_with_one_directory_save_and_resume_separately(
    processes: Processes, tmp_path: Path, library: str, package: str, is_attached: bool
) -> None:
    """Transformers 5.23 writes `output_dir/checkpoint-STEP` in place, and looks for the last checkpoint after
    `on_init_end` but before `on_train_begin` (trainer.py). Lightning 2.6 loads the checkpoint before `on_train_start`,
    and reads `dirpath` at each save (callbacks/model_checkpoint.py)."""
    if find_spec(package) is None:
        pytest.skip(f"{package} is not installed")
    server = processes.server("--min-workers", "1")
    output = tmp_path / "output"

    def run_two(mode: str, report: str) -> set[str]:
        """Run two workers until both report, kill them, and return their directories."""
        script = [str(HARNESS / "shared_output_script.py"), library]
        if is_attached:
            command = ["join", server.address, "--", sys.executable, *script, "attached"]
            workers = [processes.loscar(*command, str(output), mode) for _ in range(2)]
        else:
            workers = [processes.python(*script, server.address, str(output), mode) for _ in range(2)]
        for worker in workers:
            worker.wait_for_output(f"{report} ", 180)
        assert sum("run this command in the same directory" in worker.err for worker in workers) == is_attached
        assert len(status_of(server.address).members) == 2
        for worker in workers:
            kill_tree(worker.popen)
        wait_until(lambda: not status_of(server.address).members, "the workers are gone")
        return set(re.findall(rf"{report} in (\S+)\.", "".join(worker.out for worker in workers)))

    saved = run_two("start", "saved")
    (second,) = saved - {"output"}  # `loscar join` names its workers after the host.
    assert second.startswith("_worker-") if is_attached else second == "_worker-2"
    checkpoint = "checkpoint-3/optimizer.pt" if library == "huggingface" else "last.ckpt"
    assert (output / checkpoint).exists()
    assert (output / second / checkpoint).exists()
    assert run_two("resume", "resumed") == saved


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # Lightning gives advice about loaders and existing directories.
def test_resumed_second_lightning_worker_continues_its_own_checkpoint_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Lightning 2.6 restores the paths of the last and best files from the loaded checkpoint, and writes `last-v1.ckpt`
    if `last.ckpt` exists but is not the restored path (callbacks/model_checkpoint.py)."""
    lightning = pytest.importorskip("lightning.pytorch")

    class Module(lightning.LightningModule):  # type: ignore[name-defined,misc]
        def __init__(self) -> None:
            super().__init__()
            self.weight = torch.nn.Parameter(torch.ones(()))

        def on_train_start(self) -> None:
            _shared_paths.separate_lightning_checkpoints(self.trainer, None)

        def training_step(self, *_: Any) -> torch.Tensor:
            self.log("score", float(self.global_step))  # The first checkpoint remains the best.
            return self.weight.square()

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=0.1)

    def fit(epochs: int, resume_from: Path | None = None) -> Any:
        saver = lightning.callbacks.ModelCheckpoint(tmp_path, "{epoch}", monitor="score", save_last=True, save_top_k=3)
        trainer = lightning.Trainer(accelerator="cpu", max_epochs=epochs, logger=False, callbacks=[saver])
        trainer.fit(
            Module(), torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.ones(1))), ckpt_path=resume_from
        )
        return saver

    fit(1)
    monkeypatch.setattr(_shared_paths, "try_claim", lambda directory, _: directory != tmp_path)
    own = tmp_path / "_worker-2"
    for epochs in (2, 3):  # At first, the second worker has no checkpoint of its own.
        saver = fit(epochs, tmp_path / "last.ckpt")
        assert torch.load(own / "last.ckpt")["global_step"] == epochs
        assert Path(saver.best_model_path) == own / "epoch=1.ckpt"
        assert {Path(path).parent for path in saver.best_k_models} == {own}
