"""Runs the guides' commands for Compose and Swarm on hosts with separate engines, 100 ms apart."""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from tests.deployment.compose.engine import DEADLINE_S, SERVER_IMAGE, WORKER_IMAGE, Engine, call, wait_until
from tests.deployment.compose.hosts import Host, Hosts
from tests.deployment.compose.stack import output_of
from tests.harness.doc_pages import guide_scripts
from tests.harness.networks.tun_network import ROUND_TRIP_S
from tests.harness.processes.commands import Process, Processes
from tests.harness.scripts.user_project import COMMAND, NUM_BATCHES, write_project

pytestmark = pytest.mark.timeout(1500, method="signal")

OUTAGE_S = 30
IMAGES = {"LOSCAR_SERVER_IMAGE": SERVER_IMAGE, "LOSCAR_WORKER_IMAGE": WORKER_IMAGE}
PROJECT_IMAGE = "my-project:1"
HUB_STATE = "loscar/deploy/compose/demo/.loscar"
OLD_CPU = "ATEN_CPU_CAPABILITY=default ONEDNN_MAX_CPU_ISA=SSE41 MKL_ENABLE_INSTRUCTIONS=SSE4_2"
"""Variables that restrict PyTorch and its math libraries to SSE instructions."""


@pytest.fixture(scope="module")
def all_hosts(engine: Engine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    has_namespaces = call("unshare", "--net", "--mount", "--pid", "--fork", "true", check=False).returncode == 0
    if not (has_namespaces and shutil.which("dockerd") and os.path.exists("/dev/net/tun")):
        pytest.skip("further engines need dockerd, namespaces and TUN devices")
    created = Hosts(tmp_path_factory.mktemp("hosts"))
    yield created
    created.close()


@pytest.fixture
def hosts(all_hosts: Hosts) -> Iterator[Hosts]:
    yield all_hosts
    for host in all_hosts.started.values():
        print(f"--- {host.name} ---\n{host.logs()}")  # pytest shows this after a failure.
        host.reset()


def build_project_image(processes: Processes, host: Host) -> None:
    """Build `PROJECT_IMAGE` from the host's project by the guide's command, on the worker's image of the tests."""
    (script,) = guide_scripts("clusters.md", "Build an image with your project")
    (build,) = (line for line in script.splitlines() if "project.Dockerfile" in line)
    host.run(f"docker tag {WORKER_IMAGE} loscar-worker")
    output_of(host.start(processes, build.replace("IMAGE", PROJECT_IMAGE)))


def start_block(processes: Processes, host: Host, hub: Host, *, then: str = "", **settings: str) -> Process:
    """Run the commands that the Compose guide has for `host`, followed by `then`."""
    blocks = guide_scripts("compose.md", "Run on three machines")
    (script,) = (block for block in blocks if block.startswith(f"# on {host.name}\n"))
    script = script.replace("python train.py", COMMAND)
    script = script.replace("HOST", hub.address).replace("compose.gpu.yaml", "compose.worker.yaml")  # No GPU is needed.
    script = (script + then).replace("docker compose", " ".join(Engine.find().compose))
    scp = f'scp() {{ cp "$1" {hub.home.parents[1]}/${{2/:/\\/home\\/}}; }}\n'
    return host.start(processes, scp + script, **IMAGES | settings, LOSCAR_THREADS="1")


def guard_secrets(hosts: Hosts, state_dir: Path) -> str:
    """Let the network search for the run's token, a tensor's name and the script's text. Return the token."""
    token = (state_dir / "join-url").read_text().strip().rpartition(".")[2]
    hosts.network.secrets += [token.encode(), b"0.weight", b"optimizer.zero_grad()"]
    return token


def wait_for_training(hub: Host, num_workers: int) -> dict[str, Any]:
    """Wait until this many workers have merged a round that has not opened yet, and return the status."""
    first = hub.wait_for_status(lambda s: s["phase"] == "running", "the run trains")["round"] + 2
    return hub.wait_for_status(
        lambda s: sum(m["merged_round"] >= first and m["contributed"] > 0 for m in s["members"]) == num_workers,
        f"{num_workers} workers train",
    )


def cut_off_worker(hosts: Hosts, hub: Host, host: Host) -> None:
    """Cut a worker's host off for `OUTAGE_S`, and check that the run goes on and the worker returns."""
    before = hub.wait_for_status(bool, "a status")
    with hosts.cut_off(host):
        during = hub.wait_for_status(lambda s: s["elapsed_s"] > before["elapsed_s"] + OUTAGE_S, "the outage ends")
    assert len(during["members"]) == len(before["members"]) - 1
    assert during["round"] > before["round"]
    wait_for_training(hub, len(before["members"]))


def restart_server_engine(hub: Host) -> None:
    """Restart the hub's engine, and check that the same run resumes with all workers and without a command."""
    before = hub.wait_for_status(bool, "a status")
    hub.restart_engine()
    after = wait_for_training(hub, len(before["members"]))
    assert after["run_id"] == before["run_id"]
    assert after["term"] > before["term"]
    assert after["step"] >= before["step"]


def assert_one_model(run_dir: Path, projects: Sequence[Path]) -> None:
    final = load_file(run_dir / "model.safetensors")
    for project in projects:
        torch.testing.assert_close(dict(torch.load(project / "out/model.pt")), final, rtol=0, atol=0)


def assert_true_summary(output: str, projects: dict[str, Path]) -> None:
    """Compare the printed summary with the batches whose gradients the scripts have computed, by worker."""
    computed = {name: (project / "out/batches").read_text().split() for name, project in projects.items()}
    counts = Counter(batch for batches in computed.values() for batch in batches)
    details = "".join(log.read_text() for project in projects.values() for log in project.glob(".loscar/*/logs/*.log"))
    (account,) = set(re.findall(r"micro-batches: (.*)", output + details))
    print(account, {name: len(batches) for name, batches in computed.items()})
    stated = {label: int(count) for count, label in re.findall(r"(\d+) (trained|repeated|never trained)", account)}
    if "about" not in account:
        assert stated.pop("repeated") == counts.total() - len(counts)
    # The server scales down the update of a worker that returns, and counts that share as missing too. A restarted
    # server's status names only the drops before its checkpoint, so the count comes from the warnings. The output can
    # contain the same warning from several processes.
    warnings = set(re.findall(r"dropping (\d+) of the (\d+ steps in a late update .*? meanwhile)", output))
    num_dropped = sum(int(steps) for steps, _ in warnings)
    num_trained = len(counts) - num_dropped
    tolerance = int("about" in account)  # A restarted server rounds the counts that it takes over.
    assert {"never trained": 0} | stated == pytest.approx(
        {"trained": num_trained, "never trained": NUM_BATCHES - num_trained}, abs=tolerance
    )
    for name, batches in computed.items():
        (percent,) = re.findall(rf"  {name}\b\S* +(\d+)% of the batches", output)
        assert int(percent) == pytest.approx(100 * len(batches) / counts.total(), abs=1)


# --- Compose ---


def test_compose_trains_on_three_engines_across_outages(hosts: Hosts, processes: Processes) -> None:
    """`gpu` mounts the project, and `box` has it in its image. `hub` trains without Docker, as an old CPU would."""
    hub = hosts.get("hub", SERVER_IMAGE)
    gpu, box = (hosts.get(name, WORKER_IMAGE) for name in ("gpu", "box"))
    projects = {host.name: write_project(host.home / "my-project", is_slow=True) for host in (hub, gpu, box)}
    build_project_image(processes, box)
    box.run("rm -r ~/my-project/*")

    server = start_block(processes, hub, hub, then="docker compose logs --follow server")
    server.wait_for_output("Dashboard:", DEADLINE_S)
    token = guard_secrets(hosts, hub.home / HUB_STATE)
    workers = [start_block(processes, gpu, hub), start_block(processes, box, hub, LOSCAR_WORKER_IMAGE=PROJECT_IMAGE)]
    assert all(worker["rtt_s"] >= ROUND_TRIP_S for worker in wait_for_training(hub, 2)["members"])
    path = f"PATH={Path(sys.executable).parent}:$PATH PYTHONPATH=$(echo $PWD/*.whl)"
    native = f"cd ~/my-project; {path} {OLD_CPU} loscar join @$HOME/{HUB_STATE}/join-url -- {COMMAND}"
    workers.append(hub.start(processes, native))
    wait_for_training(hub, 3)

    cut_off_worker(hosts, hub, gpu)
    restart_server_engine(hub)
    dashboard = hub.run(f"docker port {hub.running('server')} 8080").strip()
    assert f"Dashboard: http://{dashboard}/ (open the link in " in server.out
    for project in projects.values():
        (project / "slow").unlink()
    for output in [output_of(process) for process in workers]:
        assert_true_summary(output, projects)
    wait_until(lambda: "report are in deploy/compose/demo/.loscar/run-1" in hub.logs(), "the server names its results")
    assert_one_model(hub.home / HUB_STATE / "run-1", list(projects.values()))
    assert not hosts.network.leaked
    for host in (hub, gpu):
        assert token not in host.logs() + host.run("docker inspect $(docker ps -aq)")


# --- Swarm ---


def add_node(manager: Host, node: Host) -> None:
    token = manager.run("docker swarm join-token --quiet worker").strip()
    node.run(f"docker swarm join --token {token} {manager.address}")


def read_swarm_guide(image: str, command: str) -> list[str]:
    """Return the guide's scripts that start, follow and remove a stack."""
    scripts = guide_scripts("clusters.md", "Docker Swarm")
    return [re.sub(r"\bIMAGE", image, script).replace("python train.py", command) for script in scripts]


def wait_for_log(node: Host, pattern: str) -> None:
    wait_until(lambda: re.search(pattern, node.logs()), f"a container on {node.name} logs {pattern!r}")


def worker_directory(node: Host) -> Path:
    """Return the directory in which the script of a node's worker runs."""
    template = '{{range .Mounts}}{{if eq .Destination "/project"}}{{.Source}}{{end}}{{end}}'
    volume = node.run(f"docker inspect --format '{template}' {node.running('worker')}").strip()
    return Path(f"{node.root}{volume}")


def test_swarm_trains_across_outages_and_refuses_another_project(hosts: Hosts, processes: Processes) -> None:
    hub, gpu, box = (hosts.get(name, WORKER_IMAGE) for name in ("hub", "gpu", "box"))
    for host in (hub, gpu, box):
        project = write_project(host.home / "my-project", is_slow=True)
        (project / ".loscar").mkdir()
        (project / ".loscar/join-url").write_text(f"a secret of {host.name}, which no image may hold")
        (project / "config.yaml").write_text("old" if host is box else "new")
        build_project_image(processes, host)
    hub.run(f"docker swarm init --advertise-addr {hub.address}")
    add_node(hub, gpu)

    start, follow, remove = read_swarm_guide(PROJECT_IMAGE, COMMAND)
    output_of(hub.start(processes, start, LOSCAR_THREADS="1"))
    results = hub.home / "first-run"
    token = guard_secrets(hosts, results / ".loscar")
    wait_for_training(hub, 2)
    add_node(hub, box)
    wait_for_log(box, r"project is \w+ in this worker, but \w+ in the run")
    box.run("docker swarm leave")

    cut_off_worker(hosts, hub, gpu)
    restart_server_engine(hub)
    following = hub.start(processes, follow)
    projects = [results, worker_directory(gpu)]
    for directory in projects:
        (directory / "slow").unlink()
    following.wait_for_output("% of the batches", DEADLINE_S)
    assert "Dashboard: https://127.0.0.1:8080/ (open the link in " in following.out + following.err
    wait_until(lambda: not (hub.running("main") or gpu.running("worker")), "both workers end")
    wait_until((results / ".loscar/loscar/report.html").exists, "the server writes its report")
    assert_one_model(results / ".loscar/loscar", projects)
    assert token not in hub.logs() + hub.run("docker service inspect $(docker service ls -q)")
    assert not hosts.network.leaked

    output_of(hub.start(processes, remove))
    assert not hub.run("docker service ls -q; docker secret ls -q")
    wait_until(lambda: not projects[1].exists(), "the other node deletes its copy of the project")


def test_swarm_explains_a_missing_or_wrong_secret(hosts: Hosts, processes: Processes) -> None:
    hub, gpu = (hosts.get(name, WORKER_IMAGE) for name in ("hub", "gpu"))
    hub.run(f"docker swarm init --advertise-addr {hub.address}")
    add_node(hub, gpu)
    *settings, write_secret, deploy = read_swarm_guide(WORKER_IMAGE, "")[0].splitlines()
    without_secret = hub.start(processes, "\n".join([*settings, deploy]))
    assert "first-run/.loscar/join-url: no such file" in output_of(without_secret, status=1)

    # The server replaces a key that is lost, and the join URL then belongs to no server.
    output_of(hub.start(processes, "\n".join([*settings, write_secret, "rm ~/first-run/.loscar/*.pem", deploy])))
    wait_for_log(gpu, "has a certificate that does not match the join URL")
