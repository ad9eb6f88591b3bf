"""The recorded cost of each test case, by which grids.py chooses the quick tests and those of CI.

``bash scripts/test.sh --record`` measures the costs again. A cost is the CPU time of the test's process and
all its descendants, which hardly depends on the machine's load.
"""

import fcntl
import json
import math
import os
import time
from contextlib import suppress
from functools import cache
from itertools import accumulate
from pathlib import Path

import psutil
import pytest

FILE = Path(__file__).with_name("costs.json")
"""Milliseconds by test file, and then by the name of the case."""


@cache
def recorded():
    """Return the contents of :data:`FILE`."""
    with FILE.open() as file:
        fcntl.flock(file, fcntl.LOCK_SH)  # Another session may be recording.
        return json.load(file)


def seconds_of(case):
    """Return the recorded cost of a collected test, or None."""
    file, _, name = case.nodeid.partition("::")
    milliseconds = recorded().get(file, {}).get(name)
    return None if milliseconds is None else milliseconds / 1000


def within(cases, seconds, *, at_least=0):
    """Return the cases without a record, and the cheapest others that together take at most ``seconds``."""
    unrecorded = [case for case in cases if seconds_of(case) is None]
    cheapest_first = sorted((case for case in cases if seconds_of(case) is not None), key=seconds_of)
    affordable = sum(total <= seconds for total in accumulate(map(seconds_of, cheapest_first)))
    return unrecorded + cheapest_first[: max(affordable, at_least)]


def share_of_a_file(seconds):
    """Return the most seconds with which the cheapest cases of all files take at most ``seconds`` together.

    Only the record decides, so every session finds the same share, whichever files it has collected.
    """
    steps = []  # For each case: the share with which its file can afford it, and its own cost.
    for cases in recorded().values():
        cheapest_first = sorted(cases.values())
        steps += zip(accumulate(cheapest_first), cheapest_first, strict=True)
    left = 1000 * seconds
    for share, milliseconds in sorted(steps):
        left -= milliseconds
        if left < 0:
            return (share - 0.5) / 1000  # Records are whole milliseconds.
    return math.inf


class Recorder:
    """A pytest plugin that adds the cases which pass in this process to the record in ``file``."""

    def __init__(self, file=FILE):
        self.file = file
        self.own_seconds = 0.0
        self.costs = {}
        self.not_passed = set()
        self.shared_seconds = 0.0

    def _cpu_seconds(self):
        """Return the CPU time of this process and its descendants, with those that they have waited for."""
        seconds = time.process_time() + os.times().children_user + os.times().children_system
        seconds -= self.own_seconds
        start = time.thread_time()
        for descendant in psutil.Process().children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                times = descendant.cpu_times()
                seconds += times.user + times.system + times.children_user + times.children_system
        self.own_seconds += time.thread_time() - start  # Listing the processes takes milliseconds.
        return seconds

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        start = self._cpu_seconds()
        self.shared_seconds = 0.0
        result = yield
        # A process that loses its parent leaves the tree, and takes its earlier time along.
        self.costs[item.nodeid] = max(0, self._cpu_seconds() - start - self.shared_seconds)
        return result

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        """Leave out a shared fixture, whose cost would move on to the next case if this one were dropped."""
        if fixturedef.scope == "function":
            return (yield)
        start = self._cpu_seconds()
        earlier_seconds = self.shared_seconds  # This fixture may ask for another, which must count once.
        result = yield
        self.shared_seconds = earlier_seconds + self._cpu_seconds() - start
        return result

    def pytest_runtest_logreport(self, report):
        # A skipped case would be its function's cheapest, and stand in for those that check something.
        if not report.passed:
            self.not_passed.add(report.nodeid)

    def pytest_sessionfinish(self):
        with self.file.open("r+") as file:
            fcntl.flock(file, fcntl.LOCK_EX)  # Several sessions and their workers record at once.
            merged = json.load(file)
            for nodeid in self.costs.keys() - self.not_passed:
                path, _, name = nodeid.partition("::")
                merged.setdefault(path, {})[name] = round(1000 * self.costs[nodeid])
            file.seek(0)
            file.write(json.dumps(merged, indent=0, sort_keys=True) + "\n")
            file.truncate()
