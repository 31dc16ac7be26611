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
from engine import BUILD_TIMEOUT_S, DEADLINE_S, ROOT, SERVER_IMAGE, WORKER_IMAGE, Engine, call, wait_until
from hosts import Host, Hosts
from processes import Process, Processes
from safetensors.torch import load_file
from stack import member, output_of
from tun_network import ROUND_TRIP_S
from user_project import COMMAND, NUM_BATCHES, write_project

pytestmark = pytest.mark.timeout(1500, method="signal")

OUTAGE_S = 30
IMAGES = {"LOSCAR_SERVER_IMAGE": SERVER_IMAGE, "LOSCAR_WORKER_IMAGE": WORKER_IMAGE}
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


def guide_blocks(page: str, heading: str) -> list[str]:
    """Return each console block of a guide's section as a shell script that runs the tests' training command."""
    text = (ROOT / "docs/guides" / page).read_text(encoding="utf-8")
    section = text.partition(f"\n## {heading}\n")[2].partition("\n## ")[0].replace("python train.py", COMMAND)
    blocks = re.findall(r"^```console\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)
    return [re.sub(r"^\$ ", "", block, flags=re.MULTILINE) for block in blocks]


def start_block(processes: Processes, host: Host, hub: Host, *, then: str = "") -> Process:
    """Run the commands that the Compose guide has for `host`, followed by `then`."""
    blocks = guide_blocks("docker-compose.md", "Run on three machines")
    (script,) = (block for block in blocks if block.startswith(f"# on {host.name}\n"))
    script = script.replace("HOST", hub.address).replace("compose.gpu.yaml", "compose.worker.yaml")  # No GPU is needed.
    script = (script + then).replace("docker compose", " ".join(Engine.find().compose))
    scp = f'scp() {{ to={hub.home.parents[1]}/${{2/:/\\/home\\/}}; [ ! -d "$to" ] || cp "$1" "$to"; }}\n'
    threads = {} if host is hub else {"LOSCAR_THREADS": "1"}
    return host.start(processes, scp + script, **IMAGES, **threads)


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
    (account,) = set(re.findall(r"micro-batches: (.*)", output))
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


def test_guide_trains_on_two_engines_across_a_restart_of_the_servers(hosts: Hosts, processes: Processes) -> None:
    """The second worker runs on the hub without Docker, and with the instruction set of an old CPU."""
    hub, gpu = hosts.get("hub", SERVER_IMAGE), hosts.get("gpu", WORKER_IMAGE)
    projects = {host.name: write_project(host.home / "my-project", is_slow=True) for host in (hub, gpu)}
    output_of(start_block(processes, hub, hub))
    token = guard_secrets(hosts, hub.home / HUB_STATE)
    path = f"PATH={Path(sys.executable).parent}:$PATH PYTHONPATH=$(echo $PWD/*.whl)"
    native = f"cd ~/my-project; {path} {OLD_CPU} loscar join @$HOME/{HUB_STATE}/join-url -- {COMMAND}"
    workers = [start_block(processes, gpu, hub), hub.start(processes, native)]
    assert member(wait_for_training(hub, 2), "gpu")["rtt_s"] >= ROUND_TRIP_S

    restart_server_engine(hub)
    for project in projects.values():
        (project / "slow").unlink()
    outputs = [output_of(worker) for worker in workers]
    wait_until((hub.home / HUB_STATE / "run-1/report.html").exists, "the server writes its report")
    assert_one_model(hub.home / HUB_STATE / "run-1", list(projects.values()))
    assert_true_summary(outputs[0], projects)
    assert not hosts.network.leaked
    for host in (hub, gpu):
        assert token not in host.logs() + host.run("docker inspect $(docker ps -aq)")


@pytest.mark.parametrize("cut", ["box", "gpu"], ids=["other worker cut off", "main worker cut off"])
def test_guide_trains_on_three_engines_across_outages(cut: str, hosts: Hosts, processes: Processes) -> None:
    hub = hosts.get("hub", SERVER_IMAGE)
    machines = [hosts.get(name, WORKER_IMAGE) for name in ("gpu", "box")]
    projects = {host.name: write_project(host.home / "my-project", is_slow=True) for host in machines}
    server = start_block(processes, hub, hub, then="docker compose logs --follow server")
    server.wait_for_output("Dashboard:", DEADLINE_S)
    guard_secrets(hosts, hub.home / HUB_STATE)
    workers = [start_block(processes, host, hub) for host in machines]
    assert all(worker["rtt_s"] >= ROUND_TRIP_S for worker in wait_for_training(hub, 2)["members"])

    cut_off_worker(hosts, hub, hosts.get(cut))
    restart_server_engine(hub)
    dashboard = hub.run(f"docker port {hub.running('server')} 8080").strip()
    assert f"http://{dashboard}/#token=" in server.out
    for project in projects.values():
        (project / "slow").unlink()
    for output in [output_of(process) for process in workers]:
        assert_true_summary(output, projects)
    wait_until(lambda: "report are in deploy/compose/demo/.loscar/run-1" in hub.logs(), "the server names its results")
    assert_one_model(hub.home / HUB_STATE / "run-1", list(projects.values()))
    assert not hosts.network.leaked


# --- Swarm ---


def form_swarm(manager: Host, *nodes: Host) -> None:
    manager.run(f"docker swarm init --advertise-addr {manager.address}")
    token = manager.run("docker swarm join-token --quiet worker").strip()
    for node in nodes:
        node.run(f"docker swarm join --token {token} {manager.address}")


def up_swarm(processes: Processes, manager: Host, settings: str = "") -> Process:
    """Run the guide's command, without a registry unless `settings` name one."""
    script = guide_blocks("clusters.md", "Docker Swarm")[0].strip()
    return manager.start(processes, f"{script} LOSCAR_REGISTRY= {settings}", **IMAGES, LOSCAR_THREADS="1")


def downloaded_project(node: Host) -> Path:
    volume = node.run("docker volume inspect --format '{{.Mountpoint}}' loscar_projects").strip()
    (project,) = Path(f"{node.root}{volume}").iterdir()
    return project


def test_swarm_trains_a_script_on_three_nodes_and_then_its_next_version(hosts: Hosts, processes: Processes) -> None:
    hub = hosts.get("hub", SERVER_IMAGE, WORKER_IMAGE)
    nodes = [hosts.get(name, WORKER_IMAGE) for name in ("gpu", "box")]
    form_swarm(hub, *nodes)
    project = write_project(hub.home / "my-project")
    for run_name, width in (("run-1", 32), ("run-2", 40)):
        up = up_swarm(processes, hub)
        up.wait_for_output("Deploying", DEADLINE_S)
        token = guard_secrets(hosts, project / ".loscar")
        output = output_of(up)
        assert f"Report: /mnt/my-project/.loscar/{run_name}/report.html" in output
        wait_until(lambda: not any(node.running("worker") for node in nodes), "all workers end")
        projects = {"worker-1": project} | {node.name: downloaded_project(node) for node in nodes}
        assert_one_model(project / ".loscar" / run_name, list(projects.values()))
        assert_true_summary(output, projects)
        assert len(torch.load(project / "out/model.pt")["0.bias"]) == width
        shutil.rmtree(project / "out")
        script = project / "train.py"
        script.write_text(script.read_text().replace("from widths import HIDDEN", "HIDDEN = 40"))
    assert token not in hub.logs() + hub.run("docker service inspect $(docker service ls -q)")
    assert not hosts.network.leaked
    output_of(hub.start(processes, "make down-swarm"))
    assert not hub.run("docker service ls -q; docker secret ls -q")


def test_swarm_survives_an_outage_and_a_restart_of_the_managers_engine(hosts: Hosts, processes: Processes) -> None:
    hub, node = hosts.get("hub", SERVER_IMAGE, WORKER_IMAGE), hosts.get("gpu", WORKER_IMAGE)
    form_swarm(hub, node)
    project = write_project(hub.home / "my-project", is_slow=True)
    up = up_swarm(processes, hub)
    wait_for_training(hub, 2)
    containers = hub.run("docker ps -q")
    assert "The run is in progress" in output_of(up_swarm(processes, hub, "ARGS=--detach"))
    cut_off_worker(hosts, hub, node)
    assert hub.run("docker ps -q") == containers, "repeating the command has replaced a container"
    restart_server_engine(hub)
    projects = [project, downloaded_project(node)]
    for directory in projects:
        (directory / "slow").unlink()
    assert "run-1/report.html" in output_of(up)
    wait_until(lambda: not node.running("worker"), "the other worker ends")
    assert_one_model(project / ".loscar/run-1", projects)


def test_swarm_shows_the_error_of_a_script_on_another_node(hosts: Hosts, processes: Processes) -> None:
    hub = hosts.get("hub", SERVER_IMAGE, WORKER_IMAGE)
    script = write_project(hub.home / "my-project") / "train.py"
    assert "docker swarm init" in output_of(up_swarm(processes, hub), status=2)
    form_swarm(hub, hosts.get("gpu", WORKER_IMAGE))
    script.write_text(f"import os; assert os.getcwd() == '/project', 'no data here'\n{script.read_text()}")
    output = output_of(up_swarm(processes, hub), status=2)
    assert "AssertionError: no data here" in output
    assert "the worker on gpu has failed" in output
    assert not hub.run("docker service ls -q")


def test_swarm_node_without_the_image_gets_it_from_a_registry(hosts: Hosts, processes: Processes) -> None:
    hub = hosts.get("hub", SERVER_IMAGE, WORKER_IMAGE)
    form_swarm(hub, hosts.get("gpu", WORKER_IMAGE))
    write_project(hub.home / "my-project")
    hub.run(f"printf 'FROM {WORKER_IMAGE}\\nRUN touch /tmp/mine' | docker build --tag mine -")
    assert "docker save mine" in output_of(up_swarm(processes, hub, "LOSCAR_WORKER_IMAGE=mine"), status=2)
    if shutil.which("docker-registry") is None:
        pytest.skip("docker-registry is not installed")
    configuration = "{version: 0.1, storage: {filesystem: {rootdirectory: /mnt/registry}}, http: {addr: ':5000'}}"
    (hub.home / "registry.yaml").write_text(configuration)
    hub.start(processes, "docker-registry serve ~/registry.yaml").wait_for_output("listening on")
    up = up_swarm(processes, hub, f"LOSCAR_WORKER_IMAGE=mine LOSCAR_REGISTRY={hub.address}:5000/me")
    up.wait_for_output("Deploying", BUILD_TIMEOUT_S)  # The push compresses all of PyTorch.
    assert output_of(up).count("% of the batches") == 2
