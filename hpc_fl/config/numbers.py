"""A YAML reader that parses ``1e-4`` as a number, as YAML 1.2 and JSON do.

PyYAML implements YAML 1.1, in which an exponent without a dot is a string. Quoted values remain strings.
"""

from __future__ import annotations

import re
from typing import Annotated, Any, Final

import yaml
from pydantic import AfterValidator, BeforeValidator

_EXPONENT: Final = re.compile(r"[-+]?(\d+\.?\d*|\.\d+)[eE][-+]?\d+\Z")


class NumberWithText(float):
    """A float that remembers its source ``text``, because a run or column name may look like a number."""

    text: str


class _Loader(yaml.SafeLoader):
    pass


def _construct_number(_: yaml.SafeLoader, node: yaml.ScalarNode) -> NumberWithText:
    number = NumberWithText(node.value)
    number.text = node.value
    return number


_Loader.add_implicit_resolver("!written", _EXPONENT, list("-+.0123456789"))
_Loader.add_constructor("!written", _construct_number)


def read_value(text: str) -> Any:
    """Parse YAML text, reading ``1e-4`` as a number. Raises :class:`yaml.YAMLError`."""
    return yaml.load(text, _Loader)


def _to_plain_floats(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _to_plain_floats(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [_to_plain_floats(inner) for inner in value]
    return float(value) if isinstance(value, NumberWithText) else value


Text = Annotated[
    str, BeforeValidator(lambda value: value.text if isinstance(value, NumberWithText) else value)
]
"""A string field that also accepts text that looks like a number, such as ``1e5``."""
AnyValue = Annotated[Any, AfterValidator(_to_plain_floats)]
"""A field of any type, for the arguments of a user's function or of a torch class."""
