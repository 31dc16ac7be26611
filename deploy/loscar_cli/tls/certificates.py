"""Creates the self-signed TLS certificate of a server that issues join URLs."""

from __future__ import annotations

import datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from loscar_core.system.atomic_files import open_atomic
from loscar_proto.rpc.join_url import CERTIFICATE_HOSTNAME

VALID_FROM = datetime.datetime(1970, 1, 1, tzinfo=datetime.timezone.utc)
VALID_UNTIL = datetime.datetime(2200, 1, 1, tzinfo=datetime.timezone.utc)


def create_self_signed_certificate(file: Path) -> None:
    """Write a self-signed certificate and its private key to `file`, which only the current user can read.

    Clients pin the certificate by its fingerprint. It is therefore valid for any address and at any time, even on a
    machine whose clock starts in 1970.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, CERTIFICATE_HOSTNAME)])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(VALID_FROM)
        .not_valid_after(VALID_UNTIL)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(CERTIFICATE_HOSTNAME)]), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    key_pem = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with open_atomic(file) as out:  # A partial file would block the next start.
        out.write(certificate.public_bytes(pem) + key_pem)
