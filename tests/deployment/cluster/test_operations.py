"""Tests of the Kubernetes manifests on the cluster that kubectl points to: `make test-extra NAME=kubernetes`.

Each test has a namespace and a PriorityClass of its own. The cluster needs ReadWriteMany volumes, and the images that
LOSCAR_SERVER_IMAGE and LOSCAR_WORKER_IMAGE name (default: loscar-server and loscar-worker).
"""

from __future__ import annotations

import json
import os
import re
import secrets
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from paths import ROOT
from user_project import COMMAND, write_project

pytestmark = pytest.mark.timeout(1800, method="signal")

DEADLINE_S = 400
WORKERS = "app.kubernetes.io/component=worker"
SERVER_POD = "loscar-server-0"
TOKEN = ("--token-file", "/etc/loscar/token")


class Installation:
    """A copy of the manifests with two small workers, which a test edits and applies as the guide describes."""

    def __init__(self, directory: Path) -> None:
        self.namespace = f"loscar-test-{secrets.token_hex(4)}"
        self._directory = shutil.copytree(ROOT / "deploy", directory / "deploy") / "kubernetes"
        for file in ("base/priority.yaml", "base/server.yaml"):
            self.edit(file, "loscar-server-first", self.namespace)
        self.edit("base/server.yaml", 'cpu: "1"', "cpu: 50m")
        self.edit("overlays/cpu/workers.yaml", r'(requests:\s+cpu:) "2"', r"\1 50m")
        self.edit("overlays/cpu/kustomization.yaml", "LOSCAR_THREADS=2", "LOSCAR_THREADS=1")
        for role in ("server", "worker"):
            image = os.environ.get(f"LOSCAR_{role.upper()}_IMAGE") or f"loscar-{role}"
            # Kustomize repeats a tag that is part of newName if the name itself stays the same.
            fields = re.sub(r":([\w.-]+)$", r'\n    newTag: "\1"', f"newName: {image}")
            self.edit("overlays/cpu/kustomization.yaml", rf"newName: loscar-{role}\n.*", fields)
        self.set_workers(2)
        self.set_options(ROUNDS="1000000", SYNC_INTERVAL="1s", STEP_TIME="100ms")

    def edit(self, file: str, pattern: str, replacement: str) -> None:
        path = self._directory / file
        text, count = re.subn(pattern, replacement, path.read_text(encoding="utf-8"))
        assert count, f"{file} does not contain {pattern}"
        path.write_text(text, encoding="utf-8")

    def set_options(self, **options: str) -> None:
        for name, value in options.items():
            self.edit("base/options.env", rf"LOSCAR_{name}=.*\n|\Z", "")
            self.edit("base/options.env", r"\Z", f"LOSCAR_{name}={value}\n")

    def set_workers(self, count: int) -> None:
        self.edit("overlays/cpu/workers.yaml", r"(completions|parallelism): \d+", rf"\1: {count}")

    def kubectl(self, *arguments: str, stdin: str = "", check: bool = True) -> str:
        command = ["kubectl", "--namespace", self.namespace, *arguments]
        result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
        assert result.returncode == 0 or not check, f"{' '.join(command)}\n{result.stderr}"
        return result.stdout

    def apply(self, overlay: str) -> None:
        self.kubectl("apply", "-k", str(self._directory / "overlays" / overlay))

    def up(self, **settings: str) -> subprocess.CompletedProcess[str]:
        """Run the script of `make up-kubernetes`."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith("LOSCAR_")}
        command = [sys.executable, "-m", "loscar_deploy", "up-kubernetes", "cpu", self.namespace]
        return subprocess.run(
            command,
            cwd=self._directory.parent,
            env=environment | settings,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
        )

    def delete_workers(self) -> None:
        self.kubectl("delete", "job,statefulset", "--selector", WORKERS, "--cascade=foreground")

    def wait_until(self, condition: Callable[[], Any], description: str) -> Any:
        """Poll `condition` and return its first truthy result. After the deadline, fail with the pods' state."""
        deadline = time.monotonic() + DEADLINE_S
        while not (result := condition()):
            if time.monotonic() > deadline:
                logs = self.kubectl("logs", "--selector", "app.kubernetes.io/name=loscar", "--prefix", check=False)
                pytest.fail(f"not within {DEADLINE_S} s: {description}\n{self.kubectl('get', 'pods,events')}\n{logs}")
            time.sleep(2)
        return result

    def worker_pods(self) -> list[dict[str, Any]]:
        """Return the workers' pods that are not being deleted."""
        pods = json.loads(self.kubectl("get", "pods", "--selector", WORKERS, "--output", "json"))["items"]
        return [pod for pod in pods if "deletionTimestamp" not in pod["metadata"]]

    def wait_for_worker(self, index: int, text: str) -> str:
        """Wait until the current pod of a worker has logged `text`, and return the pod's name."""

        def find() -> str | None:
            for pod in self.worker_pods():
                name: str = pod["metadata"]["name"]
                if pod["spec"]["hostname"] == f"loscar-worker-{index}" and text in self.logs(name):
                    return name
            return None

        return str(self.wait_until(find, f"worker {index} logs {text!r}"))

    def logs(self, pod: str) -> str:
        return self.kubectl("logs", pod, check=False)

    def on_server(self, *command: str, check: bool = True) -> str:
        return self.kubectl("exec", SERVER_POD, "--", *command, check=check)

    def wait_for_training(self, num_workers: int) -> None:
        """Wait until the server has committed three more rounds with exactly these workers in their slots."""
        expected = {f"loscar-worker-{index}": index for index in range(num_workers)}

        def current_round() -> int:
            status = json.loads(self.on_server("loscar", "status", "--json", *TOKEN, check=False) or "{}")
            slots = {member["name"]: member["slot"] for member in status.get("members", [])}
            return int(status["round"]) if slots == expected and status["phase"] == "running" else 0

        first = self.wait_until(current_round, f"{num_workers} workers train")
        self.wait_until(lambda: current_round() >= first + 3, "the run advances")

    def check_models(self, run_name: str, num_workers: int) -> None:
        """Check that every worker has saved the server's final model."""
        fetched = "/var/lib/loscar/checkpoints/model.safetensors"
        self.on_server("loscar", "fetch", "--output", fetched, *TOKEN)
        expected = self.on_server("sha256sum", fetched).split()[0]
        files = [f".loscar/{run_name}/models/loscar-worker-{index}.safetensors" for index in range(num_workers)]
        assert self.on_server("sha256sum", *files).split()[::2] == [expected] * num_workers


@pytest.fixture
def installation(tmp_path: Path) -> Iterator[Installation]:
    """Yield an installation with a namespace and a token, and remove it as the guide describes."""
    if shutil.which("kubectl") is None:
        pytest.skip("no kubectl on this machine")
    command = ["kubectl", "get", "--raw", "/version", "--request-timeout", "20s"]
    probe = subprocess.run(command, capture_output=True, text=True, check=False)
    if probe.returncode != 0:
        pytest.skip(f"kubectl reaches no cluster: {probe.stderr.strip()[-200:]}")
    created = Installation(tmp_path)
    created.kubectl("create", "namespace", created.namespace)
    try:
        created.kubectl("label", "namespace", created.namespace, "pod-security.kubernetes.io/enforce=restricted")
        created.kubectl("create", "secret", "generic", "loscar-token", f"--from-literal=token={secrets.token_hex(32)}")
        yield created
    finally:
        created.delete_workers()
        created.kubectl("delete", "namespace", created.namespace)
        created.kubectl("delete", "priorityclass", created.namespace, "--ignore-not-found")


def test_job_ends_with_equal_models_after_deleted_pods_and_runs_again(installation: Installation) -> None:
    # With this limit, an index fails for good if a single deletion counts as a failure.
    installation.edit("base/workers.yaml", "backoffLimitPerIndex: 5", "backoffLimitPerIndex: 0")
    installation.set_options(NUM_PARTITIONS="2", PARTITION="by-label")
    installation.apply("cpu")
    installation.wait_for_training(2)

    installation.kubectl("delete", "pod", installation.wait_for_worker(0, "joined run"))
    installation.wait_for_worker(0, "joined run")
    installation.kubectl("delete", "pod", SERVER_POD)
    installation.wait_for_training(2)
    assert "resuming run loscar" in installation.logs(SERVER_POD)

    installation.on_server("loscar", "stop", *TOKEN)
    completion = ("wait", "job/loscar-worker", "--for", "condition=Complete", "--timeout", f"{DEADLINE_S - 10}s")
    installation.kubectl(*completion)
    installation.check_models("loscar", 2)

    installation.edit("base/workers.yaml", "backoffLimitPerIndex: 0", "backoffLimitPerIndex: 5")
    installation.set_options(RUN_NAME="second", ROUNDS="10")
    installation.delete_workers()
    installation.apply("cpu")
    installation.kubectl(*completion)
    installation.check_models("second", 2)


def test_spot_workers_survive_evictions_and_scaling_and_idle_at_the_end(installation: Installation) -> None:
    # The server cannot start with this option. Correcting it must be enough.
    installation.set_options(DENSITY="7")
    installation.set_workers(1)
    installation.apply("cpu-spot")
    installation.wait_until(lambda: "--density must be" in installation.logs(SERVER_POD), "the server fails")
    installation.set_options(DENSITY="auto")
    installation.apply("cpu-spot")
    installation.wait_for_training(1)

    # A Job would delay the last of these replacements by ten minutes, which is longer than the deadline.
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "loscar-worker-0"}})
    path = f"/api/v1/namespaces/{installation.namespace}/pods/loscar-worker-0/eviction"
    for _ in range(7):
        installation.kubectl("create", "--raw", path, "--filename", "-", stdin=eviction)
        installation.wait_for_worker(0, "joined run")

    for count in (3, 2):
        installation.set_workers(count)
        installation.apply("cpu-spot")
        installation.wait_for_training(count)

    installation.on_server("loscar", "stop", *TOKEN)
    for index in range(2):
        installation.wait_for_worker(index, "final model is in")
    installation.check_models("loscar", 2)
    for pod in installation.worker_pods():
        [container] = pod["status"]["containerStatuses"]
        assert (list(container["state"]), container["restartCount"]) == (["running"], 0)


def test_script_is_uploaded_and_its_output_is_downloaded(installation: Installation, tmp_path: Path) -> None:
    installation.set_options(ROUNDS="", SYNC_INTERVAL="", STEP_TIME="")
    project = write_project(tmp_path / "project")
    failed = installation.up(LOSCAR_PROJECT=str(project), LOSCAR_COMMAND="python trian.py")
    assert (failed.returncode, "can't open file" in failed.stdout + failed.stderr) == (2, True), (
        failed.stdout + failed.stderr
    )
    result = installation.up(
        LOSCAR_PROJECT=str(project), LOSCAR_COMMAND=COMMAND, LOSCAR_LINK="200ms", LOSCAR_MIN_WORKERS="2"
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert result.stdout.count("% of the batches") == 2
    assert (project / "out/model.pt").exists()
    assert len(list(project.glob(".loscar/*/report.html"))) == 1


def test_run_goes_on_after_the_script_of_another_worker_has_failed(installation: Installation, tmp_path: Path) -> None:
    installation.set_options(ROUNDS="", SYNC_INTERVAL="", STEP_TIME="")
    script = write_project(tmp_path / "project") / "train.py"
    failure = "    assert batch < 50 or os.getcwd() == '/project'\n"
    script.write_text(script.read_text().replace("    optimizer.step()", f"{failure}    optimizer.step()"))
    result = installation.up(LOSCAR_PROJECT=str(script.parent), LOSCAR_COMMAND=COMMAND, LOSCAR_MIN_WORKERS="2")
    assert result.returncode == 0, result.stdout + result.stderr
    assert "loscar-worker-1 has failed, and the other workers train on" in result.stderr
    assert (script.parent / "out/model.pt").exists()
