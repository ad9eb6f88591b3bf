"""Fine-tuning records become text with both the question and the answer."""

import json

import numpy as np
import pytest

from hpc_fl import make_config
from hpc_fl.data.builtin.json_text import text_of
from hpc_fl.data.builtin.text import text as load_text
from hpc_fl.engine.assemble.data.reading import read_data
from hpc_fl.engine.plan.data.resume_info import ResumeInfo
from hpc_fl.errors import DataError

ASK = {"role": "user", "content": "Q"}
REPLY = {"role": "assistant", "content": "A"}
CHAT = "user: Q\nassistant: A"


def read(*records, field=None):
    return text_of("\n".join(map(json.dumps, records)), "a.jsonl", field)


@pytest.mark.parametrize(
    ("record", "text"),
    [
        ({"messages": [ASK, REPLY]}, CHAT),
        ({"id": "7", "prompt": "Q", "messages": [ASK, REPLY]}, CHAT),
        ({"messages": [ASK | {"content": [{"type": "text", "text": "Q"}]}, REPLY]}, CHAT),
        ({"messages": [REPLY | {"content": None, "tool_calls": ["f"]}]}, 'assistant: ["f"]'),
        ({"system": "S", "conversations": [{"from": "human", "value": "Q"}]}, "S\nhuman: Q"),
        ({"prompt": [ASK], "completion": [REPLY]}, CHAT),
        ({"prompt": "Q", "completion": "A", "conversation": "7"}, "Q\nA"),
        ({"prompt": "Q", "completion": " A"}, "Q A"),
        ({"prompt": "Q", "completion": 42}, "Q\n42"),
        ({"output": 0, "input": "I", "instruction": "Q"}, "Q\nI\n0"),
        ({"instruction": "Q", "input": "", "output": "A", "history": [["q", "a"]]}, "q\na\nQ\nA"),
        ({"instruction": "Q", "output": "A", "text": "T"}, "T"),
    ],
)
def test_all_parts_of_a_record_are_read(record, text):
    assert read(record, record) == f"{text}\n\n{text}"


def test_a_stored_run_continues_without_its_numeric_answers(tmp_path):
    (file := tmp_path / "a.jsonl").write_text('{"prompt": "QQ", "completion": 7}\n' * 50)
    config = make_config({"data": {"name": "text", "train": str(file), "length": 8}, "model": "transformer"})
    for is_stored in (False, True):
        tokens, _ = read_data(config, before=ResumeInfo(drops_numeric_answers=is_stored)).train.rows(
            np.arange(2)
        )
        assert (ord("7") in tokens) != is_stored


def test_a_field_selects_one_part_which_may_be_a_chat():
    record = {"prompt": "Q", "completion": "A", "chosen": [ASK, REPLY]}
    assert (read(record, field="completion"), read(record, field="chosen")) == ("A", CHAT)


@pytest.mark.parametrize("record", [{"prompt": "Q"}, {"messages": [ASK | {"content": [{"type": "image"}]}]}])
def test_a_record_that_cannot_be_read_whole_is_named(record):
    with pytest.raises(DataError, match="record 2 lacks a part"):
        read({"prompt": "Q", "completion": "A"}, record)


def test_one_notice_names_the_fields_that_are_not_learnt(tmp_path):
    def notices(**fields):
        for name in "ab":
            record = {"system": "S", "messages": [ASK, REPLY], "empty": None, **fields}
            (tmp_path / f"{name}.json").write_text(json.dumps([record] * 9))
        return [note for note in load_text(str(tmp_path / "*.json"), length=8).notes if "not used" in note]

    assert not notices()
    (notice,) = notices(chosen=REPLY, rejected=REPLY, tools=[{"name": "clock"}])
    assert notice.endswith("not used: chosen, rejected, tools")
