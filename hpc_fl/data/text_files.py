"""Reads a data file's text, which is UTF-8 or has the encoding that ``data.encoding`` names."""

from codecs import BOM_UTF8
from pathlib import Path
from typing import Final

from hpc_fl.core.text_input import check_encoding, decode
from hpc_fl.errors import DataError

_PACKED: Final = {b"\x1f\x8b": "gzip", b"BZh": "bzip2", b"\xfd7zXZ": "xz", b"PK\x03\x04": "zip"}
"""The formats of compressed files, by their first bytes."""
_ADVICE: Final = (
    "save the file as UTF-8, or name its encoding in data.encoding (--encoding for hpc-fl apply), such as "
    "cp1252 (Western European), cp1250 (Central European), utf-16, or utf-16-le without a byte order mark"
)
_REPAIR: Final = "repair that line, because the file is otherwise UTF-8, which another encoding would garble"


def read_text(path: Path, encoding: str | None = None, *, mixed_encodings: bool = False) -> str:
    """Return a file's text, with line endings converted to line feeds.

    ``encoding`` is for a file that is not UTF-8, so that naming it garbles none of a run's other files.
    Only with ``mixed_encodings`` is it also for a file that is UTF-8 apart from some lines.

    Raises:
        DataError: If the file is compressed, or is text in neither encoding.
    """
    content = path.read_bytes()
    if packed := next((name for magic, name in _PACKED.items() if content.startswith(magic)), ""):
        raise DataError(f"{path} is packed ({packed}): unpack it")
    try:
        try:
            text = decode(content, advice=_ADVICE)
        except UnicodeError:
            if not mixed_encodings and _is_damaged_utf8(content):
                decode(content, advice=_REPAIR)  # This raises again, with other advice.
            if encoding is None:
                raise
            text = decode(content, check_encoding(encoding), _ADVICE)
    except ValueError as error:
        raise DataError(f"{path}: {error}") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def _is_damaged_utf8(content: bytes) -> bool:
    """Return whether some lines are not UTF-8, although the file's mark or most non-ASCII lines say so."""
    lines = [line for line in content.splitlines() if not line.isascii()]
    invalid = sum(line.decode(errors="ignore").encode() != line for line in lines)
    return invalid > 0 and (content.startswith(BOM_UTF8) or 2 * invalid < len(lines))
