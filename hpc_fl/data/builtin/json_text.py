"""Takes the text out of a JSON or JSON Lines file, whose keys and escapes a model should not learn."""

import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

from hpc_fl.core.json_input import parse_json
from hpc_fl.data.builtin.dialogues import QUESTIONS, chat_text, dialogue_text, unused_keys
from hpc_fl.errors import DataError, few

_SUFFIXES: Final = (".json", ".jsonl", ".ndjson")
_USUAL_FIELD: Final = "text"
_BETWEEN_RECORDS: Final = "\n\n"
_AS_IT_IS: Final = "or data.field=false to learn the file as it is"
_MESSAGES: Final = "messages with a role and text as content"
_FORMS: Final = f"{_MESSAGES}, or prompt and completion, or instruction and output"


def text_of(
    content: str,
    file: str,
    field: str | None,
    *,
    numeric_answers: bool = True,
    unused: set[str] | None = None,
) -> str:
    """Return a file's text. Of JSON records, that is their ``field``, with an empty line between them.

    Args:
        content: The file's content.
        file: Its path.
        field: The key of the text or of a chat. None takes ``text``, or the only key with text, or else all
            parts of fine-tuning records.
        numeric_answers: Whether a question that is the only key with text keeps its answer, a number.
        unused: Receives the keys of fine-tuning records that are not part of the text.

    Raises:
        DataError: If the key is unknown or missing from a record, or a line of JSON Lines is damaged.
    """
    records = _records(content.removeprefix("\ufeff"), file)
    if records is None:
        return content
    if all(isinstance(record, str) for record in records):
        return _BETWEEN_RECORDS.join(records)
    key = field or _only_text_field(records)
    # The question is the only text because the answers are numbers. Take whole dialogues, to keep these.
    if numeric_answers and field is None and key in QUESTIONS and all(map(dialogue_text, records)):
        key = None
    if key is None and unused is not None:
        unused.update(name for record in records for name in unused_keys(record))
    text = _BETWEEN_RECORDS.join(_dialogues(records, file) if key is None else _texts(records, file, key))
    return text.encode(errors="replace").decode()  # An escape may be half of a surrogate pair.


def _records(content: str, file: str) -> list[Any] | None:
    """Parse JSON Lines or one JSON value. Return None for other text, unless the file's name says JSON."""
    is_named_json = Path(file).suffix.lower() in _SUFFIXES
    if not is_named_json and not content.lstrip().startswith(("{", "[")):
        return None
    try:
        whole = parse_json(content)
        records = whole if isinstance(whole, list) else [whole]
    except ValueError as whole_error:
        # The file's first lines would get the blame for a value that spans several.
        if is_named_json and not isinstance(whole_error, json.JSONDecodeError):
            raise DataError(f"{file} cannot be read ({whole_error}). Correct it, {_AS_IT_IS}.") from None
        records = []
        # splitlines() would also split at characters that a JSON string may contain, such as U+2028.
        for number, line in enumerate(content.split("\n"), 1):
            try:
                if line.strip():
                    records.append(parse_json(line))
            except ValueError as error:
                if not is_named_json:
                    return None
                reason = error.msg if isinstance(error, json.JSONDecodeError) else error
                raise DataError(
                    f"{file}, line {number}: not JSON ({reason}). Correct the line, {_AS_IT_IS}."
                ) from error
    return records if is_named_json or all(isinstance(record, dict) for record in records) else None


def _keys(records: Iterable[Any]) -> list[str]:
    return list({key: None for record in records if isinstance(record, dict) for key in record})


def _only_text_field(records: list[Any]) -> str | None:
    if _USUAL_FIELD in _keys(records):
        return _USUAL_FIELD
    # Beside a list of messages, the only string would be an id or a title, so lists count as text too.
    entries = (entry for record in records if isinstance(record, dict) for entry in record.items())
    candidates: set[str] = {key for key, value in entries if isinstance(value, str | list | dict)}
    return candidates.pop() if len(candidates) == 1 else None


def _dialogues(records: list[Any], file: str) -> Iterator[str]:
    texts = list(map(dialogue_text, records))
    if not any(texts):
        raise DataError(
            f"{file} holds JSON records with the keys {few(_keys(records)) or '(none)'}. Which is the text? "
            f"Give each record {_FORMS}. Otherwise set data.field to one key, {_AS_IT_IS}."
        )
    if None in texts:
        raise DataError(
            f"{file}: record {texts.index(None) + 1} lacks a part, or has one that is no text. Give it "
            f"{_FORMS}, or remove it."
        )
    return filter(None, texts)


def _texts(records: list[Any], file: str, field: str) -> Iterator[str]:
    """Yield each record's string or chat under ``field``. A null is skipped, and anything else raises."""
    for number, record in enumerate(records, 1):
        # Ellipsis stands for a missing key, which is not the same as null.
        value = record.get(field, ...) if isinstance(record, dict) else ...
        text = value if isinstance(value, str) else chat_text(value)
        if text is not None:
            yield text
        elif value is not None:
            instead = "no such key" if value is ... else f"a {type(value).__name__} there"
            others = [key for key in _keys(records) if key != field]
            choice = f"set data.field to another key ({few(others)}), " if others else ""
            raise DataError(
                f"{file}: record {number} has no string under {field!r}, but {instead}. Give it a string or "
                f"{_MESSAGES}, {choice}{_AS_IT_IS}."
            )
