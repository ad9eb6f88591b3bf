"""The layout of ``--help``: groups of commands, and examples."""

from collections.abc import Mapping
from typing import Any, Final

from typer.core import TyperGroup

GROUPS: Final[Mapping[str, tuple[str, ...]]] = {
    "Train": ("train", "run"),
    "Prepare a run": ("doctor", "config", "data", "plan", "epsilon"),
    "Use the results": ("report", "compare", "export", "apply"),
    "Slurm jobs": ("submit", "status", "logs", "cancel"),
    "Cross-site training": ("lead", "site", "keys", "sites"),
    "Performance": ("bench", "probe", "predict"),
}
"""The commands under each heading of ``hpc-fl --help``, in the order in which they are listed."""


class GroupedCommands(TyperGroup):
    """Lists the commands under the headings of :data:`GROUPS`, each with its whole summary."""

    def list_commands(self, ctx: Any) -> list[str]:
        return [name for names in GROUPS.values() for name in names]

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        width = max(map(len, self.commands))
        for heading, names in GROUPS.items():
            summaries = [(self.commands[name].help or "").partition("\n")[0] for name in names]
            padded_names = [name.ljust(width) for name in names]
            with formatter.section(heading):
                formatter.write_dl(list(zip(padded_names, summaries, strict=True)))


def examples(*arguments: str, program: str = "hpc-fl") -> str:
    """Return a help epilog with one example for each string of arguments to ``program``."""
    # Click does not rewrap a paragraph that starts with a backspace character.
    return "\n".join(["\b", "Examples:", *(f"  {program} {line}" for line in arguments)])
