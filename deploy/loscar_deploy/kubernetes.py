"""`make up-kubernetes`: applies an overlay, uploads the project, follows the run, and downloads its files."""

from __future__ import annotations

import hashlib
import json
import re
import secrets
import shutil
import tempfile
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from loscar_deploy.monitor import Container, Deployment, Monitor, State, needs_new_start
from loscar_deploy.programs import DeploymentError, announce, call, try_call
from loscar_deploy.settings import (
    PREFIX,
    ROOT,
    find_used_settings,
    read_settings,
    reject_unused_settings,
    resolve_project,
)

MANIFESTS = ROOT / "deploy/kubernetes"
ALL = "app.kubernetes.io/name=loscar"
WORKERS = f"{ALL},app.kubernetes.io/component=worker"
SERVER_POD = "loscar-server-0"
UPLOAD_MARKER = ".loscar/uploaded"
UNCOPIED_NAMES = (".loscar", ".git", ".venv", "venv")
STATES = {"Pending": State.STARTING, "Running": State.RUNNING, "Succeeded": State.SUCCEEDED}

LASTING_PROBLEMS = ("ImagePullBackOff", "InvalidImageName")
"""Reasons for which a pod waits, and cannot report its own failure."""

MAX_RESTARTS = 5
"""A container that could start its entry point would have stopped restarting before."""


def render_overlay(overlay: str, settings: dict[str, str]) -> str:
    """Return the manifests of an overlay with these settings, and with workers that wait for the project."""
    path = "/spec/template/spec/containers/0/args/-"
    patch = [{"op": "add", "path": path, "value": flag} for flag in ("--await-upload", "--idle-after-failure")]
    literals = [f'{PREFIX}{name}="{value}"' for name, value in settings.items()]  # Kustomize removes these quotes.
    kustomization = {
        "resources": [f"manifests/overlays/{overlay}"],
        "configMapGenerator": [{"name": "loscar-options", "behavior": "merge", "literals": literals}],
        "patches": [{"target": {"kind": "Job|StatefulSet", "name": "loscar-worker"}, "patch": json.dumps(patch)}],
    }
    with tempfile.TemporaryDirectory() as scratch:
        shutil.copytree(MANIFESTS, Path(scratch, "manifests"))
        Path(scratch, "kustomization.yaml").write_text(json.dumps(kustomization, ensure_ascii=False), encoding="utf-8")
        return call("kubectl", "kustomize", scratch)


class KubernetesDeployment(Deployment):
    """The run in a namespace. Raises DeploymentError if the overlay or a setting is invalid."""

    advice_for_stopped = "Its controller is going to replace it."

    def __init__(self, overlay: str, namespace: str) -> None:
        overlays = sorted(path.name for path in (MANIFESTS / "overlays").iterdir())
        if overlay not in overlays:
            raise DeploymentError(f"OVERLAY must be one of {', '.join(overlays)}, got {overlay!r}")
        used = find_used_settings(["deploy/compose/options/server.env", "deploy/compose/options/worker.env"])
        # A pod has one slot, and publishes no port.
        reject_unused_settings(used - {"WORKERS", "DASHBOARD_PORT"}, "deploy/kubernetes")
        self._project = resolve_project("runs/kubernetes")
        settings = {"RUN_NAME": time.strftime("run-%Y%m%d-%H%M%S"), **read_settings()}
        settings.pop("PROJECT", None)
        self._run_name = settings["RUN_NAME"]
        if not re.fullmatch(r"\w[\w.-]*", self._run_name):
            raise DeploymentError(f"LOSCAR_RUN_NAME must be letters, digits, dots and dashes, got {self._run_name!r}")
        self._run_dir = f".loscar/{self._run_name}"
        self._manifests = render_overlay(overlay, settings)
        self._namespace = namespace
        self._kubectl = ("kubectl", "--namespace", namespace)
        self._shell = (*self._kubectl, "exec", "--stdin", SERVER_POD, "--", "sh", "-c")

    def up(self) -> None:
        """Start the run unless it is in progress, and follow it to its end. Raises DeploymentError."""
        self._apply()
        announce(f"Starting {self._run_name}. If this takes long, see: {' '.join(self._kubectl)} get pods")
        monitor = Monitor(self)
        try:
            monitor.wait_for_server()
            if not call(*self._shell, f"find .loscar -maxdepth 1 -path {UPLOAD_MARKER}"):
                self._upload()
            announce(f"Dashboard: http://127.0.0.1:8080/#token={call(*self._shell, 'cat /etc/loscar/token').strip()}")
            announce(f"    after: {' '.join(self._kubectl)} port-forward {SERVER_POD} 8080")
            monitor.follow()
        except KeyboardInterrupt:
            announce(f"\nThe run continues. To follow it, repeat the command with LOSCAR_RUN_NAME={self._run_name}")
            raise
        self._download()
        announce(f"Report: {self._project}/{self._run_dir}/report.html")

    def _apply(self) -> None:
        if try_call("kubectl", "get", "namespace", self._namespace) is None:
            call("kubectl", "create", "namespace", self._namespace)
        if try_call(*self._kubectl, "get", "secret", "loscar-token") is None:
            secret = ("secret", "generic", "loscar-token", "--from-file=token=/dev/stdin")
            call(*self._kubectl, "create", *secret, input=secrets.token_hex(32))
        checksum = hashlib.sha256(self._manifests.encode()).hexdigest()
        workers = ("job,statefulset", "--selector", WORKERS)
        applied = call(*self._kubectl, "get", *workers, "--output=jsonpath={.items[*].metadata.annotations.checksum}")
        if applied == checksum and not needs_new_start(self.inspect()):
            return  # Applying the manifests again would undo any scaling.
        self.stop()
        if try_call(*self._shell, f"ls {UPLOAD_MARKER} {self._run_dir}/files"):
            self._download()  # Otherwise the upload would replace the run's files with older ones.
        try_call(*self._shell, f"rm -rf {UPLOAD_MARKER} .loscar/crashes {self._run_dir}/files")
        call(*self._kubectl, "delete", "statefulset", "--selector", ALL, "--cascade=foreground")
        call(*self._kubectl, "apply", "--filename=-", input=self._manifests)
        call(*self._kubectl, "annotate", *workers, f"checksum={checksum}")

    def _upload(self) -> None:
        names = "".join(f"./{path.name}\0" for path in self._project.iterdir() if path.name not in UNCOPIED_NAMES)
        with tempfile.TemporaryFile(buffering=0) as archive:
            call("tar", "-cf", "-", "--null", "-T", "-", input=names, stdout=archive, cwd=self._project)
            archive.seek(0)
            call(*self._shell, f"tar -x && touch {UPLOAD_MARKER}", stdin=archive)

    def _download(self) -> None:
        script_files = f"find . -name .loscar -prune -o ! -type d -cnewer {UPLOAD_MARKER} -print0"
        # The status 1 of tar means that the server has appended to its metrics meanwhile.
        run_files = f"find {self._run_dir} -maxdepth 1 -type f ! -name '*.part' -print0"
        with tempfile.TemporaryFile(buffering=0) as archive:
            call(*self._shell, f"{{ {script_files}; {run_files}; }} | tar -c --null -T - || [ $? = 1 ]", stdout=archive)
            archive.seek(0)
            call("tar", "-xf", "-", stdin=archive, cwd=self._project)

    def list_containers(self) -> list[Container]:
        pods = json.loads(call(*self._kubectl, "get", "pods", "--selector", ALL, "--output=json"))["items"]
        pods.sort(key=lambda pod: pod["metadata"]["creationTimestamp"])
        newest = {pod["spec"]["hostname"]: pod for pod in pods}  # A Job keeps the pods that it has replaced.
        return [self._describe(name, pod) for name, pod in newest.items()]

    def _describe(self, name: str, pod: dict[str, Any]) -> Container:
        pod_name = pod["metadata"]["name"]
        (status,) = pod["status"].get("containerStatuses", [{"state": {"waiting": {}}}])[:1]
        ((phase, details),) = status["state"].items()
        started_at = details.get("startedAt") or pod["metadata"]["creationTimestamp"]
        container = Container(
            name=name,
            state=STATES.get(pod["status"]["phase"], State.STOPPED),
            log_command=(*self._kubectl, "logs", pod_name, f"--since-time={started_at}"),
            exec_command=(*self._kubectl, "exec", pod_name, "--"),
            is_server=name == SERVER_POD,
            is_main=name == "loscar-worker-0",
        )
        if container.state is State.STOPPED and self._is_given_up(name):
            reason = f"{pod_name} has ended ({details.get('reason')}), and its Job does not replace it again."
            return replace(container, state=State.FAILED, log_command=(), last_lines=reason)
        if phase != "waiting" or not container.is_alive:
            return container
        reason = details.get("reason")
        is_lasting = reason in LASTING_PROBLEMS or (
            reason == "CrashLoopBackOff" and status["restartCount"] >= MAX_RESTARTS
        )
        messages = (item.get("message") for item in (details, *pod["status"].get("conditions", ())))
        message = next(filter(None, messages), "")
        return replace(
            container, state=State.FAILED if is_lasting else State.STARTING, log_command=(), last_lines=message
        )

    def _is_given_up(self, name: str) -> bool:
        """Return whether the workers' Job lists a worker among its failed indexes, such as "0,2-4"."""
        listed = call(*self._kubectl, "get", "job", "--selector", WORKERS, "--output=jsonpath={..status.failedIndexes}")
        ranges = (range(int(first), int(last or first) + 1) for first, last in re.findall(r"(\d+)-?(\d*)", listed))
        return any(name == f"loscar-worker-{index}" for indexes in ranges for index in indexes)

    def is_finished(self, containers: Sequence[Container]) -> bool:
        return try_call(*self._shell, f"cd {self._run_dir} && ls done summary.json report.html") is not None

    def stop(self) -> None:
        call(*self._kubectl, "delete", "job,statefulset", "--selector", WORKERS, "--cascade=foreground")
