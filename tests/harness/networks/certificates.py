"""Creates a certificate authority (CA) and certificates for tests of the `--tls-*` options."""

from __future__ import annotations

import ipaddress
from datetime import datetime, timedelta, timezone
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

PEM = serialization.Encoding.PEM


def make_certificates(directory: Path, hosts: list[str], *, days: int = 365, starts_in_days: int = 0) -> None:
    """Write NAME.pem and NAME-key.pem for `ca` and `server`.

    Args:
        directory: Output directory. If it already contains a CA, that CA signs the new certificates.
        hosts: Host names and IP addresses for the server's certificate.
        days: Number of days from now until the certificates expire. May be negative.
        starts_in_days: Number of days from now until the certificates become valid. May be negative.
    """
    now = datetime.now(timezone.utc)

    def issue(name: str, *extensions: x509.ExtensionType) -> None:
        key = ec.generate_private_key(ec.SECP256R1())
        key_file = directory / f"{name}-key.pem"
        key_file.touch(mode=0o600)
        key_file.write_bytes(key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()))
        ca_key = serialization.load_pem_private_key((directory / "ca-key.pem").read_bytes(), None)
        builder = (
            x509.CertificateBuilder()
            .subject_name(_common_name(name))
            .issuer_name(_common_name("ca"))
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now + timedelta(days=starts_in_days, hours=-1))
            .not_valid_after(now + timedelta(days=days))
            .add_extension(x509.BasicConstraints(ca=name == "ca", path_length=None), critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False)
        )
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        (directory / f"{name}.pem").write_bytes(builder.sign(ca_key, hashes.SHA256()).public_bytes(PEM))

    directory.mkdir(parents=True, exist_ok=True)
    if not (directory / "ca.pem").exists():
        # Strict verification in Python's `ssl` requires these key usages: signing certificates and revocation lists.
        issue("ca", x509.KeyUsage(False, False, False, False, False, True, True, False, False))
    server_names = x509.SubjectAlternativeName([_general_name(host) for host in hosts])
    issue("server", x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), server_names)


def _common_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)
