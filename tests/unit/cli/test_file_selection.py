"""Tests of the selection of the files that reach hosts, Compose's further workers and images."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from loscar_cli.hosts.file_selection import FileSelection
from loscar_cli.tls.join_urls import issue_server_join_url, load_join_url_issuer
from loscar_core.errors import ConfigError

SECRETS = """
.env .ENV .env.production .env.local.bak conf/prod.env .envrc .netrc _netrc .git-credentials .pypirc .npmrc
id_rsa keys/ID_ED25519 id_rsa_old id_rsa.bak server-key.pem tls/Server.KEY client.p12 a.pfx
kaggle.json credentials.json Credentials.JSON gcp-credentials.json client_secret_123.json my-service-account.json
.streamlit/secrets.toml secrets.yaml token token.json hf_token.txt openai_api_key.txt kubeconfig
.ssh/config .aws/config deep/.kube/config .config/gcloud/access_tokens.db secrets/wandb
credentials.csv alice_accessKeys.csv rootkey.csv env.list .flaskenv openai_key.txt neptune_token.txt run.token
loscar-token .dvc/config.local .modal.toml keys/key.der lib/secrets/prod.json
"""
ORDINARY = """
train.py tokenizer.json tokens.txt special_tokens_map.json token.py credentials.py secrets.py lib/secrets/__init__.py
.env.example .env.sample example.env secrets.example.yaml env.py .environment.yaml environment.yml conf/env.yaml
id_rsa.pub keys.json keypoints.csv model.keras .docker/Dockerfile secret_garden.txt docs/credentials.md
answer_key.csv cert.der
"""
HEADER = "-----BEGIN {}-----"
KEY = HEADER.format("OPENSSH PRIVATE KEY") + "\nmadeup\n"
CERTIFICATE = HEADER.format("CERTIFICATE") + "\nmadeup\n"


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")


def write(paths: str, text: str = "") -> None:
    for path in map(Path, paths.split()):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


def run(script: str) -> None:
    subprocess.run(["sh", "-ec", script], check=True, capture_output=True)


def list_copied(*included: str) -> set[str]:
    files = FileSelection(included, [Path("runs")]).copied
    return {str(path) for path in files if (path.is_symlink() or path.is_file()) and path.name != ".gitignore"}


@pytest.mark.parametrize("setup", ["", "git init", "git init ..", "git init ..; echo '*' > ../.gitignore"])
def test_copy_follows_gitignore_with_and_without_a_repository(setup: str) -> None:
    run(f"git init lib; {setup}")
    write(".gitignore", "*.pt\n!keep.pt\n/data\n")
    write("src/.gitignore lib/.gitignore", "notes\n")
    copied = "train.py keep.pt src/data/a.py lib/b.py :odd[1]"
    write(f"{copied} model.pt data/x src/notes lib/notes env/pyvenv.cfg runs/key .loscar/key __pycache__/a.pyc")
    assert list_copied() == set(copied.split())
    assert list_copied("data") == {*copied.split(), "data/x"}


def test_tracked_file_in_an_ignored_directory_is_copied_without_its_neighbors() -> None:
    write(".gitignore", "data\n")
    write("data/a/tracked data/a/other data/b/other")
    run("git init; git add --force data/a/tracked")
    assert list_copied() == {"data/a/tracked"}


def test_worktree_without_its_repository_follows_gitignore() -> None:
    write(".git", "gitdir: ../clone/.git/worktrees/project\n")
    write(".gitignore", "data\n")
    write("train.py data")
    assert list_copied() == {"train.py"}


def test_home_directory_is_never_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(Path.cwd()))
    with pytest.raises(ConfigError, match="whole home directory"):
        list_copied()


@pytest.mark.parametrize("directory", [".", "other-runs", "a/b"])
def test_key_and_join_urls_of_any_server_are_never_copied(directory: str) -> None:
    write("train.py")
    Path(directory).mkdir(parents=True, exist_ok=True)
    issuer = load_join_url_issuer(Path(directory), make=True)
    issue_server_join_url(issuer, "127.0.0.1:1", None)
    assert list_copied() == list_copied(directory, str(issuer.identity_path)) == {"train.py"}


@pytest.mark.parametrize("setup", ["", "git init; git add --force ."])
def test_secrets_stay_unless_each_is_named(setup: str) -> None:
    write(SECRETS + ORDINARY, "made up")
    run(setup)
    assert list_copied() == list_copied(".", "conf", "deep") == set(ORDINARY.split())
    assert list_copied(*SECRETS.split()) == set((SECRETS + ORDINARY).split())
    assert list_copied(".aws") - set(ORDINARY.split()) == {".aws/config"}


@pytest.mark.parametrize(
    ("name", "text", "is_copied"),
    [
        ("deploy", KEY, False),
        ("settings.py", f'KEY = """{KEY}"""', False),
        ("config.yaml", f"key: {HEADER.format('RSA PRIVATE KEY')} {'x' * 64}", False),
        ("bundle.pem", CERTIFICATE + KEY, False),
        ("a.json", '{"key": "' + HEADER.format("PRIVATE KEY") + '\\nmadeup"}', False),
        ("project-1a2b.json", '{"type": "service_account"}', False),
        ("cluster.yaml", "users:\n- user:\n    client-key-data: madeup", False),
        ("login", "hf_" + "x" * 34 + "\n", False),
        ("hosts.toml", '[hosts.a]\ndevices = [0]\nenv = {HF_TOKEN = "x"}', False),
        ("hosts.toml", "[hosts.a]\ndevices = [0]", True),
        ("ca.pem", CERTIFICATE, True),
        ("parse.py", f'line == "{HEADER.format("PRIVATE KEY")}"\n', True),
    ],
)
def test_content_decides_whether_a_file_is_a_secret(name: str, text: str, is_copied: bool) -> None:
    write(name, text)
    assert list_copied() == ({name} if is_copied else set())


def test_links_to_secrets_stay() -> None:
    write("../.ssh/config ../.netrc ../dataset/x")
    run("ln -s ../.ssh/config a; ln -s ../.ssh b; ln -s ../.netrc c; ln -s c d; ln -s ../dataset data; ln -s loop loop")
    assert list_copied() == {"data", "loop"}


def test_secrets_of_an_included_directory_stay_and_are_named(
    capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "loscar")
    write(".gitignore", "data\nout\n")
    write("data/x data/kaggle.json data/.ssh/config out")
    assert list_copied("data") == {"data/x"}
    FileSelection(["data"], []).announce_omissions("add --include PATH")
    assert capsys.readouterr().err.splitlines() == [
        "Not copied, because they may hold secrets: data/.ssh/, data/kaggle.json. To copy one, add --include PATH.",
        "Not copied, because Git ignores them: out (0 B). To copy one, add --include PATH.",
    ]


@pytest.mark.parametrize(
    "damage",
    [
        "git init; echo damaged > .git/index",
        "git init; echo damaged > .git/HEAD",
        "git init ..; echo '[' > ../.git/config",
        "git init lib; echo damaged > lib/.git/index",
        "touch rules; ln -s rules .gitignore",
        pytest.param(
            "git init; chown -R 12345 .", marks=pytest.mark.skipif(os.geteuid() != 0, reason="chown needs root")
        ),
    ],
)
def test_repository_that_git_cannot_use_is_refused(damage: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for scope in ("GLOBAL", "SYSTEM"):  # This machine may trust the repositories of all owners.
        monkeypatch.setenv(f"GIT_CONFIG_{scope}", os.devnull)
    write("train.py")
    run(damage)
    with pytest.raises(ConfigError, match="Git cannot apply"):
        list_copied()


@pytest.mark.parametrize("setup", ["", "git init"])
@pytest.mark.parametrize(
    "program",
    [None, "exit 1", "echo 'xcrun: error' >&2; exit 1", 'case "$*" in *--stdin*) kill -9 $$;; esac; exec {git} "$@"'],
)
def test_missing_or_broken_git_is_refused(
    program: str | None, setup: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write("train.py")
    run(setup)
    if program is not None:
        (tmp_path / "git").write_text(f"#!/bin/sh\n{program.format(git=shutil.which('git'))}\n")
        (tmp_path / "git").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ConfigError, match=r"git, which cannot run|Git cannot apply"):
        list_copied()


@pytest.mark.parametrize(
    ("line", "is_copied"),
    [
        (f"export HF_TOKEN=hf_{'a' * 34}", False),
        (f"export AWS_SECRET_ACCESS_KEY='{'a' * 40}'", False),
        (f"OPENAI_API_KEY=sk-proj-{'a' * 48}", False),
        (f"    loscar join loscar://10.0.0.1:50051/{'a' * 26}.1.0.{'b' * 26} -- python train.py", False),
        (f"export HF_TOKEN=$1 OUT=task-{'a' * 48} loscar://HOST/…", True),
    ],
)
def test_script_or_log_with_a_token_stays(line: str, is_copied: bool) -> None:
    write("setup.sh", f"#!/bin/sh\n{line}\necho done\n")
    assert bool(list_copied()) == is_copied
