"""Generate the tables of docs/reference/disclosure.md from the kinds of message that the gate knows.

The tables stand between ``<!-- kinds -->`` and ``<!-- end -->``. The rest of the page is kept.

    python docs/tools/disclosure_table.py            exits with 1 if the page is out of date
    python docs/tools/disclosure_table.py --write    rewrites the tables
"""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Final

from hpc_fl.comm.gate import MessageKind
from hpc_fl.comm.gate.catalogue import kinds_by_module

PAGE: Final = Path(__file__).parents[1] / "reference" / "disclosure.md"
_BLOCK: Final = re.compile(r"(<!-- kinds -->\n).*?(<!-- end -->)", re.DOTALL)
_TITLES: Final = {
    "policy": "Agreeing on the run",
    "columns": "Columns and preprocessing",
    "parties": "Parties, and vertical runs",
    "updates": "Training",
    "scores": "Scores and records",
    "control": "Coordination and failures",
}
"""The heading of each module of kinds, in the order of a run."""
_HEADER: Final = (
    "| kind | content | under `exchange.secure` | the receivers then learn |\n| --- | --- | --- | --- |\n"
)


def _row(kind: MessageKind) -> str:
    form = "masked or encrypted" if kind.confidential else "may be clear"
    return f"| `{kind.name}` | {kind.content} | {form} | {kind.reveals} |\n"


def render(page: str) -> str:
    """Return ``page`` with current tables.

    Raises:
        ValueError: If the page has no place for the tables, or a module of kinds has no heading.
    """
    kinds = kinds_by_module()
    if untitled := kinds.keys() - _TITLES.keys():
        raise ValueError(f"the kinds in {sorted(untitled)} need a heading in {Path(__file__).name}")
    if not _BLOCK.search(page):
        raise ValueError(f"{PAGE.name} lacks the comments between which the tables stand")
    tables = "".join(
        f"\n### {title}\n\n{_HEADER}{''.join(map(_row, kinds[module]))}"
        for module, title in _TITLES.items()
        if module in kinds
    )
    return _BLOCK.sub(lambda match: f"{match[1]}{tables}\n{match[2]}", page)


def main() -> None:
    """Check the page, or rewrite it with ``--write``."""
    page = PAGE.read_text()
    if sys.argv[1:] == ["--write"]:
        PAGE.write_text(render(page))
    elif render(page) != page:
        sys.exit(f"{PAGE.name} is out of date: run python docs/tools/disclosure_table.py --write")


if __name__ == "__main__":
    main()
