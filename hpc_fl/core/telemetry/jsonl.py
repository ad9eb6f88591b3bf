"""metrics.jsonl and events.jsonl: one JSON object per line, readable while the run is in progress."""

from __future__ import annotations

import json
import math
import mmap
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, fields
from itertools import islice
from pathlib import Path
from typing import Any, BinaryIO, Final, TextIO

from hpc_fl.core.filesystem import IfSupported
from hpc_fl.core.outputs import replacing
from hpc_fl.core.telemetry.events import Event, RoundFinished, RoundPassed
from hpc_fl.errors import HpcFlError

EVENTS_FILE: Final = "events.jsonl"
CHUNK_BYTES: Final = 1 << 20


class JsonlSink:
    """A sink that writes each round's metrics to ``path``, and other events to events.jsonl in its folder.

    Each line is flushed at once, and NaN and infinity are written as null. A line of events.jsonl has the
    keys "event" (the class name), "time" (Unix time) and the event's fields. Only one rank creates this sink.

    Args:
        path: The metrics file.
        append_after_round: None overwrites both files. A number resumes after that round: lines of later
            rounds and a half-written last line are dropped, and new lines are appended.
        recovering: Whether the same run has just written the files, so that only their ends need to be read.

    Raises:
        HpcFlError: If the files cannot be read or written.
    """

    def __init__(
        self, path: Path, append_after_round: int | None = None, *, recovering: bool = False
    ) -> None:
        keep = _keep_by_tail if recovering else _keep_by_records
        self._metrics = _open(path, append_after_round, keep)
        self._events = _open(path.with_name(EVENTS_FILE), append_after_round, keep)

    def handle(self, event: Event) -> None:
        """Append the event as one JSON line to the metrics file or the events file."""
        if isinstance(event, RoundFinished):
            _write_line(self._metrics, event.metrics)
        elif not isinstance(event, RoundPassed):
            stored = [field.name for field in fields(event) if field.metadata.get("stored", True)]
            values = {name: getattr(event, name) for name in stored}
            _write_line(self._events, {"event": type(event).__name__, "time": time.time(), **values})

    def close(self) -> None:
        """Close both files; closing twice is allowed."""
        self._metrics.close()
        self._events.close()


@dataclass(frozen=True)
class JsonlFile:
    """The first ``most`` or all records of :func:`read_jsonl`, which each iteration reads one at a time."""

    path: Path
    most: int | None = None

    def __iter__(self) -> Iterator[dict[str, Any]]:
        return (record for _, record in islice(_lines(self.path), self.most))


def read_jsonl(path: Path) -> list[dict[str, Any]]:
    """Read the records of metrics.jsonl or events.jsonl, skipping a half-written last line.

    Args:
        path: The file.

    Returns:
        One dictionary per line.

    Raises:
        HpcFlError: If an earlier line is not a JSON object, or a line's round is not a number.
        FileNotFoundError: If the file does not exist.
    """
    return list(JsonlFile(path))


def last_record(path: Path) -> Any:
    """Return the last complete line of a file as JSON. Raises OSError, or ValueError if there is none."""
    with path.open("rb") as file, _mapped_or_read(file) as text:
        end = max(0, text.rfind(b"\n"))
        return json.loads(text[text.rfind(b"\n", 0, end) + 1 : end])


def _to_json_type(value: object) -> object:
    """Convert a mapping or a path to a JSON type, for the encoder."""
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, Path):
        return str(value)
    raise TypeError(f"metrics and events hold JSON types only, not {type(value).__name__}: {value!r}")


# Shared, because json.dumps with options creates an encoder per call. Records are trees and have no cycles.
_ENCODER: Final = json.JSONEncoder(allow_nan=False, check_circular=False, default=_to_json_type)


def _finite(value: object) -> object:
    """Return ``value`` with every nested NaN and infinity replaced by None."""
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, Mapping):
        return {key: _finite(item) for key, item in value.items()}
    return [_finite(item) for item in value] if isinstance(value, (list, tuple)) else value


def _write_line(file: TextIO, record: Mapping[str, Any]) -> None:
    try:
        line = _ENCODER.encode(record)
    except ValueError:  # The encoder refuses NaN and infinity. Only then is the record searched for them.
        line = _ENCODER.encode(_finite(record))
    try:
        file.write(line + "\n")
        file.flush()
    except OSError as error:
        raise _file_error(Path(file.name), error) from error


def _open(path: Path, append_after_round: int | None, keep: Callable[[Path, int], Iterable[bytes]]) -> TextIO:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        if append_after_round is not None and path.exists():
            replace_lines(path, keep(path, append_after_round))
        return path.open("w" if append_after_round is None else "a", encoding="utf-8")
    except OSError as error:
        raise _file_error(path, error) from error


def _file_error(path: Path, error: OSError) -> HpcFlError:
    return HpcFlError(f"{path}: {error.strerror or error}; free space there, or choose another run folder")


def replace_lines(path: Path, content: Iterable[bytes]) -> None:
    """Put a new file in place of the old, which a crash leaves whole and a suspended writer keeps."""
    with replacing(path) as draft, draft.open("wb") as file:
        file.writelines(content)


def chunks_of(path: Path, length: int) -> Iterator[bytes]:
    """Yield the first ``length`` bytes of a file, in pieces of :data:`CHUNK_BYTES`."""
    with path.open("rb") as file:
        for start in range(0, length, CHUNK_BYTES):
            yield file.read(min(CHUNK_BYTES, length - start))


def _keep_by_records(path: Path, last_round: int) -> Iterator[bytes]:
    """Yield the file without the lines of later rounds, checking every line."""
    return (f"{text}\n".encode() for text, record in _lines(path) if record.get("round", 0) <= last_round)


def _keep_by_tail(path: Path, last_round: int) -> Iterator[bytes]:
    """Yield the file without the lines of later rounds, which must all follow the last line of any other."""
    if not path.stat().st_size:
        return

    def round_of(line: bytes) -> Any:
        try:
            return json.loads(line).get("round")
        except ValueError, AttributeError:  # A full disk has cut the line. As a later round, it is dropped.
            return last_round + 1

    with path.open("rb") as file, _mapped_or_read(file) as text:
        # Search backwards for the last line of a round that is kept.
        end = text.rfind(b"\n") + 1
        while end:
            start = text.rfind(b"\n", 0, end - 1) + 1
            if (round_ := round_of(text[start:end])) is not None and round_ <= last_round:
                break
            end = start

        # Keep everything up to that line, and after it only the complete lines that belong to no round.
        yield from chunks_of(path, end)
        file.seek(end)
        yield from (line for line in file if line.endswith(b"\n") and round_of(line) is None)


def _mapped_or_read(file: BinaryIO) -> AbstractContextManager[mmap.mmap | bytes]:
    with IfSupported():
        return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    return nullcontext(file.read())


def _lines(path: Path) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield text and record of each line; an unreadable line is an error unless it is the last."""
    unreadable: int | None = None
    with path.open(encoding="utf-8", errors="replace") as file:
        for number, text in enumerate(file, start=1):
            if unreadable is not None:
                raise HpcFlError(f"{path}, line {unreadable}: not a JSON object; fix or remove that line")
            try:
                record = json.loads(text)
            except ValueError:
                record = None
            if not isinstance(record, dict):
                unreadable = number
            elif not isinstance(round_ := record.get("round", 0), (int, float)):
                advice = "expected a number; fix or remove that line"
                raise HpcFlError(f"{path}, line {number}: round is {round_!r}, {advice}")
            else:
                yield text.rstrip("\n"), record
