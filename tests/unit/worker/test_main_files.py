"""Tests that a worker's script can write its files, but not replace those of a main worker in the same directory."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import save_file

from loscar._attach.attach import RunFinishedExit
from loscar._attach.trainers.main_files import MainWorkerFiles
from loscar._torch.patches import Patches
from loscar_proto.system.atomic_files import open_atomic
from loscar_proto.system.claims import try_claim

WRITERS: dict[str, Callable[[Path], object]] = {
    "torch": lambda path: torch.save(1, path),
    "torch with a keyword": lambda path: torch.save(1, f=path),
    "safetensors": lambda path: save_file({"x": torch.ones(1)}, str(path)),
    "numpy": lambda path: np.save(path, 1),
    "text": lambda path: path.write_text("other"),
    "unclosed": lambda path: path.open("w").write("other"),
    "copy": lambda path: shutil.copy(__file__, path),
    "replace": lambda path: os.replace(shutil.copy(__file__, path.parent), path),
}
REMOVERS: dict[str, Callable[[Path], object]] = {
    "rename": lambda path: os.rename(path, path.with_name("previous")),
    "remove": lambda path: os.remove(path),
    "imported by name": os.unlink,
    "rmtree": lambda path: shutil.rmtree(path.parent),
}

pytestmark = pytest.mark.filterwarnings("ignore::ResourceWarning")


@pytest.fixture
def path(tmp_path: Path) -> Iterator[Path]:
    """A file name in a guarded directory."""
    torch.optim.SGD([torch.zeros(1)])  # As in every script, this imports the compiler, which the patches need.
    (tmp_path / "final").mkdir()
    try_claim(tmp_path, "main")
    with Patches() as patches:
        MainWorkerFiles(patches, [tmp_path], "main").find_claims()
        yield tmp_path / "final" / "model.npy"


def write_as_main_worker(path: Path) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT)
    os.write(descriptor, b"main")
    os.close(descriptor)


@pytest.mark.parametrize("change", WRITERS)
def test_file_of_the_main_worker_is_kept(change: str, path: Path) -> None:
    write_as_main_worker(path)
    for _ in range(2):  # The first attempt must not make it this worker's file.
        WRITERS[change](path)
    assert path.read_bytes() == b"main"
    assert not list(path.parent.glob(".*"))


@pytest.mark.parametrize("remover", REMOVERS)
def test_script_ends_before_it_removes_a_file_of_the_main_worker(
    remover: str, path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    write_as_main_worker(path)
    with pytest.raises(RunFinishedExit):
        REMOVERS[remover](path)
    assert path.read_bytes() == b"main"
    assert "would remove the main worker's" in caplog.text


@pytest.mark.parametrize("remover", REMOVERS)
def test_own_file_is_removed(remover: str, path: Path) -> None:
    path.write_bytes(b"other")
    REMOVERS[remover](path)
    assert not path.exists()


@pytest.mark.parametrize("writer", WRITERS)
def test_own_file_is_replaced(writer: str, path: Path) -> None:
    path.write_bytes(b"first")
    assert path.read_bytes() == b"first"
    WRITERS[writer](path)
    assert path.read_bytes() not in (b"", b"first")


def test_file_of_an_earlier_run_is_replaced(path: Path) -> None:
    write_as_main_worker(path)
    os.utime(path, (0, 0))
    path.write_bytes(b"other")
    assert path.read_bytes() == b"other"


def test_file_that_both_workers_have_open_is_the_main_workers(path: Path) -> None:
    with path.open("w") as file:
        write_as_main_worker(path)
        file.write("other")
    assert path.read_bytes() == b"main"


def test_file_with_a_reserved_name_is_written(path: Path) -> None:
    """`loscar join` writes its copy of the final model in this way."""
    path.touch(exist_ok=False)
    with open_atomic(path, is_shared=True) as file:
        file.write(b"other")
    assert path.read_bytes() == b"other"
