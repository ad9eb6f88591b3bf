"""Opening a table's file, or a workbook's sheet, as text."""

import csv
import io
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple, TextIO

from hpc_fl.core.memory_limit import require_memory
from hpc_fl.data.encodings import PACKED, encoding_of
from hpc_fl.errors import DataError
from hpc_fl.tables.readers.limits import MAX_LINE_BYTES
from hpc_fl.tables.readers.workbook import is_workbook, read_sheet

_BLOCK: Final = 1 << 20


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
            first_lines = islice(file, lines)
            reader = csv.reader(
                map(single_spaced, first_lines) if mark == " " else first_lines, delimiter=mark
            )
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


def read_table_text(path: Path, target: str, *, fill_merged: bool = True) -> TextFile:
    """Open a table as :func:`read_text` does. Raise DataError if the file or a line is too large."""
    require_memory(str(path), path.stat().st_size, "export fewer rows or columns")
    with path.open("rb") as file:
        start = file.read(8)
        is_text = not is_workbook(start) and not start.startswith(tuple(PACKED))
        file.seek(0)
        extent = _measure(path, file) if is_text else None
    text = read_text(path, target, fill_merged=fill_merged)
    return text if extent is None else replace(text, extent=extent)


def _measure(path: Path, file: BinaryIO) -> Extent:
    """Count a file's bytes and lines. Raise DataError at the first line that is too long."""
    nbytes = feeds = returns = line_start = longest = 0
    while block := file.read(_BLOCK):
        # The first and the last line ending in the block. Lines between them are shorter than a block.
        ends = [place for end in b"\n\r" for place in (block.find(end), block.rfind(end)) if place >= 0]
        # The line that began at ``line_start`` reaches the block's first line ending, or goes past the block.
        longest = max(longest, nbytes + min(ends, default=len(block)) - line_start)
        if longest > MAX_LINE_BYTES:
            raise DataError(
                f"{path}, line {max(feeds, returns) + 1} is longer than the limit of {MAX_LINE_BYTES:,} "
                "bytes: is the file a table with one row per line?"
            )
        if ends:
            line_start = nbytes + max(ends) + 1
        nbytes += len(block)
        feeds += block.count(b"\n")
        returns += block.count(b"\r")

    # Lines may end with a line feed, a carriage return, or both.
    lines = max(feeds, returns)
    if line_start < nbytes:  # The last line has no line ending.
        lines += 1
    return Extent(nbytes, lines, longest)


def read_text(path: Path, target: str, *, fill_merged: bool = True) -> TextFile:
    """Open a text file with its detected encoding, or a workbook's sheet as CSV text.

    ``target`` is a column name that selects the sheet, and ``fill_merged`` is as in :func:`read_sheet`. Raise
    DataError if the file is compressed or is not text.
    """
    with path.open("rb") as file:
        start = file.read(8)
    if is_workbook(start):
        return _workbook_text(path, target, fill_merged)
    encoding = encoding_of(path)
    return TextFile(path, lambda: path.open(encoding=encoding.name), encoding.quotes, encoding.remark)


def _workbook_text(path: Path, target: str, fill_merged: bool) -> TextFile:
    sheet, remark = read_sheet(path, target, fill_merged=fill_merged)
    content = sheet.text.encode(errors="replace")

    def open_sheet() -> TextIO:
        return io.TextIOWrapper(io.BytesIO(content), "utf-8")

    extent = _measure(path, io.BytesIO(content))
    return TextFile(path, open_sheet, b'"' in content, remark, extent, frozenset(sheet.rounded))
