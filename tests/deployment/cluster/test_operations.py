"""Tests of the Kubernetes manifests on the cluster that kubectl points to: `make test-extra NAME=kubernetes`.

Each test has a namespace and a PriorityClass of its own. The cluster needs ReadWriteMany volumes. Both Docker and the
cluster need the worker's image that LOSCAR_WORKER_IMAGE names (default: loscar-worker). One test builds another image
on it, and passes its name to the command LOSCAR_PUSH (default: docker push), such as `kind load docker-image`.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from tests.harness.doc_pages import guide_scripts
from tests.harness.paths import ROOT
from tests.harness.scripts.user_project import COMMAND, write_project

pytestmark = pytest.mark.timeout(1800, method="signal")

DEADLINE_S = 400
WORKERS = "app.kubernetes.io/component=worker"
SERVER_POD = "loscar-server-0"
WORKER_IMAGE = os.environ.get("LOSCAR_WORKER_IMAGE") or "loscar-worker"


class Installation:
    """A copy of the manifests with two small workers, which a test edits and applies as the guide describes."""

    def __init__(self, directory: Path) -> None:
        self.namespace = f"loscar-test-{secrets.token_hex(4)}"
        self.clone = directory
        self._directory = shutil.copytree(ROOT / "deploy", directory / "deploy") / "kubernetes"
        for file in ("base/priority.yaml", "base/server.yaml"):
            self.edit(file, "loscar-server-first", self.namespace)
        self.edit("base/server.yaml", 'cpu: "1"', "cpu: 50m")
        self.edit("overlays/cpu/workers.yaml", r'(requests:\s+cpu:) "2"', r"\1 50m")
        self.edit("overlays/cpu/kustomization.yaml", "LOSCAR_THREADS=2", "LOSCAR_THREADS=1")
        self.set_image(WORKER_IMAGE)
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

    def set_image(self, image: str) -> None:
        # Kustomize repeats a tag that is part of newName if the name itself stays the same.
        fields = re.sub(r":([\w.-]+)$", r'\n    newTag: "\1"', f"newName: {image}")
        self.edit("overlays/cpu/kustomization.yaml", r"newName: .*(\n +newTag: .*)?", fields)

    def set_workers(self, count: int) -> None:
        self.edit("overlays/cpu/workers.yaml", r"(completions|parallelism): \d+", rf"\1: {count}")

    def kubectl(self, *arguments: str, stdin: str = "", check: bool = True) -> str:
        command = ["kubectl", "--namespace", self.namespace, *arguments]
        result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
        assert result.returncode == 0 or not check, f"{' '.join(command)}\n{result.stderr}"
        return result.stdout

    def create_namespace(self) -> None:
        self.kubectl("create", "namespace", self.namespace)
        self.kubectl("label", "namespace", self.namespace, "pod-security.kubernetes.io/enforce=restricted")

    def apply(self, overlay: str) -> None:
        self.kubectl("apply", "-k", str(self._directory / "overlays" / overlay))

    def run_script(self, script: str) -> str:
        """Run commands of the guide in the clone, which also stands for the home directory, and return their output."""
        script = re.sub(r"(-n|namespace) loscar\b", rf"\1 {self.namespace}", script).replace("~/", "./")
        command = ["bash", "-ec", script]
        result = subprocess.run(command, cwd=self.clone, capture_output=True, text=True, timeout=DEADLINE_S)
        assert result.returncode == 0, f"{script}\n{result.stdout}\n{result.stderr}"
        return result.stdout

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
            status = json.loads(self.on_server("loscar", "status", "--json", check=False) or "{}")
            slots = {member["name"]: member["slot"] for member in status.get("members", [])}
            return int(status["round"]) if slots == expected and status["phase"] == "running" else 0

        first = self.wait_until(current_round, f"{num_workers} workers train")
        self.wait_until(lambda: current_round() >= first + 3, "the run advances")

    def check_models(self, run_name: str, num_workers: int) -> None:
        """Check that every worker has saved the server's final model."""
        fetched = "/var/lib/loscar/checkpoints/model.safetensors"
        self.on_server("loscar", "fetch", "--output", fetched)
        expected = self.on_server("sha256sum", fetched).split()[0]
        files = [f".loscar/{run_name}/models/loscar-worker-{index}.safetensors" for index in range(num_workers)]
        assert self.on_server("sha256sum", *files).split()[::2] == [expected] * num_workers


@pytest.fixture
def installation(tmp_path: Path) -> Iterator[Installation]:
    """Yield an installation without a namespace, and remove all that the test creates."""
    if shutil.which("kubectl") is None:
        pytest.skip("no kubectl on this machine")
    command = ["kubectl", "get", "--raw", "/version", "--request-timeout", "20s"]
    probe = subprocess.run(command, capture_output=True, text=True, check=False)
    if probe.returncode != 0:
        pytest.skip(f"kubectl reaches no cluster: {probe.stderr.strip()[-200:]}")
    created = Installation(tmp_path)
    yield created
    created.delete_workers()
    created.kubectl("delete", "namespace", created.namespace, "--ignore-not-found")
    created.kubectl("delete", "priorityclass", created.namespace, "--ignore-not-found")


def test_job_ends_with_equal_models_after_deleted_pods_and_runs_again(installation: Installation) -> None:
    installation.create_namespace()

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

    installation.on_server("loscar", "stop")
    completion = ("wait", "job/loscar-worker", "--for", "condition=Complete", "--timeout", f"{DEADLINE_S - 10}s")
    installation.kubectl(*completion)
    installation.check_models("loscar", 2)

    installation.set_options(RUN_NAME="second", ROUNDS="10")
    installation.delete_workers()
    installation.apply("cpu")
    installation.kubectl(*completion)
    installation.check_models("second", 2)


def test_spot_workers_survive_evictions_and_scaling_and_idle_at_the_end(installation: Installation) -> None:
    installation.create_namespace()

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

    installation.on_server("loscar", "stop")
    for index in range(2):
        installation.wait_for_worker(index, "final model is in")
    installation.check_models("loscar", 2)
    for pod in installation.worker_pods():
        [container] = pod["status"]["containerStatuses"]
        assert (list(container["state"]), container["restartCount"]) == (["running"], 0)


def test_guide_trains_a_script_once_the_image_has_its_project(installation: Installation) -> None:
    start, follow, download, clean_up = guide_scripts("clusters.md", "Kubernetes")
    installation.set_options(ROUNDS="", SYNC_INTERVAL="", STEP_TIME="", COMMAND=COMMAND, MIN_WORKERS="2", LINK="200ms")
    installation.run_script(start)
    installation.wait_for_worker(1, "LOSCAR_COMMAND needs a project, but the image has none")
    installation.kubectl("wait", "job/loscar-worker", "--for", "condition=Failed", "--timeout", f"{DEADLINE_S - 10}s")
    assert len(installation.worker_pods()) == 2, "the Job has retried a permanent error"

    # The worker's image exists already, so the guide's first command is left out.
    write_project(installation.clone / "my-project")
    image = re.sub(r"(:[\w.-]+)?$", f":{installation.namespace}", WORKER_IMAGE, count=1)
    (build,) = guide_scripts("clusters.md", "Build an image with your project")
    build = build.partition("\n")[2].replace("IMAGE", image)
    build = build.replace("docker build", f"docker build --build-arg WORKER_IMAGE={WORKER_IMAGE}")
    installation.run_script(build.replace("docker push", os.environ.get("LOSCAR_PUSH") or "docker push"))
    installation.run_script(f"docker rmi {image}")
    installation.set_image(image)
    installation.delete_workers()
    installation.apply("cpu")

    installation.wait_for_worker(0, "joined run")
    server_log, status, script_output = map(installation.run_script, follow.splitlines())
    assert "Dashboard: http://127.0.0.1:8080/ (open the link in " in server_log
    assert status.startswith("run loscar")
    assert script_output.count("% of the batches") == 2, script_output
    with_token = "LOSCAR_TOKEN=$(cut -d/ -f4 .loscar/join-url | cut -d. -f2-) loscar status 127.0.0.1:50051"
    assert "TLS" in installation.on_server("sh", "-c", f"{with_token} 2>&1", check=False), "the server requires TLS"

    installation.run_script(download)
    saved = dict(torch.load(installation.clone / "out/model.pt"))
    torch.testing.assert_close(saved, load_file(installation.clone / "run/model.safetensors"), rtol=0, atol=0)
    assert (installation.clone / "run/report.html").exists()
    installation.run_script(clean_up)
