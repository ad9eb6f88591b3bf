"""Detection of a text file's encoding."""

import re
from codecs import BOM_UTF8, BOM_UTF16_BE, BOM_UTF16_LE, BOM_UTF32_LE, getincrementaldecoder
from pathlib import Path
from typing import Final, NamedTuple

from hpc_fl.errors import DataError

_BLOCK: Final = 1 << 20
PACKED: Final = {b"\x1f\x8b": "gzip", b"BZh": "bzip2", b"\xfd7zXZ": "xz", b"PK\x03\x04": "zip"}
"""The formats of compressed files, by their first bytes."""
_CONTEXT_BYTES: Final = 4096
"""The number of bytes on each side of the first invalid UTF-8 byte that are used to detect the encoding."""
_BYTE_ORDER_MARKS: Final = {
    BOM_UTF32_LE: "utf-32",
    BOM_UTF8: "utf-8-sig",
    BOM_UTF16_LE: "utf-16",
    BOM_UTF16_BE: "utf-16",
}
_WESTERN: Final = "cp1252"
_OTHER_CODE_PAGES: Final = [
    *(f"cp{number}" for number in (1250, 1251, 1253, 1254, 1255, 1256, 1257, 932, 949)),
    "gb18030",
    "big5",
]
"""The Windows code pages to try if the text is not Western European."""
_ACCENTS: Final = re.compile(r"[^\x00-\x7f°µ²³€]+")
"""Matches runs of non-ASCII characters, other than the symbols that are common in units."""


class Encoding(NamedTuple):
    """A file's encoding, and whether the file may contain double quotes."""

    name: str
    quotes: bool

    @property
    def remark(self) -> str:
        """A note that names the guessed encoding. Empty for Unicode encodings."""
        return "" if self.name.startswith("utf") else f"encoded as {self.name}"


def encoding_of(path: Path) -> Encoding:
    """Detect a file's encoding. Raise DataError if the file is compressed or is not text."""
    with path.open("rb") as file:
        start = file.read(8)
    if packed := next((name for magic, name in PACKED.items() if start.startswith(magic)), ""):
        raise DataError(f"{path} is packed ({packed}): unpack it")
    return Encoding(*_detect_encoding(path, start))


def _detect_encoding(path: Path, start: bytes) -> tuple[str, bool]:
    """Return the file's encoding, and whether it may contain double quotes.

    This scans the whole file, at about a gigabyte per second, because a non-ASCII character may occur
    anywhere.
    """
    marked = next((name for mark, name in _BYTE_ORDER_MARKS.items() if start.startswith(mark)), "")
    # Without a byte order mark, zero bytes mean UTF-16. They are the high bytes of ASCII characters.
    if not marked and b"\0" in start:
        marked = "utf-16-le" if start[1:2] == b"\0" else "utf-16-be"

    encoding = marked or "utf-8"
    decoder = getincrementaldecoder(encoding)()
    quotes = False
    with path.open("rb") as file:
        block = b" "  # Starts the loop. The empty block at the end tells the decoder that nothing follows.
        while block:
            block = file.read(_BLOCK)
            quotes = quotes or b'"' in block
            try:
                decoder.decode(block, final=not block)
            except UnicodeDecodeError as error:
                if marked:
                    raise DataError(f"{path} is not valid {marked} text: write it again") from error
                around = error.object[max(0, error.start - _CONTEXT_BYTES) : error.start + _CONTEXT_BYTES]
                return _guess_code_page(path, around), True  # The unread rest may have quotes.
    return encoding, quotes


def _guess_code_page(path: Path, sample: bytes) -> str:
    """Guess the code page of text that is not UTF-8.

    Isolated accented letters mean Windows-1252, which statistical detection misses in short texts.
    """
    accents = _ACCENTS.findall(sample.decode(_WESTERN, "replace"))
    if all(run.isalpha() and len(run) < 3 for run in accents):
        return _WESTERN
    from charset_normalizer import from_bytes

    best_match = from_bytes(sample, cp_isolation=_OTHER_CODE_PAGES).best()
    if best_match is None:
        raise DataError(f"{path} is not text in a known encoding: save it as CSV in UTF-8")
    return best_match.encoding
