"""Runs `loscar launch --hosts` against real SSH servers, which are 100 ms away."""

from __future__ import annotations

import importlib.util
import json
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from loscar_core.errors import ConfigError, ConnectError, WorkerFailedError
from tests.harness.networks import ssh_hosts, two_homes
from tests.harness.networks.ssh_hosts import PYTHON, PYTHON_310, Machine, SshHosts, make_key
from tests.harness.paths import ROOT
from tests.harness.processes.commands import Process, Processes, wait_until
from tests.harness.scripts.user_project import COMMAND, NUM_BATCHES, write_project

WAIT_S = 400.0

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3 * WAIT_S, method="signal")]


@pytest.fixture
def hosts(tmp_path: Path, processes: Processes) -> Iterator[SshHosts]:
    if not ssh_hosts.is_supported():
        pytest.skip("these tests need root, sshd, rsync, iproute2 and nftables")
    with ssh_hosts.running_hosts(tmp_path, processes) as machines:
        write_project(machines.project)
        yield machines


def output_of(launch: Process, status: int = 0) -> str:
    assert launch.wait(WAIT_S) == status, launch.out + launch.err
    return launch.out + launch.err


def assert_final_model(hosts: SshHosts, run_name: str = "run-1", output_dir: str = ".loscar") -> None:
    """Check that the laptop's project has the file of the main worker's script, with the server's final model."""
    final = load_file(hosts.project / output_dir / run_name / "model.safetensors")
    torch.testing.assert_close(dict(torch.load(hosts.project / "out/model.pt")), final, rtol=0, atol=0)


def edit_script(hosts: SshHosts, *, start: str = "", step: str = "pass", end: str = "") -> None:
    """Add code to the script: before it imports PyTorch, after each optimizer step, and at its end."""
    script = hosts.project / "train.py"
    text = script.read_text().replace("import torch\n", f"{start}\nimport torch\n")
    script.write_text(text.replace("zero_grad()\n", f"zero_grad()\n    {step}\n") + end)


def describe_hosts(entries: list[dict[str, str]]) -> dict[str, str]:
    return {host["name"]: ": ".join(filter(None, (host["state"], host["reason"]))) for host in entries}


def read_summary_hosts(hosts: SshHosts) -> dict[str, str]:
    return describe_hosts(json.loads((hosts.project / ".loscar/run-1/summary.json").read_text())["hosts"])


def read_dashboard_hosts(hosts: SshHosts) -> dict[str, str]:
    url, _, token = (hosts.project / ".loscar/dashboard-url").read_text().strip().partition("#token=")
    arguments = f"{url + 'state.json'!r}, headers=dict(Authorization='Bearer {token}')"
    request = f"import urllib.request as r; print(r.urlopen(r.Request({arguments})).read().decode())"
    state = subprocess.check_output(hosts.laptop.make_command(f'python -c "{request}"'))
    return describe_hosts(json.loads(state)["hosts"])


def read_notices(hosts: SshHosts, run_name: str = "run-1") -> str:
    file = hosts.project / ".loscar" / run_name / "logs/hosts.log"
    return file.read_text() if file.exists() else ""


def speed_up(*machines: Machine) -> None:
    for machine in machines:
        next(machine.home.glob("**/slow")).unlink()


def wait_for_batches(host: Machine) -> None:
    """Wait until the host's script has computed several further batches."""

    def count() -> int:
        return sum(len(file.read_text().split()) for file in host.home.glob(".cache/*/*/project/out/batches"))

    goal = count() + 8
    wait_until(lambda: count() >= goal, "the host trains", WAIT_S)


def wait_until_idle(*machines: Machine, deadline_s: float = 20.0) -> None:
    def list_commands() -> list[str]:
        return [command for machine in machines for command in machine.list_user_processes().values()]

    wait_until(lambda: not list_commands(), lambda: f"these processes end: {list_commands()}", deadline_s)


@pytest.mark.ci
def test_laptop_drives_two_hosts_of_which_one_needs_a_tunnel(hosts: SshHosts) -> None:
    hosts.block_server(hosts.router, server=hosts.gpu1)
    (hosts.project / ".gitignore").write_text("*.bin\nout/\n")
    (hosts.project / "archive.bin").write_bytes(bytes(12_000_000))
    with (hosts.project / "train.py").open("a") as script:
        script.write("print('saved on', os.uname().nodename)\n")

    launch = hosts.launch(f"--hosts gpu1,me@box --main-worker gpu1 --min-workers 2 -- {COMMAND}")
    launch.wait_for_output("Dashboard:", WAIT_S)
    token = (hosts.project / ".loscar/join-url").read_text().strip().rpartition(".")[2]
    hosts.network.secrets += [token.encode(), b"optimizer.zero_grad()"]
    launch.wait_for_output("box reaches gpu1 only through this machine", WAIT_S)
    machines = hosts.laptop, hosts.gpu1, hosts.box
    commands = str([machine.list_user_processes() for machine in machines])
    assert "--name=box" in commands
    assert token not in commands
    assert "loscar_cli server" in str(hosts.gpu1.list_user_processes())
    assert "loscar_cli server" not in str(hosts.laptop.list_user_processes())
    wait_until(lambda: set(read_dashboard_hosts(hosts)) == {"gpu1", "box"}, "the dashboard opens on the laptop", WAIT_S)

    output = output_of(launch)
    assert launch.out == "saved on gpu1\n"
    assert "into the project: out\n" in output
    assert "archive.bin (12.0 MB)" in output
    assert not (hosts.gpu1.workspace / "project/archive.bin").exists()
    python = "3.10" if PYTHON_310.exists() else "3"
    assert re.search(rf"^box +CPU, \d+ cores +{python}\.\S+ +2\.\S+ +starting$", output, re.MULTILINE)
    assert token not in output
    assert read_summary_hosts(hosts) == {"gpu1": "finished", "box": "finished"}
    assert sorted(re.findall(r"(\w+) +\d+% of the batches", output)) == ["box", "gpu1"]
    assert_final_model(hosts)
    assert not hosts.network.leaked
    wait_until_idle(*machines)
    assert not any((host.workspace / "job").exists() for host in (hosts.gpu1, hosts.box))


def test_second_launch_copies_only_changes_and_keeps_edited_results(hosts: SshHosts) -> None:
    arguments = f"--hosts box --main-worker box -- {COMMAND}"
    (hosts.project / ".gitignore").write_text("out/\n")
    (hosts.project / "old.yaml").touch()
    output_of(hosts.launch(arguments))

    script = hosts.project / "train.py"
    script.write_text(script.read_text().replace("lr=0.01", "lr=0.02"))
    (hosts.project / "old.yaml").unlink()
    (hosts.box.workspace / "project/download").touch()
    launch = hosts.launch(arguments)
    launch.wait_for_output("Preparing box", WAIT_S)
    (hosts.project / "out/batches").write_text("my notes")
    output = output_of(launch)
    assert "box: copied 1 file " in read_notices(hosts, "run-2")
    assert (hosts.box.workspace / "installation.log").stat().st_mtime < script.stat().st_mtime
    assert not (hosts.box.workspace / "project/old.yaml").exists()
    assert (hosts.box.workspace / "project/download").exists()
    assert_final_model(hosts, "run-2")
    assert (hosts.project / "out/batches").read_text() == "my notes"
    (kept,) = re.findall(r"out/batches was not replaced.* (\S+)", output)
    assert (hosts.project / kept).read_text().startswith("0\n1\n")


def test_each_failed_host_is_explained_and_the_others_train(hosts: SshHosts) -> None:
    # Each alias of gpu1 has one defect.
    ssh = hosts.laptop.home / ".ssh"
    make_key(ssh / "other")
    with (ssh / "config").open("a") as config:
        config.write("Host gpu1-refused\n IdentityFile ~/.ssh/other\nHost gpu1-unknown\n HostKeyAlias unknown\n")
    hosts.gpu1.run_as_root("for s in 4k 6m; do mkdir /tmp/$s; mount -t tmpfs -o size=$s tmpfs /tmp/$s; done")
    defects = {
        "closed": ('ssh = "gpu1:2222"', "Connection refused.*\n.*reachable"),
        "gpu1-refused": ("", "Permission denied.*\n.*ssh-copy-id gpu1-refused"),
        "gpu1-unknown": ("", "Host key verification failed.*\n.*check the host's key"),
        "gpu1-python": ('python = "python9"', "not found\n.*install Python 3.10"),
        "gpu1-readonly": ('directory = "/etc"', "Permission denied.*\n.*another `directory`"),
        "gpu1-full": ('directory = "/tmp/4k"', "No space left.*\n.*free disk space"),
        "gpu1-filling": ('directory = "/tmp/6m"', "installation has failed:(\n  .*)+free disk space"),
        "gpu1-index": (
            'torch_index = ""',
            "installation has failed:(\n  .*)+PIP_INDEX_URL",
        ),
    }
    tables = "".join(f"[hosts.{name}]\n{setting}\n" for name, (setting, _) in defects.items())
    working = 'directory = "~/a b"\nargs = ["--small"]\ndevices = []\nenv = {COLOR = "red"}\n'
    (hosts.project / "hosts.toml").write_text(f'pass_env = ["KEY"]\n{tables}[hosts.box]\n{working}')
    script = hosts.project / "train.py"
    report = 'print(sys.argv[3:], [os.getenv(name) for name in ("KEY", "COLOR", "CUDA_VISIBLE_DEVICES")])'
    script.write_text(re.sub("assert sys.argv.*", report, script.read_text()))
    known_hosts = (ssh / "known_hosts").read_text()

    before = "export KEY=k PYTHONPATH=$(echo *.whl)"
    output = output_of(hosts.launch(f"--hosts hosts.toml --min-workers 2 -- {COMMAND}", before=before))
    for name, (_, message) in defects.items():
        assert re.search(f" {name}: .*{message}", output), f"{name}\n{output}"
    assert sorted(re.findall(r"(\w+) +\d+% of the batches", output)) == ["box", "laptop"]
    assert "['--small'] ['k', 'red', '']" in (hosts.project / ".loscar/run-1/logs/worker-box.log").read_text()
    (copy,) = hosts.box.home.glob("a b/loscar-hosts/*/project")
    assert "torch" in next(hosts.gpu1.home.glob(".cache/*/*-index/installation.log")).read_text()
    assert not (copy / "hosts.toml").exists()
    assert (ssh / "known_hosts").read_text() == known_hosts
    assert not hosts.gpu1.run_as_root("find /home /tmp/6m -name environment")
    wait_until_idle(hosts.laptop, hosts.gpu1, hosts.box)


def test_launch_stops_if_every_host_fails_before_its_first_step(hosts: SshHosts) -> None:
    (hosts.project / "slow").touch()
    edit_script(hosts, start="if os.uname().nodename == 'box': sys.exit(24)\nos.environ['HF_TOKEN']")
    before = "export HF_TOKEN=secret PYTHONPATH=$(echo *.whl)"
    launch = hosts.launch(f"--hosts gpu1,box -- {COMMAND}", before=before)
    assert "Finished" not in output_of(launch, WorkerFailedError.exit_code)
    error = launch.err.splitlines()[-2]
    assert "gpu1 exited with status 1: KeyError: 'HF_TOKEN'" in error
    assert "box exited with status 24" in error
    assert launch.err.index("Not passed, although the project reads them: HF_TOKEN") < launch.err.index(
        "add --env HF_TOKEN"
    )
    wait_until_idle(hosts.laptop, hosts.gpu1, hosts.box)


def test_launch_fails_if_the_only_host_fails_after_a_run_without_it(hosts: SshHosts) -> None:
    # The laptop trains while the host's script is starting, and that script fails once the run has finished.
    waiting = "while not os.path.exists('fail'): time.sleep(0.1)"
    edit_script(
        hosts,
        start=f"if os.uname().nodename == 'gpu1':\n    {waiting}\n    sys.exit('the data are missing')",
        end="while not os.path.exists('end'): time.sleep(0.1)",
    )
    launch = hosts.launch(f"--hosts gpu1 -- {COMMAND}", before="export PYTHONPATH=$(echo *.whl)")
    wait_until((hosts.project / "out/model.pt").exists, "the laptop has trained", WAIT_S)
    (hosts.gpu1.workspace / "project/fail").touch()
    launch.wait_for_output("the data are missing", WAIT_S)
    (hosts.project / "end").touch()
    assert "Report:" in output_of(launch, WorkerFailedError.exit_code)
    assert "the data are missing" in launch.err.splitlines()[-2]


def test_every_output_names_the_hosts_that_failed_or_never_trained(hosts: SshHosts) -> None:
    (hosts.project / "hosts.toml").write_text(
        '[hosts.closed]\nssh = "gpu1:2222"\n[hosts.gpu1]\nenv = {CRASH = 1}\n[hosts.gpu1-late]\nenv = {HANG = 1}\n'
        "[hosts.box]\nworkers = 2\n"
    )
    (hosts.project / "slow").touch()
    is_copy = "'box#2' in os.environ['LOSCAR_ATTACH']"
    edit_script(
        hosts,
        start=f"if os.getenv('HANG'): time.sleep(1000)\nif {is_copy}: raise MemoryError('no room')",
        step="if os.getenv('CRASH') and os.path.exists('crash'): sys.exit(4)",
    )
    launch = hosts.launch(f"--hosts hosts.toml -- {COMMAND}", before="export PYTHONPATH=$(echo *.whl)")
    launch.wait_for_output("Dashboard:", WAIT_S)

    def shows(**states: str) -> bool:
        shown = read_dashboard_hosts(hosts)
        return all(shown[name.replace("_", "-")].startswith(state) for name, state in states.items())

    wait_until(lambda: shows(closed="failed", gpu1="training", gpu1_late="starting", box="failed"), "states", WAIT_S)
    next(hosts.gpu1.home.glob(".cache/*/*-gpu1/project")).joinpath("crash").touch()
    wait_until(lambda: shows(gpu1="failed"), "the dashboard shows the crash", WAIT_S)
    for machine in (hosts.laptop, hosts.box):
        next(machine.home.glob("**/slow")).unlink()

    output = output_of(launch)
    assert "sshd_config" not in output
    report = (hosts.project / ".loscar/run-1/report.html").read_text()
    assert "finished, but 4 of 4 hosts failed or never trained" in report
    summary = read_summary_hosts(hosts)
    for name, outcome in {
        "closed": "failed: ssh: connect to host 10.79.0.2 port 2222: Connection refused",
        "gpu1": "failed: worker gpu1 exited with status 4",
        "gpu1-late": "never trained: it was still starting when the run finished",
        "box": "failed: worker box#2 exited with status 1: MemoryError: no room",
    }.items():
        assert summary[name].startswith(outcome)
        assert f"Host {name} {outcome}" in output.partition("Training loss:")[2]
        assert f"Host {name} {outcome}" in report


def test_main_worker_that_fails_after_its_training_is_named_with_its_own_status(hosts: SshHosts) -> None:
    edit_script(hosts, end="print('no plot'); sys.exit(17)")
    output = output_of(hosts.launch(f"--hosts gpu1 --main-worker gpu1 -- {COMMAND}"), 17)
    assert "Host gpu1 failed: worker gpu1 exited with status 17 after printing: no plot\n" in output
    assert "would fail again" not in output
    assert read_summary_hosts(hosts)["gpu1"].startswith("failed")


def test_file_that_only_a_host_wrote_survives_the_next_launches(hosts: SshHosts) -> None:
    edit_script(hosts, start="for name in ('out/site', 'site'): print(os.uname().nodename, file=open(name, 'w'))")
    (hosts.project / "out").mkdir()
    (hosts.project / "out/.keep").touch()
    (hosts.project / ".gitignore").write_text("out/*\n!out/.keep\n")
    before = "export PYTHONPATH=$(echo *.whl)"
    output_of(hosts.launch(f"--hosts gpu1 --no-split-work --min-workers 2 -- {COMMAND}", before=before))

    # The laptop's `out/site` is gone, and its `site` is about to be copied.
    (hosts.project / "out").rename(hosts.laptop.home / "archive")
    (hosts.project / "train.py").write_text("import time; time.sleep(1000)")
    launch = hosts.launch(f"--hosts gpu1 --no-split-work -- {COMMAND}", before=before)
    wait_until(lambda: "gpu1: copied" in read_notices(hosts, "run-2"), "the copy is complete", WAIT_S)
    workspace = hosts.gpu1.workspace
    assert not (workspace / "project/out").exists()
    assert (workspace / "project/site").read_text() == "laptop\n"
    assert [(workspace / "kept-1" / name).read_text() for name in ("out/site", "site")] == ["gpu1\n"] * 2
    assert "kept-1" in launch.err


def test_results_replace_old_files_and_no_key_leaves_an_output_directory_in_the_project(hosts: SshHosts) -> None:
    (hosts.project / ".gitignore").write_text("out/\n")
    (hosts.project / ".env.local").write_text("HF_TOKEN=secret")
    (hosts.project / "out").mkdir()
    (hosts.project / "out/model.pt").write_text("trained on the laptop")
    for run_name in ("run-1", "run-2"):
        output = output_of(hosts.launch(f"--hosts gpu1 --main-worker gpu1 --output . -- {COMMAND}"))
        assert_final_model(hosts, run_name, output_dir=".")
        assert "may hold secrets: .env.local" in output
    assert (hosts.project / "run-1/displaced-1/local/out/model.pt").read_text() == "trained on the laptop"
    copied = {path.name for path in (hosts.gpu1.workspace / "project").glob("[!.]*")}
    assert copied == {"out", "requirements.txt", "train.py", "widths-1-py3-none-any.whl"}


def test_edited_module_that_only_the_main_worker_has_imported_starts_a_new_run(hosts: SshHosts) -> None:
    """The script also reads a file that only the host has, and its own output, which do not count."""
    module = hosts.project / "src/settings.py"
    module.parent.mkdir()
    module.write_text("RATE = 1")
    start = "import src.settings; os.system('echo > download'); open('download').close()"
    edit_script(hosts, start=start, end="open('out/batches').close(); sys.exit(1)")
    arguments = f"--hosts box --main-worker box -- {COMMAND}"
    output_of(hosts.launch(arguments), 1)
    (hosts.project / "download").unlink()
    assert "Resuming run-1" in output_of(hosts.launch(arguments), 1)

    module.write_text("RATE = 2")
    assert "Not resuming run-1, because src/settings.py has changed" in output_of(hosts.launch(arguments), 1)


def test_old_python_on_the_main_worker_fails_the_launch(hosts: SshHosts) -> None:
    candidates = sorted(PYTHON.resolve().parents[2].glob("3.[6-9].*/bin/python3"))
    if not candidates:
        pytest.skip("no older Python is installed beside this one")
    ignored = shutil.ignore_patterns("test", "site-packages", "*.a")
    shutil.copytree(candidates[0].parents[1], hosts.gpu1.home / "old", ignore=ignored)
    wrapper = hosts.gpu1.home / "python"
    wrapper.write_text('#!/bin/sh\nLD_LIBRARY_PATH=~/old/lib exec ~/old/bin/python3 "$@"\n')
    wrapper.chmod(0o755)
    (hosts.project / "hosts.toml").write_text('[hosts.gpu1]\npython = "~/python"')
    launch = hosts.launch(f"--hosts hosts.toml --main-worker gpu1 -- {COMMAND}")
    assert "gpu1: LOSCAR needs Python 3.10 or newer, but" in output_of(launch, WorkerFailedError.exit_code)


@pytest.mark.parametrize("options", ["--hosts gpu1", "--hosts gpu1,box --main-worker box"])
def test_ctrl_c_pauses_all_machines_and_the_same_command_continues(options: str, hosts: SshHosts) -> None:
    arguments, before = f"{options} -- {COMMAND}", "export PYTHONPATH=$(echo *.whl)"
    (hosts.project / "slow").touch()
    launch = hosts.launch(arguments, before=before)
    wait_for_batches(hosts.gpu1)
    launch.signal_group(signal.SIGINT)
    assert "Saved run-1" in output_of(launch, 128 + signal.SIGINT)
    wait_until_idle(hosts.laptop, hosts.gpu1, hosts.box)
    if "--main-worker" in options:
        other = hosts.launch(f"--hosts gpu1 --main-worker gpu1 --run-name run-1 -- {COMMAND}")
        assert "the checkpoint of run-1 is on box" in output_of(other, ConfigError.exit_code)

    launch = hosts.launch(arguments, before=before)
    launch.wait_for_output("gpu1 joined", WAIT_S)  # Until then, the host may get the main worker's list of batches.
    wait_for_batches(hosts.gpu1)
    speed_up(hosts.gpu1, hosts.box if "box" in options else hosts.laptop)
    assert "Resuming run-1" in output_of(launch)
    assert_final_model(hosts)


def test_worker_behind_a_tunnel_survives_outages_and_returns_after_a_reboot(hosts: SshHosts) -> None:
    # The outage and the reboot each cost some seconds of slow batches, which are near 2% of the usual script.
    script = hosts.project / "train.py"
    script.write_text(script.read_text().replace(f"16 * {NUM_BATCHES}", f"16 * {3 * NUM_BATCHES}"))
    hosts.block_server(hosts.gpu1)
    (hosts.project / "slow").touch()
    launch = hosts.launch(f"--hosts gpu1 -- {COMMAND}", before="export PYTHONPATH=$(echo *.whl)")
    wait_for_batches(hosts.gpu1)

    # The host does not learn that this connection has ended, so its sshd keeps the tunnel's port.
    hosts.network.cut_off.add(hosts.gpu1.address)
    launch.wait_for_output("the SSH connection was lost", WAIT_S)
    hosts.network.cut_off.clear()
    launch.wait_for_output("the SSH connection is open again", WAIT_S)
    wait_for_batches(hosts.gpu1)
    assert (hosts.project / ".loscar/run-1/logs/worker-gpu1.log").read_text().count("gpu1 joined run") == 1

    hosts.gpu1.kill_user_processes()
    launch.wait_for_output("starting it again", WAIT_S)
    wait_for_batches(hosts.gpu1)
    speed_up(hosts.laptop, hosts.gpu1)
    output_of(launch)
    assert_final_model(hosts)


def test_detached_run_ends_by_itself_while_the_laptop_is_cut_off(hosts: SshHosts) -> None:
    """The project has a package, a configuration file, ignored data and a secret variable."""
    files = {".gitignore": "data/\nout/\nslow\n", "data/scale": "1", "config.toml": "", "src/tagger/__init__.py": ""}
    for name, text in {**files, "slow": ""}.items():
        (hosts.project / name).parent.mkdir(parents=True, exist_ok=True)
        (hosts.project / name).write_text(text)
    start = "import src.tagger; open('config.toml'), open('data/scale'); assert os.environ['HF_TOKEN'] == 'hunter2'"
    edit_script(hosts, start=f"{start}; print('started on', os.uname().nodename)", end="print('the end')")
    options = "--hosts gpu1,box --main-worker gpu1 --detach --include data --include slow --env HF_TOKEN"
    before = "export HF_TOKEN=hunter2"
    assert "run-1 now runs on gpu1, box." in output_of(hosts.launch(f"{options} -- {COMMAND}", before=before))
    wait_until_idle(hosts.laptop)
    assert "hunter2" not in str([host.list_user_processes() for host in (hosts.gpu1, hosts.box)])

    status = json.loads(output_of(hosts.loscar("status --json")))
    assert describe_hosts(status["hosts"]) == {"box": "training", "gpu1": "training"}
    assert "started on gpu1" in output_of(hosts.loscar("logs"))
    assert "started on box" in output_of(hosts.loscar("logs box"))
    assert "is still going on" in output_of(hosts.launch(f"{options} -- python train.py"), ConfigError.exit_code)

    hosts.network.cut_off.add(hosts.laptop.address)
    speed_up(hosts.gpu1, hosts.box)
    wait_until_idle(hosts.gpu1, hosts.box, deadline_s=WAIT_S)
    assert "gpu1: ssh: connect" in output_of(hosts.loscar("status"), ConnectError.exit_code)
    hosts.network.cut_off.clear()

    assert "`loscar fetch run-1` brings its files" in output_of(hosts.loscar("status"))
    assert "the end" in output_of(hosts.loscar("logs"))
    (hosts.project / "config.toml").write_text("# An edit must not prevent the fetching.")
    output = output_of(hosts.launch(f"{options} -- {COMMAND}"))  # A new terminal lacks the variable.
    assert output.count("the end") == output.count("Finished in") == 1
    assert_final_model(hosts)
    assert read_summary_hosts(hosts) == {"gpu1": "finished", "box": "finished"}
    assert "Report: .loscar/run-1/report.html" in output_of(hosts.loscar("status"))
    assert not list(hosts.gpu1.workspace.glob("runs/run-1"))
    assert not any(b"hunter2" in path.read_bytes() for path in hosts.project.glob(".loscar/run-1/**/*.*"))


@pytest.mark.skipif(importlib.util.find_spec("iroh") is None, reason="needs the extra `nat`")
def test_nat_connects_a_host_without_the_laptop(hosts: SshHosts, processes: Processes) -> None:
    address = hosts.router.address
    relay = processes.start(*hosts.router.make_command(f"exec python {two_homes.SERVICES} relay {address} 3340"))
    relay.wait_for_output("\n")
    chain = f"type filter hook input priority filter; ip saddr {address} tcp dport 50051 drop;"
    hosts.gpu1.run_as_root(f"nft 'table ip firewall {{ chain received {{ {chain} }}; }}'")
    with (hosts.laptop.home / ".ssh/config").open("a") as config:
        config.write(f"Host router\n    HostName {address}\n")
    (hosts.project / "slow").touch()

    command = f"--hosts gpu1 --main-worker gpu1 --nat --detach -- {COMMAND}"
    before = f"export LOSCAR_RELAY={relay.out.strip()}"
    output_of(hosts.launch(command, before=before))

    # The user adds a host without repeating the option.
    output = output_of(hosts.launch(f"--hosts router --detach -- {COMMAND}", before=before))
    assert "run-1 now runs on gpu1, router." in output
    assert "tunnel" not in output + read_notices(hosts)
    assert json.loads((hosts.router.workspace / "last-launch.json").read_text())["extras"] == "worker,nat"

    # The laptop's last packets may still be on their way. Without them, sshd would keep its session for hours.
    wait_until(lambda: "sshd" not in str(hosts.gpu1.list_user_processes().values()), "the SSH session ends")
    hosts.network.cut_off.add(hosts.laptop.address)
    wait_for_batches(hosts.router)
    speed_up(hosts.gpu1, hosts.router)
    wait_until_idle(hosts.gpu1, deadline_s=WAIT_S)
    hosts.network.cut_off.clear()
    output_of(hosts.launch(command))
    assert_final_model(hosts)
    assert read_summary_hosts(hosts) == {"gpu1": "finished", "router": "finished"}


def test_main_host_that_forbids_forwarding_is_named_and_the_others_train(hosts: SshHosts) -> None:
    keys = hosts.gpu1.home / ".ssh/authorized_keys"
    keys.write_text(f"no-port-forwarding {keys.read_text()}")
    (hosts.project / "slow").touch()
    command = f"--hosts gpu1,box --main-worker gpu1 --detach -- {COMMAND}"
    assert "gpu1: SSH cannot forward a connection to the server" in output_of(hosts.launch(command))
    wait_for_batches(hosts.box)
    assert "AllowTcpForwarding" in output_of(hosts.loscar("status"), ConnectError.exit_code)

    speed_up(hosts.gpu1, hosts.box)
    wait_until_idle(hosts.gpu1, hosts.box, deadline_s=WAIT_S)
    output_of(hosts.launch(command))
    assert_final_model(hosts)


def test_option_is_refused_for_a_run_that_was_started_without_it(hosts: SshHosts) -> None:
    (hosts.project / "slow").touch()
    output_of(hosts.launch(f"--hosts gpu1 --main-worker gpu1 --detach --keep-checkpoints 2 -- {COMMAND}"))
    output_of(hosts.launch(f"--keep-checkpoints 2 --detach -- {COMMAND}"))
    refusal = output_of(hosts.launch(f"--keep-checkpoints 3 --detach -- {COMMAND}"), ConfigError.exit_code)
    assert "was started without --keep-checkpoints=3" in refusal
    refusal = output_of(hosts.launch(f"--hosts box --nat --detach -- {COMMAND}"), ConfigError.exit_code)
    assert "run-1 is still going on or unfetched, and was started without --nat" in refusal
    output_of(hosts.loscar("stop"))
    wait_until_idle(hosts.gpu1, deadline_s=WAIT_S)


def test_host_that_cannot_follow_the_lock_file_trains_after_one_warning(hosts: SshHosts) -> None:
    (hosts.project / "uv.lock").write_text('[[package]]\nname = "numpy"\nversion = "0.0.1"\n')
    output = output_of(hosts.launch(f"--hosts gpu1 --main-worker gpu1 -- {COMMAND}"))
    assert output.count("gpu1: it has numpy ") == 1
    assert "numpy==0.0.1" in (hosts.gpu1.workspace / "installation.log").read_text()
    assert_final_model(hosts)


def test_rsync_that_removes_quotes_as_on_a_mac_fetches_from_a_path_with_spaces(hosts: SshHosts) -> None:
    (wrapper := hosts.project / "mac/rsync").parent.mkdir()
    words = '[" ".join(shlex.split(word)) if word.startswith("--rs") else word for word in sys.argv]'
    wrapper.write_text(f"#!/usr/bin/env python\nimport os, shlex, sys\nos.execv('/usr/bin/rsync', {words})\n")
    wrapper.chmod(0o755)
    (hosts.project / "hosts.toml").write_text('[hosts.gpu1]\ndirectory = "~/a \'b"')
    before = 'export PATH="$PWD/mac:$PATH" PYTHONPATH=$(echo *.whl)'
    output_of(hosts.launch(f"--hosts hosts.toml --main-worker gpu1 -- {COMMAND}", before=before))
    assert_final_model(hosts)


def test_closed_terminal_leaves_the_run_and_a_rebooted_main_host_continues_it(hosts: SshHosts) -> None:
    arguments = f"--hosts gpu1,box --main-worker gpu1 -- {COMMAND}"
    (hosts.project / "slow").touch()
    launch = hosts.launch(arguments)
    wait_for_batches(hosts.box)

    # The attached command starts the main host again.
    hosts.gpu1.kill_user_processes()
    launch.wait_for_output("gpu1: its worker was stopped by an outage; starting it again", WAIT_S)
    wait_for_batches(hosts.gpu1)
    launch.signal_group(signal.SIGHUP)
    output_of(launch)
    wait_for_batches(hosts.gpu1)

    # After another reboot, the next command does. It shares a connection that the user has opened.
    hosts.gpu1.kill_user_processes()
    assert "`loscar resume run-1` continues it" in output_of(hosts.loscar("status"))
    with (hosts.laptop.home / ".ssh/config").open("a") as config:
        config.write("Host gpu1\n ControlPath ~/.ssh/shared-%h\n")
    launch = hosts.launch(arguments, before="ssh -fNM gpu1")
    wait_for_batches(hosts.gpu1)
    speed_up(hosts.gpu1, hosts.box)
    assert "Attaching to run-1" in output_of(launch)
    assert_final_model(hosts)
    assert (hosts.project / ".loscar/run-1/logs/worker-box.log").read_text().count("box joined run") == 1
    assert not hosts.laptop.run_as_root("ss -Hltn4"), "the forwarded ports were closed"


def test_second_run_is_refused_by_the_hosts_of_a_live_or_unfetched_run(hosts: SshHosts) -> None:
    def launch(name: str, options: str = "--hosts gpu1 --main-worker gpu1", status: int = 0) -> str:
        return output_of(hosts.launch(f"{options} --detach --run-name {name} -- {COMMAND}"), status)

    (hosts.project / "slow").touch()
    launch("monday", "--hosts gpu1,box --main-worker gpu1")
    for host in ("gpu1", "box"):
        refusal = launch("tuesday", f"--hosts {host} --main-worker {host}", WorkerFailedError.exit_code)
        assert re.search(f"{host}: run monday is still going on there\n.*`loscar pause monday`", refusal)
    wait_for_batches(hosts.box)

    assert not (hosts.project / ".loscar/tuesday").exists()

    # A run on another host becomes the latest one, and the first run ends meanwhile.
    launch("wednesday", "--hosts gpu1-other --main-worker gpu1-other")
    output_of(hosts.loscar("stop"))
    for workspace in (*hosts.gpu1.home.glob(".cache/*/*-gpu1"), hosts.box.workspace):
        (workspace / "project/slow").unlink()
    wait_until_idle(hosts.gpu1, hosts.box, deadline_s=WAIT_S)
    assert "the files of run monday are not fetched yet" in launch("tuesday", status=WorkerFailedError.exit_code)

    launch("monday", "")
    assert_final_model(hosts, "monday")
    assert "tuesday now runs on gpu1." in launch("tuesday")


def test_reused_name_neither_stops_nor_deletes_the_earlier_run(hosts: SshHosts) -> None:
    arguments = f"--hosts gpu1 --main-worker gpu1 --detach -- {COMMAND}"
    (hosts.project / "slow").touch()
    output_of(hosts.launch(arguments))
    shutil.rmtree(hosts.project / ".loscar")
    (hosts.project / "slow").unlink()

    refusal = output_of(hosts.launch(arguments), WorkerFailedError.exit_code)
    wait_for_batches(hosts.gpu1)
    (remedy,) = re.findall("run run-1 is still going on there\n.*`(.*)`", refusal)
    output = output_of(hosts.launch(arguments.replace("--detach", "--keep-checkpoints 3"), before=remedy))
    (kept,) = re.findall(r"had the same name, and is now in /home/me/(\S+)", output)
    assert list((hosts.gpu1.home / kept).glob("checkpoints/state-*"))
    assert_final_model(hosts)
    assert "gpu1 keeps checkpoints in" in output
    assert list(hosts.gpu1.workspace.glob("runs/run-1/checkpoints/state-*"))


def test_backups_of_a_restarted_script_arrive_and_unknown_files_stay_on_the_host(hosts: SshHosts) -> None:
    arguments = f"--hosts gpu1 --main-worker gpu1 --checkpoint-every 1s -- {COMMAND}"
    (hosts.project / "slow").touch()
    edit_script(hosts, step="os.system(f'echo {os.getpid()} > out/best')")  # No snapshot has another program's files.
    output_of(hosts.launch(f"--detach {arguments}"))
    wait_for_batches(hosts.gpu1)
    hosts.gpu1.kill_user_processes()
    wait_until_idle(hosts.gpu1)
    workspace = hosts.gpu1.workspace
    best = (workspace / "project/out/best").read_text()
    (workspace / "runs/run-1/notes").touch()

    speed_up(hosts.gpu1)
    (backups,) = re.findall(r"copies are in (\S+)", output_of(hosts.launch(arguments)))
    assert (hosts.project / backups / "out/best").read_text() == best
    assert {path.name for path in workspace.glob("runs/run-1/*")} == {"notes", ".loscar-format"}


def test_killed_launcher_leaves_no_process_on_its_hosts(hosts: SshHosts) -> None:
    (hosts.project / "slow").touch()
    (hosts.project / "hosts.toml").write_text("[hosts.gpu1]\n[hosts.box]\nenv = {HANG = 1}")
    edit_script(hosts, start="if os.getenv('HANG'): time.sleep(1000)")
    before = "export PYTHONPATH=$(echo *.whl) LOSCAR_SERVER_TIMEOUT=5s"
    launch = hosts.launch(f"--hosts hosts.toml --env LOSCAR_SERVER_TIMEOUT -- {COMMAND}", before=before)
    wait_for_batches(hosts.gpu1)
    launch.signal(signal.SIGKILL)
    wait_until_idle(hosts.laptop, hosts.gpu1, hosts.box, deadline_s=WAIT_S)
    assert not (hosts.gpu1.workspace / "job/join-url.json").exists()


@pytest.mark.parametrize("first", ["", "--hosts gpu1 --main-worker gpu1", "--hosts gpu1 --main-worker gpu1 --detach"])
def test_failed_host_is_added_to_a_running_run_once_it_has_its_data(first: str, hosts: SshHosts) -> None:
    (hosts.project / "slow").touch()
    (hosts.project / ".gitignore").write_text("data\nout\n")
    (hosts.project / "data").touch()
    edit_script(hosts, start="if os.uname().nodename == 'box': open('data')")
    before = "export PYTHONPATH=$(echo *.whl)"
    launch = hosts.launch(f"{first} -- {COMMAND}", before=before)
    launch.wait_for_output("Follow it with" if "detach" in first else "joined run", WAIT_S)

    is_attaching = "detach" in first and launch.wait(WAIT_S) == 0
    failed = hosts.launch(f"--hosts box --detach -- {COMMAND}")
    assert "add --include data" in output_of(failed, 0 if is_attaching else WorkerFailedError.exit_code)
    assert "box." in output_of(hosts.launch(f"--hosts box --detach --include data -- {COMMAND}"))
    wait_for_batches(hosts.box)

    output_of(hosts.loscar("stop"))
    output = output_of(hosts.launch(f"-- {COMMAND}") if is_attaching else launch)
    assert re.search(r"box +\d+% of the batches", output)
    assert "failed" not in read_summary_hosts(hosts)["box"]
    assert not re.search("(gpu1|laptop) joined run", output if is_attaching else output.partition("joined run")[2])
    wait_until_idle(hosts.laptop, hosts.gpu1, hosts.box, deadline_s=WAIT_S)


def test_each_host_shards_the_model_across_its_own_number_of_ranks(hosts: SshHosts) -> None:
    shutil.copy(ROOT / "examples/fsdp.py", hosts.project)
    tables = (f'[hosts.{name}]\nenv = {{PET_NPROC_PER_NODE = "{size}"}}\n' for name, size in (("gpu1", 2), ("box", 3)))
    (hosts.project / "hosts.toml").write_text("".join(tables))
    with (hosts.project / "fsdp.py").open("a") as script:
        script.write("print('ranks:', os.environ['WORLD_SIZE'])\n")
    options = "--hosts hosts.toml --main-worker gpu1 --min-workers 2"
    output = output_of(hosts.launch(f"{options} -- torchrun --standalone --local-addr 127.0.0.1 fsdp.py"))
    assert sorted(re.findall(r"(\w+) +\d+% of the batches", output)) == ["box", "gpu1"]
    assert "ranks: 2" in output
    assert "ranks: 3" in (hosts.project / ".loscar/run-1/logs/worker-box.log").read_text()
    final = load_file(hosts.project / ".loscar/run-1/model.safetensors")
    torch.testing.assert_close(torch.load(hosts.project / "model.pt"), final, rtol=0, atol=0)


@pytest.mark.long
def test_host_without_pip_or_pytorch_gets_a_complete_environment(hosts: SshHosts) -> None:
    download = ["download", "-q", "-c", ROOT / "constraints.txt", "-d", hosts.gpu1.home / "index", f"{ROOT}[worker]"]
    subprocess.run([sys.executable, "-m", "pip", *download], check=True)
    subprocess.run(hosts.gpu1.make_command("python -m venv --without-pip bare"), check=True)
    table = '[hosts.gpu1]\npython = "~/bare/bin/python"\nenv = {PIP_FIND_LINKS = "/home/me/index"}'
    (hosts.project / "hosts.toml").write_text(table)
    output_of(hosts.launch(f"--hosts hosts.toml --main-worker gpu1 -- {COMMAND}"))
    assert list(hosts.gpu1.workspace.glob("environment/lib/*/site-packages/torch"))
    assert_final_model(hosts)
