"""The record of the one valid key of each name, which the lead reads at every connection.

The record lists valid keys, not revoked ones, so that a key is also revoked when its file was deleted before
anything about it was recorded.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from hpc_fl.errors import ConfigError
from hpc_fl.sites.tls.certificates import LEAD, Certificate, read_certificate, replacement_hint, write_private

RECORD: Final = "issued.json"


@dataclass(frozen=True)
class IssuedKey:
    """The newest key of a name: its serial number, and the dates of its expiry and of its revocation."""

    serial: str
    expires: str
    revoked: str | None = None

    @classmethod
    def of(cls, certificate: Certificate) -> IssuedKey:
        """Return the entry of a key that is not revoked."""
        return cls(certificate.serial, f"{certificate.expires:%Y-%m-%d}")

    def revoked_today(self) -> IssuedKey:
        """Return this entry as revoked. An earlier date of revocation is kept."""
        return IssuedKey(self.serial, self.expires, self.revoked or f"{datetime.now(UTC):%Y-%m-%d}")


def read_record(folder: Path) -> dict[str, IssuedKey]:
    """Return the recorded keys by name. Raises ConfigError if the record exists but cannot be read."""
    path = folder / RECORD
    try:
        return {name: IssuedKey(**entry) for name, entry in json.loads(path.read_bytes()).items()}
    except FileNotFoundError:
        return {}
    except (OSError, ValueError, TypeError, AttributeError, RecursionError) as error:
        raise ConfigError(
            f"{path}: cannot be read ({error}), so it is unknown which keys are revoked. Restore it from a "
            "copy, or delete it together with the files of the revoked keys"
        ) from error


def write_record(folder: Path, keys: Mapping[str, IssuedKey]) -> None:
    """Replace the record atomically."""
    entries = {name: asdict(keys[name]) for name in sorted(keys)}
    write_private(folder / RECORD, f"{json.dumps(entries, indent=2)}\n".encode())


def key_problem(folder: Path, certificate: Certificate) -> str | None:
    """Say why a key is revoked, replaced or out of date and what to do, or return None if it is valid.

    A name without an entry, as in the read-only folder of an earlier release, is compared with its key file.
    Raises ConfigError if the record or that file is damaged.
    """
    name = certificate.name
    file = folder / f"{certificate.name}.key"
    newest = read_record(folder).get(name)
    if newest is None:
        newest = IssuedKey.of(read_certificate(file) if file.exists() else certificate)
    if newest.serial != certificate.serial:
        remedy = "start the lead again with" if name == LEAD else "that site needs"
        return f"this key of {name} was revoked when it was replaced: {remedy} the newest {name}.key"
    if newest.revoked:
        return f"the key of {name} was revoked on {newest.revoked}. For a new one: {replacement_hint(name)}"
    return certificate.date_problem()
