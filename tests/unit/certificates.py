"""Certificates for TLS, as Ray creates them."""

from __future__ import annotations

import subprocess
from pathlib import Path

from raylite.runtime.stream.handshake import TlsContexts, tls_from_environment


def certified(folder: Path, name: str, address: str) -> TlsContexts:
    """Contexts of a certificate for `address` that is its own authority."""
    key, certificate = folder / f"{name}.key", folder / f"{name}.pem"
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 "
        f"-subj /CN={name} -addext subjectAltName=IP:{address} -keyout {key} -out {certificate}"
    )
    subprocess.run(command.split(), check=True, capture_output=True, timeout=30)
    environment = {
        "RAY_USE_TLS": "1",
        "RAY_TLS_SERVER_CERT": str(certificate),
        "RAY_TLS_SERVER_KEY": str(key),
        "RAY_TLS_CA_CERT": str(certificate),
    }
    found = tls_from_environment(environment)
    assert found is not None
    return found
