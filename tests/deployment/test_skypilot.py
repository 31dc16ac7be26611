"""Tests of the SkyPilot task that need no cloud: the real client reads it, and its script runs on a mounted bucket."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from paths import HARNESS, ROOT
from processes import Process, Processes, descendants, free_address, kill_tree, wait_until

from loscar_core.errors import ConnectError, InterruptedRunError, ServerLostError
from loscar_proto.formats.model_file import read_end_marker

TASK_FILE = ROOT / "deploy" / "skypilot" / "worker.yaml"
TASK = yaml.safe_load(TASK_FILE.read_text(encoding="utf-8"))
CLIENT_PYTHON = ROOT / ".venv-skypilot" / "bin" / "python"
RCLONE = shutil.which("rclone")
REQUIRED = {"LOSCAR_NAME": "spot-1", "LOSCAR_RUN_NAME": "mine", "LOSCAR_BUCKET": "s3://my-bucket"}
RESTART_CODES = [ServerLostError.exit_code, InterruptedRunError.exit_code, 128 + signal.SIGTERM]

READ_TASK = """
import json, sys
import sky, yaml
task = sky.Task.from_yaml_config(
    yaml.safe_load(sys.stdin),
    env_overrides=list(json.loads(sys.argv[1]).items()),
    secrets_overrides=[("LOSCAR_JOIN", "loscar://secret")],
)
# task.validate() would also look up the GPUs in a catalog that it downloads.
task.validate_name()
task.validate_run()
task.expand_and_validate_workdir()
task.expand_and_validate_file_mounts()
bucket = task.storage_mounts["/bucket"]
print(json.dumps({
    "bucket": [bucket.source, bucket.mode.value],
    "offers": [[offer.use_spot, offer.cloud, offer.job_recovery["recover_on_exit_codes"]] for offer in task.resources],
    "envs": task.envs,
    "secrets": list(task.secrets),
}))
"""


def test_task_has_no_shared_name_and_restarts_only_after_interruptions() -> None:
    assert {name for name, value in TASK["envs"].items() if value is None} == REQUIRED.keys()
    assert TASK["secrets"] == {"LOSCAR_JOIN": None}
    assert TASK["resources"]["job_recovery"] == {"recover_on_exit_codes": RESTART_CODES}


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.skipif(not CLIENT_PYTHON.exists(), reason="`make test-extra NAME=long` installs SkyPilot")
def test_client_accepts_the_task_and_rejects_mistakes(tmp_path: Path) -> None:
    def read(text: str, variables: dict[str, str]) -> subprocess.CompletedProcess[str]:
        environment = {"HOME": str(tmp_path), "PATH": os.environ["PATH"], "SKYPILOT_DISABLE_USAGE_COLLECTION": "1"}
        command = [str(CLIENT_PYTHON), "-c", READ_TASK, json.dumps(variables)]
        return subprocess.run(
            command, input=text, env=environment, cwd=ROOT, capture_output=True, text=True, check=False
        )

    text = TASK_FILE.read_text(encoding="utf-8")
    result = read(text, REQUIRED)
    assert result.returncode == 0, result.stderr
    task = json.loads(result.stdout.splitlines()[-1])
    assert task["bucket"] == ["s3://my-bucket", "MOUNT_CACHED"]
    assert task["offers"] == [[True, None, RESTART_CODES]] * len(TASK["resources"]["accelerators"])
    assert task["secrets"] == ["LOSCAR_JOIN"]
    assert "loscar://" not in json.dumps(task["envs"])
    assert "'LOSCAR_NAME' is None" in read(text, {"LOSCAR_RUN_NAME": "a", "LOSCAR_BUCKET": "s3://bucket"}).stderr
    assert "use_spott" in read(text.replace("use_spot", "use_spott"), REQUIRED).stderr


class Cloud:
    """An S3 server, and machines that mount its bucket as SkyPilot does and run the task's script.

    Attributes:
        objects: The directory in which the S3 server stores the run's objects.
    """

    def __init__(self, directory: Path, processes: Processes) -> None:
        self._directory = directory
        self._processes = processes
        self._mount_point = directory / "mount"
        self._mount_point.mkdir()
        (directory / "s3" / "bucket").mkdir(parents=True)
        self.objects = directory / "s3" / "bucket" / REQUIRED["LOSCAR_RUN_NAME"]
        self._address = free_address()
        processes.shell(f"{RCLONE} serve s3 s3 --addr {self._address} --auth-key user,password", directory)
        wait_until(self._is_listening, "the S3 server listens")

    def _is_listening(self) -> bool:
        host, _, port = self._address.partition(":")
        with socket.socket() as probe:
            return probe.connect_ex((host, int(port))) == 0

    @contextlib.contextmanager
    def machine(self, join_url: str, worker_options: str = "") -> Iterator[Process]:
        """Yield the script's process on a new machine. At the end, the machine and its disk vanish without warning."""
        cache = self._directory / "cache"
        mount = self._processes.shell(
            f"{RCLONE} mount :s3:bucket {self._mount_point} --s3-provider Rclone --s3-endpoint http://{self._address} "
            f"--s3-access-key-id user --s3-secret-access-key password --cache-dir {cache} "
            "--vfs-cache-mode full --vfs-write-back 1s --vfs-fast-fingerprint --dir-cache-time 10s",
            AWS_CA_BUNDLE="",
        )
        running = [mount]
        try:
            wait_until(self._mount_point.is_mount, "the bucket is mounted")
            variables = TASK["envs"] | REQUIRED
            variables |= {
                "LOSCAR_JOIN": join_url,
                "LOSCAR_TASK": "tiny_task:Tiny",
                "LOSCAR_DEVICE": "cpu",
                "LOSCAR_WORKER_CHECKPOINT_EVERY": "3s",
                "LOSCAR_ARGS": f"--step-time 20ms {worker_options}",
                "PYTHONPATH": str(HARNESS),
            }
            script = self._directory / "run.sh"
            text = TASK["run"].replace("~/loscar-env", sys.prefix).replace("/bucket", str(self._mount_point))
            script.write_text(text, encoding="utf-8")
            running.append(self._processes.shell(f"bash {script}", ROOT, **variables))
            yield running[-1]
        finally:
            for process in running:
                kill_tree(process.popen)
            subprocess.run(["fusermount3", "-uz", str(self._mount_point)], check=False)
            shutil.rmtree(cache, ignore_errors=True)


@pytest.mark.long
@pytest.mark.timeout(400)
def test_preempted_worker_resumes_from_the_bucket(tmp_path: Path, processes: Processes) -> None:
    if not (RCLONE and shutil.which("fusermount3") and os.access("/dev/fuse", os.W_OK)):
        pytest.skip("this test needs FUSE, and rclone 1.65 or newer")
    cloud = Cloud(tmp_path, processes)
    address = free_address()
    checkpoints = tmp_path / "checkpoints"
    join_url = f"@{checkpoints / 'local-url'}"
    options = ["--run-name", "mine", "--advertise", "127.0.0.1", "--checkpoint-dir", str(checkpoints), "--resume"]
    options += ["--start-delay", "0s", "--linger", "1h"]
    server = processes.server(*options, listen=address)
    checkpoint = cloud.objects / "spot-1.state"

    with cloud.machine(join_url) as script:
        wait_until(checkpoint.exists, "a checkpoint is uploaded")
        first_ns = checkpoint.stat().st_mtime_ns
        wait_until(lambda: checkpoint.stat().st_mtime_ns != first_ns, "the next checkpoint replaces the first")
        assert "cannot be written" not in script.err

    # A cloud that announces a preemption shuts the machine down, which must not look like the end of the run.
    with cloud.machine(join_url) as script:
        script.wait_for_output("spot-1 resumes from")
        [entry_point] = (child for child in descendants(script.pid) if "deploy/docker/entry.sh" in child.cmdline())
        entry_point.terminate()
        assert script.wait() in RESTART_CODES, script.err

    # A server that is gone for good restarts the job once, and then ends it.
    with cloud.machine(join_url, "--server-timeout 2s") as script:
        script.wait_for_output("spot-1 resumes from")
        server.signal(signal.SIGTERM)
        assert script.wait() in RESTART_CODES, script.err
    with cloud.machine(join_url, "--connect-timeout 1s") as script:
        assert script.wait() == ConnectError.exit_code, script.err

    server.wait()
    server = processes.server(*options, listen=address)
    with cloud.machine(join_url) as script:
        script.wait_for_output("spot-1 resumes from")
        assert processes.loscar("stop", join_url).wait() == 0
        assert script.wait() == 0, script.err
        wait_until(lambda: read_end_marker(cloud.objects / "spot-1.safetensors"), "the final model is uploaded")

    # The worker maps the model file into memory to find out that its run has finished.
    with cloud.machine(join_url) as script:
        assert script.wait() == 0, script.err
        assert "already has its final model" in script.err
