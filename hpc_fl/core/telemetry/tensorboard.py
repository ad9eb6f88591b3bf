"""Scalars for TensorBoard, written without torch or TensorFlow."""

import importlib.util
import logging
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, Final

from hpc_fl.core.telemetry.background import BackgroundSink, Timed
from hpc_fl.core.telemetry.events import RunStarted
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.errors import HpcFlError

# Seconds until a scalar is on disk; TensorBoard itself polls every 30 s.
_FLUSH_SECONDS: Final = 10


class TensorBoardSink(BackgroundSink):
    """Writes the numbers of each round as scalars into `directory`; the step is the round.

    A thread imports tensorboard (0.4 s) and writes. A resumed run hides the points of an earlier session from
    its first round on. A ``required`` sink raises HpcFlError at once when tensorboard is not installed, and
    at the next event or at `close` when writing failed. Any other sink warns once, and writes no more.
    """

    def __init__(self, directory: Path, *, required: bool = True) -> None:
        if required and importlib.util.find_spec("tensorboard") is None:
            advice = 'pip install "hpc_fl[tensorboard]"'
            raise HpcFlError(f"TensorBoard output needs the package tensorboard: {advice}")
        super().__init__()
        self._directory = directory
        self._required = required

    def failed(self, why: Exception) -> None:
        if self._required:
            raise HpcFlError(f"TensorBoard files in {self._directory}: {why}") from why
        print_and_log(
            __name__,
            logging.WARNING,
            f"warning: the run writes no more TensorBoard files to {self._directory}: {why}. metrics.jsonl "
            "has all results. Set telemetry.tensorboard=false to do without these files.",
        )

    def write(self, events: Iterator[Timed]) -> None:
        from tensorboard.compat.proto.event_pb2 import Event as Record
        from tensorboard.compat.proto.event_pb2 import SessionLog
        from tensorboard.compat.proto.summary_pb2 import Summary
        from tensorboard.summary.writer.event_file_writer import EventFileWriter

        with closing(EventFileWriter(str(self._directory), flush_secs=_FLUSH_SECONDS)) as writer:
            for now, event in events:
                if isinstance(event, RunStarted):
                    start = SessionLog(status=SessionLog.START)
                    writer.add_event(Record(wall_time=now, step=event.first_round, session_log=start))
                else:
                    tagged = scalars(event.metrics).items()
                    summary = Summary(value=[Summary.Value(tag=tag, simple_value=x) for tag, x in tagged])
                    writer.add_event(Record(wall_time=now, step=event.round, summary=summary))


def scalars(metrics: Mapping[str, Any]) -> dict[str, float]:
    """Flatten a metrics.jsonl record to scalars by tag, joining nested keys with "/".

    Bytes are summed over ranks, lists of parties become their lengths, and "round" and "time" are omitted.
    """
    record: dict[str, Any] = {}
    for key, value in metrics.items():
        if key in ("cohort", "counted", "left_out"):
            record[f"{key}_size"] = len(value)
        elif key == "bytes_sent":
            record[key] = {kind: sum(sent) for kind, sent in value.items()}
        elif key not in ("round", "time"):
            record[key] = value
    return _flattened(record)


def _flattened(tree: Mapping[Any, Any]) -> dict[str, float]:
    """Return the numbers of nested mappings, whose keys may be the user's names of groups and metrics."""
    names = set(map(str, tree))
    by_tag: dict[str, float] = {}
    for key, value in tree.items():
        name = str(key)
        # Beside "a", the name "a/b" could be taken for an entry of "a".
        if any(name[:end] in names for end, letter in enumerate(name) if letter == "/"):
            name = name.replace("/", "%2F")
        if isinstance(value, Mapping):
            by_tag |= {f"{name}/{tag}": number for tag, number in _flattened(value).items()}
        elif isinstance(value, (int, float)):
            by_tag[name] = float(value)
    return by_tag
