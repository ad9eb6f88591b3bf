"""Key files: a private key, its X.509 certificate, and the certificate of the consortium's authority."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from hpc_fl.core.outputs import replace_durably
from hpc_fl.errors import ConfigError

if TYPE_CHECKING:
    from cryptography import x509

LEAD: Final = "lead"
"""The name in the lead's certificate. No site may use it, in any case."""
AUTHORITY: Final = "authority"
_WARN_AHEAD: Final = timedelta(days=60)
_LARGEST_FILE: Final = 1 << 16


@dataclass(frozen=True)
class Certificate:
    """The identity that a key proves.

    Attributes:
        name: The name of the site, or "lead".
        serial: The serial number in hexadecimal digits, which tells two keys of one name apart.
        begins: The start of its validity.
        expires: The end of its validity.
        lead_generation: A number that grows whenever the lead's key is replaced. A site's certificate has
            the number from when it was issued, and the site refuses a lead with a lower one.
    """

    name: str
    serial: str
    begins: datetime
    expires: datetime
    lead_generation: int

    @classmethod
    def from_der(cls, der: bytes) -> Certificate:
        """Read the certificate that a peer has presented."""
        from cryptography import x509

        return _describe(x509.load_der_x509_certificate(der))

    def date_problem(self) -> str | None:
        """Say why the key is not valid today and what to do, or return None if it is valid."""
        now = datetime.now(UTC)
        if now > self.expires:
            return f"the key of {self.name} expired on {self.expires:%Y-%m-%d}: {replacement_hint(self.name)}"
        if now < self.begins:
            return (
                f"the key of {self.name} is not valid before {self.begins:%Y-%m-%d}, and this machine's date "
                f"is {now:%Y-%m-%d}: correct the clock that is wrong"
            )
        return None

    def expiry_warning(self) -> str | None:
        """Return a warning if the key expires within 60 days."""
        if not timedelta() <= self.expires - datetime.now(UTC) < _WARN_AHEAD:
            return None
        return f"the key of {self.name} expires on {self.expires:%Y-%m-%d}: {replacement_hint(self.name)}"


class _KeyFile(NamedTuple):
    """A key file's content, and its certificates from the holder's to the authority's."""

    content: bytes
    chain: list[x509.Certificate]


def replacement_hint(name: str) -> str:
    """Say how the key of ``name`` is replaced."""
    then = "start the lead again" if name == LEAD else f"send the new {name}.key to that site"
    return f"at the lead, run 'hpc-fl keys replace {name}' and {then}"


def read_certificate(path: Path) -> Certificate:
    """Return the certificate of a key file's holder. Raises ConfigError if ``path`` is not a key file."""
    return _describe(_load(path).chain[0])


def same_authority(first: Path, second: Path) -> bool:
    """Return whether two key files belong to one consortium."""
    return _load(first).chain[-1].public_key() == _load(second).chain[-1].public_key()


def _load(path: Path) -> _KeyFile:
    from cryptography import x509

    try:
        with path.open("rb") as file:
            content = file.read(_LARGEST_FILE)
        return _KeyFile(content, x509.load_pem_x509_certificates(content))
    except OSError as error:
        raise ConfigError(f"{path}: the key file cannot be read ({error.strerror})") from error
    except ValueError as error:
        raise ConfigError(f"{path} is not a key file written by hpc-fl lead") from error


def _describe(certificate: x509.Certificate) -> Certificate:
    from cryptography.x509 import NameOID

    subject = {attribute.oid: str(attribute.value) for attribute in certificate.subject}
    generation = subject.get(NameOID.GENERATION_QUALIFIER, "")  # Earlier releases wrote none.
    return Certificate(
        name=subject.get(NameOID.COMMON_NAME, ""),
        serial=f"{certificate.serial_number:x}",
        begins=certificate.not_valid_before_utc,
        expires=certificate.not_valid_after_utc,
        lead_generation=int(generation) if generation.isdecimal() else 0,
    )


def new_key_file(name: str, authority: Path | None, valid: timedelta, lead_generation: int = 0) -> bytes:
    """Return the content of a new key file that ``authority`` has signed, or with None, that signs itself."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    now = datetime.now(UTC)
    subject = [x509.NameAttribute(x509.NameOID.COMMON_NAME, name)]
    if lead_generation:
        subject.append(x509.NameAttribute(x509.NameOID.GENERATION_QUALIFIER, str(lead_generation)))

    signing_key: Any = key
    issuers: list[x509.Certificate] = []
    if authority is not None:
        content, issuers = _load(authority)
        try:
            signing_key = serialization.load_pem_private_key(content, None)
        except (ValueError, TypeError) as error:
            raise ConfigError(f"{authority} holds no usable private key; restore it from a copy") from error

    certificate = (
        x509.CertificateBuilder()
        .subject_name(x509.Name(subject))
        .issuer_name(issuers[0].subject if issuers else x509.Name(subject))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))  # Clocks differ.
        .not_valid_after(now + valid)
        .add_extension(x509.BasicConstraints(ca=authority is None, path_length=None), critical=True)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
        .sign(signing_key, hashes.SHA256())
    )
    private_pem = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    chain = (certificate, *issuers)
    return private_pem + b"".join(link.public_bytes(serialization.Encoding.PEM) for link in chain)


def write_private(path: Path, content: bytes) -> None:
    """Replace ``path`` atomically with a file that only its owner can read. Raises ConfigError."""
    try:
        replace_durably(path, content, private=True)
    except OSError as error:
        raise ConfigError(f"--keys: {path} cannot be written ({error.strerror})") from error
