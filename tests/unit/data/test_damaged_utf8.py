"""A named encoding is not applied to a file that is UTF-8 apart from some lines."""

import pytest

from hpc_fl.data.text_files import read_text
from hpc_fl.errors import DataError


@pytest.mark.parametrize("encoding", [None, "cp1252"])
@pytest.mark.parametrize("start", ["\ufeffa\nb\n", "ä\nö\n"], ids=["mark", "most lines"])
def test_a_damaged_line_of_a_utf8_file_is_named(tmp_path, start, encoding):
    (tmp_path / "a.csv").write_bytes(start.encode() + "ü\n".encode("cp1252"))
    with pytest.raises(DataError, match="line 3 is not UTF-8 text; repair that line"):
        read_text(tmp_path / "a.csv", encoding)


def test_a_line_that_is_utf8_by_chance_does_not_overrule_the_named_encoding(tmp_path):
    text = "ä\nö\nÄ°\n"
    (tmp_path / "a.csv").write_text(text, "cp1252")
    assert read_text(tmp_path / "a.csv", "cp1252") == text
