"""Generate the documentation's tables of configuration keys and of codecs.

A table stands between ``<!-- keys: SECTION -->`` and ``<!-- end -->``. Key, type and default are written from
the pydantic models; the last column, the meaning, is written by people and kept. So is the last column of the
tables of codecs, which stand between ``<!-- codecs: FACT, FACT -->`` and ``<!-- end -->``. The table
after ``<!-- accept -->`` is written from ``ACCEPTABLE``.

    python docs/tools/config_table.py            says what is missing or wrong (exit code 1)
    python docs/tools/config_table.py --write    rewrites the tables; new keys get an empty meaning
"""

from __future__ import annotations

import dataclasses
import json
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import UnionType
from typing import Annotated, Any, Final, Literal, Union, get_args, get_origin

from pydantic import BaseModel, Tag
from pydantic.fields import FieldInfo
from pydantic_core import PydanticUndefined

from hpc_fl.compression.four_bits import FOUR_BITS, spelled_out
from hpc_fl.compression.specs import SPECS, RotatedOneBitSpec, Spec
from hpc_fl.config import Config
from hpc_fl.config.accept import ACCEPTABLE
from hpc_fl.config.codecs import SECTIONS
from hpc_fl.config.options import keys
from hpc_fl.config.section import Custom, FunctionName, Named

DOCS: Final = Path(__file__).parents[1]
PAGE: Final = DOCS / "reference" / "configuration.md"
PAGES: Final = (PAGE, DOCS / "federated" / "compression.md", DOCS / "algorithms" / "codecs.md")

Rows = dict[str, tuple[str, str]]
"""Type and default of each key."""
Meanings = dict[str, dict[str, str]]
OWN: Final = "your own function"

_BLOCK: Final = re.compile(r"<!-- keys: (\S+) -->\n(.*?)<!-- end -->", re.DOTALL)
_CODECS: Final = re.compile(r"<!-- codecs: ([^\n]+) -->\n(.*?)<!-- end -->", re.DOTALL)
_ACCEPT: Final = re.compile(r"<!-- accept -->\n.*?<!-- end -->", re.DOTALL)
_NAMES: Final[dict[Any, str]] = {
    type(None): "null",
    int: "integer",
    float: "number",
    str: "text",
    bool: "boolean",
    Path: "path",
}
_BOUNDS: Final = (("ge", ">="), ("gt", ">"), ("lt", "<"), ("le", "<="))
_ONE_MEANING: Final = (
    keys("data", "verify")
    | keys("strategy", "weighting lr staleness tau beta1 beta2")
    | keys("exchange.aggregator", "bucket attackers")
    | keys("exchange.codec", "k schedule personal")
    | keys("exchange.topology", "rows degree")
    | keys("pace", "push pull")
)
"""Keys that mean the same in every component, and so need one row. Equal types do not prove that."""


def sections() -> Iterator[tuple[str, str, type[BaseModel]]]:
    """(title, prefix of the keys, model) of every table: ``run``, ``training``, ``strategy/fedavg``, ...

    A model that stands in several places (a codec, alone and in a chain) has one table.
    """
    yield "run", "", Config
    yield from _inner("", Config, set())


def _inner(
    prefix: str, model: type[BaseModel], seen: set[tuple[str, type[BaseModel]]]
) -> Iterator[tuple[str, str, type[BaseModel]]]:
    for key, field in model.model_fields.items():
        path = f"{prefix}{key}"
        members = dict(_members(field.annotation))
        if members and all(("", member) in seen for member in members.values() if member is not Custom):
            continue  # a choice that another key has, too: its table is there
        for tag, member in members.items():
            found = path if member is Custom else "", member
            if found not in seen:
                seen.add(found)
                yield (f"{path}/{tag}" if tag else path), f"{path}.", member
                yield from _inner(f"{path}.", member, seen)


def _members(annotation: Any) -> Iterator[tuple[str, type[BaseModel]]]:
    """The section models within a type, by their tag (empty where the section has no choice)."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield "", annotation
    elif get_origin(annotation) is Annotated and any(isinstance(a, Tag) for a in get_args(annotation)):
        yield next(a.tag for a in get_args(annotation) if isinstance(a, Tag)), get_args(annotation)[0]
    else:
        for part in get_args(annotation):
            yield from _members(part)


def rows(title: str, prefix: str, model: type[BaseModel]) -> Rows:
    """The keys of one section, or of one member of it, whose ``name`` is not a key of its own."""
    return {
        f"{prefix}{key}": (_type_of(field), _default_in(model, key))
        for key, field in model.model_fields.items()
        if not ("/" in title and key == "name" and "custom" not in title)
    }


def _type_of(field: FieldInfo) -> str:
    return _text(field.annotation, field.metadata)


def _text(annotation: Any, metadata: list[Any]) -> str:
    """A type as a reader of the page would say it."""
    arguments = get_args(annotation)
    if list(_members(annotation)) and get_origin(annotation) is tuple:
        return "list of sections"
    if list(_members(annotation)):
        return "section" + (" or null" if type(None) in arguments else "")
    if (annotation, *metadata) == _plain(FunctionName):
        return "`package.module:function`"
    return _GENERIC.get(get_origin(annotation), lambda _: _simple(annotation, metadata))(annotation)


_GENERIC: Final[dict[Any, Callable[[Any], str]]] = {
    Annotated: lambda a: _text(*_unpacked(a)),
    Literal: lambda a: ", ".join(f"`{value}`" for value in get_args(a)),
    Union: lambda a: " or ".join(_text(part, []) for part in get_args(a)),
    UnionType: lambda a: " or ".join(_text(part, []) for part in get_args(a)),
    tuple: lambda a: f"list of {_text(get_args(a)[0], [])}",
    dict: lambda a: f"mapping to {_text(get_args(a)[1], [])}".removesuffix(" to anything"),
}


def _simple(annotation: Any, metadata: list[Any]) -> str:
    said = _NAMES.get(annotation, "anything")
    bounds = [f"{sign} {_number(getattr(m, b))}" for m in metadata for b, sign in _BOUNDS if hasattr(m, b)]
    patterns = [m.pattern for m in metadata if getattr(m, "pattern", None)]
    matching = f" matching `{patterns[0]}`".replace("|", "\\|") if patterns else ""
    return f"{said} {', '.join(bounds)}".strip() + matching


def _number(bound: float) -> str:
    return {2**31: "2^31", 2**63: "2^63"}.get(int(bound), f"{bound:g}")


def _unpacked(annotation: Any) -> tuple[Any, list[Any]]:
    base, *extras = get_args(annotation)
    flat = [m for extra in extras for m in (extra.metadata if isinstance(extra, FieldInfo) else [extra])]
    return base, flat


def _plain(annotation: Any) -> tuple[Any, ...]:
    base, metadata = _unpacked(annotation)
    return (base, *metadata)


def _default_in(model: type[BaseModel], key: str) -> str:
    # A run replaces an unset block by auto, whereas an explicit null selects one scale.
    if model is SECTIONS["onebit"] and key == "block":
        return "`auto`"
    return _default_of(model.model_fields[key])


def _default_of(field: FieldInfo) -> str:
    if field.default_factory is not None:
        return "`{}`"
    if field.default is PydanticUndefined:
        return "required"
    default = field.default
    if isinstance(default, Named):
        return f"`{default.name}`"
    if isinstance(default, BaseModel):
        return ""
    if isinstance(default, Path):
        return f"`{default}`"
    return f"`{json.dumps(default)}`"


def _gossip_methods(codec: Spec) -> str:
    methods = list(codec.mixed_by)
    if "choco" in methods:  # Lookahead builds on CHOCO, so the specifications do not list it.
        methods.insert(methods.index("choco") + 1, "lookahead")
    return ", ".join(f"`{method}`" for method in methods) or "none"


_OPTIONS: Final = {"ratio": 0.01, "eps": 1.0}
"""For codecs that cannot do without."""
_FACTS: Final[dict[str, Callable[[Spec], str]]] = {
    "id": lambda codec: str(codec.id),
    "bytes": lambda codec: codec.formula,
    "linear": lambda codec: "yes" if codec.linear else "no",
    "unbiased": lambda codec: "yes" if codec.unbiased else "no",
    "error feedback": lambda codec: "on" if codec.needs_feedback else "off",
    "collective": lambda codec: f"`{codec.carried_by[0]}`",
    "gossip": _gossip_methods,
}


def _of_codecs(match: re.Match[str]) -> str:
    """A table of codecs, rewritten from their specifications; the last column is kept."""
    facts, (title, _, *old) = match[1].split(", "), match[2].splitlines()
    last = {line.split("|")[1].strip(): line.rsplit("|", 2)[1].strip() for line in old}
    titles = ["codec", *facts, title.rsplit("|", 2)[1].strip()]
    rows = [f"| {' | '.join(titles)} |", "|---" * len(titles) + "|"]
    kinds = {f"`{name}`": kind for name, kind in SPECS.items()}
    if "id" in facts:  # This form has no name of its own, but its payloads have an id.
        kinds["`onebit`, rotated"] = RotatedOneBitSpec
    codecs = {}
    for name, kind in kinds.items():
        known = {option.name for option in dataclasses.fields(kind)}
        codecs[name] = kind(**{key: value for key, value in _OPTIONS.items() if key in known})
    if "gossip" in facts:  # With its rounding, qsgd has other defaults.
        options = spelled_out()
        codecs[f"`{FOUR_BITS}`"] = SPECS[options.pop("name")](**options)
    for name, codec in codecs.items():
        cells = [name, *(_FACTS[fact](codec) for fact in facts), last.get(name, "")]
        rows.append(f"| {' | '.join(cells)} |")
    return "\n".join((f"<!-- codecs: {match[1]} -->", *rows, "<!-- end -->"))


def _rows(options: Rows, meanings: Mapping[str, str]) -> list[str]:
    return [
        f"| `{key}` | {kind} | {default} | {meanings.get(key, '')} |"
        for key, (kind, default) in options.items()
    ]


def _table(title: str, members: Mapping[str, Rows], old: Meanings) -> str:
    """The table of a section. Where the section is a choice, keys that all members have come first; then each
    member has a row of its own, and its other keys below it. A key of ``_ONE_MEANING`` is only named in the
    member's row, if its last row above has the same type and default.
    """
    chosen = {member: options for member, options in members.items() if member}
    first = next(iter(members.values()))
    shared = {key for key in first if all(first[key] == options.get(key) for options in members.values())}
    shared = shared if len(chosen) != 1 else set()
    lines = _rows({key: value for key, value in first.items() if key in shared}, old.get("", {}))
    above: Rows = {}
    for member, options in chosen.items():
        meanings = old.get(member, {})
        own = {key: value for key, value in options.items() if key not in shared}
        repeated = [key for key in own if key in _ONE_MEANING and above.get(key) == own[key]]
        names = ", ".join(f"`{key.rpartition('.')[2]}`" for key in repeated)
        takes = f" also takes {names}" if repeated else ""
        lines.append(f"| **{member}** |{takes} | | {meanings.get('', '')} |")
        lines += _rows({key: value for key, value in own.items() if key not in repeated}, meanings)
        above |= own
    return "\n".join(
        (
            f"<!-- keys: {title} -->",
            "| key | type | default | meaning |",
            "|---|---|---|---|",
            *lines,
            "<!-- end -->",
        )
    )


def tables() -> dict[str, dict[str, Rows]]:
    """The rows of each member of each section; one without a choice has a single member."""
    found: dict[str, dict[str, Rows]] = {}
    for title, prefix, model in sections():
        section, _, member = title.partition("/")
        found.setdefault(section, {})[member.replace("custom", OWN)] = rows(title, prefix, model)
    return found


def render(page: str) -> str:
    """The page with every table rewritten from the models, meanings kept."""
    known = tables()

    def rewritten(match: re.Match[str]) -> str:
        if match[1] not in known:
            raise SystemExit(f"{PAGE}: no section {match[1]!r}; there are {', '.join(known)}")
        return _table(match[1], known[match[1]], _meanings(match[2]))

    entries = "".join(f"| `{entry}` | {meaning} |\n" for entry, meaning in ACCEPTABLE.items())
    page = _ACCEPT.sub(
        f"<!-- accept -->\n| entry | what you accept |\n|---|---|\n{entries}<!-- end -->", page
    )
    return _CODECS.sub(_of_codecs, _BLOCK.sub(rewritten, page))


def _meanings(block: str) -> Meanings:
    """The last column by key, within the member that the key stands below; the member's own has no key."""
    found: Meanings = {"": {}}
    member = ""
    for line in block.splitlines():
        cells = [cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]]
        if len(cells) == 4 and cells[0].startswith("**"):
            member = cells[0].strip("*")
            found[member] = {"": cells[3]}
        elif len(cells) == 4 and cells[0].startswith("`"):
            found[member][cells[0].strip("`")] = cells[3]
    return found


def problems(page: str) -> list[str]:
    """Return one line for each difference between the page and the configuration's models."""
    present = {match[1]: match[2] for match in _BLOCK.finditer(page)}
    wrong = [f"section {title} has no table" for title in tables() if title not in present]
    wrong += [
        f"{title}: {member} {key} has no meaning"
        for title, block in present.items()
        for member, meanings in _meanings(block).items()
        for key, meaning in meanings.items()
        if not meaning
    ]
    if not wrong and render(page) != page:
        wrong.append("a type or a default differs from the code")
    return wrong


def main() -> None:
    """Checks the pages, or rewrites them with ``--write``."""
    for page in PAGES if sys.argv[1:] == ["--write"] else ():
        page.write_text(render(page.read_text()))
    found = problems(PAGE.read_text())
    differing = [page.name for page in PAGES[1:] if render(page.read_text()) != page.read_text()]
    found += [f"{name}: a table of codecs differs from the specifications" for name in differing]
    print("\n".join(found) or "the tables agree with the models")
    sys.exit(1 if found else 0)


if __name__ == "__main__":
    main()
