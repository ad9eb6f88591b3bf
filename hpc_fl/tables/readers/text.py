"""Opening a file as text, with detection of its encoding."""

import csv
import io
import re
from codecs import BOM_UTF8, BOM_UTF16_BE, BOM_UTF16_LE, BOM_UTF32_LE, getincrementaldecoder
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple, TextIO

from hpc_fl.errors import DataError
from hpc_fl.tables.readers.limits import MAX_LINE_BYTES, require_memory
from hpc_fl.tables.readers.workbook import is_workbook, read_sheet

_BLOCK: Final = 1 << 20
_CONTEXT_BYTES: Final = 4096
"""The number of bytes on each side of the first invalid UTF-8 byte that are used to detect the encoding."""
_BYTE_ORDER_MARKS: Final = {
    BOM_UTF32_LE: "utf-32",
    BOM_UTF8: "utf-8-sig",
    BOM_UTF16_LE: "utf-16",
    BOM_UTF16_BE: "utf-16",
}
_WESTERN: Final = "cp1252"
_COMPRESSED: Final = {b"\x1f\x8b": "gzip", b"BZh": "bzip2", b"\xfd7zXZ": "xz"}
_OTHER_CODE_PAGES: Final = [
    *(f"cp{number}" for number in (1250, 1251, 1253, 1254, 1255, 1256, 1257, 932, 949)),
    "gb18030",
    "big5",
]
"""The Windows code pages to try if the text is not Western European."""
_ACCENTS: Final = re.compile(r"[^\x00-\x7f°µ²³€]+")


class Extent(NamedTuple):
    """The size of a text: its bytes, its lines, and the bytes of the longest line that spans two blocks."""

    nbytes: int = 0
    lines: int = 0
    longest: int = 0


@dataclass(frozen=True)
class TextFile:
    """A text file with a known encoding.

    Attributes:
        path: The file.
        open: Opens the text at its beginning, with line endings converted to line feeds.
        quotes: Whether the text may contain double quotes.
        remark: What was assumed to read it. Empty for Unicode encodings.
        extent: The size of a table's text.
        rounded: The columns of a workbook in which numbers have more digits than Excel keeps.
    """

    path: Path
    open: Callable[[], TextIO]
    quotes: bool
    remark: str = ""
    extent: Extent = field(default_factory=Extent)
    rounded: frozenset[int] = frozenset()

    def rows(self, mark: str, lines: int | None = None) -> Iterator[tuple[int, list[str]]]:
        """Yield (line number, cells) for each non-empty row, split at the delimiter ``mark``.

        If ``lines`` is given, only that many lines are read.
        """
        # With a wrong delimiter, a whole line is one cell. The limit is global, so it is only ever raised.
        csv.field_size_limit(max(csv.field_size_limit(), MAX_LINE_BYTES))
        with self.open() as file:
            some = islice(file, lines)
            reader = csv.reader(map(single_spaced, some) if mark == " " else some, delimiter=mark)
            line = 1
            try:
                for row in reader:
                    if row:
                        yield line, row
                    line = reader.line_num + 1
            except csv.Error as error:
                raise DataError(f"{self.path}, line {line}: {error}; is a quote not closed?") from error


def single_spaced(line: str) -> str:
    """Collapse each run of spaces and tabs in a line to one space."""
    return " ".join(line.split()) + "\n"


def read_table_text(path: Path, target: str) -> TextFile:
    """Open a table as :func:`read_text` does. Raise DataError if the file or a line is too large."""
    require_memory(str(path), path.stat().st_size, "export fewer rows or columns")
    with path.open("rb") as file:
        is_text = not is_workbook(start := file.read(8)) and not start.startswith(tuple(_COMPRESSED))
        file.seek(0)
        extent = _measure(path, file) if is_text else None
    text = read_text(path, target)
    return text if extent is None else replace(text, extent=extent)


def _measure(path: Path, file: BinaryIO) -> Extent:
    """Count a file's bytes and lines. Raise DataError at the first line that is too long."""
    nbytes = feeds = returns = line_start = longest = 0
    while block := file.read(_BLOCK):
        ends = [place for end in b"\n\r" for place in (block.find(end), block.rfind(end)) if place >= 0]
        longest = max(longest, nbytes + min(ends, default=len(block)) - line_start)
        if longest > MAX_LINE_BYTES:
            raise DataError(
                f"{path}, line {max(feeds, returns) + 1} is longer than the limit of {MAX_LINE_BYTES:,} "
                "bytes: is the file a table with one row per line?"
            )
        line_start = nbytes + max(ends) + 1 if ends else line_start
        nbytes, feeds, returns = nbytes + len(block), feeds + block.count(b"\n"), returns + block.count(b"\r")
    return Extent(nbytes, max(feeds, returns) + (line_start < nbytes), longest)


def read_text(path: Path, target: str) -> TextFile:
    """Open a text file with its detected encoding, or a workbook's sheet as CSV text.

    ``target`` is a column name that selects the sheet. Raise DataError if the file is compressed or is not
    text.
    """
    with path.open("rb") as file:
        start = file.read(8)
    if is_workbook(start):
        return _workbook_text(path, target)
    if packed := next((name for magic, name in _COMPRESSED.items() if start.startswith(magic)), ""):
        raise DataError(f"{path} is packed ({packed}): unpack it")
    encoding, quotes = _detect_encoding(path, start)
    remark = "" if encoding.startswith("utf") else f"encoded as {encoding}"
    return TextFile(path, lambda: path.open(encoding=encoding), quotes, remark)


def _workbook_text(path: Path, target: str) -> TextFile:
    sheet, remark = read_sheet(path, target)
    content = sheet.text.encode(errors="replace")

    def open_sheet() -> TextIO:
        return io.TextIOWrapper(io.BytesIO(content), "utf-8")

    extent = _measure(path, io.BytesIO(content))
    return TextFile(path, open_sheet, b'"' in content, remark, extent, frozenset(sheet.rounded))


def _detect_encoding(path: Path, start: bytes) -> tuple[str, bool]:
    """Return the file's encoding, and whether it may contain double quotes.

    This scans the whole file, at about a gigabyte per second, because a non-ASCII character may occur
    anywhere.
    """
    marked = next((name for mark, name in _BYTE_ORDER_MARKS.items() if start.startswith(mark)), "")
    if not marked and b"\0" in start:
        marked = "utf-16-le" if start[1:2] == b"\0" else "utf-16-be"
    encoding = marked or "utf-8"
    decoder, quotes = getincrementaldecoder(encoding)(), False
    with path.open("rb") as file:
        block = b" "
        while block:
            block = file.read(_BLOCK)
            quotes = quotes or b'"' in block
            try:
                decoder.decode(block, final=not block)
            except UnicodeDecodeError as error:
                if marked:
                    raise DataError(f"{path} is not valid {marked} text: write it again") from error
                around = error.object[max(0, error.start - _CONTEXT_BYTES) : error.start + _CONTEXT_BYTES]
                return _guess_code_page(path, around), True
    return encoding, quotes


def _guess_code_page(path: Path, sample: bytes) -> str:
    """Guess the code page of text that is not UTF-8.

    Isolated accented letters mean Windows-1252, which statistical detection misses in short texts.
    """
    accents = _ACCENTS.findall(sample.decode(_WESTERN, "replace"))
    if all(run.isalpha() and len(run) < 3 for run in accents):
        return _WESTERN
    from charset_normalizer import from_bytes

    found = from_bytes(sample, cp_isolation=_OTHER_CODE_PAGES).best()
    if found is None:
        raise DataError(f"{path} is not text in a known encoding: save it as CSV in UTF-8")
    return found.encoding
