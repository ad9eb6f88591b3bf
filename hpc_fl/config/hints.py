"""Finds the key or the value that a wrong setting was meant to be, anywhere in the schema.

A term in parentheses in a component's docstring also leads to it, as "(IID)" does to ``shuffle``.
"""

import re
from collections.abc import Collection, Iterator
from difflib import get_close_matches
from typing import Final, NamedTuple

from pydantic import BaseModel

from hpc_fl.config.section import name_of, sections_in
from hpc_fl.config.torch_names import did_you_mean, optimizer_arguments
from hpc_fl.config.training import Optimizer

_TERM: Final = re.compile(r"\(([\w -]{3,})\)")
_OTHER_NAMES: Final = {
    "parties": ["clients"],
    "training.optimizer.lr": ["learning rate"],
    "training.optimizer_rest.lr": ["learning rate"],
    "exchange.codec": ["compression", "none", "dense"],
    "exchange.topology": ["allreduce"],
}
"""The words that other libraries use for a key, or for its default value."""
_ONE_TYPO: Final = 0.85
"""The least similarity of a name in another section. Among hundreds of keys, a lower one finds any word."""


class _Key(NamedTuple):
    path: str
    words: list[str]
    """The key's own name, and its other names."""
    values: dict[str, str]
    """The components that the key selects, by their names and terms."""
    needs: str
    """The setting that selects the component with this key, or "" for the default one."""


def _keys(section: type[BaseModel], prefix: str = "", needs: str = "") -> Iterator[_Key]:
    """Yield every key of a section and of its subsections, for all components that they can select."""
    for name, field in section.model_fields.items():
        path = prefix + name
        terms = _OTHER_NAMES.get(path, [])
        default = getattr(field.default, "name", "null")
        members = {name_of(member): member for member in sections_in(field.annotation)}

        # The key's own terms lead to its default value, and a component's terms to that component.
        words_for_default = [*terms, "None"] if field.default is None else terms
        values = dict.fromkeys(words_for_default, default)
        for value, member in members.items():
            values |= dict.fromkeys([value, *_TERM.findall(member.__doc__ or "")], value)
            member_needs = needs if len(members) == 1 or value == default else f"{path}={value}"
            yield from _keys(member, f"{path}.", member_needs)
        yield _Key(path, [name, *terms], values, needs)

    if section is Optimizer:  # Its other keys are no fields, but the arguments of torch's class.
        yield from (_Key(prefix + name, [name], {}, needs) for name in optimizer_arguments(Optimizer().name))


def key_hint(root: type[BaseModel], path: str, known: Collection[str] = ()) -> str:
    """Return a hint with the keys that an unknown ``path`` may mean. Its section has the ``known`` ones."""
    name = path.rpartition(".")[2].casefold()
    keys = list(_keys(root))
    # The key of a component that is not selected by default is offered only for an exact match.
    words = {word for key in keys for word in key.words if not key.needs or word == name}
    matches = get_close_matches(name, {*words, *known}, n=1, cutoff=_ONE_TYPO)
    # The last word of a name such as local_epochs says what it is.
    word = matches[0] if matches else name.rpartition("_")[2]

    def distance(key: _Key) -> tuple[bool, bool, bool]:
        """Prefer the same path, then keys that need no other setting, then those of the same section."""
        top_section = path.partition(".")[0]
        return key.path != path, bool(key.needs), not key.path.startswith(top_section + ".")

    suggestions: dict[str, str] = {}
    if word not in known:
        for key in sorted(keys, key=distance):
            if word in key.words and (key.needs or key.path != path):
                condition = f" (with {key.needs})" if key.needs else ""
                suggestions.setdefault(key.path, repr(key.path) + condition)
    if not suggestions:
        return did_you_mean(word if word in known else name, known)
    return f"; did you mean {' or '.join([*suggestions.values()][:3])}?"


def value_hint(root: type[BaseModel], path: str, given: str, known: list[str]) -> str:
    """Return a hint for a value of ``path`` that is not ``known``: the one meant, or the key that has it."""
    keys = list(_keys(root))
    values: dict[str, str] = {}
    for key in keys:
        if key.path == path:
            values |= {word.casefold(): value for word, value in key.values.items()}
    if matches := get_close_matches(given.casefold(), values, n=1, cutoff=_ONE_TYPO):
        return f"; did you mean {values[matches[0]]!r}?"

    # The value may be valid for another key.
    owner = next((key.path for key in keys if given and given in key.values.values()), "")
    owner_hint = f" ({given!r} is a value of {owner})" if owner else ""
    return owner_hint + did_you_mean(given, known)
