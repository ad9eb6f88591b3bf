"""A YAML reader that parses ``1e-4`` as a number, as YAML 1.2 and JSON do.

PyYAML implements YAML 1.1, in which an exponent without a dot is a string. Quoted values remain strings.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable
from typing import Annotated, Any, Final

import yaml
from pydantic import AfterValidator, BeforeValidator

from hpc_fl.config.yaml_limits import YamlLimitError, bounded_events

EXPONENT: Final = re.compile(r"[-+]?(\d+(\.\d*)?|\.\d+)[eE][-+]?\d+\Z")
_LONGEST_NUMBER: Final = 1000
"""A longer scalar is text, because converting it to an integer would take quadratic time."""
_MOST_LONG_KEYS: Final = 1000
"""Integers of over 60 bits can all have one hash, so a mapping with more such keys takes quadratic time."""


class NumberWithText(float):
    """A float that remembers its source ``text``, because a run or column name may look like a number."""

    text: str


class _Loader(yaml.SafeLoader):
    """A safe loader that builds values only from events that are within the limits."""

    def __init__(self, text: str, repeated_key: Callable[[str], object]) -> None:
        super().__init__("")  # The three methods below replace the base class's parser.
        self._events = deque(bounded_events(text))
        self._repeated_key = repeated_key

    def check_event(self, *choices: Any) -> bool:
        return isinstance(self._events[0], choices)

    def peek_event(self) -> yaml.Event:
        return self._events[0]

    def get_event(self) -> yaml.Event:
        return self._events.popleft()

    def resolve(self, kind: Any, value: Any, implicit: Any) -> Any:
        if kind is yaml.ScalarNode and len(value) > _LONGEST_NUMBER:
            return self.DEFAULT_SCALAR_TAG
        return super().resolve(kind, value, implicit)

    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:
        """Compose a mapping, and report each key that it repeats. The merge key ``<<`` may be repeated."""
        node = super().compose_mapping_node(anchor)
        lines: dict[tuple[str, str], int] = {}
        for key, _ in node.value:
            if isinstance(key, yaml.ScalarNode) and not key.tag.endswith(":merge"):
                line = key.start_mark.line + 1
                if earlier_line := lines.get((key.tag, key.value)):
                    self._repeated_key(
                        f"the key {key.value[:80]!r} is in line {earlier_line} and again in line {line}"
                    )
                lines[key.tag, key.value] = line
        return node

    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Any, Any]:
        if isinstance(node, yaml.MappingNode):  # A tag may call any node a mapping.
            self.flatten_mapping(node)
            integers = [self.construct_object(key) for key, _ in node.value if key.tag.endswith(":int")]
            if sum(integer.bit_length() > 60 for integer in integers) > _MOST_LONG_KEYS:
                raise YamlLimitError(f"a mapping has more than {_MOST_LONG_KEYS:,} keys of over 60 bits")
        return super().construct_mapping(node, deep)

    def construct_object(self, node: yaml.Node, deep: bool = False) -> Any:
        try:
            if node.tag.endswith(":int") and len(self.construct_scalar(node)) > _LONGEST_NUMBER:  # type: ignore[arg-type]
                raise ValueError("too many digits")
            return super().construct_object(node, deep)
        except (ValueError, LookupError, AttributeError, TypeError, OverflowError) as error:
            # PyYAML's constructors raise these for a value such as 2026-13-45 or !!bool maybe.
            problem = f"found an invalid {node.tag.rpartition(':')[2]} (put text in quotes)"
            raise yaml.MarkedYAMLError(problem=problem, problem_mark=node.start_mark) from error


def _construct_number(_: yaml.SafeLoader, node: yaml.ScalarNode) -> NumberWithText:
    number = NumberWithText(node.value)
    number.text = node.value
    return number


def resolve_exponents(kind: Any) -> None:
    """Let a loader's or a dumper's class take ``1e-4`` without quotes for a number."""
    kind.add_implicit_resolver("!written", EXPONENT, list("-+.0123456789"))


resolve_exponents(_Loader)
_Loader.add_constructor("!written", _construct_number)


def read_value(text: str, repeated_key: Callable[[str], object] = lambda _: None) -> Any:
    """Parse YAML text within the limits of :mod:`hpc_fl.config.yaml_limits`, reading ``1e-4`` as a number.

    ``repeated_key`` is called with a description of each key that a mapping repeats; the last value counts.
    Raises :class:`yaml.YAMLError`.
    """
    return _Loader(text, repeated_key).get_single_data()


def convert_exponents(value: Any, convert: Callable[[NumberWithText], object]) -> Any:
    """Return ``value`` with the result of ``convert`` in place of each number written as ``1e-4``."""
    if isinstance(value, dict):
        return dict(convert_exponents(item, convert) for item in value.items())
    if type(value) in (list, tuple, set):
        return type(value)(convert_exponents(inner, convert) for inner in value)
    return convert(value) if isinstance(value, NumberWithText) else value


Text = Annotated[
    str, BeforeValidator(lambda value: value.text if isinstance(value, NumberWithText) else value)
]
"""A string field that also accepts text that looks like a number, such as ``1e5``."""
AnyValue = Annotated[Any, AfterValidator(lambda value: convert_exponents(value, float))]
"""A field of any type, for the arguments of a user's function or of a torch class."""
