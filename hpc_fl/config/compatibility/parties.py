"""Checks of the parties: how many take part, where their data come from, and vertical runs."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from hpc_fl.compression.four_bits import short_name
from hpc_fl.config.cohort import FixedRounds
from hpc_fl.config.data import has_party_column, unset_division
from hpc_fl.config.modes import Mode
from hpc_fl.config.privacy import ClipSection
from hpc_fl.config.schema import RunSchema
from hpc_fl.config.section import Custom

_BY_COLUMNS: Final = ("features", "vertical")


def check_cohort_size(config: RunSchema) -> Iterator[str]:
    """Yield an error if the cohort asks for more parties, or for other ids, than there are."""
    cohort = config.cohort
    parties = config.parties
    size = getattr(cohort, "size", 0)  # 0 for a cohort without a fixed size
    candidates = getattr(cohort, "candidates", None) or parties
    if candidates > parties:
        yield f"cohort.candidates: got {candidates}, expected at most {parties} (parties)"
    if size > candidates:
        limit = "parties" if candidates == parties else "cohort.candidates"
        error = f"cohort.size: got {size}, expected at most {candidates} ({limit})"
        if limit == "parties" and "parties" in unset_division(config):
            error += ". Set parties. To make each site or group of your data one, also set partition=natural."
        yield error
    if cohort.first is not None and cohort.first > (size or parties):
        yield f"cohort.first: got {cohort.first}, expected at most {size or parties} (the size of the cohort)"
    if not isinstance(cohort, FixedRounds):
        return
    for number, ids in enumerate(cohort.rounds):
        if not ids or len(set(ids)) < len(ids) or min(ids) < 0 or max(ids) >= parties:
            yield f"cohort.rounds.{number}: got {list(ids)}, expected distinct party ids below {parties}"


def check_attack(config: RunSchema) -> Iterator[str]:
    """Yield an error if ``simulate.attack`` leaves no honest party, or could not act in this run."""
    attack = config.attack
    if attack is None:
        return
    fewest_honest = 0 if attack.name == "label_flip" else 1
    most_attackers = config.parties - fewest_honest
    if attack.parties > most_attackers:
        yield (
            f"simulate.attack.parties: got {attack.parties} of {config.parties} parties, which leaves no "
            f"honest party. Use at most {most_attackers}."
        )
    if attack.name == "a_little" and config.single_update:
        yield (
            "simulate.attack: got 'a_little', which hides in the spread of a round's updates, but each round "
            "aggregates a single update. Use another attack, or aggregate several updates per round."
        )


def check_data_source(config: RunSchema) -> Iterator[str]:
    """Yield an error if the way in which parties get their samples does not fit the partition."""
    data = config.data
    partition = config.partition.name
    id_column = config.data.options().get("id")
    aligned = data.local and config.mode is Mode.VERTICAL
    if data.local and partition in _BY_COLUMNS and not (aligned and id_column is not None):
        yield (
            f"partition: got {partition!r} with data.local: true; expected vertical, with data.id set to the "
            "column by which the sites align their rows"
        )
    if id_column is not None and not aligned:
        yield (
            f"data.id: got {id_column!r}, but rows are aligned by id only with partition: vertical and "
            "data.local: true. Set both, or remove data.id."
        )
    if data.local and config.evaluate.holdout is not None:
        yield (
            f"evaluate.holdout: got {config.evaluate.holdout:g} with data.local, where each site holds out "
            "its own test set. Use data.holdout instead."
        )
    if partition == "features":
        conflicts = {"data.online": data.online, "data.augment": data.augment, "student": config.student}
        for key, value in conflicts.items():
            if value is not None:
                yield (
                    f"{key}: given with partition: features, where every party has only some columns of the "
                    f"same rows. Remove {key}, or use another partition."
                )


def check_given_parties(config: RunSchema) -> Iterator[str]:
    """Yield an error for a setting that a partition file or a table's column of parties excludes."""
    data = config.data
    if config.partition.name == "file":
        if data.local:
            yield (
                "partition: got 'file' with data.local, where each rank loads its own parties and no "
                "partition applies. Remove one of the two."
            )
        if data.online:
            yield (
                "partition: got 'file' with data.online, but its indices fit only one reading of the data. "
                "Remove one of the two."
            )
    if not has_party_column(data):
        return
    advice = "Give each party a file of its own, and remove data.party."
    if data.local:
        yield f"data.party: given with data.local, where the other sites would learn its values. {advice}"
    if config.training.dp is not None or config.exchange.noise is not None:
        yield (
            "data.party: given with differential privacy, but the rows would decide the number of parties "
            f"and their names, without noise. {advice}"
        )


def check_vertical(config: RunSchema) -> Iterator[str]:
    """Yield an error for a value that has no meaning when parties exchange activations."""
    if config.mode is not Mode.VERTICAL:
        if config.model.name == "towers":
            yield (
                f"model: got towers with partition: {config.partition.name}, but each tower takes one "
                "party's features. Use partition: vertical, or another model."
            )
        return
    codec = config.exchange.codec
    optimizer = config.training.optimizer.name
    if (
        isinstance(codec, Custom)
        or codec.name == "auto"
        or codec.spec.needs_feedback
        or not codec.spec.divisible
    ):
        yield (
            f"exchange.codec: got {short_name(codec)} with partition: vertical, where every batch has other "
            "samples and error feedback cannot work. Use a codec that needs none, such as bf16 or qsgd."
        )
    transforms = config.exchange.transforms
    if any(isinstance(transform, ClipSection) and transform.per_segment for transform in transforms):
        yield (
            "exchange.transforms: got clip.per_segment with partition: vertical, but activations have no "
            "segments. Remove per_segment."
        )
    if not config.strategy.is_plain_mean:
        yield (
            f"strategy: got {config.strategy.model_dump(exclude_defaults=True)} with partition: vertical, "
            "where no updates are averaged. Remove strategy."
        )
    if config.attack is not None and config.data.local:
        yield (
            f"simulate.attack: got {config.attack.name!r} with partition: vertical and data.local, where the "
            "first parties need not own the labels. Remove simulate.attack."
        )
    if optimizer in ("LBFGS", "Muon"):
        yield (
            f"training.optimizer: got {optimizer} with partition: vertical, where no party has the whole "
            "model. Use an element-wise optimiser, such as SGD or Adam."
        )
