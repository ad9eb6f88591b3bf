"""The cases that a run refuses unless the key ``accept`` lists them by name.

A new case needs an entry in :data:`ACCEPTABLE`, and a refusal that ends with :func:`how_to_accept`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated, Final

from pydantic import AfterValidator, BeforeValidator

from hpc_fl.config.torch_names import did_you_mean

NOISE_WITHOUT_GUARANTEE: Final = "noise_without_guarantee"
TWO_SITES: Final = "secure_aggregation_with_two_sites"
UNDECLARED_MESSAGES: Final = "undeclared_messages"
NON_FINITE_PARTIES: Final = "non_finite_parties"

ACCEPTABLE: Final[Mapping[str, str]] = {
    NOISE_WITHOUT_GUARANTEE: "The run adds noise, but no epsilon holds for its model.",
    TWO_SITES: "Secure aggregation runs with fewer than three sites, so each can compute the other's update.",
    UNDECLARED_MESSAGES: "Under `data.local`, your own code sends messages of no declared kind.",
    NON_FINITE_PARTIES: "The run continues without a party whose updates are not finite, round after round.",
}
"""The meaning of each entry."""


def _require_list(given: object) -> object:
    if isinstance(given, str):
        raise ValueError(f"got {given!r}, expected a list, such as [{given}]")
    return given


def _known_entries(entries: tuple[str, ...]) -> tuple[str, ...]:
    """Return the entries in the table's order, so that equal sets compare as equal."""
    for entry in entries:
        if entry not in ACCEPTABLE:
            hint = did_you_mean(entry, ACCEPTABLE)
            raise ValueError(f"got {entry!r}{hint or '.'} The entries are {', '.join(ACCEPTABLE)}.")
    return tuple(entry for entry in ACCEPTABLE if entry in entries)


Entries = Annotated[tuple[str, ...], BeforeValidator(_require_list), AfterValidator(_known_entries)]
"""A list of names from :data:`ACCEPTABLE`."""


def accept_setting(entries: Iterable[str]) -> str:
    """Return the setting that lists ``entries``, quoted for a shell."""
    return f"'accept=[{','.join(dict.fromkeys(entries))}]'"


def how_to_accept(entry: str, listed: Iterable[str]) -> str:
    """Return the sentence that ends a refusal. Its setting keeps the entries that are ``listed`` already."""
    return f"To run anyway, set {accept_setting([*listed, entry])}."
