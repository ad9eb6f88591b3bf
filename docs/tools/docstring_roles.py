"""A Griffe extension that renders the reStructuredText markup of docstrings as Markdown."""

import re
from typing import Any, Final

import griffe

_ROLE: Final = re.compile(r":(?:class|func|meth|attr|data|mod|exc):`~?([^`]+)`")
_LITERAL_BLOCK: Final = re.compile(r"(^|\S)::$", re.MULTILINE)


class DocstringRoles(griffe.Extension):
    """Turns cross-reference roles into inline code, and removes the markers of literal blocks."""

    def on_instance(self, *, obj: griffe.Object, **kwargs: Any) -> None:
        if obj.docstring is not None:
            text = _ROLE.sub(r"`\1`", obj.docstring.value)
            obj.docstring.value = _LITERAL_BLOCK.sub(lambda match: match[1] and f"{match[1]}:", text)
