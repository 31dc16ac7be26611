"""Tests that render the Kubernetes manifests and validate them. tests/deployment/cluster runs them."""

from __future__ import annotations

import functools
import json
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from loscar_core import errors
from tests.harness.paths import ROOT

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


def test_overlays_differ_only_in_options_image_and_worker_job() -> None:
    cpu, gpu = (rendered(MANIFESTS / "overlays" / name) for name in ("cpu", "gpu"))
    cpu_name, gpu_name = (overlay["ConfigMap", "loscar-options"]["metadata"]["name"] for overlay in (cpu, gpu))
    as_gpu = {key: json.dumps(cpu[key]).replace(cpu_name, gpu_name).replace(":latest", ":cuda") for key in cpu}
    different = {key for key in cpu if as_gpu[key] != json.dumps(gpu[key])}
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
    assert spot_worker["args"] == [*job_worker["args"], "--idle-after-success"]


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
    [address] = (item["value"] for item in worker["spec"]["containers"][0]["env"] if item["name"] == "LOSCAR_JOIN")
    host, _, port = address.partition(":")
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


@pytest.mark.parametrize("overlay", ["cpu", "gpu"])
def test_worker_is_not_restarted_after_a_permanent_error(overlay: str) -> None:
    usage_exit_code = 2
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
