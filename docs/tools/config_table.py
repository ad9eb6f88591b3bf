"""Generate the documentation's tables of configuration keys and of codecs.

A table of keys stands between ``<!-- keys: SECTION -->`` and ``<!-- end -->``, and is written from the
pydantic models. A key's meaning is the docstring below its field, and a component's meaning is its class's
docstring. The table after ``<!-- accept -->`` is written from ``ACCEPTABLE``. A table of codecs stands after
``<!-- codecs: FACT, FACT -->``. Its last column is written by hand, and is kept.

    python docs/tools/config_table.py            says what is missing or out of date (exit code 1)
    python docs/tools/config_table.py --write    rewrites the tables
"""

from __future__ import annotations

import ast
import dataclasses
import inspect
import json
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from itertools import pairwise
from pathlib import Path
from types import UnionType
from typing import Annotated, Any, Final, Literal, NamedTuple, Union, get_args, get_origin

from pydantic import BaseModel, Tag
from pydantic.fields import FieldInfo
from pydantic_core import PydanticUndefined

from hpc_fl.compression import limits
from hpc_fl.compression.four_bits import FOUR_BITS, spelled_out
from hpc_fl.compression.specs import SPECS, RotatedOneBitSpec, Spec
from hpc_fl.config import Config
from hpc_fl.config.accept import ACCEPTABLE
from hpc_fl.config.codecs import SECTIONS, WarmUp
from hpc_fl.config.section import FunctionName, Named
from hpc_fl.config.strategies import StrategySection

DOCS: Final = Path(__file__).parents[1]
PAGE: Final = DOCS / "reference" / "configuration.md"
PAGES: Final = (PAGE, DOCS / "communicate" / "compression.md", DOCS / "algorithms" / "codecs.md")

OWN: Final = "your own function"

_BLOCK: Final = re.compile(r"<!-- keys: (\S+) -->\n.*?<!-- end -->", re.DOTALL)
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
_CODEC_SPECS: Final = {SECTIONS[name]: spec for name, spec in SPECS.items()} | {WarmUp: limits.WarmUp}
"""The dataclass from whose fields each section of a codec is generated."""


class Row(NamedTuple):
    """The cells of a key."""

    type: str
    default: str
    meaning: str


class Member(NamedTuple):
    """A component of a section, or a section that has no choice."""

    paragraphs: list[str]
    rows: dict[str, Row]


def sections() -> Iterator[tuple[str, str, type[BaseModel]]]:
    """(title, prefix of the keys, model) of every table: ``run``, ``training``, ``strategy/fedavg``, ...

    A model that stands in several places (a codec, alone and in a chain) has one table.
    """
    yield "run", "", Config
    yield from _inner("", Config, set())


def _inner(
    prefix: str, model: type[BaseModel], seen: set[type[BaseModel]]
) -> Iterator[tuple[str, str, type[BaseModel]]]:
    for key, field in model.model_fields.items():
        path = f"{prefix}{key}"
        for tag, member in _members(field.annotation):
            if member not in seen:
                seen.add(member)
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


def rows(title: str, prefix: str, model: type[BaseModel]) -> dict[str, Row]:
    """The keys of one section, or of one member of it, whose ``name`` is not a key of its own."""
    return {
        f"{prefix}{key}": Row(_type_of(field), _default_in(model, key), _meaning(model, key))
        for key, field in model.model_fields.items()
        if not ("/" in title and key == "name" and "custom" not in title)
    }


def _meaning(model: type[BaseModel], key: str) -> str:
    """Return the docstring of a key's field, or that of the field which it overrides, or ""."""
    spec = model.spec if issubclass(model, StrategySection) else _CODEC_SPECS.get(model, object)
    for owner in (*spec.__mro__, *model.__mro__):
        if text := _field_docstrings(owner.__module__).get((owner.__name__, key)):
            return " ".join(_paragraphs(text))
    # A key that create_model adds has no line in the source.
    description = model.model_fields[key].description if model in _CODEC_SPECS else None
    return description or ""


@cache
def _field_docstrings(module: str) -> dict[tuple[str, str], str]:
    """Return the docstrings below the fields of a module's classes, by class and field."""
    if not module.startswith("hpc_fl."):
        return {}
    docstrings = {}
    for definition in ast.parse(inspect.getsource(sys.modules[module])).body:
        if isinstance(definition, ast.ClassDef):
            for statements in pairwise(definition.body):
                match statements:
                    case ast.AnnAssign(ast.Name(field)), ast.Expr(ast.Constant(str(text))):
                        docstrings[definition.name, field] = text
    return docstrings


def _paragraphs(docstring: str | None) -> list[str]:
    """Return a docstring's paragraphs as Markdown, each on one line."""
    paragraphs = inspect.cleandoc(docstring or "").replace("``", "`").split("\n\n")
    return [" ".join(paragraph.split()) for paragraph in paragraphs]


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
    options = spelled_out()  # With its rounding, qsgd is biased, and has other scales and defaults.
    codecs[f"`{FOUR_BITS}`"] = SPECS[options.pop("name")](**options)
    for name, codec in codecs.items():
        cells = [name, *(_FACTS[fact](codec) for fact in facts), last.get(name, "")]
        rows.append(f"| {' | '.join(cells)} |")
    return "\n".join((f"<!-- codecs: {match[1]} -->", *rows, "<!-- end -->"))


def _line(*cells: str) -> str:
    *others, meaning = cells
    escaped = meaning.replace("|", "\\|")
    return f"| {' | '.join(others)} | {escaped} |"


def _table(title: str, members: Mapping[str, Member]) -> str:
    """Return the table of a section.

    Where the section is a choice, the keys that all members have come first. Each member then has a row of
    its own, and its other keys below it. A key that equals its last row above is only named.
    """
    first = next(iter(members.values()))
    shared = {
        key: row
        for key, row in first.rows.items()
        if all(member.rows.get(key) == row for member in members.values())
    }
    lines = ["| key | type | default | meaning |", "|---|---|---|---|"]
    lines += [_line(f"`{key}`", *row) for key, row in shared.items()]
    if "" in members:
        # What follows the summary of a section's docstring stands above its table. Config's is about Python.
        notes = [] if title == "run" else first.paragraphs[1:]
        return "\n\n".join([*notes, "\n".join(lines)])

    above: dict[str, Row] = {}
    for name, member in members.items():
        rows = {key: row for key, row in member.rows.items() if key not in shared}
        repeated = [key for key, row in rows.items() if above.get(key) == row]
        names = ", ".join(f"`{key.rpartition('.')[2]}`" for key in repeated)
        lines.append(_line(f"**{name}**", names and f"also takes {names}", "", " ".join(member.paragraphs)))
        lines += [_line(f"`{key}`", *row) for key, row in rows.items() if key not in repeated]
        above |= rows
    return "\n".join(lines)


def tables() -> dict[str, dict[str, Member]]:
    """The members of each section by name. A section without a choice has a single member, named ""."""
    found: dict[str, dict[str, Member]] = {}
    for title, prefix, model in sections():
        section, _, name = title.partition("/")
        member = Member(_paragraphs(model.__doc__), rows(title, prefix, model))
        found.setdefault(section, {})[name.replace("custom", OWN)] = member
    return found


def render(page: str) -> str:
    """Return the page with every table rewritten."""
    known = tables()

    def rewritten(match: re.Match[str]) -> str:
        if match[1] not in known:
            raise SystemExit(f"{PAGE}: no section {match[1]!r}; there are {', '.join(known)}")
        return f"<!-- keys: {match[1]} -->\n{_table(match[1], known[match[1]])}\n<!-- end -->"

    entries = "".join(f"| `{entry}` | {meaning} |\n" for entry, meaning in ACCEPTABLE.items())
    page = _ACCEPT.sub(
        f"<!-- accept -->\n| entry | what you accept |\n|---|---|\n{entries}<!-- end -->", page
    )
    return _CODECS.sub(_of_codecs, _BLOCK.sub(rewritten, page))


def problems(page: str) -> list[str]:
    """Return a line for each missing meaning, and for each difference between the page and the models."""
    present = _BLOCK.findall(page)
    wrong = []
    for title, members in tables().items():
        if title not in present:
            wrong.append(f"section {title} has no table")
        for name, member in members.items():
            if name and not member.paragraphs[0]:
                wrong.append(f"{title}: {name} has no meaning; give its class a docstring")
            missing = [key for key, row in member.rows.items() if not row.meaning]
            wrong += [f"{key} has no meaning; write a docstring below its field" for key in missing]
    if render(page) != page:
        wrong.append("a table differs from the code; run python docs/tools/config_table.py --write")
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
