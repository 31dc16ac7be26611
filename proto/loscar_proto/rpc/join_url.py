"""Tickets: a server's addresses, its certificate's fingerprint and a token in one text, which lets a client in.

    loscar://HOST:PORT[,HOST:PORT…]/FINGERPRINT.TOKEN          TOKEN is NAME.EXPIRES.CODE

docs/protocol.md has the exact form.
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
from datetime import UTC, datetime
from pathlib import Path

from loscar_core.errors import ConfigError, JoinUrlError, JoinUrlRevokedError
from loscar_proto.system.atomic_files import append_lines, open_atomic, open_to_append, write_atomic

SCHEME = "loscar://"
CERTIFICATE_HOSTNAME = "loscar"
"""The name in the certificate that a server makes for itself, since its address may change."""

_NAME = re.compile(r"[A-Za-z0-9_-]{1,32}")
_TOKEN = re.compile(rf"({_NAME.pattern})\.(0|[1-9][0-9]{{0,10}})\.[A-Za-z0-9_-]{{22}}")
_TICKET = re.compile(rf"{SCHEME}(?P<addresses>[^/]+)/(?P<fingerprint>[A-Za-z0-9_-]{{43}})\.(?P<token>{_TOKEN.pattern})")
_PIECE = re.compile(rf"{SCHEME}|(^|[^/:])/[\w-]+\.|^[\w.-]*\.\d+\.[\w-]{{9,}}$")


class JoinUrl(str):
    """A ticket in a client. As text it is the server's addresses alone, so that no log and no error has the token.

    Args:
        addresses: HOST:PORT, several separated by commas; all of the same server.
        fingerprint: see `compute_fingerprint`.
        token: what the server wants with every call.
    """

    def __new__(cls, addresses: str, fingerprint: str = "", token: str = "") -> JoinUrl:
        ticket = super().__new__(cls, addresses)
        ticket.fingerprint, ticket.token = fingerprint, token
        return ticket

    fingerprint: str
    token: str

    @classmethod
    def parse(cls, text: str) -> JoinUrl:
        """Raises ConfigError if the text is not a whole ticket."""
        found = _TICKET.fullmatch(text)
        if found is None:
            raise ConfigError(f"this is not a whole ticket: copy it from {SCHEME} to its end, as the server printed it")
        return cls(found["addresses"], found["fingerprint"], found["token"])


def read_join_url(path: Path) -> str:
    """The first ticket in a file, which may also hold what `loscar invite` prints around it; several stand between ;.

    Raises:
        ConfigError: the file cannot be read, or has none.
    """
    try:
        found = re.search(rf"{SCHEME}[^\s'\"]+", path.read_text(encoding="utf-8"))
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path}: {getattr(error, 'strerror', None) or 'not text'}") from None
    if found is None:
        raise ConfigError(f"{path}: there is no ticket in this file")
    return found[0]


def is_join_url(text: str) -> bool:
    """Whether the text is a ticket, or a piece of one with the token, which no message may repeat; no HOST:PORT is."""
    return _PIECE.search(text) is not None


def _text(data: bytes) -> str:
    return urlsafe_b64encode(data).rstrip(b"=").decode()


def compute_fingerprint(certificate: bytes) -> str:
    """SHA-256 of a certificate in DER, as a ticket has it."""
    return _text(hashlib.sha256(certificate).digest())


def sign_token(secret: bytes, name: str, expires_at: int) -> str:
    """The token with this name that is good until a Unix time in seconds, or for ever with 0."""
    claim = f"{name}.{expires_at}"
    return f"{claim}.{_text(hmac.digest(secret, claim.encode(), 'sha256')[:16])}"


class JoinUrlIssuer:
    """Makes the tickets of one server, and checks their tokens.

    Args:
        directory: has the files below.

    Attributes:
        identity_path: the path of the server's certificate and key.

    Raises:
        OSError: a file cannot be read.
        ValueError: it is not a certificate and its key.
    """

    IDENTITY_FILE = "tickets.pem"
    """The server's certificate, then its key."""
    ADDRESSES_FILE = "tickets.addresses"
    """Where others reach the server, as in a ticket."""
    LOCAL_URL_FILE = "ticket"
    """A ticket for this machine itself, where the server may not be reached at the others' address."""
    REVOKED_FILE = "tickets.withdrawn"
    """Names of the tickets that open nothing any more, one a line."""
    ISSUED_FILE = "tickets.issued"
    """The issued names, one a line, followed by `stop` if they may stop the run. A name's last line counts."""

    def __init__(self, directory: Path) -> None:
        self._folder = directory
        self.identity_path = directory / self.IDENTITY_FILE
        certificate, begin, key = self.identity_path.read_text(encoding="ascii").partition(
            "-----BEGIN PRIVATE KEY-----"
        )
        self._fingerprint = compute_fingerprint(ssl.PEM_cert_to_DER_cert(certificate))
        self._secret = hashlib.sha256((begin + key).encode()).digest()

    def issue(self, name: str | None = None, expires_at: int = 0, *, may_stop: bool = False) -> str:
        """A whole ticket.

        Args:
            name: None stands for the server's own ticket, which is the same until it is withdrawn.
            expires_at: see `sign_token`.
            may_stop: whether the tickets of this name may stop the run, as the server's own always may.

        Raises:
            ConfigError: there cannot be a ticket of this name.
        """
        withdrawn = self.read_revoked_names()
        if name is None:
            name = self._own_name()
        elif name.isdigit():
            raise ConfigError(f"{name} is a name of the server's own tickets: take one with a letter")
        if name in withdrawn:
            raise ConfigError(f"the tickets named {name} are withdrawn: take another name")
        token = sign_token(self._secret, _checked(name), expires_at)
        if not name.isdigit() and self._issued().get(name) != may_stop:
            with open_to_append(self._folder / self.ISSUED_FILE) as file:
                append_lines(file, f"{name} stop\n" if may_stop else f"{name}\n")
        return f"{SCHEME}{(self._folder / self.ADDRESSES_FILE).read_text(encoding='utf-8')}/{self._fingerprint}.{token}"

    def set_addresses(self, addresses: str, local_address: str) -> None:
        """Make further tickets for these addresses, HOST:PORT[,HOST:PORT…], and `OWN` for the address `here`."""
        write_atomic(self._folder / self.ADDRESSES_FILE, addresses)
        with open_atomic(
            self._folder / self.LOCAL_URL_FILE, mode=0o600
        ) as file:  # another name than that of any other ticket
            file.write(f"{SCHEME}{local_address}/{self._fingerprint}.{sign_token(self._secret, '0', 0)}\n".encode())

    def _own_name(self) -> str:
        withdrawn = self.read_revoked_names()
        return next(str(number) for number in itertools.count(1) if str(number) not in withdrawn)

    def _issued(self) -> dict[str, bool]:
        """Return whether each named ticket may stop the run."""
        file = self._folder / self.ISSUED_FILE
        lines = file.read_text(encoding="ascii").splitlines() if file.exists() else []
        return {name: permission == "stop" for name, _, permission in (line.partition(" ") for line in lines)}

    def may_stop(self, name: str) -> bool:
        """Return whether the tickets of this name may stop the run. Reads a file."""
        return name.isdigit() or self._issued().get(name, False)

    def read_revoked_names(self) -> list[str]:
        """The names of all tickets that were withdrawn."""
        file = self._folder / self.REVOKED_FILE
        return file.read_text(encoding="ascii").split() if file.exists() else []

    def revoke(self, name: str) -> None:
        """Invalidate the tickets of this name. A running server disconnects their workers within seconds.

        Raises:
            ConfigError: no ticket of this name was issued here.
        """
        withdrawn = self.read_revoked_names()
        valid = [known for known in (self._own_name(), *self._issued()) if known not in withdrawn]
        if _checked(name) not in (*valid, *withdrawn, "0"):
            raise ConfigError(f"no ticket named {name} was issued in {self._folder}; nothing was withdrawn").with_hint(
                f"the names of the valid tickets are {', '.join(valid)}"
            )
        with open_to_append(self._folder / self.REVOKED_FILE) as file:
            append_lines(file, f"{name}\n")

    async def verify_token(self, token: str) -> bool:
        """Whether this server has made the token.

        Raises:
            JoinUrlError: it has, but the ticket has expired or was withdrawn.
        """
        found = _TOKEN.fullmatch(token)
        if found is None or not hmac.compare_digest(token, sign_token(self._secret, found[1], int(found[2]))):
            return False
        name, expires = found[1], int(found[2])
        if name in await asyncio.to_thread(self.read_revoked_names):  # the disk may hang, and the run must not
            raise revoked_error(name)
        if 0 < expires <= time.time():
            raise JoinUrlError(
                f"the ticket {name} expired on {datetime.fromtimestamp(expires, UTC):%Y-%m-%d %H:%M} UTC"
            )
        return True


def revoked_error(name: str) -> JoinUrlRevokedError:
    """Return the error for a call or stream whose ticket was withdrawn."""
    return JoinUrlRevokedError(f"the ticket {name} has been withdrawn")


def _checked(name: str) -> str:
    if not _NAME.fullmatch(name):
        raise ConfigError(f"{name!r} names no ticket: up to 32 letters, digits, dashes and underscores do")
    return name
