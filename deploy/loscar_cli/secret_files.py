"""Recognizes the files that hold keys, credentials or private variables, by their names and by their contents.

A false alarm costs the user one `--include`, whereas a leak cannot be undone. Source files are still judged only by
their contents, because modules often have names such as `credentials.py`. The build of the images uses this module
before LOSCAR is installed, so it must import only the standard library.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

MAX_SEARCHED_BYTES = 1 << 20
"""A larger file is judged only by its name, so that no dataset is read."""

SOURCE_SUFFIXES = frozenset({".py", ".pyi", ".ipynb", ".md", ".rst"})

SECRET_DIRECTORY = re.compile(
    r"\.(ssh|aws|azure|kube|gnupg|oci|kaggle|secrets?|credentials|password-store)", re.IGNORECASE
)
SECRET_DIRECTORY_OR_PACKAGE = re.compile(r"secrets?|credentials|gcloud", re.IGNORECASE)

SECRET_NAME = re.compile(
    r"""(
        \.(flask)?env(rc)?([._\ -].*)? | env\.list
        | .+\.env(\.(local|dev|development|prod|production|staging|test))? | .*\.tfvars
        | [._]netrc | \.(git-credentials|pypirc|npmrc|pgpass|htpasswd|s3cfg|boto|dockercfg|databrickscfg)
        | \.(my\.cnf|comet\.config|vault-token|\w+_history) | \.modal\.toml | rclone\.conf | clearml\.conf | .*\.tfstate
        | (.*[._-])?kubeconfig(\.\w+)? | kaggle\.json
        | (.*[._-])?id_(rsa|dsa|ecdsa|ed25519)([_-][\w-]*)? | ssh_host_\w+_key
        | .*\.(key|token|p8|p12|pfx|pkcs12|ppk|jks|keystore|kdbx|keytab)
        | (
            (.*[._-])?(credentials?|creds|secrets?|passwords?)(\.(local|dev|prod|production))?
            | (.*[._-])?(api|access|private|secret|root|wandb|openai)[_-]?keys? | (.*[._-])?key(?=\.der)
            | (.*[._-])?(hf|huggingface|wandb|github|api|access|auth)?token | stored_tokens
            | client_secrets?.* | (.*[._-])?service[_-]?account.*(?=\.json)
        )(\.(json|ya?ml|toml|ini|cfg|conf|txt|csv|der|sh|pickle))?
    )(~|\.(bak|backup|old|orig|save))?""",
    re.IGNORECASE | re.VERBOSE,
)
TEMPLATE_NAME = re.compile(r".*[._-](example|sample|template|dist)(\.\w+)?|(example|sample|template)\.env", re.I)

# A program that only mentions the header has a quote after it. In a string, the line break may be escaped or missing.
PRIVATE_KEY = re.compile(rb"-----BEGIN [A-Z0-9 ]*PRIVATE KEY( BLOCK)?-----(\r?\n|\Z|(\\[rn])+[\w+/]| ?[\w+/]{40})")
PUBLIC_PEM = re.compile(rb"-----BEGIN [A-Z0-9 ]*(CERTIFICATE|PUBLIC KEY|PARAMETERS|CRL)")

CREDENTIALS = [
    re.compile(pattern)
    for pattern in (
        rb'"type"\s*:\s*"(service_account|authorized_user)"',  # Google Cloud.
        rb'"auths"\s*:\s*\{\s*"',  # Docker's registries.
        rb"client-key-data:\s*\w",  # Kubernetes.
        rb"""(aws_secret_access_key|AWS_SECRET_ACCESS_KEY|secret_access_key)\s*[=:]\s*["']?[\w+/]{20}""",
        rb"AKIA[A-Z2-7]{16}\b",  # The ID of an AWS key.
        rb"oauth_token:\s*gh\w_",  # GitHub's command line.
        rb"\A(PuTTY-User-Key-File-|---- BEGIN SSH2 ENCRYPTED PRIVATE KEY)",
        rb"AGE-SECRET-KEY-1\w{58}",
        rb"hf_[A-Za-z0-9]{30}",
        rb"g(h[pousr]_[A-Za-z0-9]{30}|ithub_pat_\w{30})",
        rb"sk-(?<!\wsk-)[\w-]{0,20}[A-Za-z0-9]{24}",
        rb"loscar://[^\s/]+/[\w-]{16,}\.\w",  # A join URL, as in the log of an earlier launch.
        rb"\[hosts\.[^\n]*(env\]|(\n[^\[\n].*|\n)*\nenv\b)",  # A hosts file with variables.
    )
]
"""Contents of other programs' files. One expression for all of them would be searched far more slowly."""


def is_secret(path: Path) -> bool:
    """Return whether a path is a file with secrets, a directory for such files, or a symbolic link to either."""
    if path.is_symlink():
        target = Path(os.path.realpath(path))
        if any(map(SECRET_DIRECTORY.fullmatch, target.parts)) or (target.exists() and is_secret(target)):
            return True
    if os.path.isdir(path):
        if SECRET_DIRECTORY_OR_PACKAGE.fullmatch(path.name):
            return not any(path.glob("*.py"))
        return bool(SECRET_DIRECTORY.fullmatch(path.name)) or path.name.lower() in (".env", ".envs")

    content = _read_small_file(path)
    suffix = path.suffix.lower()
    if PRIVATE_KEY.search(content):
        return True
    if suffix in SOURCE_SUFFIXES or TEMPLATE_NAME.fullmatch(path.name):
        return False
    if suffix == ".pem":  # Certificates have this suffix too.
        return not PUBLIC_PEM.search(content)
    is_in_package = SECRET_DIRECTORY_OR_PACKAGE.fullmatch(path.parent.name)  # Only its modules are no secrets.
    if is_in_package or SECRET_NAME.fullmatch(path.name) or path.parts[-2:] == (".dvc", "config.local"):
        return True
    is_text = b"\0" not in content
    return is_text and any(pattern.search(content) for pattern in CREDENTIALS)


def _read_small_file(path: Path) -> bytes:
    """Return the content of a small regular file, or else nothing. A file that cannot be read cannot be copied."""
    try:
        return path.read_bytes() if path.is_file() and path.stat().st_size <= MAX_SEARCHED_BYTES else b""
    except OSError:
        return b""
