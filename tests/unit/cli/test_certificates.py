"""The self-signed certificate of a server that issues join URLs."""

from __future__ import annotations

from argparse import Namespace
from pathlib import Path

import pytest
from cryptography import x509

from loscar_cli.commands import invite
from loscar_cli.tls.certificates import create_self_signed_certificate
from loscar_cli.tls.clock_check import detect_wrong_clock
from loscar_core.errors import ConfigError


def test_identity_is_valid_from_1970_to_2200(tmp_path: Path) -> None:
    create_self_signed_certificate(tmp_path / "identity.pem")
    certificate = x509.load_pem_x509_certificate((tmp_path / "identity.pem").read_bytes())
    assert certificate.not_valid_before_utc.timestamp() == 0
    assert certificate.not_valid_after_utc.year == 2200


def test_clock_that_starts_in_1970_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    assert detect_wrong_clock() is None
    monkeypatch.setattr("time.time", lambda: 60.0)
    assert detect_wrong_clock() == "this machine's clock says 1970-01-01"
    with pytest.raises(ConfigError, match="clock says 1970-01-01: the join URL would already be expired"):
        invite.run(Namespace(expires="1d"))
