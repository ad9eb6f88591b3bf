"""The manual's tables of keys and codecs are those that docs/tools/config_table.py writes from the code."""

import re
import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest
from pydantic.fields import FieldInfo

from hpc_fl.config.data import Digits
from hpc_fl.config.schema import Stop

ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def tool():
    return SimpleNamespace(**runpy.run_path(str(ROOT / "docs" / "tools" / "config_table.py")))


def test_every_key_has_its_row_and_its_meaning(tool):
    assert tool.problems(tool.PAGE.read_text()) == []


def test_the_tables_of_keys_are_written_from_nothing(tool):
    page = tool.PAGE.read_text()
    emptied = re.sub(r"(?s)(<!-- (?:keys: \S+|accept) -->\n).*?(<!-- end -->)", r"\1\2", page)
    assert "|" not in emptied
    assert tool.render(emptied) == page


def test_a_missing_key_a_wrong_default_and_an_edited_meaning_are_noticed(tool):
    page = tool.PAGE.read_text()
    row = next(line for line in page.splitlines() if line.startswith("| `rounds` |"))
    assert tool.problems(page.replace(row + "\n", ""))
    assert tool.problems(page.replace("| `30` |", "| `31` |"))
    assert tool.problems(page.replace("Total number", "Number"))
    assert tool.problems(page.replace("<!-- keys: comm -->", ""))


def test_a_key_and_a_component_without_a_meaning_are_noticed(tool, monkeypatch):
    monkeypatch.setitem(Stop.model_fields, "hours", FieldInfo.from_annotated_attribute(float, 1.0))
    monkeypatch.setattr(Digits, "__doc__", None)
    problems = tool.problems(tool.render(tool.PAGE.read_text()))
    assert [problem.partition(" has no meaning")[0] for problem in problems] == ["stop.hours", "data: digits"]


def test_no_meaning_links_to_a_page(tool):
    for table in re.findall(r"(?s)<!-- keys: .*?<!-- end -->", tool.PAGE.read_text()):
        assert not re.search(r"\]\(|\.md\b", table)


def test_the_row_of_fourbit_is_not_that_of_qsgd(tool):
    table = "<!-- codecs: bytes, unbiased, error feedback -->\n| codec | note |\n|---|---|\n<!-- end -->"
    rows = tool.render(table).splitlines()
    assert "| `qsgd` | w ceil(n/8) + 4 ceil(n/B) | yes | off |  |" in rows
    assert "| `fourbit` | 34 ceil(n/64) | no | on |  |" in rows


def test_tables_of_codecs_say_what_the_specifications_say(tool):
    for page in tool.PAGES[1:]:
        text = page.read_text()
        assert tool.render(text) == text, f"{page}: python docs/tools/config_table.py --write"
        assert "| `fourbit` | " in text
