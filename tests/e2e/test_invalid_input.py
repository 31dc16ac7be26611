"""Wrong values and missing things: one line that says what, one that says what to do, a documented exit code."""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from importlib import metadata
from pathlib import Path

import psutil
import pytest
from certificates import make_certificates
from paths import HARNESS
from processes import DEADLINE_S, Processes, Server, status_of

import loscar
from loscar.tasks import load_task
from loscar_cli.main import build_parser, main
from loscar_cli.run_dir.reader import RUN_DIR_HINT
from loscar_cli.run_dir.writer import RunDirectory
from loscar_core import PROTOCOL_VERSION
from loscar_core.errors import all_errors
from loscar_core.worker import machine as worker_engine

NOBODY = "127.0.0.1:1"
"""No server is there; nothing here should get as far as to ask it."""

Refused = Callable[..., str]
OWN_HINTS = {
    RUN_DIR_HINT,
    "give an address of this machine, or 0.0.0.0 for all interfaces",
    "choose another directory with --checkpoint-dir",
}
"""Of errors whose next step is not their class's."""


@pytest.fixture(autouse=True)
def _as_it_was(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Commands run in this process: its signal handlers, folder and environment are given back."""
    monkeypatch.chdir(HARNESS)
    for name in ("LOSCAR_TOKEN", "LOSCAR_JOIN", "LOSCAR_DATA_DIR"):
        monkeypatch.delenv(name, raising=False)
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.fixture
def refused(capsys: pytest.CaptureFixture[str]) -> Refused:
    """Runs a command that must fail with an exit code; returns the line that says what is wrong."""

    def run(code: int, *arguments: object) -> str:
        children = psutil.Process().children()
        assert main([str(a) for a in arguments]) == code
        captured = capsys.readouterr()
        assert captured.out == ""
        what, to_do = captured.err.splitlines()
        assert what.startswith("loscar: ")
        assert to_do.removeprefix("  ") in {e.hint for e in all_errors() if e.exit_code == code} | OWN_HINTS
        assert psutil.Process().children() == children
        return what.removeprefix("loscar: ")

    return run


# --- values -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("command", ["run --json", "server --json", "simulate --json"])
@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--density 0", "--density 0 is outside (0, 1]"),
        ("--density -1", "--density -1 is outside (0, 1]"),
        ("--density 3", "--density 3 is outside (0, 1]"),
        ("--density nan", "--density 'nan' is not a finite number"),
        ("--density much", "--density 'much' is not a number"),
        ("--coordinates 0", "--coordinates '0' is below 1"),
        ("--wire-dtype float8", "--wire-dtype 'float8' is not one of float32, bfloat16, float16, int8"),
        ("--selection topk --method dppf", "--selection topk is not for method dppf"),
        ("--selection tail", "--selection 'tail' is not one of"),
        ("--merge blend", "merge 'blend' is not one of delay-corrected, overwrite"),
        ("--method dpf", "method 'dpf' is not one of loscar, dppf, mixvr"),
        ("--method dppf:alpha=2", "method dppf: alpha=2 is outside (0, 1]"),
        ("--method dppf --merge overwrite", "--merge is a setting of --method loscar"),
        ("--method local-sgd --overlap-steps 2", "--overlap-steps 2 is not local-sgd, which has 0"),
        ("--method mixvr:budget=1", "both must be at least 1"),
        ("--final-round sparse", "--final-round 'sparse' is not one of dense, none"),
        ("--local-steps 0 --overlap-steps 0", "would average without ever training"),
        ("--local-steps many", "--local-steps 'many' is neither a number of steps nor auto"),
        ("--overlap-steps 1.5", "--overlap-steps '1.5' is neither a number of steps nor auto"),
        ("--duration 10w", "--duration '10w' is not a duration: write a number and us, ms, s, m, h or d"),
        ("--duration=-5s", "--duration '-5s' is below 0"),
        ("--duration 0s", "--duration '0s' must be above 0"),
        ("--duration 999999h", "--duration '999999h' is longer than 30 years"),
        ("--sync-interval 0ms", "--sync-interval '0ms' must be above 0"),
        ("--rounds 0", "--rounds '0' is below 1"),
        ("--rounds 1e30", "--rounds '1e30' is above 9223372036854775807"),
        ("--rounds inf", "--rounds 'inf' is not an integer"),
        ("--max-steps 1.5", "--max-steps '1.5' is not an integer"),
        ("--seed -1", "--seed '-1' is below 0"),
    ],
)
def test_what_all_members_of_a_run_share(refused: Refused, command: str, options: str, said: str) -> None:
    assert said in refused(3, *command.split(), *options.split())


TRIED = {
    "run": ["--ray-address", "auto"],
    "simulate": ["--task", "tiny_task:Tiny"],
    "plan": ["--params", "1M", "--step-time", "1"],
    "compare": ["--task", "tiny_task:Tiny"],
    "server": [],
    "worker": ["--task", "tiny_task:Tiny", "--server", NOBODY],
    "loadtest": [],
    "invite": [],
}


@pytest.mark.parametrize("command", TRIED)
def test_every_duration_and_size_is_read_by_the_same_rules(refused: Refused, command: str) -> None:
    """A number without a unit is one too, so only a word can show it."""
    (commands,) = (a.choices for a in build_parser()._actions if isinstance(a, argparse._SubParsersAction))
    assert set(TRIED) == {n for n, sub in commands.items() if any(a.metavar == "TIME" for a in sub._actions)}
    for action in commands[command]._actions:
        if action.metavar in ("TIME", "BYTES"):
            [option] = action.option_strings
            kind = "a duration" if action.metavar == "TIME" else "a number of bytes"
            assert f"{option} 'soon' is not {kind}" in refused(3, command, *TRIED[command], option, "soon")


@pytest.mark.parametrize("command", ["run --json", "simulate --json"])
@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--workers 0", "--workers '0' is below 1"),
        ("--link sloth", "link: unknown item 'sloth': use one of none, lan, wan"),
        ("--link rtt=200", "link: a delay of 100 s is outside 0 s to 60 s (a bare number is seconds)"),
        ("--link wan;lan;none", "link: 3 specs given for 4 workers"),
        ("--slowdown 1,2,3", "--slowdown '1,2,3' has 3 values for 4 workers: give one, or one for each"),
        ("--slowdown 1,1,1,x", "--slowdown 'x' is not a number"),
        ("--slowdown 0.5", "--slowdown '0.5' is below 1: a machine can only be made slower"),
        ("--slowdown nan", "--slowdown 'nan' is not a finite number"),
        ("--step-time fast", "--step-time 'fast' is not a duration"),
        ("--target-loss nan", "--target-loss 'nan' is not a finite number"),
        ("--batch-size 0", "--batch-size '0' is below 1"),
        ("--lr nan", "--lr 'nan' is not a finite number"),
        ("--device cpu,cpu", "--device 'cpu,cpu' has 2 values for 4 workers"),
    ],
)
def test_what_the_workers_of_a_whole_run_get(refused: Refused, command: str, options: str, said: str) -> None:
    assert said in refused(3, *command.split(), *options.split())


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--listen here", "--listen 'here': expected HOST:PORT with a port up to 65535"),
        ("--listen 127.0.0.1:99999", "--listen '127.0.0.1:99999': expected HOST:PORT"),
        ("--listen ::1:50051", "put an IPv6 host in brackets: [::1]:50051"),
        ("--listen 0.0.0.0:0 --token t", "0.0.0.0 can be reached from outside: give --tls-cert and --tls-key"),
        ("--listen 0.0.0.0:0 --checkpoint-dir DIR/file", "DIR/file/join-urls.pem: File exists"),
        ("--advertise a:b", "--advertise 'a:b': expected HOST:PORT"),
        ("--advertise a --token t", "--advertise is for join URLs, which other security options disable"),
        ("--resume", "--resume needs --checkpoint-dir"),
        ("--checkpoint-dir DIR/file", "checkpoints in DIR/file: File exists"),
        ("--checkpoint-dir DIR --checkpoint-every 0s", "--checkpoint-every '0s' must be above 0"),
        ("--event-log DIR", "--event-log DIR cannot be written: Is a directory"),
        ("--min-workers 0", "--min-workers '0' is below 1"),
        ("--worker-timeout 0s", "--worker-timeout '0s' must be above 0"),
        ("--divergence-factor 1", "divergence factor 1.0 is outside (1, ∞)"),
        ("--divergence-factor large", "divergence factor must be a number above 1 or 'off', got 'large'"),
        ("--run-name=", "--run-name is empty: give a value or omit the option"),
        ("--token=é", "the token must be printable ASCII"),
        ("--tls-cert DIR/file", "--tls-cert and --tls-key must be given together"),
        ("--tls-cert DIR/file --tls-key DIR/nothing", "--tls-key DIR/nothing: No such file"),
        ("--tls-cert DIR/file --tls-key DIR/file", "are not a matching, unencrypted PEM pair"),
        ("--tls-client-ca DIR/file", "--tls-client-ca requires --tls-cert and --tls-key, which enable TLS"),
    ],
)
def test_what_a_server_gets(refused: Refused, tmp_path: Path, options: str, said: str) -> None:
    (tmp_path / "file").write_text("no certificate")
    arguments = ["--listen", "127.0.0.1:0", *options.replace("DIR", str(tmp_path)).split()]
    assert said.replace("DIR", str(tmp_path)) in refused(3, "server", "--json", *arguments)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--server here", "server 'here': expected HOST:PORT"),
        ("--server=", "--server is empty: give a value or omit the option"),
        ("--server 127.0.0.1:1,", "server '': expected HOST:PORT"),
        ("--partition by-size", "partition 'by-size' is not one of iid, by-label, dirichlet:ALPHA"),
        ("--partition dirichlet:-1", "partition 'dirichlet:-1' is not one of iid, by-label, dirichlet:ALPHA"),
        ("--num-partitions 4 --slot 4", "there is no slot 4 of 4 workers"),
        ("--slot 1e20", "--slot '1e20' is above 4294967295"),
        ("--slowdown nan", "--slowdown 'nan' is not a finite number"),
        ("--slowdown 0", "--slowdown '0' is below 1"),
        ("--batch-size 0", "--batch-size '0' is below 1"),
        ("--lr -1", "the learning rate must be positive and finite, got -1.0"),
        ("--device meta", "--device meta: "),
        ("--device abacus", "--device abacus: "),
        ("--threads 1e9", "--threads '1e9' is above 4096"),
        ("--seed 1e30", "--seed '1e30' is above"),
        ("--local-steps 0 --overlap-steps 0", "would average without ever training"),
        ("--connect-timeout soon", "--connect-timeout 'soon' is not a duration"),
        ("--name=", "--name is empty: give a value or omit the option"),
        ("--run-name=", "--run-name is empty: give a value or omit the option"),
        ("--token=é", "the token must be printable ASCII"),
        ("--result DIR/no/x", "--result DIR/no/x cannot be written: there is no directory DIR/no"),
        ("--rounds-log DIR/no/x", "--rounds-log DIR/no/x cannot be written: there is no directory DIR/no"),
        ("--save-model DIR", "--save-model DIR is a directory, but must be a file"),
        ("--checkpoint DIR/no/x", "--checkpoint DIR/no/x cannot be written: there is no directory DIR/no"),
        ("--checkpoint DIR/file", "--checkpoint DIR/file is damaged or not a worker's state"),
        ("--tls-ca DIR/no", "--tls-ca DIR/no: No such file"),
        ("--tls-ca DIR/file", "--tls-ca DIR/file contains no PEM certificate"),
        ("--tls-cert DIR/file --tls-key DIR/file", "--tls-cert requires --tls-ca, which enables TLS"),
    ],
)
def test_what_a_worker_gets(refused: Refused, tmp_path: Path, options: str, said: str) -> None:
    (tmp_path / "file").write_text("no certificate, no state")
    arguments = ["--server", NOBODY, "--task", "tiny_task:Tiny", *options.replace("DIR", str(tmp_path)).split()]
    assert said.replace("DIR", str(tmp_path)) in refused(3, "worker", *arguments)


@pytest.mark.parametrize(
    "command",
    ["worker", "simulate --json", "doctor --json", "run --json", "compare --json", "compare --json --simulate"],
)
@pytest.mark.parametrize(
    ("task", "said"),
    [
        ("digit", "did you mean digits?"),
        ("nothing.here:factory", "cannot be imported: ModuleNotFoundError: No module named 'nothing'"),
        ("tiny_task:nothing", "cannot be imported: AttributeError: module 'tiny_task' has no attribute 'nothing'"),
        ("tiny_task:broken", "its factory failed: OSError: the factory's own trouble"),
        ("tiny_task:Tiny.hidden", "Tiny.hidden is not callable"),
        ("builtins:list", "its factory returned list, not a loscar.tasks.Task"),
        (":factory", "is not of the form package.module:factory"),
        ("./tiny_task:Tiny", "is not of the form package.module:factory"),
    ],
)
def test_a_task_that_cannot_be_loaded(
    refused: Refused, capsys: pytest.CaptureFixture[str], command: str, task: str, said: str
) -> None:
    """A whole run says so as well before anything has started, or been written."""
    before = list(HARNESS.glob("runs/*"))
    if command.startswith("doctor"):  # which answers with its findings
        assert main([*command.split(), "--task", task]) == 8
        assert said in capsys.readouterr().out
    else:
        assert said in refused(8, *command.split(), "--task", task)
    assert list(HARNESS.glob("runs/*")) == before


@pytest.mark.parametrize(
    ("task", "said"),
    [
        ("a9a", "DIR/a9a is missing; put it there from https://"),
        ("cifar10", "DIR/cifar-10-batches-bin is missing; put it there from https://"),
    ],
)
def test_a_missing_data_file_says_what_to_put_where(refused: Refused, tmp_path: Path, task: str, said: str) -> None:
    for command in (["worker", "--server", NOBODY], ["simulate", "--json"]):
        assert said.replace("DIR", str(tmp_path)) in refused(9, *command, "--task", task, "--data-dir", tmp_path)


def test_a_run_folder_that_cannot_be_one(refused: Refused, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "file").touch()
    assert "file cannot be written: File exists" in refused(3, "run", "--json", "--output", tmp_path / "file")
    assert "x cannot be written: Not a directory" in refused(3, "run", "--json", "--output", tmp_path / "file" / "x")
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "config.toml").touch()
    assert "run already contains a run: choose another directory" in refused(
        3, "run", "--json", "--output", tmp_path / "run"
    )
    monkeypatch.chdir(tmp_path)
    first, second = RunDirectory(None), RunDirectory(None)
    assert first.path != second.path
    shutil.rmtree("runs")
    Path("runs").touch()
    assert "--output runs cannot be written: " in refused(3, "run", "--json")


def test_a_model_that_is_not_there(refused: Refused, tmp_path: Path) -> None:
    nowhere, other = tmp_path / "nowhere", tmp_path / "other"
    other.write_text("no model")
    assert refused(9, "evaluate", "--json", nowhere) == f"there is no model at {nowhere}"
    assert "is not a run directory: it has no config.toml" in refused(9, "evaluate", "--json", tmp_path)
    assert "is not a saved model" in refused(3, "evaluate", "--json", other, "--task", "tiny_task:Tiny")


def test_tools(refused: Refused, tmp_path: Path) -> None:
    assert "port 0 cannot be connected to" in refused(3, "link", "--to", "127.0.0.1:0")
    assert "unknown item 'sloth'" in refused(3, "link", "sloth", "--to", NOBODY)
    assert "--server 'x': expected HOST:PORT" in refused(3, "status", "--json", "--server", "x")
    assert "--server-key needs --server-cert" in refused(3, "doctor", "--json", "--server-key", tmp_path)
    assert not list(tmp_path.iterdir())
    assert "--churn-every '0s' must be above 0" in refused(3, "simulate", "--churn", "0.1", "--churn-every", "0s")
    few = ["simulate", "--json", "--task", "tiny_task:Tiny"]
    assert "churn must be in [0, 1], got 2" in refused(3, *few, "--churn", "2")
    assert "300 coordinates per round were requested, but the model has only 259" in refused(
        3, *few, "--coordinates", "300"
    )


@pytest.mark.parametrize(
    ("package", "command", "extra"),
    [
        ("torch", "simulate", "worker"),
        ("matplotlib", "compare", "lab"),
        ("matplotlib", "report RUN", "lab"),
        ("prometheus-client", "server --metrics 127.0.0.1:0", "metrics"),
        ("prometheus-client", "worker --metrics 127.0.0.1:0", "metrics"),
        ("ray", "run --ray-address auto", "ray"),
        ("tensorboard", "run --report-to tensorboard", "tensorboard"),
        ("wandb", "status --watch --report-to wandb", "wandb"),
    ],
)
def test_a_package_that_is_missing_is_named_with_what_installs_it(
    package: str, command: str, extra: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
) -> None:  # fmt: skip
    found = metadata.distribution
    monkeypatch.setattr(metadata, "distribution", lambda name: found("nothing" if name == package else name))
    monkeypatch.chdir(tmp_path)
    (tmp_path / package).mkdir()  # what an earlier run may have left here is no package
    if "RUN" in command:
        assert main(["simulate", "--task", "digits", "--workers", "1", "--rounds", "1", "--output", "RUN"]) == 0
        capsys.readouterr()
    assert main(command.split()) == 3
    needs, to_do = capsys.readouterr().err.splitlines()
    assert needs.endswith(f" needs {package}")
    assert to_do == f"  pip install 'loscar[{extra}]'"


# --- ports and servers --------------------------------------------------------------------------------------


def test_a_port_that_is_taken(refused: Refused) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        address = f"127.0.0.1:{listening.getsockname()[1]}"
        assert refused(10, "server", "--json", "--listen", address) == (
            f"cannot listen on {address}: Address already in use"
        )
        assert f"{address} is already in use" in refused(10, "link", "--to", NOBODY, "--listen", address)
    assert "Cannot assign requested address" in refused(10, "server", "--insecure", "--listen", "192.0.2.1:5000")


def worker(server: Server, *options: str, task: str = "tiny_task:Tiny") -> list[str]:
    return ["worker", "--server", server.address, "--task", task, "--connect-timeout", "20s", *options]


def test_a_worker_that_is_not_of_the_run(
    refused: Refused, processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = processes.server("--min-workers", "1", "--max-workers", "100")
    with loscar.join(server.address, load_task("tiny_task:Tiny").make_model(0), name="first"):
        assert refused(5, *worker(server, task="tiny_task:Other")) == (
            "wrong model: the run's parameters have 0.weight float32[16x12] "
            "where this worker's have 0.weight float32[17x12]"
        )
        other = "00112233445566778899aabbccddeeff"
        told = f"this server holds run {server.run_id}, not the worker's"
        assert refused(7, *worker(server, "--run-name", other)) == told
        assert refused(3, *worker(server, "--slot", "5000")) == "slot 5000 is outside 0..99"
        assert "a worker's name must be 1 to 200 printable" in refused(3, *worker(server, "--name", "x" * 201))
        with monkeypatch.context() as patch:
            patch.setattr(worker_engine, "PROTOCOL_VERSION", 99)
            assert refused(6, *worker(server)) == f"the worker speaks protocol 99, this server {PROTOCOL_VERSION}"
        reply = status_of(server.address)
        assert reply.phase == "running"
        assert [m.name for m in reply.members] == ["first"]
        counts = {"ModelMismatchError": 1, "RunMismatchError": 1, "ConfigError": 2, "VersionMismatchError": 1}
        assert dict(reply.rejection_counts) == counts


def test_a_token_and_a_configuration_that_do_not_fit(refused: Refused, processes: Processes) -> None:
    server = processes.server("--token", "right", "--coordinates", "260")
    assert "this run requires a token" in refused(11, *worker(server))
    assert "wrong token" in refused(11, *worker(server, "--token", "left"))
    # More coordinates than the model has: nobody can know before somebody brings a model.
    assert (
        refused(3, *worker(server, "--token", "right"))
        == "260 coordinates per round were requested, but the model has only 259"
    )
    assert server.popen.poll() is None


def test_certificates_that_do_not_fit(refused: Refused, processes: Processes, tmp_path: Path) -> None:
    """Neither retried nor called an absence."""
    mine, other = tmp_path / "mine", tmp_path / "other"
    make_certificates(mine, ["localhost"], [])
    make_certificates(other, ["localhost"], [])
    flags = ["--tls-cert", str(mine / "server.pem"), "--tls-key", str(mine / "server-key.pem")]
    secure, plain = processes.server(*flags, wait=False), processes.server()
    secure.wait_listening()
    elsewhere = secure.address.replace("127.0.0.1", "localhost")
    stranger = refused(11, *worker(secure, "--server", elsewhere, "--tls-ca", str(other / "ca.pem")))
    assert stranger.startswith(
        "the server's certificate is not trusted by --tls-ca or the join URL (CERTIFICATE_VERIFY"
    )
    renamed = refused(11, *worker(secure, "--tls-ca", str(mine / "ca.pem")))
    assert renamed.startswith("the server's certificate is for another name or address (Hostname")
    unsecured = refused(11, *worker(plain, "--tls-ca", str(mine / "ca.pem")))
    assert unsecured.startswith("the server does not speak TLS: omit --tls-ca, or")
    swapped = ["--tls-cert", mine / "server.pem", "--tls-key", other / "server-key.pem"]
    assert "are not a matching, unencrypted PEM pair" in refused(3, "server", "--listen", "127.0.0.1:0", *swapped)


# --- standard output ----------------------------------------------------------------------------------------


@pytest.mark.slow
def test_standard_output_that_cannot_be_written(processes: Processes) -> None:
    """Closed from the start, full, or closed by its reader: never a traceback."""
    server = processes.server()
    command = [sys.executable, "-m", "loscar_cli", "status", "--server", server.address]

    def status(redirection: str, *options: str) -> tuple[int, str]:
        shell = ["sh", "-c", f'exec "$@" {redirection}', "sh", *command, *options]
        done = subprocess.run(shell, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, timeout=DEADLINE_S)
        return done.returncode, done.stderr

    assert status(">&-") == (0, "")
    full = "loscar: No space left on device\n  check the free space, the permissions and the limits (ulimit -a) of this"
    assert status(">/dev/full") == (21, f"{full} machine\n")
    assert status(">/dev/full", "--json") == (21, f"{full} machine\n")
    reader, writer = os.pipe()
    os.close(reader)
    for options in ([], ["--json"], ["--watch"]):
        done = subprocess.run([*command, *options], stdout=writer, stderr=subprocess.PIPE, timeout=DEADLINE_S)
        assert (done.returncode, done.stderr) == (141, b"")
    os.close(writer)
