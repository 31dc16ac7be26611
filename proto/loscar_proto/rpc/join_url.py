"""Join URLs: one string with a server's addresses, the fingerprint of its certificate and an access token.

    loscar://HOST:PORT[,HOST:PORT…][,iroh:KEY[@RELAY]]/FINGERPRINT.TOKEN          TOKEN is NAME.EXPIRES.CODE

proto/SPEC.md specifies the format. Numeric names are reserved for the URLs that a server issues by itself.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import itertools
import re
import ssl
import time
from base64 import urlsafe_b64encode
from datetime import datetime, timezone
from pathlib import Path

from loscar_core.errors import ConfigError, JoinUrlError, JoinUrlRevokedError
from loscar_core.system.atomic_files import append_lines, open_atomic, write_atomic
from loscar_proto.rpc.iroh_address import IROH_ADDRESS_PATTERN

SCHEME = "loscar://"
CERTIFICATE_HOSTNAME = "loscar"
"""Host name in a server's self-signed certificate. It is fixed, because the server's address may change."""

_LOCAL_NAME = "0"
"""Name of the join URL for the server's own machine. No other URL has it, so revoking others does not affect it."""

_NAME_PATTERN = re.compile(r"[A-Za-z0-9_-]{1,32}")
_TOKEN_PATTERN = re.compile(rf"({_NAME_PATTERN.pattern})\.(0|[1-9][0-9]{{0,10}})\.[A-Za-z0-9_-]{{22}}")
_URL_PATTERN = re.compile(
    rf"{SCHEME}(?P<addresses>[^/]+?)(?:,(?P<iroh>{IROH_ADDRESS_PATTERN}))?"
    rf"/(?P<fingerprint>[A-Za-z0-9_-]{{43}})\.(?P<token>{_TOKEN_PATTERN.pattern})"
)
_FRAGMENT_PATTERN = re.compile(rf"{SCHEME}|(^|[^/:])/[\w-]+\.|^[\w.-]*\.\d+\.[\w-]{{9,}}$")


class JoinUrl(str):
    """A server's addresses, certificate hash and access token. As a string it is only the addresses, safe to log.

    Args:
        addresses: Comma-separated HOST:PORT addresses of one server.
        fingerprint: Expected result of `compute_fingerprint` for the server's certificate.
        token: Bearer token to send with every call.
        iroh: The server's iroh address, for clients that reach none of `addresses`. It is empty without `--nat`.
    """

    def __new__(cls, addresses: str, fingerprint: str = "", token: str = "", iroh: str = "") -> JoinUrl:
        url = super().__new__(cls, addresses)
        url.fingerprint = fingerprint
        url.token = token
        url.iroh = iroh
        return url

    fingerprint: str
    token: str
    iroh: str

    @property
    def is_local(self) -> bool:
        """Whether this is the URL that a server writes for its own machine."""
        return self.token.startswith(f"{_LOCAL_NAME}.")

    @classmethod
    def parse(cls, text: str) -> JoinUrl:
        """Parse a join URL. Raises `ConfigError` if it is incomplete or malformed."""
        parsed = _URL_PATTERN.fullmatch(text)
        if parsed is None:
            error = ConfigError(f"the join URL is incomplete: copy it from {SCHEME} to its end, as it was printed")
            raise error.with_hint("`loscar invite` prints the join URL again on the server's machine")
        return cls(**parsed.groupdict(default=""))


def is_join_url(text: str) -> bool:
    """Return whether `text` looks like a join URL or a fragment with its token, which errors must not quote."""
    return _FRAGMENT_PATTERN.search(text) is not None


def _base64url(data: bytes) -> str:
    return urlsafe_b64encode(data).rstrip(b"=").decode()


def compute_fingerprint(certificate: bytes) -> str:
    """Return the SHA-256 hash of a DER certificate in unpadded URL-safe Base64."""
    return _base64url(hashlib.sha256(certificate).digest())


def sign_token(secret: bytes, name: str, expires_at: int) -> str:
    """Return the token NAME.EXPIRES.CODE, signed with `secret`. `expires_at` is a Unix time, or 0 for never."""
    payload = f"{name}.{expires_at}"
    return f"{payload}.{_base64url(hmac.digest(secret, payload.encode(), 'sha256')[:16])}"


class JoinUrlIssuer:
    """Issues, verifies and revokes a server's join URLs, which hold its addresses, certificate hash and a token.

    All state is in files, so `loscar invite` can issue and revoke URLs while the server is running.

    Attributes:
        identity_path: Path of the PEM file with the server's certificate and key.
        iroh_secret_key: The 32-byte key of the server's iroh endpoint, which is derived from that file.
        dashboard_token: A token that opens only the dashboard, so that a browser needs no join URL.

    Raises:
        OSError: The identity file cannot be read.
        ValueError: The identity file does not contain a certificate followed by its key.
    """

    IDENTITY_FILE = "join-urls.pem"
    """The server's certificate, followed by its private key."""
    ADDRESSES_FILE = "join-urls.addresses"
    """Comma-separated addresses at which other machines reach the server."""
    URL_FILE = "join-url"
    """The server's default join URL, for other machines."""
    LOCAL_URL_FILE = "local-url"
    """A join URL for the server's own machine, from which the public addresses may be unreachable."""
    REVOKED_FILE = "join-urls.revoked"
    """Names of the revoked join URLs, one per line."""
    ISSUED_FILE = "join-urls.issued"
    """Issued names, one per line, followed by `stop` if they may stop the run. A name's last line takes effect."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.identity_path = directory / self.IDENTITY_FILE
        pem = self.identity_path.read_text(encoding="ascii")
        certificate, key_header, key = pem.partition("-----BEGIN PRIVATE KEY-----")
        self._fingerprint = compute_fingerprint(ssl.PEM_cert_to_DER_cert(certificate))
        # Tokens are signed with a hash of the private key, so they stay valid as long as the certificate does.
        self._secret = hashlib.sha256((key_header + key).encode()).digest()
        self.iroh_secret_key = hmac.digest(self._secret, b"iroh endpoint", "sha256")
        self.dashboard_token = _base64url(hmac.digest(self._secret, b"dashboard", "sha256")[:16])

    def issue(self, name: str | None = None, expires_at: int = 0, *, may_stop: bool = False) -> str:
        """Return a complete join URL.

        Args:
            name: Name by which the URL can be revoked. None selects the server's default URL, which stays the same
                until it is revoked.
            expires_at: Unix time at which the URL expires, or 0 for never.
            may_stop: Whether all URLs with this name may stop the run. The server's default URL always may.

        Raises:
            ConfigError: The name is malformed, reserved or revoked.
        """
        revoked = self.read_revoked_names()
        if name is None:
            name = self._default_name()
        elif name.isdigit():
            raise ConfigError(f"the name {name} is reserved for the server's own join URLs: include a letter")
        if name in revoked:
            raise ConfigError(f"join URL {name} has been revoked: choose another name")
        token = sign_token(self._secret, _check_name(name), expires_at)
        if not name.isdigit() and self._read_issued().get(name) != may_stop:
            with (self._directory / self.ISSUED_FILE).open("ab", buffering=0) as file:
                append_lines(file, f"{name} stop\n" if may_stop else f"{name}\n")
        addresses = (self._directory / self.ADDRESSES_FILE).read_text(encoding="utf-8")
        return f"{SCHEME}{addresses}/{self._fingerprint}.{token}"

    def set_addresses(self, addresses: str, local_address: str) -> None:
        """Record the server's addresses for future join URLs, and write the files with its own join URLs.

        Args:
            addresses: Comma-separated addresses at which other machines reach the server, as in a join URL.
            local_address: HOST:PORT at which this machine reaches the server.
        """
        write_atomic(self._directory / self.ADDRESSES_FILE, addresses)
        token = sign_token(self._secret, _LOCAL_NAME, 0)
        self._write_url(self.URL_FILE, self.issue())
        self._write_url(self.LOCAL_URL_FILE, f"{SCHEME}{local_address}/{self._fingerprint}.{token}")

    def _write_url(self, file_name: str, url: str) -> None:
        with open_atomic(self._directory / file_name) as file:
            file.write(f"{url}\n".encode())

    def _read_text(self, file_name: str) -> str:
        """Return the content of a list of names, which is empty until its file has been created."""
        file = self._directory / file_name
        return file.read_text(encoding="ascii") if file.exists() else ""

    def _default_name(self) -> str:
        revoked = self.read_revoked_names()
        return next(str(number) for number in itertools.count(1) if str(number) not in revoked)

    def _read_issued(self) -> dict[str, bool]:
        """Return, for each issued name, whether it may stop the run."""
        lines = self._read_text(self.ISSUED_FILE).splitlines()
        return {name: permission == "stop" for name, _, permission in (line.partition(" ") for line in lines)}

    def may_stop(self, name: str) -> bool:
        """Return whether the join URLs with this name may stop the run. Blocks on reading a file."""
        return name.isdigit() or self._read_issued().get(name, False)

    def read_revoked_names(self) -> list[str]:
        return self._read_text(self.REVOKED_FILE).split()

    def revoke(self, name: str) -> None:
        """Revoke all join URLs with this name. A running server disconnects their workers within seconds.

        Raises:
            ConfigError: No join URL with this name was issued.
        """
        revoked = self.read_revoked_names()
        valid = [known for known in (self._default_name(), *self._read_issued()) if known not in revoked]
        if _check_name(name) not in (*valid, *revoked, _LOCAL_NAME):
            error = ConfigError(f"no join URL named {name} was issued in {self._directory}; nothing was revoked")
            raise error.with_hint(f"the names of the valid join URLs are {', '.join(valid)}")
        with (self._directory / self.REVOKED_FILE).open("ab", buffering=0) as file:
            append_lines(file, f"{name}\n")
        self._write_url(self.URL_FILE, self.issue())  # Revoking the default URL makes another one the default.

    async def verify_token(self, token: str) -> bool:
        """Return whether this server signed the token.

        Raises:
            JoinUrlError: The signature is valid, but the join URL has expired or been revoked.
        """
        parsed = _TOKEN_PATTERN.fullmatch(token)
        if parsed is None or not hmac.compare_digest(token, sign_token(self._secret, parsed[1], int(parsed[2]))):
            return False
        name = parsed[1]
        expires = int(parsed[2])
        if name in await asyncio.to_thread(self.read_revoked_names):  # A stuck disk must not block the event loop.
            raise revoked_error(name)
        if 0 < expires <= time.time():
            raise JoinUrlError(
                f"join URL {name} expired on {datetime.fromtimestamp(expires, timezone.utc):%Y-%m-%d %H:%M} UTC"
            )
        return True


def revoked_error(name: str) -> JoinUrlRevokedError:
    """Return the error for a call or stream whose join URL has been revoked."""
    subject = "this join URL" if name.isdigit() else f"join URL {name}"
    return JoinUrlRevokedError(f"{subject} has been revoked")


def _check_name(name: str) -> str:
    if not _NAME_PATTERN.fullmatch(name):
        raise ConfigError(f"a join URL's name must be 1 to 32 letters, digits, dashes or underscores, got {name!r}")
    return name
