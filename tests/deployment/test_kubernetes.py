"""Tests that render the Kubernetes manifests, validate them, and run their containers as plain processes."""

from __future__ import annotations

import functools
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
import yaml
from grpc_health.v1 import health_pb2, health_pb2_grpc
from paths import HARNESS, ROOT
from processes import DEADLINE_S, Process, Processes

from loscar_container.settings import parse_container_arguments
from loscar_core import errors
from loscar_deploy.kubernetes import render_overlay

MANIFESTS = ROOT / "deploy" / "kubernetes"
DOCKER = ROOT / "deploy" / "docker"
OVERLAYS = ("cpu", "gpu", "cpu-spot", "gpu-spot")
# The oldest release that supports every field in the manifests, and some later ones.
RELEASES = ("1.29", "1.31", "1.33", "1.35")
USER = 10001

Document = dict[str, Any]


@functools.cache
def rendered(directory: Path) -> dict[tuple[str, str], Document]:
    """Return the documents that a cluster would receive, by kind and name. The keys omit the ConfigMap's hash."""
    if shutil.which("kustomize"):
        command = ["kustomize", "build"]
    elif shutil.which("kubectl"):
        command = ["kubectl", "kustomize"]
    else:
        pytest.skip("neither kustomize nor kubectl on this machine")
    result = subprocess.run([*command, str(directory)], capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, result.stderr
    return {
        (document["kind"], re.sub(r"(?<=-options)-\w+$", "", document["metadata"]["name"])): document
        for document in yaml.safe_load_all(result.stdout)
    }


def workers_of(manifests: dict[tuple[str, str], Document]) -> Document:
    """Return the specification of the workers' Job or StatefulSet."""
    [spec] = (
        manifests[key]["spec"]
        for key in manifests.keys() & {("Job", "loscar-worker"), ("StatefulSet", "loscar-worker")}
    )
    return spec


@pytest.fixture(params=OVERLAYS)
def manifests(request: pytest.FixtureRequest) -> dict[tuple[str, str], Document]:
    return rendered(MANIFESTS / "overlays" / request.param)


def pod_of(document: Document) -> Document | None:
    pod: Document | None = document["spec"]["template"] if document["kind"] in ("StatefulSet", "Job") else None
    return pod


def pods(manifests: dict[tuple[str, str], Document]) -> Iterator[Document]:
    for document in manifests.values():
        pod = pod_of(document)
        if pod is not None:
            yield pod


# --- Rendering and schemas ---


@pytest.mark.slow
def test_changed_option_or_image_replaces_the_pods(tmp_path: Path) -> None:
    """A server that kept its pod would go on serving the previous run."""
    shutil.copytree(MANIFESTS, tmp_path, dirs_exist_ok=True)
    for file, old, new in (
        ("base/options.env", "LOSCAR_RUN_NAME=loscar", "LOSCAR_RUN_NAME=second"),
        ("overlays/gpu/kustomization.yaml", "newName: ", "newName: registry.example.net/"),
    ):
        path = tmp_path / file
        path.write_text(path.read_text(encoding="utf-8").replace(old, new), encoding="utf-8")
    before, after = (rendered(root / "overlays" / "gpu-spot") for root in (MANIFESTS, tmp_path))
    for old_pod, new_pod in zip(pods(before), pods(after), strict=True):
        [old_container], [new_container] = old_pod["spec"]["containers"], new_pod["spec"]["containers"]
        assert new_container["envFrom"] != old_container["envFrom"]
        assert new_container["image"] == f"registry.example.net/{old_container['image']}"


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
def test_documents_are_valid(manifests: dict[tuple[str, str], Document], release: str) -> None:
    validate = pytest.importorskip("kubernetes_validate", reason="kubernetes-validate is not installed").validate
    for document in manifests.values():
        validate(document, release, strict=True)


@pytest.mark.slow
def test_validation_rejects_an_invalid_field() -> None:
    module = pytest.importorskip("kubernetes_validate", reason="kubernetes-validate is not installed")
    job = rendered(MANIFESTS / "overlays" / "cpu")["Job", "loscar-worker"]
    for change in ({"backoffLimitPerIndx": 5}, {"completions": "many"}):
        with pytest.raises(module.ValidationError):
            module.validate(job | {"spec": job["spec"] | change}, RELEASES[0], strict=True)


def test_overlays_differ_only_in_options_and_worker_job() -> None:
    cpu, gpu = (rendered(MANIFESTS / "overlays" / name) for name in ("cpu", "gpu"))
    cpu_name, gpu_name = (overlay["ConfigMap", "loscar-options"]["metadata"]["name"] for overlay in (cpu, gpu))
    different = {key for key in cpu if json.dumps(cpu[key]).replace(cpu_name, gpu_name) != json.dumps(gpu[key])}
    assert different == {("ConfigMap", "loscar-options"), ("Job", "loscar-worker")}
    for resources, limits, device in ((cpu, {"cpu"}, "cpu"), (gpu, {"cpu", "nvidia.com/gpu"}, "cuda")):
        [worker] = resources["Job", "loscar-worker"]["spec"]["template"]["spec"]["containers"]
        assert set(worker["resources"]["limits"]) - {"memory", "ephemeral-storage"} == limits
        assert resources["ConfigMap", "loscar-options"]["data"]["LOSCAR_DEVICE"] == device
        spec = resources["Job", "loscar-worker"]["spec"]
        assert spec["completions"] == spec["parallelism"], "all workers must run at the same time"


@pytest.mark.parametrize("overlay", ["cpu", "gpu"])
def test_spot_overlay_runs_the_same_workers_in_a_stateful_set(overlay: str) -> None:
    """A Job would delay each replacement twice as long as the previous one."""
    job = rendered(MANIFESTS / "overlays" / overlay)["Job", "loscar-worker"]["spec"]
    spot = rendered(MANIFESTS / "overlays" / f"{overlay}-spot")["StatefulSet", "loscar-worker"]["spec"]
    assert (spot["replicas"], spot["podManagementPolicy"]) == (job["parallelism"], "Parallel")
    assert selects(spot["selector"]["matchLabels"], spot["template"])
    [job_worker], [spot_worker] = (spec["template"]["spec"]["containers"] for spec in (job, spot))
    assert spot_worker | {"env": None, "args": None} == job_worker | {"env": None, "args": None}
    assert spot_worker["args"] == [*job_worker["args"], "--idle-after-success", "--idle-after-failure"]


# --- Consistency between documents ---


def selects(selector: Document, pod: Document) -> bool:
    return bool(selector.items() <= pod["metadata"]["labels"].items())


def test_selectors_and_ports_match_their_pods(manifests: dict[tuple[str, str], Document]) -> None:
    server = manifests["StatefulSet", "loscar-server"]["spec"]
    worker = workers_of(manifests)["template"]
    expected = {
        ("Service", "loscar-server"): server["template"],
        ("StatefulSet", "loscar-server"): server["template"],
        ("PodDisruptionBudget", "loscar-server"): server["template"],
        ("NetworkPolicy", "loscar-server"): server["template"],
        ("NetworkPolicy", "loscar-worker"): worker,
    }
    for key, pod in expected.items():
        spec = manifests[key]["spec"]
        selector = spec.get("selector", spec.get("podSelector"))
        selector = selector.get("matchLabels", selector)
        assert [selects(selector, item) for item in pods(manifests)].count(True) == 1
        assert selects(selector, pod), key
    [rule] = manifests["NetworkPolicy", "loscar-server"]["spec"]["ingress"]
    assert selects(rule["from"][0]["podSelector"]["matchLabels"], worker)
    out = manifests["NetworkPolicy", "loscar-worker"]["spec"]["egress"][0]
    assert selects(out["to"][0]["podSelector"]["matchLabels"], server["template"])
    assert server["serviceName"] == manifests["Service", "loscar-server"]["metadata"]["name"]
    host, _, port = environment_of(worker["spec"]["containers"][0], manifests)["LOSCAR_JOIN"].partition(":")
    assert host == f"loscar-server-0.{server['serviceName']}"
    [container] = server["template"]["spec"]["containers"]
    ports = {item["name"]: item["containerPort"] for item in container["ports"]}
    assert {int(port)} == set(ports.values()) == {rule["ports"][0]["port"]} == {out["ports"][0]["port"]}
    assert ports[manifests["Service", "loscar-server"]["spec"]["ports"][0]["targetPort"]] == int(port)


def test_pods_are_unprivileged(manifests: dict[tuple[str, str], Document]) -> None:
    all_pods = list(pods(manifests))
    assert len(all_pods) == 2
    for pod in all_pods:
        spec = pod["spec"]
        assert spec["automountServiceAccountToken"] is False
        assert spec["enableServiceLinks"] is False
        context = spec["securityContext"]
        assert context["runAsNonRoot"] is True
        assert context["runAsUser"] == context["runAsGroup"] == context["fsGroup"] == USER
        assert context["seccompProfile"] == {"type": "RuntimeDefault"}
        for container in spec["containers"]:
            assert container["securityContext"] == {
                "allowPrivilegeEscalation": False,
                "readOnlyRootFilesystem": True,
                "capabilities": {"drop": ["ALL"]},
            }
            assert {"cpu", "memory"} <= container["resources"]["requests"].keys()
            assert "memory" not in container["resources"]["limits"], "a default limit would kill large scripts"
            mounts = {mount["mountPath"] for mount in container["volumeMounts"]}
            assert "/tmp" in mounts
            volumes = [volume["name"] for volume in spec["volumes"]]
            volumes += ["checkpoints"] if container["name"] == "server" else []
            assert {mount["name"] for mount in container["volumeMounts"]} == set(volumes)
    assert (DOCKER / "Dockerfile").read_text(encoding="utf-8").count(f"USER {USER}:{USER}\n") == 2


def test_server_can_be_evicted_and_updated(manifests: dict[tuple[str, str], Document]) -> None:
    """The server pauses its run on SIGTERM, and only needs a grace period in which to write a checkpoint."""
    spec = manifests["StatefulSet", "loscar-server"]["spec"]
    assert spec["updateStrategy"]["type"] == "RollingUpdate"
    assert spec["podManagementPolicy"] == "Parallel", "a pod that cannot start would block its own correction"
    assert manifests["PodDisruptionBudget", "loscar-server"]["spec"]["maxUnavailable"] == spec["replicas"] == 1
    pod = spec["template"]["spec"]
    assert pod["terminationGracePeriodSeconds"] >= 60
    [container] = pod["containers"]
    probes = [probe for name, probe in container.items() if name.endswith("Probe")]
    assert len(probes) == 3
    assert all(probe.get("terminationGracePeriodSeconds", 60) > 10 for probe in probes), (
        "closing connections takes up to 5 s"
    )


def test_server_is_scheduled_before_the_workers(manifests: dict[tuple[str, str], Document]) -> None:
    server = manifests["StatefulSet", "loscar-server"]["spec"]["template"]["spec"]
    priority = manifests["PriorityClass", server["priorityClassName"]]
    assert priority["value"] > 0
    assert not priority.keys() & {"globalDefault", "preemptionPolicy"}
    assert "priorityClassName" not in workers_of(manifests)["template"]["spec"]


def test_token_comes_from_an_external_secret(manifests: dict[tuple[str, str], Document]) -> None:
    assert not [kind for kind, _ in manifests if kind == "Secret"]
    for pod in pods(manifests):
        secrets = [volume["secret"] for volume in pod["spec"]["volumes"] if "secret" in volume]
        assert [secret["secretName"] for secret in secrets] == ["loscar-token"]
        assert secrets[0]["defaultMode"] == 0o440
    assert '"LOSCAR_TOKEN"' not in json.dumps(list(manifests.values()))


@pytest.mark.parametrize("overlay", ["cpu", "gpu"])
def test_worker_is_not_restarted_after_a_permanent_error(overlay: str) -> None:
    usage_exit_code = 2
    # `RunMismatchError` is not permanent: the workers of a new run may meet the previous run's server, which is about
    # to be replaced.
    permanent_errors = (
        errors.ConfigError,
        errors.ModelMismatchError,
        errors.VersionMismatchError,
        errors.UnknownTaskError,
        errors.DataMissingError,
        errors.AuthenticationError,
        errors.ProtocolError,
        errors.NonFiniteError,
        errors.SupersededError,
        errors.ReplicaDivergedError,
        errors.ModelChangedError,
    )
    spec = workers_of(rendered(MANIFESTS / "overlays" / overlay))
    rules = {rule["action"]: rule["onExitCodes"] for rule in spec["podFailurePolicy"]["rules"] if "onExitCodes" in rule}
    assert rules["FailIndex"]["values"] == [usage_exit_code, *(error.exit_code for error in permanent_errors)]
    assert rules["Ignore"]["values"] == [errors.InterruptedRunError.exit_code, 128 + signal.SIGTERM], (
        "a pod was deleted"
    )
    [container] = spec["template"]["spec"]["containers"]
    assert {rule["containerName"] for rule in rules.values()} == {container["name"]}


# --- Command lines ---


def environment_of(container: Document, manifests: dict[tuple[str, str], Document]) -> dict[str, str]:
    """Return a container's environment variables as the kubelet sets them."""
    config_maps = {item["metadata"]["name"]: item["data"] for item in manifests.values() if item["kind"] == "ConfigMap"}
    environment: dict[str, str] = {}
    for source in container["envFrom"]:
        environment |= config_maps[source["configMapRef"]["name"]]
    for variable in container.get("env", ()):
        if "value" in variable:
            environment[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda name: environment[name[1]], variable["value"])
        else:
            assert variable["valueFrom"]["fieldRef"]["fieldPath"].endswith("-index']")
            environment[variable["name"]] = "0"
    return environment


def command_of(container: Document, environment: dict[str, str]) -> list[str]:
    """Return a container's command line: `command` or the image's entry point, then `args`, with $(X) expanded."""
    dockerfile = (DOCKER / "Dockerfile").read_text(encoding="utf-8")
    [entry] = re.findall(r"^ENTRYPOINT (\[.*\])$", dockerfile, re.MULTILINE)
    command = container.get("command", json.loads(entry))
    assert command[-1:] == json.loads(entry), "the command must end with the image's entry point"
    return [re.sub(r"\$\((\w+)\)", lambda name: environment[name[1]], word) for word in (*command, *container["args"])]


@pytest.mark.parametrize("overlay", OVERLAYS)
def test_make_target_passes_settings_unchanged_and_lets_workers_wait_for_the_project(overlay: str) -> None:
    if shutil.which("kubectl") is None:
        pytest.skip("no kubectl on this machine")
    command = '"python" train.py --note=\'é # $HOME\'\necho "done"'
    documents = list(yaml.safe_load_all(render_overlay(overlay, {"COMMAND": command})))
    (settings,) = (document["data"] for document in documents if document["kind"] == "ConfigMap")
    assert settings["LOSCAR_COMMAND"] == command
    for pod in filter(None, map(pod_of, documents)):
        role, *arguments = pod["spec"]["containers"][0]["args"]
        container, _ = parse_container_arguments(arguments)
        assert (container.await_upload, container.idle_after_failure) == (role == "join", True)


class Node:
    """Runs the manifests' containers as plain processes, with their volumes in a temporary directory."""

    def __init__(self, directory: Path, processes: Processes) -> None:
        directory.mkdir()
        self._directory = directory
        self._processes = processes
        self._manifests = rendered(MANIFESTS / "overlays" / "cpu")
        for name in ("project", "checkpoints", "data", "etc"):
            (directory / name).mkdir()
        (directory / "etc" / "token").write_text("a long random text\n", encoding="utf-8")

    def container(self, kind: str, name: str) -> Document:
        [container] = self._manifests[kind, name]["spec"]["template"]["spec"]["containers"]
        return container

    def start(self, kind: str, name: str, **changes: str) -> Process:
        container = self.container(kind, name)
        environment = environment_of(container, self._manifests) | changes
        mounts = {"/var/lib/loscar": str(self._directory), "/etc/loscar": str(self._directory / "etc")}
        mounts["/project"] = str(self._directory / "project")

        def localize(text: str) -> str:
            for mount, local_path in mounts.items():
                text = text.replace(mount, local_path)
            return text

        words = [localize(word) for word in command_of(container, environment)]
        local_environment = {name: localize(value) for name, value in environment.items()}
        local_environment |= {"PATH": f"{Path(sys.executable).parent}:{os.defpath}", "TMPDIR": str(self._directory)}
        words[0] = str(DOCKER / "entry.sh")
        return self._processes._start(Process, words, HARNESS, local_environment)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_containers_train_pass_their_probes_and_drain(tmp_path: Path, processes: Processes) -> None:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    node = Node(tmp_path / "node", processes)
    listening = {
        "LOSCAR_LISTEN": address,
        "LOSCAR_DASHBOARD": "127.0.0.1:0",
        "LOSCAR_START_DELAY": "0s",
        "LOSCAR_LINGER": "0s",
        "LOSCAR_ROUNDS": "1000000",
        # A checkpoint does not say that the evicted worker has left, so the second server expects it for this long.
        "LOSCAR_RECOVERY_TIMEOUT": "20s",
    }
    server = node.start("StatefulSet", "loscar-server", **listening)
    server.wait_for_output("listening on")

    # The kubelet sends its probes without the token.
    container = node.container("StatefulSet", "loscar-server")
    for kind in ("startupProbe", "readinessProbe", "livenessProbe"):
        grpc_probe = container[kind]["grpc"]
        assert grpc_probe["port"] == 50051
        with grpc.insecure_channel(address) as channel:
            check = health_pb2.HealthCheckRequest(service=grpc_probe["service"])
            reply = health_pb2_grpc.HealthStub(channel).Check(check, timeout=DEADLINE_S)
        assert reply.status == health_pb2.HealthCheckResponse.SERVING

    changes = {
        "LOSCAR_JOIN": address,
        "LOSCAR_TASK": "tiny_task:Tiny",
        "PYTHONPATH": str(HARNESS),
        "LOSCAR_NAME": "loscar-worker-0",
        "LOSCAR_STEP_TIME": "5ms",
    }
    worker = node.start("Job", "loscar-worker", **changes)
    worker.wait_for_output("joined run")
    # An evicted worker drains, and exits with a nonzero status so that its index does not count as complete.
    worker.signal(signal.SIGTERM)
    assert worker.wait() == 128 + signal.SIGTERM, worker.err
    server.wait_for_output("loscar-worker-0 left")
    worker = node.start("Job", "loscar-worker", **changes)
    worker.wait_for_output("joined run")
    # The server's pod is replaced, and the new server resumes the run at the same address.
    server.signal(signal.SIGTERM)
    assert server.wait() == 128 + signal.SIGTERM, server.err
    server = node.start("StatefulSet", "loscar-server", **listening)
    worker.wait_for_output("connected again")
    assert "resuming run" in server.err
    # kubectl exec loscar-server-0 -- loscar stop --token-file /etc/loscar/token
    stop = processes.loscar("stop", address, "--token-file", str(tmp_path / "node" / "etc" / "token"))
    assert stop.wait() == 0, stop.err
    assert worker.wait() == 0, worker.err
    assert server.wait() == 0, server.err
    assert (tmp_path / "node/project/.loscar/loscar/models" / "loscar-worker-0.safetensors").is_file()

    # The entry point passes on the exit code of an invalid option.
    worker = node.start("Job", "loscar-worker", **changes, LOSCAR_SEED="x", LOSCAR_RUN_NAME="next")
    assert worker.wait() == 3, worker.err
