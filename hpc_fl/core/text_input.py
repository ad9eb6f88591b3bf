"""Turns the bytes of a user's file into text. Only the standard library is imported."""

import re
from codecs import getincrementaldecoder
from typing import Final

_WIDE_TEXT: Final = re.compile(r"(?s:.{0,7})\0|[^\r\n]*+(?:[\r\n]\0|(?<=\0)[\r\n])")
"""Matches a zero at the start or next to the first line ending: UTF-16 has one, and may be valid UTF-8."""


def check_encoding(name: str) -> str:
    """Return ``name``, or raise ValueError if Python has no text encoding of that name."""
    try:
        "a".encode(name)
    except LookupError, ValueError:
        raise ValueError(f"got {name!r}, expected a Python encoding such as cp1252 or utf-16") from None
    return name


def decode(content: bytes, encoding: str = "UTF-8", advice: str = "save the file as UTF-8") -> str:
    """Return the text of a file's ``content``, without its byte order mark.

    Raises:
        UnicodeError: If it is not text in ``encoding``. The message names the line, and ends with ``advice``.
    """
    try:
        # bytes.decode would take any even number of bytes for UTF-16, without asking for its mark.
        text = getincrementaldecoder(encoding)().decode(content, final=True)
    except UnicodeError as error:
        before = content[: getattr(error, "start", 0)].decode(encoding, "ignore")
        line = 1 + max(before.count("\n"), before.count("\r"))
        raise UnicodeError(f"line {line} is not {encoding} text; {advice}") from None
    if _WIDE_TEXT.match(text):
        raise UnicodeError(f"line 1 has zero bytes, as UTF-16 has, and is not {encoding} text; {advice}")
    return text.removeprefix("\ufeff")
