"""A pytest plugin that prints the costliest test files, so that new tests can be paid for.

CPU time includes the processes that a test waits for. Ranks from the fork server are not its children, and
show only in the elapsed time.
"""

import os
from collections import Counter

import pytest

_FILES_SHOWN = 20


def _cpu_seconds():
    return sum(os.times()[:4])


class CpuTimes:
    def __init__(self):
        self.cpu, self.elapsed = Counter(), Counter()
        self.last_reading = 0.0

    def pytest_runtest_logstart(self):
        self.last_reading = _cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        # The report carries the figure from an xdist worker to the process that prints the table.
        report = yield
        now = _cpu_seconds()
        report.cpu_seconds, self.last_reading = now - self.last_reading, now
        return report

    def pytest_runtest_logreport(self, report):
        file = report.nodeid.partition("::")[0]
        # The report of a crashed worker has no figure.
        self.cpu[file] += getattr(report, "cpu_seconds", 0.0)
        self.elapsed[file] += report.duration

    def pytest_terminal_summary(self, terminalreporter, config):
        if len(self.cpu) < 2:
            return
        terminalreporter.section(f"CPU time by file: {self.cpu.total():.0f} s in all")
        for file, seconds in self.cpu.most_common(None if config.get_verbosity() > 0 else _FILES_SHOWN):
            terminalreporter.line(f"{seconds:7.1f} s CPU {self.elapsed[file]:7.1f} s elapsed  {file}")
