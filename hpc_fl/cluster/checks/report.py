"""Runs checks on all ranks under a time limit, and keeps their report on disk at every moment."""

import faulthandler
import json
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import torch

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.launch.liveness import format_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.core.outputs import is_stream, replace_durably
from hpc_fl.errors import EXIT_FAILURE, ConfigError

_GRACE: Final = 20.0
"""The seconds beyond a check's limit in which the ranks must have compared their results."""


class Report:
    """The results so far. Only a rank with a ``path`` writes and prints them.

    Attributes:
        content: The JSON document. A check keeps the result "started" if the job ends during it.
    """

    def __init__(self, path: Path | None, limit: float) -> None:
        self._path = path
        self.limit = limit
        self.content: dict[str, Any] = {"ok": False, "warnings": [], "checks": []}

    def say(self, text: str) -> None:
        """Print a line once for all ranks."""
        if self._path is not None:
            print(text, flush=True)

    def warn(self, text: str) -> None:
        """Report a finding that costs speed, but is no failure."""
        self.content["warnings"].append(text)
        self.say(f"warning  {text}")

    def write(self, *, is_final: bool = False) -> None:
        """Replace the file. A stream gets only the final report. Raises ConfigError on failure."""
        try:
            if self._path is not None and (is_final or not is_stream(self._path)):
                replace_durably(self._path, json.dumps(self.content, indent=1).encode() + b"\n")
        except OSError as error:
            raise ConfigError(
                f"--json: cannot write {self._path} ({error.strerror}); choose another"
            ) from None

    @contextmanager
    def check(self, name: str) -> Iterator[dict[str, Any]]:
        """Write a check's name, and yield its entry. The process exits if the block lasts far too long."""
        entry = dict[str, Any](name=name, result="started")
        began = time.monotonic()
        self.content["checks"].append(entry)
        self.write()
        # This timer also ends a process that hangs with the interpreter lock, or waits for a frozen rank.
        faulthandler.dump_traceback_later(self.limit + _GRACE, file=2, exit=True)
        try:
            entry["result"] = "ok"
            yield entry
        except BaseException as error:
            entry.update(result="failed", errors={"0": f"{type(error).__name__}: {error}"})
            raise
        finally:
            faulthandler.cancel_dump_traceback_later()
            entry["seconds"] = round(time.monotonic() - began, 3)
            self.write()
            self.say(f"{entry['result']:<9}{name}{_first_problem(entry)}")

    def finish(self) -> int:
        """Write and print the verdict, and return the exit code."""
        failed = [entry["name"] for entry in self.content["checks"] if entry["result"] != "ok"]
        self.content["ok"] = not failed
        self.write(is_final=True)
        self.say(f"{len(failed)} of {len(self.content['checks'])} checks failed; the report is {self._path}")
        return EXIT_FAILURE if failed else 0


def _first_problem(entry: dict[str, Any]) -> str:
    """Return the end of a check's line: the ranks that failed, with the first error, or those that hang."""
    if errors := entry.get("errors"):
        return f": on {format_ranks(list(errors))}: {next(iter(errors.values())).splitlines()[0]}"
    return f": on {format_ranks(list(entry['stacks']))}" if "stacks" in entry else ""


class Runner:
    """Runs each check in a thread, so that the ranks can still tell each other who hangs in it.

    Args:
        report: Receives the results.
        control: All ranks. No check may use this transport.
        device: This rank's device.
    """

    def __init__(self, report: Report, control: Transport, device: torch.device) -> None:
        self.report = report
        self._control = control
        self.device = device

    def __call__(self, name: str, check: Callable[[], object]) -> bool:
        """Run a check on every rank (collective). Return whether it passed, or end the job if it hangs."""
        with self.report.check(name) as entry:
            self._control.barrier()  # The name is on disk before any rank can crash.
            outcomes = allgather_json(self._control, self._attempt(check))
            for key, result in (("stacks", "hung"), ("errors", "failed")):
                by_rank = {str(rank): outcome[key] for rank, outcome in enumerate(outcomes) if key in outcome}
                if by_rank:
                    entry.update({"result": result, key: by_rank})
        if "stacks" in entry:  # A thread that hangs cannot be stopped, so the whole job has to end.
            self.report.finish()
            self._control.barrier()
            self._control.abort(EXIT_FAILURE)
        return "errors" not in entry

    def _attempt(self, check: Callable[[], object]) -> dict[str, str]:
        """Run a check here. Return {} if it passes, {"errors": text} if it fails, or {"stacks": text}.

        The last means that it still runs after the time limit, and the text shows where.
        """
        outcome = {}

        def run() -> None:
            try:
                if self.device.type == "cuda":
                    torch.cuda.set_device(self.device)
                check()
            except Exception as error:
                summary = " ".join(str(error).split())
                outcome["errors"] = f"{type(error).__name__}: {summary}\n{traceback.format_exc()}"

        thread = threading.Thread(target=run, name="hpc_fl check", daemon=True)
        thread.start()
        thread.join(self.report.limit)
        if thread.is_alive() and (frame := sys._current_frames().get(thread.ident or 0)):
            return {"stacks": "".join(traceback.format_stack(frame))}
        return outcome
