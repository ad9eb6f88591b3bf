"""The package's docstrings show none of the damage that reflowing text or moving code leaves behind."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
DEFINITIONS = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
SECTION = "(Args|Attributes|Returns|Yields|Raises):"
REFLOWS = {
    "a table's rule shares a line with text": re.compile(r"^ *={4,} +\w|[\w.] +={4,}$", re.MULTILINE),
    "a section runs into a paragraph": re.compile(rf"\. {SECTION}|^ *{SECTION} \S", re.MULTILINE),
    "a word is alone in mid-sentence": re.compile(r"^( *)\S.{90,}\n\1[a-z]+\n\1\S", re.MULTILINE),
}


def problems(node):
    """Yield the line and the fault of each damaged docstring in a node's body, at any depth."""
    previous = None
    for statement in getattr(node, "body", ()):
        match statement:
            case ast.Expr(ast.Constant(str(text))):
                is_opening = previous is None and isinstance(node, DEFINITIONS)
                follows_name = isinstance(previous, ast.Assign | ast.AnnAssign | ast.TypeAlias)
                if not (is_opening or (follows_name and previous.end_lineno + 1 == statement.lineno)):
                    yield statement.lineno, "the docstring belongs to nothing"
                for fault, pattern in REFLOWS.items():
                    if pattern.search(text):
                        yield statement.lineno, fault
        yield from problems(statement)
        previous = statement


def test_no_docstring_is_garbled_or_stray():
    found = [
        f"{path.relative_to(ROOT)}:{line}: {fault}"
        for package in ("hpc_fl", "benchmarks")
        for path in sorted((ROOT / package).rglob("*.py"))
        for line, fault in problems(ast.parse(path.read_bytes()))
    ]
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    "source",
    [
        '"""A plan.\n\n======\n========== levels\nOne or two. ======\n==========\n"""',
        'def double(x):\n    """Double a number. Args: x: The number."""',
        f'"""{"word " * 20}of\nany\nshape."""',
        'SIZE = 1\n"""The size."""\n"""A limit that has moved."""',
        'SIZE = 1\n\n"""A limit that has moved."""',
    ],
    ids=["table", "section", "word", "second docstring", "detached docstring"],
)
def test_damage_is_found(source):
    assert len(list(problems(ast.parse(source)))) == 1
