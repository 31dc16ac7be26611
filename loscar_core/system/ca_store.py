"""Reads the certificate authorities (CAs) that this machine trusts, because gRPC accepts them only as PEM text."""

from __future__ import annotations

import contextlib
import os
import re
import ssl
from pathlib import Path

from loscar_core.errors import ConfigError

SYSTEM_BUNDLES = ("/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem")
"""The CA files of Debian, Fedora and macOS. A Python that brings its own OpenSSL, as conda's does, ignores them."""

_CERTIFICATE_PATTERN = re.compile(rb"-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\s]+-----END CERTIFICATE-----")


def read_system_cas() -> list[bytes]:
    """Return the PEM certificates of the system's CAs, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR` if either is set.

    Raises:
        ConfigError: No certificate was found.
    """
    file = os.environ.get("SSL_CERT_FILE")
    directories = os.environ.get("SSL_CERT_DIR", "")
    if file or directories:
        certificates = _read_certificates([file, *directories.split(os.pathsep)])
        source = "SSL_CERT_FILE or SSL_CERT_DIR"
    else:
        # The default context holds the Windows certificate store, but it loads OpenSSL's directory only on demand.
        loaded = ssl.create_default_context().get_ca_certs(binary_form=True)
        certificates = [ssl.DER_cert_to_PEM_cert(certificate).strip().encode() for certificate in loaded]
        certificates += _read_certificates([*SYSTEM_BUNDLES, ssl.get_default_verify_paths().capath])
        source = "the system's CA store"
    if not certificates:
        raise ConfigError(f"--tls-ca system: found no certificate in {source}").with_hint(
            "install the package ca-certificates, or name a PEM file in SSL_CERT_FILE or with --tls-ca FILE"
        )
    return list(dict.fromkeys(certificates))


def _read_certificates(locations: list[str | None]) -> list[bytes]:
    """Return the PEM certificates in files, and in the files of directories that have OpenSSL's hashed names."""
    certificates = []
    for location in map(Path, filter(None, locations)):
        for file in location.glob("*.[0-9]") if location.is_dir() else [location]:
            with contextlib.suppress(OSError):
                certificates += _CERTIFICATE_PATTERN.findall(file.read_bytes())
    return certificates
