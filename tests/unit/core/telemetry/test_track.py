"""Progress of long commands: a bar on a terminal, lines in a log, and never on standard output."""

import os
import pty
import subprocess
import sys

import pytest

PROGRAM = """
import sys, time
from hpc_fl.core.telemetry.track import track
for name in track({"first [a]": "one", "second": "two"}):
    time.sleep(0.01)
    print(name)
"""


def test_a_log_has_a_line_for_each_step() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True)
    assert done.stdout == "one\ntwo\n"
    assert done.stderr == "1/2 first [a]\n2/2 second, 0:00:00 left\n"


@pytest.mark.parametrize("both", [False, True])
def test_a_terminal_has_a_bar_and_what_is_printed_stays_whole(both: bool) -> None:
    terminal, end = pty.openpty()
    out = end if both else subprocess.PIPE
    env = os.environ | {"TERM": "xterm", "COLUMNS": "100"}
    with subprocess.Popen([sys.executable, "-c", PROGRAM], stdout=out, stderr=end, env=env) as process:
        os.close(end)
        shown = b""
        while chunk := _read(terminal):
            shown += chunk
        printed = process.stdout.read() if process.stdout else b""
    os.close(terminal)
    assert process.returncode == 0
    assert b"1/2 first [a]" in shown
    assert b"2/2 second, 0:00:0" in shown
    assert (b"one\r\n" in shown) is both
    assert printed == (b"" if both else b"one\ntwo\n")


def _read(terminal: int) -> bytes:
    try:
        return os.read(terminal, 1 << 16)
    except OSError:  # the other end is closed
        return b""
