"""The lead's folder of keys: one file each for the consortium's own authority, the lead and the sites."""

from __future__ import annotations

import fcntl
import os
import re
import ssl
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Final

from hpc_fl.core.lock_file import exclusive
from hpc_fl.errors import ConfigError, few
from hpc_fl.sites.tls.certificates import (
    AUTHORITY,
    LEAD,
    new_key_file,
    read_certificate,
    same_authority,
    write_private,
)
from hpc_fl.sites.tls.revocation import IssuedKey, read_record, write_record

_VALID: Final = timedelta(days=5 * 365)
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}")
_NO_CHECK_TIME: Final = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME, for which the ssl module has no name."""


def make_keys(folder: Path, sites: Sequence[str]) -> list[Path]:
    """Create the missing key files of the authority, the lead and the ``sites`` in ``folder``.

    A new file revokes every earlier key of its name.

    Returns:
        The new files of the lead and the sites.

    Raises:
        ConfigError: For an invalid or duplicate name, or if a missing key cannot be issued.
    """
    check_site_names(sites)
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigError(f"--keys: {folder} cannot be written ({error.strerror})") from error
    with _locked(folder):
        keys = issued_keys(folder)
        if missing := [name for name in (LEAD, *sites) if not _file(folder, name).exists()]:
            return _issue(folder, missing, keys)
        if keys != read_record(folder):
            with suppress(ConfigError):  # In a read-only folder, the key files serve as the record.
                write_record(folder, keys)
        return []


def replace_keys(folder: Path, names: Sequence[str]) -> list[Path]:
    """Issue new key files for sites or the lead, revoke their earlier keys, and return the files."""
    with _locked(folder):
        lead_first = sorted(set(names), key=lambda name: (name != LEAD, name))
        return _issue(folder, lead_first, known_keys(folder, names))


def revoke_keys(folder: Path, names: Sequence[str]) -> None:
    """Revoke the keys of sites or the lead. The files stay, so :func:`make_keys` issues no new ones."""
    with _locked(folder):
        keys = known_keys(folder, names)
        write_record(folder, keys | {name: keys[name].revoked_today() for name in names})


def issued_keys(folder: Path) -> dict[str, IssuedKey]:
    """Return the newest key of each name: the recorded ones, and those that only a key file shows."""
    keys = read_record(folder)
    for path in sorted(folder.glob("*.key")):
        if path.stem not in keys and path.stem != AUTHORITY:
            with suppress(ConfigError):  # The folder may hold other files, such as a pre-shared key.
                if (certificate := read_certificate(path)).name == path.stem:
                    keys[path.stem] = IssuedKey.of(certificate)
    return keys


def check_site_names(sites: Sequence[str]) -> None:
    """Raise ConfigError unless the names are valid and, ignoring case, distinct and not reserved."""
    seen: dict[str, str] = {}
    for name in sites:
        if not _NAME.fullmatch(name) or name.lower() in (LEAD, AUTHORITY):
            raise ConfigError(
                f"--sites: {name!r} given; expected letters, digits, - and _, and another name than {LEAD} "
                f"or {AUTHORITY}, in upper or lower case"
            )
        if other := seen.get(name.lower()):
            problem = "is given twice" if other == name else f"and {other!r} differ only in case"
            raise ConfigError(f"--sites: {name!r} {problem}; give each site a name of its own")
        seen[name.lower()] = name


def _file(folder: Path, name: str) -> Path:
    return folder / f"{name}.key"


def known_keys(folder: Path, names: Sequence[str]) -> dict[str, IssuedKey]:
    """Return the folder's keys, or raise ConfigError if one of ``names`` has none."""
    keys = issued_keys(folder)
    if unknown := [name for name in names if name not in keys]:
        raise ConfigError(
            f"{folder} has no key of {few(unknown)}; its keys: {few(sorted(keys), 50) or 'none'}"
        )
    return keys


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Keep other commands from changing the folder's record during the block."""
    try:
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    except OSError as error:
        raise ConfigError(f"--keys: {folder} cannot be read ({error.strerror})") from error
    with ExitStack() as stack:
        stack.callback(os.close, descriptor)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        except OSError:  # Some network file systems cannot lock a folder.
            with suppress(OSError):  # A folder that takes no lock file takes no new record either.
                stack.enter_context(exclusive(folder / ".lock"))
        yield


def _issue(folder: Path, names: Sequence[str], keys: dict[str, IssuedKey]) -> list[Path]:
    """Write and record new keys. If the lead is among ``names``, it must be the first."""
    for name in names:
        if name not in keys and (
            other := next((issued for issued in keys if issued.lower() == name.lower()), None)
        ):
            raise ConfigError(
                f"--sites: {name!r} differs only in case from {other!r}, which has a key in {folder}; "
                f"write {other}, or choose another name"
            )
    authority = _authority(folder, names, keys)
    lead = _file(folder, LEAD)
    for name in names:
        # A site's key records the lead's present generation, so that the site refuses older keys of the lead.
        generation = read_certificate(lead).lead_generation if lead.exists() else 0
        if name == LEAD:  # The time exceeds the generation of a lead's key whose file is gone.
            generation = max(generation + 1, time.time_ns())
        write_private(_file(folder, name), new_key_file(name, authority, _VALID, generation))
        keys[name] = IssuedKey.of(read_certificate(_file(folder, name)))
        write_record(folder, keys)
    return [_file(folder, name) for name in names]


def _authority(folder: Path, names: Sequence[str], keys: dict[str, IssuedKey]) -> Path:
    """Return the file of the authority that signed the folder's keys. A folder without keys gets one."""
    authority = _file(folder, AUTHORITY)
    present = [path for name in (LEAD, *keys) if (path := _file(folder, name)).exists()]
    if not present and not authority.exists():
        write_private(authority, new_key_file(AUTHORITY, None, _VALID))
    elif not authority.exists() or (present and not same_authority(authority, present[0])):
        raise ConfigError(
            f"--keys: a new key for {few(names)} needs the {authority} that signed {present[0].name}. "
            "Put that file back, or give all sites new keys from a new folder"
        )
    return authority


def tls_context(path: Path, *, leads: bool) -> ssl.SSLContext:
    """Return an SSL context for mutual TLS 1.3 that trusts only the consortium's authority.

    The handshake accepts an expired certificate, because OpenSSL would not say whose it is. The caller must
    check the peer's dates afterwards.

    Args:
        path: This end's key file.
        leads: Whether this end is the server.

    Raises:
        ConfigError: If ``path`` is not a valid key file.
    """
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if leads else ssl.PROTOCOL_TLS_CLIENT)
    tls.minimum_version = ssl.TLSVersion.TLSv1_3
    tls.verify_mode = ssl.CERT_REQUIRED
    tls.verify_flags |= _NO_CHECK_TIME
    try:
        tls.load_cert_chain(path)
        tls.load_verify_locations(path)
    except OSError as error:  # ssl.SSLError is one
        raise ConfigError(f"--key: {path} is not a key file written by hpc-fl lead ({error})") from error
    return tls
