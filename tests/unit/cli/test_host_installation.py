"""A host's installation with the real pip, and with local indexes whose wheels are empty."""

from __future__ import annotations

import hashlib
import os
import socket
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path

import pytest

from loscar_cli.hosts.remote import installation
from loscar_cli.hosts.remote.installation import CHANGES_FILE, Installation
from loscar_cli.hosts.remote.messages import JobSpec
from loscar_cli.hosts.remote.workspace import HostError, Workspace, read_json
from loscar_cli.hosts.wheels import pack_wheel
from loscar_cli.launch.requirements import read_requirements
from loscar_cli.launch.virtual_environment import VirtualEnvironment

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="hosts have no Windows")]

PACKAGES = {
    "pypi": {
        "torch-2.14": ["filelock"],
        "torch-2.16": ["filelock"],
        "torchvision-0.14": ["torch==2.14"],
        "torchvision-0.16": ["torch==2.16"],
        "filelock-3.20": [],
        "filelock-4.0": [],
        "filelock-5.0": [],
        "modellib-4.0": ["filelock<5"],
        "modellib-5.0": [],
    },
    "cu126": {
        "torch-2.13+cu126": ["filelock"],
        "torch-2.14+cu126": ["filelock"],
        "torchvision-0.14+cu126": ["torch==2.14"],
    },
}


def write_wheel(directory: Path, release: str, requirements: Sequence[str] = (), extra: str = "") -> Path:
    name, version = release.split("-")
    directory.mkdir(parents=True, exist_ok=True)
    path, info = directory / f"{release}-py3-none-any.whl", f"{release}.dist-info"
    lines = [
        "Metadata-Version: 2.1",
        f"Name: {name}",
        f"Version: {version}",
        *[f"Provides-Extra: {extra}"] * bool(extra),
    ]
    with zipfile.ZipFile(path, "w") as wheel:
        wheel.writestr(f"{info}/METADATA", "\n".join([*lines, *(f"Requires-Dist: {line}" for line in requirements)]))
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")
    return path


def publish(file: Path) -> None:
    with (file.parent / "index.html").open("a") as page:
        page.write(f'<a href="{file.name}">{file.name}</a>')


class Host:
    """A host whose GPU needs the index `cu126`. The working directory is the project."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.workspace = Workspace(root / "workspace")
        self.workspace.job.mkdir(parents=True)
        for index, releases in PACKAGES.items():
            for release, requirements in releases.items():
                publish(write_wheel(root / index / release.partition("-")[0], release, requirements))

    def install(self, launcher_torch: str = "2.14", *, has_torch: bool = False) -> dict[str, str]:
        """Install the project, and return the versions in the environment, without pip's and LOSCAR's."""
        wheels, needs = self.workspace.wheels, read_requirements(Path())
        loscar = write_wheel(wheels, "loscar-1", ["torch>=2.4", "filelock>=3.32"], "worker")
        pip = pack_wheel("pip", wheels)
        index = None if has_torch else (self.root / "cu126").as_uri()
        spec = JobSpec(loscar.name, pip.name, "worker", *needs, launcher_torch, index, {}, [], "", 0, False)
        (target := Installation(self.workspace, spec, self._run)).update()
        installed = metadata.distributions(path=list(map(str, target.directory.glob("lib/*/site-packages"))))
        return {each.name: each.version for each in installed if each.name not in ("pip", "loscar")}

    @property
    def changes(self) -> list[str]:
        return read_json(self.workspace.root / CHANGES_FILE)

    @staticmethod
    def _run(command: Sequence[str]) -> tuple[int, list[str]]:
        if installation.DEVICE_PROBE in command or installation.INDEX_PROBE in command:  # No GPU, and no network.
            return int(installation.INDEX_PROBE in command), []
        result = subprocess.run(command, capture_output=True, text=True)
        print(result.stdout, result.stderr)
        return result.returncode, result.stderr.splitlines()


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    for name in [name for name in os.environ if name.startswith("PIP_")]:
        monkeypatch.delenv(name)
    for name, value in {"CONFIG_FILE": os.devnull, "INDEX_URL": (tmp_path / "pypi").as_uri(), "RETRIES": "0"}.items():
        monkeypatch.setenv(f"PIP_{name}", value)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    return Host(tmp_path)


def lock(**versions: str) -> None:
    Path("pyproject.toml").write_text('[project]\ndependencies = ["modellib"]')
    Path("uv.lock").write_text("".join(f'[[package]]\nname="{n}"\nversion="{v}"\n' for n, v in versions.items()))


@pytest.mark.ci
def test_only_the_pin_that_conflicts_with_loscar_changes_and_within_the_range_of_its_user(host: Host) -> None:
    lock(modellib="4.0", filelock="3.20", torch="2.13")
    assert host.install() == {"torch": "2.13+cu126", "modellib": "4.0", "filelock": "4.0"}
    assert host.changes == ["filelock 4.0"]


def test_locked_version_that_cannot_be_built_changes(host: Host) -> None:
    Path("pyproject.toml").write_text('[build-system]\nrequires = []\nbuild-backend = "sys"')
    with tarfile.open(source := host.root / "pypi/modellib/modellib-3.0.tar.gz", "w:gz") as archive:
        archive.add("pyproject.toml", "modellib-3.0/pyproject.toml")
    publish(source)
    lock(modellib="3.0", filelock="4.0")
    assert host.install() == {"torch": "2.14+cu126", "modellib": "5.0", "filelock": "4.0"}
    assert host.changes == ["modellib 5.0"]


def test_pin_stays_if_its_index_does_not_answer(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    lock(modellib="4.5")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("PIP_EXTRA_INDEX_URL", f"http://127.0.0.1:{closed.getsockname()[1]}")
        with pytest.raises(HostError, match="installation has failed"):
            host.install()


@pytest.mark.parametrize("is_right", [True, False])
def test_hashes_are_checked(host: Host, is_right: bool) -> None:
    lines = []
    for release in "filelock-3.20", "modellib-4.0", "torch-2.14":
        content = next(host.root.glob(f"pypi/*/{release}-*")).read_bytes() * is_right
        lines.append(f"{release.replace('-', '==')} \\\n    --hash=sha256:{hashlib.sha256(content).hexdigest()}\n")
    Path("requirements.txt").write_text("".join(lines))
    if is_right:
        assert host.install("2.16") == {"torch": "2.14+cu126", "modellib": "4.0", "filelock": "4.0"}
        assert host.changes == ["filelock 4.0"]
    else:
        with pytest.raises(HostError, match="DO NOT MATCH THE HASHES"):
            host.install()


def test_gpu_keeps_its_build_if_other_indexes_have_newer_versions(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PIP_EXTRA_INDEX_URL", pypi := (host.root / "pypi").as_uri())
    Path("requirements.txt").write_text(f"-i {pypi}\ntorchvision\nloscar\n")
    assert host.install("2.16") == {"torch": "2.14+cu126", "torchvision": "0.14+cu126", "filelock": "5.0"}
    assert host.changes == ["torch 2.14+cu126"]


def test_project_gets_a_pytorch_that_only_pips_index_has(host: Host) -> None:
    Path("requirements.txt").write_text("torchvision==0.16")
    assert host.install()["torch"] == "2.16"
    assert host.changes == ["torch 2.16"]


def test_host_keeps_its_own_pytorch(host: Host) -> None:
    publish(write_wheel(host.root / "pypi/torch", "torch-99"))
    for version, needed in ("50", metadata.version("torch")), ("51", "99"):
        publish(write_wheel(host.root / "pypi/torchvision", f"torchvision-{version}", [f"torch=={needed}"]))
    Path("requirements.txt").write_text("torchvision")
    assert host.install(has_torch=True) == {"torchvision": "50"}
    assert host.changes == []


def test_inherited_namespace_package_does_not_hide_the_environments(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """protobuf 3.20 has such a `.pth` file."""
    (inherited := tmp_path / "inherited").mkdir()
    find = f"m.PathFinder.find_spec('space', [{str(inherited)!r}])"
    line = (
        f"import sys, importlib.machinery as m, importlib.util as u; sys.modules['space'] = u.module_from_spec({find})"
    )
    (inherited / "lib-nspkg.pth").write_text(line)
    monkeypatch.syspath_prepend(inherited)
    monkeypatch.setattr("site.getsitepackages", lambda: [str(inherited)])
    environment = VirtualEnvironment(tmp_path / "own", inherits_packages=True, torch_index="", archives_digest="")
    with environment.updating(""):
        for directory, text in (inherited, "old"), (next(tmp_path.glob("own/lib/*/site-packages")), "new"):
            (directory / "space").mkdir()
            for name in "lib", text:
                (directory / f"space/{name}.py").write_text(f"print({text!r})")
    output = subprocess.check_output([tmp_path / "own/bin/python", "-c", "import space.lib, space.old"], text=True)
    assert output.split() == ["new", "old"]
