"""Generate the tables of docs/reference/compatibility.md from the declarations of modes and privacy features.

A table stands between ``<!-- compatibility: NAME -->`` and ``<!-- end -->``. The rest of the page is kept.

    python docs/tools/compatibility_table.py            exits with 1 if the page is out of date
    python docs/tools/compatibility_table.py --write    rewrites the tables
"""

from __future__ import annotations

import re
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final

from hpc_fl.config.compatibility.protections import PROTECTIONS
from hpc_fl.config.modes import DECLARATIONS, Mode
from hpc_fl.config.options import Options
from hpc_fl.engine.plan.step_ahead import PLAIN_OPTIONS

PAGE: Final = Path(__file__).parents[1] / "reference" / "compatibility.md"
_BLOCK: Final = re.compile(r"(<!-- compatibility: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
_DECLARED: Final = frozenset[str]().union(*(mode.options for mode in Mode))
_YES: Final = "✓"


def _table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "".join(f"| {' | '.join(cells)} |\n" for cells in (header, ["---"] * len(header), *rows))


def _names(options: Iterable[str]) -> str:
    """List options, and the values of one key after that key."""
    values: dict[str, list[str]] = defaultdict(list)
    for option in sorted(options):
        key, _, value = option.partition("=")
        values[key] += ["your own" if value == "custom" else f"`{value}`"] if value else []
    return "; ".join(f"`{key}`: {', '.join(own)}" if own else f"`{key}`" for key, own in values.items())


def _support_rows(columns: Sequence[Options]) -> list[list[str]]:
    """Return one row for the options that have the same marks.

    Options that every column supports have no row.
    """
    groups: dict[tuple[str, ...], list[str]] = defaultdict(list)
    for option in sorted(_DECLARED - _DECLARED.intersection(*columns)):
        groups[tuple(_YES if option in column else "" for column in columns)].append(option)
    return [[_names(options), *marks] for marks, options in groups.items()]


def _modes() -> str:
    rows = ([mode, DECLARATIONS[mode].selected_by, DECLARATIONS[mode].summary] for mode in Mode)
    return _table(["mode", "selected by", "how it works"], rows)


def _options() -> str:
    return _table(["option", *Mode], _support_rows([mode.options for mode in Mode]))


def _privacy() -> str:
    header = ["option", *(protection.title for protection in PROTECTIONS)]
    return _table(header, _support_rows([one.options | {one.option} for one in PROTECTIONS]))


def _reasons() -> str:
    rows = []
    for protection in PROTECTIONS:
        for reason in dict.fromkeys(protection.reasons.values()):
            options = [option for option, why in protection.reasons.items() if why == reason]
            rows.append([protection.title, _names(options), reason])
        rows.append([protection.title, "all others", protection.requirement])
    return _table(["feature", "rejected option", "reason"], rows)


def _step_ahead() -> str:
    return f"{_names(Mode.SYNCHRONOUS.options - PLAIN_OPTIONS)}.\n"


_TABLES: Final[dict[str, Callable[[], str]]] = {
    "modes": _modes,
    "options": _options,
    "privacy": _privacy,
    "reasons": _reasons,
    "step_ahead": _step_ahead,
}


def render(page: str) -> str:
    """Return ``page`` with current tables.

    Raises:
        ValueError: If the page lacks a table, or has an unknown one.
    """
    found = [match[2] for match in _BLOCK.finditer(page)]
    if sorted(found) != sorted(_TABLES):
        raise ValueError(f"{PAGE.name} has the tables {found}; expected {list(_TABLES)}")
    return _BLOCK.sub(lambda match: match[1] + _TABLES[match[2]]() + match[3], page)


def main() -> None:
    """Check the page, or rewrite it with ``--write``."""
    page = PAGE.read_text()
    if sys.argv[1:] == ["--write"]:
        PAGE.write_text(render(page))
    elif render(page) != page:
        sys.exit(f"{PAGE.name} is out of date: run python docs/tools/compatibility_table.py --write")


if __name__ == "__main__":
    main()
