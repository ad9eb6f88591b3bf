"""TLS credentials of the lead and the sites: one file each, signed by the consortium's own authority."""

from __future__ import annotations

import os
import re
import ssl
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final

from hpc_fl.errors import ConfigError

LEAD: Final = "lead"
"""The name in the lead's certificate. No site may use it."""
_AUTHORITY: Final = "authority"
_VALID: Final = timedelta(days=5 * 365)
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}")


def make_keys(folder: Path, sites: Sequence[str]) -> list[Path]:
    """Create the missing key files of the authority, the lead and the ``sites`` in ``folder``.

    Returns the new files of the lead and the sites. Raises ConfigError for an invalid or duplicate name, or
    if the folder cannot be created.
    """
    for name in sites:
        if not _NAME.fullmatch(name) or name in (LEAD, _AUTHORITY):
            raise ConfigError(
                f"--sites: {name!r} given; expected letters, digits, - and _, and another name than {LEAD}"
            )
    if len(set(sites)) < len(sites):
        raise ConfigError("--sites: a name is given twice")
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"--keys: {folder} cannot be written ({error.strerror})") from error
    authority = folder / f"{_AUTHORITY}.key"
    if not authority.exists():
        _write(authority, None, _AUTHORITY)
    missing = [path for name in (LEAD, *sites) if not (path := folder / f"{name}.key").exists()]
    for path in missing:
        _write(path, authority, path.stem)
    return missing


def _write(path: Path, authority: Path | None, name: str) -> None:
    """Write a new private key, its certificate and the authority's. With no authority, self-sign it."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    issuer, signing_key, authority_certificate = name, key, b""
    if authority is not None:
        text = authority.read_bytes()
        issuer, authority_certificate = _AUTHORITY, text[text.index(b"-----BEGIN CERTIFICATE") :]
        loaded: Any = serialization.load_pem_private_key(text, None)
        signing_key = loaded

    def x509_name(name: str) -> x509.Name:
        return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])

    certificate = (
        x509.CertificateBuilder()
        .subject_name(x509_name(name))
        .issuer_name(x509_name(issuer))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))  # clocks differ
        .not_valid_after(now + _VALID)
        .add_extension(x509.BasicConstraints(ca=authority is None, path_length=None), critical=True)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
        .sign(signing_key, hashes.SHA256())
    )
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    with os.fdopen(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600), "wb") as file:
        file.write(private + certificate.public_bytes(serialization.Encoding.PEM) + authority_certificate)


def tls_context(path: Path, *, leads: bool) -> ssl.SSLContext:
    """Return an SSL context for mutual TLS 1.3 from a key file, as the server if ``leads`` is set.

    It trusts only the consortium's authority. Raises ConfigError if ``path`` is not a valid key file.
    """
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if leads else ssl.PROTOCOL_TLS_CLIENT)
    tls.minimum_version = ssl.TLSVersion.TLSv1_3
    tls.verify_mode = ssl.CERT_REQUIRED
    try:
        tls.load_cert_chain(path)
        tls.load_verify_locations(path)
    except OSError as error:  # ssl.SSLError is one
        raise ConfigError(f"--key: {path} is not a key file written by hpc-fl lead ({error})") from error
    return tls
