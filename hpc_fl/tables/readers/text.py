"""Opening a table's file, or a workbook's sheet, as text."""

import csv
import io
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple, TextIO

from hpc_fl.core.memory_limit import require_memory
from hpc_fl.data.text_files import read_text
from hpc_fl.errors import DataError
from hpc_fl.tables.readers.limits import MAX_LINE_BYTES
from hpc_fl.tables.readers.options import ReadOptions
from hpc_fl.tables.readers.workbook import is_workbook, read_sheet

_BLOCK: Final = 1 << 20


class Extent(NamedTuple):
    """The size of a text: its bytes, its lines, and the bytes of the longest line that spans two blocks."""

    nbytes: int = 0
    lines: int = 0
    longest: int = 0


@dataclass(frozen=True)
class TextFile:
    """The text of a table.

    Attributes:
        path: The file.
        open: Opens the text at its beginning, with line endings converted to line feeds.
        quotes: Whether the text may contain double quotes.
        remark: What was assumed to read a workbook.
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


def read_table_text(path: Path, target: str, options: ReadOptions) -> TextFile:
    """Open a text file, or as CSV text the sheet of a workbook that has the column ``target``.

    Raises:
        DataError: If the file is compressed or is not text, or if it or one of its lines is too large.
    """
    require_memory(str(path), path.stat().st_size, "export fewer rows or columns")
    with path.open("rb") as file:
        start = file.read(8)
    if is_workbook(start):
        sheet, remark = read_sheet(path, target, fill_merged=not options.blank_merged_cells)
        return _in_memory(path, sheet.text, remark, frozenset(sheet.rounded))
    with path.open("rb") as file:
        extent = _measure(path, file)
    return _on_disk(path, extent) or _in_memory(
        path, read_text(path, options.encoding, mixed_encodings=options.mixed_encodings)
    )


def _on_disk(path: Path, extent: Extent) -> TextFile | None:
    """Return a UTF-8 file without holding it in memory, or None if it is not UTF-8 or has zero bytes."""

    def open_file() -> TextIO:
        return path.open(encoding="utf-8-sig")

    quotes = False
    with suppress(UnicodeError), open_file() as text:
        while block := text.read(_BLOCK):
            if "\0" in block:
                return None
            quotes = quotes or '"' in block
        return TextFile(path, open_file, quotes, extent=extent)
    return None


def _in_memory(path: Path, text: str, remark: str = "", rounded: frozenset[int] = frozenset()) -> TextFile:
    content = text.encode(errors="replace")

    def open_content() -> TextIO:
        return io.TextIOWrapper(io.BytesIO(content), "utf-8")

    extent = _measure(path, io.BytesIO(content))
    return TextFile(path, open_content, b'"' in content, remark, extent, rounded)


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
