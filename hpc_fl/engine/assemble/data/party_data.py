"""Builds a run's parties, places them on ranks and loads this rank's samples.

One data set is partitioned over the parties. Under ``data.local``, or if the data name their parties, each
rank opens its own parties instead.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from zlib import crc32

import numpy as np
import torch

from hpc_fl import data
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.parties import PARTY_METADATA
from hpc_fl.comm.threads.transport import solo
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.data import Files, TextData, counts_parties, has_party_column, unset_division
from hpc_fl.config.modes import Mode
from hpc_fl.config.section import Custom
from hpc_fl.core.rng import key
from hpc_fl.data.fingerprint import (
    ANY,
    Fingerprint,
    checksum,
    disagreement,
    fingerprint,
)
from hpc_fl.data.local import NamedParties
from hpc_fl.data.people import RunPeople, known_people
from hpc_fl.data.source import Int64Array, has_soft_labels
from hpc_fl.data.splits.partition_file import describe_coverage
from hpc_fl.data.splits.party_test import follow_groups, hold_out, hold_out_people, validation_rows
from hpc_fl.data.stores.on_demand import OnDemandStore
from hpc_fl.engine.addons.data_hooks import data_hooks
from hpc_fl.engine.assemble.data.local_parties import gather_parties
from hpc_fl.engine.assemble.data.reading import empty_batch, read_data
from hpc_fl.engine.parties.everyone import opens_all_parties, with_all_named, with_all_of_partition
from hpc_fl.engine.parties.parties import (
    Parties,
    held_out_file_warnings,
    make_partition,
    natural_names,
    text_size,
    tokens_per_byte,
)
from hpc_fl.engine.parties.stores import Stores, is_seldom_needed
from hpc_fl.engine.plan.components import Components, make_components
from hpc_fl.engine.plan.data.classes import with_classes
from hpc_fl.engine.plan.data.data_privacy import is_private, is_protected, privacy_claim, unbounded_steps
from hpc_fl.engine.plan.data.in_memory import require_splittable_batches
from hpc_fl.engine.plan.data.named_checks import (
    SEED_THE_SPLIT,
    check_overlap,
    order_notices,
    splits_differ,
)
from hpc_fl.engine.plan.data.placing import place_parties
from hpc_fl.engine.plan.data.refusals import LOSSES_OF_NUMBERS
from hpc_fl.engine.plan.data.resume_info import NEW_RUN, ResumeInfo
from hpc_fl.engine.plan.data.site_division import pooling_warnings, with_sites_as_parties
from hpc_fl.engine.rundir import NAMED_PARTIES
from hpc_fl.errors import ConfigError, DataError, few
from hpc_fl.exchange.robust.attack import mislabelled
from hpc_fl.training.seeding import Stream


def read_divided(config: Config) -> tuple[Config, data.Dataset | data.LocalData]:
    """Open the configured data, and return them with the division into parties that a new run would use."""
    own_model = isinstance(config.model, Custom)
    opened = with_classes(config, read_data(config), own_model=own_model)
    config = with_sites_as_parties(config, opened, unset_division(config))
    if isinstance(opened, data.LocalData) and opened.plain is not None:  # Their labels may be codes.
        opened, _ = data_hooks().preprocess_tables(config, opened, solo(), NEW_RUN, own_model=own_model)
    return config, opened


def make_parties(
    config: Config,
    opened: data.Dataset | data.LocalData,
    transport: Transport,
    device: torch.device,
    placement: tuple[Sequence[int], ...] | None = None,
    before: ResumeInfo = NEW_RUN,
    stores: Stores | None = None,
    unset: Sequence[str] = (),
    *,
    own_model: bool = False,
    components: Components | None = None,
) -> Parties:
    """Build the parties of all ranks, and load this rank's samples. Every rank must call this.

    Args:
        config: The run's configuration.
        opened: The data, which must be the same on every rank. Under ``data.local``, this rank's own.
        transport: The ranks that host parties.
        device: The device for the samples.
        placement: Each rank's party ids, if the parties are placed already.
        before: What a resumed run keeps from its beginning.
        stores: The builder of an earlier reading's stores, whose data loader and choices are kept.
        unset: Which of ``partition`` and ``parties`` the user has left to their defaults.
        own_model: Whether the model is the user's, which gets the features of a table of numbers as they are.
        components: The run's strategy and codec. None constructs them.

    Returns:
        The parties.

    Raises:
        DataError: On every rank, if the ranks' data do not fit together.
        ConfigError: If the configuration does not suit the data or the number of ranks.
    """
    if is_private(config) and not before.legacy_split:
        opened = _with_at_least_two_classes(opened)
    if stores is None:
        components = components or make_components(config)
        stores = Stores(config, components, opened.loading, declare(transport, PARTY_METADATA), device)
    loaded = _load_parties(config, opened, transport, stores, placement, before, unset, own_model=own_model)
    require_splittable_batches(config, loaded.dataset.train)
    if has_soft_labels(loaded.dataset.train):
        loaded = loaded.with_judged(
            lambda store: store.unmixed() if isinstance(store, OnDemandStore) else store
        )

    # Add the names for a gossip graph, the notes, and what differential privacy needs to know.
    names = () if before.unnamed_nodes else loaded.node_names or loaded.store.names
    named = opened.named if isinstance(opened, data.LocalData) else None
    reordered = () if named is None else order_notices(config, named.given_order, loaded.store.names)
    loaded = replace(
        loaded, stores=stores, notes=(*loaded.notes, *reordered, *stores.notes), node_names=names
    )
    pooled = not config.data.local and named is None
    parties = _with_privacy(config, loaded, before, pooled=pooled)

    # Change the samples as configured: flipped labels, and then augmentation.
    if config.attack is not None and config.attack.name == "label_flip":
        classes = parties.dataset.classes
        if classes is None:
            raise ConfigError("simulate.attack: label_flip needs classes, and their number to be known")
        attackers = config.attack.parties
        ignored = config.training.ignore_label
        parties = parties.with_samples(lambda store: mislabelled(store, attackers, classes, ignored))
    if _learns_labels_as_numbers(config, parties):
        parties = replace(parties, dataset=replace(parties.dataset, classes=None))
    if config.data.augment is None:
        return parties

    augment = data.Augmentation(**config.data.augment.model_dump(), seed=key(config.seed, Stream.AUGMENT))
    added = augment.sizes(parties.sizes) - parties.sizes
    note = (
        f"data.augment: {np.count_nonzero(added)} of {len(added)} parties get {added.sum()} samples made of "
        "their own, and weigh as much more"
    )
    return replace(
        parties.with_samples(augment),
        sizes=parties.sizes + added,
        notes=(*parties.notes, note),
    )


def _learns_labels_as_numbers(config: Config, parties: Parties) -> bool:
    """Return whether the loss wants one output for the user's integer target, and not one for each class."""
    dataset = parties.dataset
    if dataset.provenance.public or parties.recipe is not None or parties.linked is not None:
        return False
    # The second tensor of a batch holds the targets.
    return config.training.loss in LOSSES_OF_NUMBERS and empty_batch(dataset)[1].ndim == 1


def _with_at_least_two_classes[Data: data.Dataset | data.LocalData](opened: Data) -> Data:
    """Raise one class to two, because the model's width must not reveal whether any label is 1."""
    if isinstance(opened, data.LocalData) and (named := opened.named) is not None:
        widened = replace(named, open=lambda names: _with_at_least_two_classes(named.open(names)))
        return replace(opened, named=widened)
    return replace(opened, classes=2) if opened.classes == 1 else opened


def _with_privacy(config: Config, parties: Parties, before: ResumeInfo, *, pooled: bool) -> Parties:
    """Add what the data's preparation, and the partition of ``pooled`` data, mean for the run's epsilon."""
    if not is_private(config):
        return parties
    dataset = parties.dataset
    unbounded = unbounded_steps(config, dataset.provenance, dataset.train if pooled else None)
    notes = parties.notes
    if not unbounded and dataset.columns is None:
        notes = (*notes, privacy_claim(config, dataset.provenance, text=config.data.name == "text"))
    private = not (before.legacy_split or dataset.provenance.public)
    # The fingerprint of pooled data was computed from the samples, so a private run must not store it.
    facts = None if private and pooled else parties.facts
    return replace(
        parties,
        notes=notes,
        unbounded=unbounded,
        legacy_split=before.legacy_split,
        private=private,
        facts=facts,
    )


def _load_parties(
    config: Config,
    opened: data.Dataset | data.LocalData,
    transport: Transport,
    stores: Stores,
    placement: tuple[Sequence[int], ...] | None,
    before: ResumeInfo,
    unset: Sequence[str],
    *,
    own_model: bool,
) -> Parties:
    """Preprocess, partition and place the data, before attacks and augmentation are applied."""
    if config.data.local:
        return data_hooks().site_parties(config, opened, transport, stores, before, own_model=own_model)
    if isinstance(opened, data.LocalData) and opened.named is not None:
        return _named_parties(config, opened.named, transport, stores, placement, before, unset)

    # Otherwise every rank has the same data set. Preprocess it if it is a table, and compare the copies.
    hidden_names = opened.private_names if isinstance(opened, data.LocalData) else ()
    recipe = None
    is_table = isinstance(opened, data.LocalData) and (opened.waits or opened.recipe or opened.plain)
    if is_table or before.recipe is not None:
        opened, recipe = data_hooks().preprocess_tables(
            config, opened, transport, before, own_model=own_model
        )
    dataset = _with_named_groups(config, data.as_dataset(opened), before)
    if hidden_names:
        dataset = replace(dataset, group_names=hidden_names)
    stores.require_usable("training", [dataset.train])  # A partition would only miss the labels.
    facts = fingerprint(dataset)
    _check_same(dataset.name, facts, transport)

    # Divide the samples among the parties, and the parties among the ranks.
    partition = make_partition(config, dataset)
    is_from_file = config.partition.name == "file"
    coverage = ""
    if is_from_file:
        coverage = describe_coverage(partition, len(dataset.train))
        facts = {**facts, "checksum of partition.path": _checksum_of(partition)}
        _check_same("partition.path", facts, transport)
    if config.mode is Mode.VERTICAL:
        dataset = replace(dataset, columns=partition.columns)
    stores.on_demand("training", [dataset.train])  # Rejects options before the hold-out reads any sample.
    # ``tested`` is None, or the source and the partition of the parties' own test samples.
    partition, tested = _with_party_tests(config, dataset, partition)
    party_names = partition.names or natural_names(config, dataset)
    names = () if config.exchange.topology is None else party_names
    placement = placement or place_parties(
        config, stores.components, partition.sizes, names, transport, before
    )

    # Load the samples of this rank's parties.
    hosted = placement[transport.rank]
    seldom = is_seldom_needed(config, dataset.train, partition)
    store = judged = stores.of_partition("training", dataset.train, partition, hosted, seldom=seldom)
    validation = None
    if tested is not None:
        judged = stores.of_partition("test", *tested, hosted, seldom=seldom)
        if _scores_validation(config):
            _, held_out = tested
            unseen = validation_rows(partition, held_out)
            # A later reading of online data may have other overlaps than this one.
            may_differ = config.data.online or held_out.columns is not None
            if not may_differ and np.array_equal(unseen.sizes, held_out.sizes):
                validation = judged
            elif may_differ or unseen.sizes.any():
                validation = stores.of_partition("test", dataset.train, unseen, hosted, seldom=seldom)
    private_names: tuple[str, ...] = ()
    has_users_names = dataset.groups_name_parties or is_from_file or has_party_column(config.data)
    if has_users_names and is_protected(config):
        private_names = party_names
    elif counts_parties(config) or dataset.groups_name_parties:
        store.names = judged.names = party_names

    parties = Parties(
        dataset,
        partition.sizes,
        placement,
        store,
        judged,
        stores.shared_test(dataset.test),
        (
            *data.notes_of(opened),
            *pooling_warnings(config, opened, unset),
            *_window_warnings(config, dataset),
            *held_out_file_warnings(config, dataset),
        ),
        tokens_per_byte([text_size(dataset.test)]),
        recipe,
        facts=facts,
        node_names=names,
        private_names=private_names,
        validation=validation,
        coverage=coverage,
        people=RunPeople(
            _people_by_party(dataset.train, partition, hosted),
            _people_by_party(*(tested or (dataset.train, partition)), hosted),
            known_people(dataset.test),
        ),
    )
    return with_all_of_partition(config, parties, partition, stores)


def _checksum_of(partition: data.Partition) -> str:
    """Return a checksum of the parties' names and samples, which no change of a file's layout alters."""
    rows = partition.rows.concatenated(range(partition.parties))
    return checksum(np.concatenate([[crc32(repr(partition.names).encode())], partition.sizes, rows]))


def _scores_validation(config: Config) -> bool:
    """Return whether the run has a global model that may be scored on the parties' held-out samples."""
    has_global_model = config.mode is not Mode.GOSSIP and config.strategy.spec.family != "ensemble"
    section = config.evaluate
    # With parties=false, the user's function expects no party's samples, which may be few and of one class.
    is_monitored = (section.monitor or "").startswith("validation")
    if section.function is not None and not (section.parties or is_monitored):
        return False
    return bool(section.holdout) and has_global_model and not is_protected(config)


def _with_named_groups(config: Config, dataset: data.Dataset, before: ResumeInfo) -> data.Dataset:
    """Let the sites or groups in data from the user's own code name the parties that they become."""
    if not dataset.group_names or isinstance(config.data, Files | TextData) or counts_parties(config):
        return dataset
    are_sites = dataset.groups_are_sites and not before.unnamed_sites
    return replace(dataset, groups_name_parties=True, groups_are_sites=are_sites)


def _people_by_party(
    source: data.Source, partition: data.Partition, hosted: Sequence[int]
) -> dict[int, Int64Array]:
    people = known_people(source)
    return {} if people is None else {party: people[partition.rows[party]] for party in hosted}


def _named_parties(
    config: Config,
    named: NamedParties,
    transport: Transport,
    stores: Stores,
    placement: tuple[Sequence[int], ...] | None,
    before: ResumeInfo,
    unset: Sequence[str],
) -> Parties:
    """Place parties that every rank knows by name, and open those of this rank."""
    if config.partition.name in ("features", "vertical"):
        raise ConfigError(
            f"partition: {config.partition.name} divides one data set by its features, but from_torch was "
            "given a data set for each party. Pass one data set, or remove the partition."
        )
    if config.evaluate.holdout is not None:
        raise ConfigError(
            "evaluate.holdout splits the parties of one data set, but from_torch was given a data set for "
            "each party. Pass it their test sets as {party: dataset} instead."
        )
    if not named.names:
        raise DataError("from_torch: train has no parties. Only with data.local may a rank have none.")

    facts = {NAMED_PARTIES: few(named.names), "checksum of their names": crc32(repr(named.names).encode())}
    sizes = ANY if named.sizes is None else checksum(np.array(named.sizes))
    _check_same("from_torch", facts | {"checksum of their sizes": sizes}, transport)

    # Parties of unknown sizes are placed as if they were equally large.
    loads = named.sizes or [1] * len(named.names)
    placement = placement or place_parties(config, stores.components, loads, named.names, transport, before)
    hosted = [named.names[party] for party in placement[transport.rank]]
    doubts: tuple[str, ...] = ()
    differ = splits_differ(named, transport)
    if differ:
        doubts = check_overlap(
            named, {*hosted}, transport, private=is_private(config), resumed=before.resumed
        )

    opens_all = opens_all_parties(config, named, transport)
    # A rank without parties needs an example for its model.
    names_to_open = named.names if opens_all else hosted or named.names[:1]
    opened = named.open(names_to_open)
    example = next(iter(opened.parties.values())).train
    hosted_data = replace(opened, parties={name: opened.parties[name] for name in hosted})
    parties = gather_parties(
        config, hosted_data, transport, stores, NEW_RUN, order=named.names, example=example
    )
    sources = [opened.parties[name].train for name in named.names] if opens_all else []
    parties = with_all_named(config, parties, sources, transport, stores, may_differ=differ)
    notes = [*doubts, *parties.notes]
    if "parties" not in unset or "partition" not in unset:
        given = f"the {len(named.names)} parties are those given to from_torch"
        notes.insert(0, f"{given}: parties and partition do not apply")
    return replace(parties, facts=facts | dict(parties.facts or {}), notes=tuple(notes))


def _with_party_tests(
    config: Config, dataset: data.Dataset, partition: data.Partition
) -> tuple[data.Partition, tuple[data.Source, data.Partition] | None]:
    """Return the parties' training samples, and their own test samples if they have any."""
    if share := config.evaluate.holdout:
        # People that were only detected in a table do not decide a split.
        detected = config.data.name == "files" and config.data.options().get("subject") is None
        split = hold_out if detected else hold_out_people
        train, test = split(dataset.train, partition, share, grows=bool(config.data.online))
        if not test.sizes.any():
            raise DataError(f"evaluate.holdout: no party has enough samples to hold out {share:g} of them")
        return train, (dataset.train, test)
    source = dataset.party_test or dataset.test
    by_group = follow_groups(dataset.train, partition, source) if config.partition.name == "natural" else None
    return partition, None if by_group is None else (source, by_group)


def _window_warnings(config: Config, dataset: data.Dataset) -> Iterator[str]:
    """Warn if ``evaluate.holdout`` draws from windows of text that advance by one token."""
    if config.evaluate.holdout and config.data.name in ("leaf", "huggingface") and len(dataset.train) > 1:
        x, y = dataset.train.rows(np.arange(2))
        # The second window is the first one without its first token, followed by its target.
        if x.dtype.kind == "i" and np.array_equal(x[1], np.append(x[0, 1:], y[0])):
            yield (
                "warning: evaluate.holdout draws random windows, which overlap the training text, so the "
                "parties' scores are too good. Remove it, to score each party on the end of its text."
            )


def _check_same(name: str, fingerprint: Fingerprint, transport: Transport) -> None:
    """Raise DataError unless all ranks have the same data set, which one partition requires."""
    by_rank = allgather_json(transport, fingerprint)
    facts = {f"rank {rank}": fact for rank, fact in enumerate(by_rank)}
    if difference := disagreement(facts):
        raise DataError(
            f"{name}: the ranks have different data: {difference}. Give all the same data set, or "
            f"set data.local=true if each has data of its own. {SEED_THE_SPLIT}"
        )
