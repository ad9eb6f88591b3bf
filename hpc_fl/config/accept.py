"""The cases that a run refuses unless the key ``accept`` lists them by name.

A new case needs an entry in :data:`ACCEPTABLE`, and a refusal that ends with :func:`how_to_accept`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated, Final

from pydantic import AfterValidator, BeforeValidator

from hpc_fl.config.torch_names import did_you_mean

NOISE_WITHOUT_GUARANTEE: Final = "noise_without_guarantee"
ROUNDED_DATA: Final = "rounded_data"
SCALED_GROUP_RATES: Final = "scaled_group_rates"
TWO_SITES: Final = "secure_aggregation_with_two_sites"
UNAPPLIED_MASKS: Final = "unapplied_node_masks"
UNDECLARED_MESSAGES: Final = "undeclared_messages"
SHARED_ATTRIBUTES: Final = "shared_attributes"
FIRST_CALL: Final = "initialisation_at_first_call"
RESTARTED_COUNTERS: Final = "counters_restart"
UNSHARED_FROZEN: Final = "frozen_parameters_differ"
UNTRAINED_LAYERS: Final = "unfrozen_layers_do_not_train"
TEST_ROWS_IN_TRAINING: Final = "test_rows_in_training"
NON_FINITE_PARTIES: Final = "non_finite_parties"
FLOAT32_WEIGHTS: Final = "float32_weights"

ACCEPTABLE: Final[Mapping[str, str]] = {
    NOISE_WITHOUT_GUARANTEE: "The run adds noise, but no epsilon holds for its model.",
    TWO_SITES: "Secure aggregation runs with fewer than three sites, so each can compute the other's update.",
    UNAPPLIED_MASKS: "The run trains on all labelled nodes and scores them, whatever a graph's masks say.",
    UNDECLARED_MESSAGES: "Under `data.local`, your own code sends messages of no declared kind.",
    ROUNDED_DATA: "Rounding to float32 erases differences within a column of float64 inputs or targets.",
    SCALED_GROUP_RATES: "Under `OneCycleLR` or `CyclicLR`, parameter groups keep the ratio of their rates.",
    SHARED_ATTRIBUTES: "The model caches its inputs, shares an iterator, or keeps tensors without privacy.",
    FIRST_CALL: "The model initialises weights at its first call, which gets two samples.",
    RESTARTED_COUNTERS: "It has no effect. To restart a counter, name it in `training.reset_attributes`.",
    UNSHARED_FROZEN: "Training changes a frozen parameter, which is neither averaged nor resumed.",
    UNTRAINED_LAYERS: "Your code unfreezes a layer that was built frozen, and that layer does not train.",
    TEST_ROWS_IN_TRAINING: "The run holds out rows that overlap those it trains on, or has trained on.",
    NON_FINITE_PARTIES: "The run continues without a party whose updates are not finite, round after round.",
    FLOAT32_WEIGHTS: "A float64 model gets float32 weights and targets, where the run cannot keep float64.",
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
