"""Installs LOSCAR, the project's requirements and a build of PyTorch that suits the host's GPUs."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from importlib import util
from pathlib import Path

from loscar_cli.hosts.remote.messages import JobSpec
from loscar_cli.hosts.remote.workspace import FULL_DISK_HINT, HostError, Workspace, is_full_disk, write_json
from loscar_cli.launch.pins import Pins, read_name
from loscar_cli.launch.virtual_environment import VirtualEnvironment

TORCH_INDEXES = "https://download.pytorch.org/whl"
QUERY_TIMEOUT_S = 30
NUM_QUOTED_LINES = 5

CHANGES_FILE = "environment/changed-packages.json"
"""Lists the names and the versions of the packages that differ from what the project or the launching machine has."""

INSTALLATION_HINT = "correct the project's requirements, or pass a PIP_INDEX_URL with --env"
TORCH_HINT = "check the host's connection, or in a hosts file, name another index with `torch_index`"

DEVICE_PROBE = """
import collections, json, os, sys, torch
for index in range(torch.cuda.device_count()):
    torch.ones(1, device=index).add(1).item()  # A build without kernels for this GPU fails only here.
if sys.argv[2] == "True":
    torch.cuda.init()
gpus = collections.Counter(map(torch.cuda.get_device_name, range(torch.cuda.device_count())))
device = ", ".join(f"{count} x {name}" for name, count in gpus.items()) or f"CPU, {os.cpu_count()} cores"
with open(sys.argv[1], "w") as file:
    json.dump(["Apple GPU" if torch.backends.mps.is_available() else device, torch.__version__], file)
"""
"""Writes the device and PyTorch's version to a file. Its second argument says whether a GPU must be usable."""

INDEX_PROBE = """
import ssl, sys, urllib.error, urllib.request
try:
    urllib.request.urlopen(sys.argv[1], timeout=20)
except urllib.error.URLError as error:
    sys.exit(not isinstance(error, urllib.error.HTTPError) and not isinstance(error.reason, ssl.SSLError))
"""
"""Fails if a URL does not answer. pip has its own certificates and user agent, so an error in reply counts too."""

Runner = Callable[[Sequence[str]], tuple[int, list[str]]]
"""Runs a command, and returns its exit status and the last lines of its standard error."""


def choose_torch_build(gpus: Sequence[tuple[int, float]]) -> str:
    """Return the name of PyTorch's index for GPUs with these major driver versions and compute capabilities.

    By NVIDIA's release notes, CUDA 12 needs driver 525 and CUDA 13 needs 580. PyTorch's builds for CUDA 13 have no
    kernels for capabilities below 7.5, and those for CUDA 12.6 have none for 10.0 and above.

    Example:
        >>> choose_torch_build([(580, 8.6), (580, 6.1)])
        'cu126'
    """
    if not gpus:
        return "cpu"
    driver = gpus[0][0]
    capabilities = [capability for _, capability in gpus]
    if driver >= 580 and min(capabilities) >= 7.5:
        return "cu130"
    if max(capabilities) >= 10:
        return "cu128"
    return "cu126" if driver >= 525 else "cu118"


def list_gpus() -> list[tuple[int, float]]:
    """Return the major driver version and the compute capability of each NVIDIA GPU, unless the user hides them all."""
    if os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1"):
        return []
    for fields in ("driver_version,compute_cap", "driver_version"):  # Old drivers do not know the second field.
        try:
            command = ["nvidia-smi", f"--query-gpu={fields}", "--format=csv,noheader"]
            output = subprocess.check_output(command, text=True, stderr=subprocess.DEVNULL, timeout=QUERY_TIMEOUT_S)
            return [(int(line.split(".")[0]), float(line.partition(",")[2] or 0)) for line in output.splitlines()]
        except (OSError, ValueError, subprocess.SubprocessError):
            continue
    return []


class Installation:
    """The project's environment on this host.

    If the host's interpreter has PyTorch and the user has named no index, the environment inherits its packages. That
    saves a large download, and keeps a build for other hardware, such as ROCm.

    Attributes:
        device_file: Has a description of the device and PyTorch's version, as a list in JSON.
    """

    def __init__(self, workspace: Workspace, spec: JobSpec, run: Runner) -> None:
        self._workspace = workspace
        self._spec = spec
        self._run = run
        self._gpus = list_gpus()
        self._inherits_torch = spec.torch_index is None and _has_torch(needs_cuda=bool(self._gpus))

        index = f"{TORCH_INDEXES}/{choose_torch_build(self._gpus)}" if spec.torch_index is None else spec.torch_index
        self._environment = VirtualEnvironment(
            workspace.environment,
            inherits_packages=self._inherits_torch,
            torch_index=index,
            archives_digest=spec.archives_digest,
        )
        self._digest = json.dumps(
            [spec.loscar_wheel, spec.extras, spec.digest, self._gpus, os.environ.get("CUDA_VISIBLE_DEVICES")]
        )
        self.directory = self._environment.directory
        self.device_file = self.directory / "device.json"

    @property
    def is_current(self) -> bool:
        return self._environment.is_current(self._digest)

    def update(self) -> None:
        """Install what is missing, and check that PyTorch works. Raises HostError."""
        self._workspace.installation_log.unlink(missing_ok=True)
        with self._environment.updating(self._digest):
            self._install_packages()
            self._check_device(self.device_file)

    def _install_packages(self) -> None:
        """Install PyTorch, the project and LOSCAR. Each step keeps the versions of the earlier ones if it can."""
        spec, environment = self._spec, self._environment
        # A host may reach only a mirror of PyPI. pip would then wait for PyTorch's index once for every package.
        probe = [sys.executable, "-Ic", INDEX_PROBE, f"{environment.torch_index}/torch/"]
        if spec.torch_index is None and self._run(probe)[0]:
            environment.torch_index = ""

        locked_torch = [line for line in spec.preferences if read_name(line) == "torch"]
        pins = Pins(locked_torch or [f"torch=={spec.torch_version}"], self._workspace.job)
        if not self._inherits_torch:
            self._install_torch(pins)
        torch_version = environment.find_version("torch")
        if locked_torch and not any(torch_version.partition("+")[0] in line for line in locked_torch):
            pins.dropped.add("torch")

        pins.lines = [f"torch=={torch_version}", *(line for line in spec.preferences if line not in locked_torch)]
        wheels = self._workspace.wheels
        if spec.requirements:
            # If the project requires LOSCAR, pip must not look for a package of that name in an index.
            own_loscar = self._workspace.job / "loscar.txt"
            own_loscar.write_text(f"loscar @ {(wheels / spec.loscar_wheel).as_uri()}")
            self._install([*spec.requirements, "--constraint", str(own_loscar)], pins, INSTALLATION_HINT)
        pins.lines += environment.list_required_versions()
        own_wheels = str(wheels / spec.pip_wheel), f"{wheels / spec.loscar_wheel}[{spec.extras}]"
        self._install(own_wheels, pins, INSTALLATION_HINT)
        changes = [f"{name} {version}" for name in sorted(pins.dropped) if (version := environment.find_version(name))]
        write_json(self._workspace.root / CHANGES_FILE, changes)

    def _install_torch(self, pins: Pins) -> None:
        """Install PyTorch without its dependencies, which the project may lock."""
        # No other index may compete, because its newest version may be a build that the GPU cannot run.
        index = self._environment.torch_index
        variables = [f"PIP_INDEX_URL={index}", f"PIP_EXTRA_INDEX_URL={index}"] if index else []
        self._install(["--no-deps", "torch"], pins, TORCH_HINT if index else INSTALLATION_HINT, variables)

    def _install(self, arguments: Sequence[str], pins: Pins, hint: str, variables: Sequence[str] = ()) -> None:
        errors: list[str] = []

        def run(command: list[str]) -> int:
            status, errors[:] = self._run(["env", *variables, *command])
            return status

        pip = self._workspace.wheels / self._spec.pip_wheel
        command = self._environment.make_install_command(pip, ["--no-compile", "--progress-bar=off", *arguments])
        if pins.install(command, run):
            cause = "\n".join(["the installation has failed:", *errors])
            if is_full_disk(cause):
                raise HostError(cause, FULL_DISK_HINT)
            raise HostError(f"{cause}\npip's whole output is in {self._workspace.installation_log} on the host", hint)

    def _check_device(self, file: Path) -> None:
        status, lines = self._run(
            [f"{self.directory}/bin/python", "-c", DEVICE_PROBE, str(file), str(bool(self._gpus))]
        )
        if status:
            raise HostError(
                "\n".join(["PyTorch does not work on this host's device:", *lines[-NUM_QUOTED_LINES:]]),
                "in a hosts file, name another build with `torch_index`, or use the CPU with `devices = []`",
            )


def _has_torch(*, needs_cuda: bool) -> bool:
    """Return whether this interpreter has a usable PyTorch, without the slow import."""
    spec = util.find_spec("torch")
    if spec is None or spec.origin is None:
        return False
    return not needs_cuda or any(Path(spec.origin).parent.glob("lib/libtorch_cuda*"))
