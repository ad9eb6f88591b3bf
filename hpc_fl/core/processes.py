"""The state of other processes on this machine. Only the standard library is imported."""

from pathlib import Path


def is_running(pid: str) -> bool:
    """Return whether a process exists and is not a zombie."""
    try:
        # The state follows the command's name, which is in parentheses. Z is a zombie, and X is dead.
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
        return state not in "ZX"
    except OSError:
        return False
