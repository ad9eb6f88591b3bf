"""Builds a run's parties, places them on ranks and loads this rank's samples.

One data set is partitioned over the parties. Under ``data.local`` each rank brings its own parties instead,
and only metadata about them are sent.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray

from hpc_fl import data
from hpc_fl.assemble.alignment import AlignedTables, align_tables
from hpc_fl.assemble.data_privacy import is_private, privacy_claim, unbounded_steps
from hpc_fl.assemble.parts import component, make_cohort
from hpc_fl.assemble.resume import NEW_RUN, ResumeInfo
from hpc_fl.comm.control import allgather_integers, allgather_json
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.modes import Mode
from hpc_fl.data.fingerprint import Fingerprint, content, digest, disagreement, fingerprint, layout
from hpc_fl.data.party_test import follow_groups, hold_out
from hpc_fl.data.provenance import Provenance
from hpc_fl.data.source import Int64Array
from hpc_fl.errors import ConfigError, DataError, few
from hpc_fl.privacy.packages import require_packages
from hpc_fl.rng import key
from hpc_fl.robust.attack import mislabelled
from hpc_fl.telemetry.ledger import Ledger
from hpc_fl.training.losses import IGNORED
from hpc_fl.training.seeding import Stream

_MOST_NAMED: Final = 16
_IN_MEMORY_BYTES: Final = 256 << 20
"""Samples of up to this many bytes in total stay in memory, whatever the cohort."""
_LAZY_COHORT_RATIO: Final = 20
"""Larger data are read on demand if a round needs less than one party in this many."""
_AS_READ, _TO_FIT, _DECLARED = range(3)
"""The preprocessing that a rank's data need: none, one that all ranks fit, or a declared one."""
_log = logging.getLogger(__name__)


def make_partition(config: Config, dataset: data.Dataset) -> data.Partition:
    """Return the configured partition of the training samples, which is the same on every rank."""
    rng = np.random.Generator(np.random.Philox(key=key(config.seed, Stream.PARTITION)))
    make = component(config.partition, "partition", data.partition)
    partition: data.Partition = make(dataset.train, config.parties, rng=rng)
    return partition


@dataclass(frozen=True)
class Parties:
    """The parties of a run, and the samples of those on this rank.

    Attributes:
        dataset: All samples. Under ``data.local`` no rank has them, and this is one sample of zeros from
            which a model takes its shapes.
        sizes: The number of training samples of every party, by id.
        placement: Each rank's party ids.
        store: The training samples of this rank's parties.
        judged: The samples on which each party is scored: its test samples if ``judged.held_out``, and
            otherwise its training samples.
        test: The test samples that all ranks share, if any.
        notes: What was assumed to read the data, and what looks wrong in them.
        tokens_per_byte: In the held-out text; None if its bytes are unknown.
        recipe: The preprocessing that made features of tables.
        linked: Set if each site has other columns of the same samples. ``store`` then holds only those.
        unbounded: The data-dependent steps because of which no epsilon holds, the same on every rank.
        legacy_split: See :class:`ResumeInfo`.
        private: Nothing that is computed from the training samples may be stored without noise.
    """

    dataset: data.Dataset
    sizes: Int64Array
    placement: tuple[Sequence[int], ...]
    store: data.PartyStore
    judged: data.PartyStore
    test: data.Source | None
    notes: tuple[str, ...] = ()
    tokens_per_byte: float | None = None
    recipe: data.Preprocessor | None = None
    linked: AlignedTables | None = None
    unbounded: tuple[str, ...] = ()
    legacy_split: bool = False
    private: bool = False

    def fingerprint(self) -> Fingerprint:
        """Return the metadata by which a resumed run recognises its data; see :func:`fingerprint`."""
        return fingerprint(self.dataset, private=self.private)

    def become(self, found: Parties) -> None:
        """Replace the samples by those of ``found``, a later reading of the same parties."""
        self.sizes[:] = found.sizes
        self.store.become(found.store)
        if self.judged is not self.store:
            self.judged.become(found.judged)

    def __str__(self) -> str:
        """Describe the data set and the parties' sizes, for the first line of a run."""
        named = [f"{name} {size}" for name, size in zip(self.store.names, self.sizes, strict=False)]
        if not 0 < len(named) <= _MOST_NAMED:
            return f"{self.dataset.name}, {self.sizes.min()} to {self.sizes.max()} samples a party"
        return f"{self.dataset.name}, samples: {', '.join(named)}"


def make_parties(
    config: Config,
    made: data.Dataset | data.LocalData,
    transport: Transport,
    device: torch.device,
    placement: tuple[Sequence[int], ...] | None = None,
    before: ResumeInfo = NEW_RUN,
) -> Parties:
    """Build the parties of all ranks, and load this rank's samples. Every rank must call this.

    Args:
        config: The run's configuration.
        made: The data, which must be the same on every rank. Under ``data.local``, this rank's own.
        transport: The ranks that host parties.
        device: The device for the samples.
        placement: Each rank's party ids, if the parties are placed already.
        before: What a resumed run keeps from its beginning.

    Returns:
        The parties.

    Raises:
        DataError: On every rank, if the ranks' data do not fit together.
        ConfigError: If the configuration does not suit the data or the number of ranks.
    """
    if made.classes == 1 and is_private(config) and not before.legacy_split:
        made = replace(made, classes=2)  # The model's width must not reveal whether any label is 1.
    parties = _with_privacy(config, _load_parties(config, made, transport, device, placement, before), before)
    if config.attack is not None and config.attack.name == "label_flip":
        classes = parties.dataset.classes
        if classes is None or not parties.store.whole:
            raise ConfigError("simulate.attack: label_flip needs classes, and data that fit into memory")
        parties = replace(parties, store=mislabelled(parties.store, config.attack.parties, classes))
    if config.data.augment is None:
        return parties
    augment = data.Augmentation(**config.data.augment.model_dump(), seed=key(config.seed, Stream.AUGMENT))
    more = augment.sizes(parties.sizes) - parties.sizes
    note = f"data.augment: {np.count_nonzero(more)} of {len(more)} parties get {more.sum()} samples made of "
    return replace(
        parties,
        sizes=parties.sizes + more,
        store=augment(parties.store),
        notes=(*parties.notes, f"{note}their own, and weigh as much more"),
    )


def _with_privacy(config: Config, parties: Parties, before: ResumeInfo) -> Parties:
    """Add what the data's preparation means for the run's epsilon."""
    if not is_private(config):
        return parties
    dataset = parties.dataset
    unbounded = unbounded_steps(config, dataset.provenance, None if config.data.local else dataset.train)
    notes = parties.notes
    if not unbounded and dataset.columns is None:
        notes = (*notes, privacy_claim(config, dataset.provenance, text=config.data.name == "text"))
    private = not (before.legacy_split or dataset.provenance.public)
    return replace(
        parties, notes=notes, unbounded=unbounded, legacy_split=before.legacy_split, private=private
    )


def _load_parties(
    config: Config,
    made: data.Dataset | data.LocalData,
    transport: Transport,
    device: torch.device,
    placement: tuple[Sequence[int], ...] | None,
    before: ResumeInfo,
) -> Parties:
    """Preprocess, partition and place the data, before attacks and augmentation are applied."""
    if config.data.local and config.mode is Mode.VERTICAL:
        return _vertical_parties(align_tables(made, transport, before), made.name, transport, device)
    made, recipe = _preprocess(config, made, transport, before.recipe)
    if config.data.local:
        found = _gather_local_parties(
            data.as_local(made), transport, device, before, private=is_private(config)
        )
        return replace(found, recipe=recipe)
    dataset = data.as_dataset(made)
    _check_same(dataset, transport)
    partition = make_partition(config, dataset)
    if config.mode is Mode.VERTICAL:
        dataset = replace(dataset, columns=partition.columns)
    partition, tested = _with_party_tests(config, dataset, partition)
    servers = config.comm.servers
    if 2 * servers > transport.size:
        raise ConfigError(f"comm.servers: got {servers}, expected at most half of {transport.size} ranks")
    placement = placement or data.place(partition.sizes, transport.size - servers) + ((),) * servers
    load, hosted = _store_loader(config, dataset.train, partition), placement[transport.rank]
    store = judged = load(dataset.train, partition, hosted, device)
    if tested is not None:
        judged = load(*tested, hosted, device)
        judged.held_out = True
    return Parties(
        dataset,
        partition.sizes,
        placement,
        store,
        judged,
        dataset.test,
        data.notes_of(made),
        _tokens_per_byte([_text_size(dataset.test)]),
        recipe,
    )


def _with_party_tests(
    config: Config, dataset: data.Dataset, partition: data.Partition
) -> tuple[data.Partition, tuple[data.Source, data.Partition] | None]:
    """Return the parties' training samples, and their own test samples if they have any."""
    if share := config.evaluate.holdout:
        train, test = hold_out(dataset.train, partition, share, grows=bool(config.data.online))
        if not test.sizes.any():
            raise DataError(f"evaluate.holdout: no party has enough samples to hold out {share:g} of them")
        return train, (dataset.train, test)
    source = dataset.party_test or dataset.test
    own = follow_groups(dataset.train, partition, source) if config.partition.name == "natural" else None
    return partition, None if own is None else (source, own)


def _declared_preprocessing(made: data.Dataset | data.LocalData, transport: Transport) -> data.Preprocessor:
    """Return the declared preprocessing, which every site with data must share (collective)."""
    recipe = made.recipe if isinstance(made, data.LocalData) else None
    brings = isinstance(made, data.Dataset) or bool(made.parties) or made.waits
    found = allgather_json(transport, recipe.dumps() if recipe else "" if brings else None)
    first = next(text for text in found if text)
    if others := [rank for rank, text in enumerate(found) if text not in (first, None)]:
        raise DataError(
            f"data.ranges, data.categories: rank {others[0]} declares other columns than rank "
            f"{found.index(first)}; give all sites the same declaration"
        )
    return data.Preprocessor.loads(first)


def _preprocess(
    config: Config,
    made: data.Dataset | data.LocalData,
    transport: Transport,
    recipe: data.Preprocessor | None,
) -> tuple[data.Dataset | data.LocalData, data.Preprocessor | None]:
    """Return the preprocessed data, and their preprocessing if they need any. Every rank must call this.

    ``recipe`` is the preprocessing with which a resumed run began.
    """
    waits = recipe is not None or (isinstance(made, data.LocalData) and made.waits)
    declared = made.recipe if isinstance(made, data.LocalData) else None
    need = _DECLARED if declared is not None else _TO_FIT if waits else _AS_READ
    if config.data.local:
        need = int(allgather_integers(transport, need).max())
        if need == _AS_READ:
            return made, None
    if need == _DECLARED:
        declared = _declared_preprocessing(made, transport) if config.data.local else declared
        if recipe not in (None, declared):
            raise DataError("data.ranges, data.categories: the run began with others; restore them to resume")
        return made, declared
    return _preprocess_fitted(config, made, transport, recipe, waits=waits)


def _preprocess_fitted(
    config: Config,
    made: data.Dataset | data.LocalData,
    transport: Transport,
    recipe: data.Preprocessor | None,
    *,
    waits: bool,
) -> tuple[data.Dataset | data.LocalData, data.Preprocessor | None]:
    """Preprocess the tables by ``recipe``, or by one that all sites fit together (collective)."""
    if not isinstance(made, data.LocalData) or made.unprepared is None:
        if not config.data.local:
            return made, None
        if isinstance(made, data.Dataset) or made.parties:
            raise DataError(
                "data.prepare: other sites have tables that need preprocessing, but this site's data are not "
                "tables. Give all sites data of the same kind."
            )
        tables = data.RawSiteTables(made.name, {}, task=config.data.options().get("task", "classification"))
    elif not waits and not config.data.local:
        return made, None
    else:
        tables = made.unprepared()
    if recipe is not None:
        return tables.prepared(recipe), recipe
    if not config.data.local:  # all ranks have all tables
        return tables.alone()

    def sum_up(sums: NDArray[np.float64]) -> NDArray[np.float64]:
        if config.exchange.secure is not None:
            return _masked_sum(sums, transport)
        transport.allreduce(sums)
        return sums

    return data.fit_preprocessing(tables, partial(allgather_json, transport), sum_up)


def _masked_sum(sums: NDArray[np.float64], transport: Transport) -> NDArray[np.float64]:
    """Sum over the ranks by secure aggregation, with a separate scale for each number."""
    require_packages()
    from hpc_fl.privacy.fixed_point import BLOCK
    from hpc_fl.privacy.secure_sum import SecureSum

    one_per_block = np.zeros((sums.size, BLOCK), np.float32)
    one_per_block[:, 0] = sums.ravel()
    total = torch.from_numpy(one_per_block.ravel())
    SecureSum(transport, Ledger(), threshold=1.0).allreduce(total)
    return total.view(-1, BLOCK)[:, 0].double().numpy().reshape(sums.shape)


def _text_size(source: data.Source | None) -> tuple[int, int]:
    """Return the numbers of tokens and bytes of a text source, and zeros for other sources."""
    return getattr(source, "tokens", 0), getattr(source, "text_bytes", 0)


def _tokens_per_byte(sizes: Sequence[Sequence[int]]) -> float | None:
    tokens, text_bytes = map(sum, zip(*sizes, strict=True))
    return tokens / text_bytes if text_bytes else None


def _store_loader(
    config: Config, train: data.Source, partition: data.Partition
) -> Callable[..., data.PartyStore]:
    """Choose whether samples stay in memory, or are read in each round because a round needs few of them."""
    x, y = train.rows(np.zeros(1, np.int64))
    seldom = _LAZY_COHORT_RATIO * make_cohort(config, partition.sizes).expected() < config.parties
    large = int(partition.sizes.sum()) * (x.nbytes + y.nbytes) > _IN_MEMORY_BYTES
    return data.PartyStore.unread if seldom and large else data.PartyStore.load


def _check_same(dataset: data.Dataset, transport: Transport) -> None:
    """Raise DataError unless all ranks have the same data set, which one partition requires."""
    found = allgather_json(transport, fingerprint(dataset))
    facts = {f"rank {rank}": fact for rank, fact in enumerate(found)}
    if difference := disagreement(facts):
        raise DataError(
            f"{dataset.name}: the ranks have different data: {difference}. Give all the same data set, or "
            "set data.local=true if each has data of its own"
        )


def _gather_local_parties(
    mine: data.LocalData, transport: Transport, device: torch.device, before: ResumeInfo, *, private: bool
) -> Parties:
    """Collect the parties of all ranks, each hosted where its data are.

    Ids ascend by name, or by rank and position if two parties share a name, so the same sites get the same
    ids in every run. An absent party has no samples, and a new one comes last. If ``private``, a site sends
    nothing that was computed from its training samples but their number and the number of classes.
    """
    silent = private and transport.rank > 0  # Rank 0's notes go to its own run folder.
    for note in mine.notes if silent else ():
        _log.warning(note)
    metadata = {
        "parties": _party_metadata(mine, transport.rank, private=private),
        "test": _test_set_metadata(mine.test),
        "notes": () if private else mine.notes,
        "provenance": asdict(mine.provenance) if mine.parties else None,
    }
    found = allgather_json(transport, metadata)
    parties = _in_id_order([party for metadata in found for party in metadata["parties"]])
    _check_local_parties(
        mine.name, parties, {f"rank {rank}": metadata["test"] for rank, metadata in enumerate(found)}
    )
    present = {party["name"]: party for party in parties}
    names = [*before.parties, *(name for name in present if name not in before.parties)]
    classes = max(before.classes, *(party["classes"] for party in parties))
    if before.parties and classes > before.classes > 0:
        raise DataError(
            f"{mine.name}: {classes} classes, and the run began with {before.classes}: a site with classes "
            "of its own has to be there at the start"
        )
    placement = tuple(
        tuple(
            number for number, name in enumerate(names) if name in present and present[name]["rank"] == rank
        )
        for rank in range(transport.size)
    )
    hosted = placement[transport.rank]
    shapes = parties[0]["layout"]
    sample = data.ArraySource(
        *(np.zeros((1, *shapes[f"shape of {part}"]), shapes[f"type of {part}"]) for part in "xy")
    )
    brought = list(mine.parties.values())
    own = [brought[present[names[number]]["place"]] for number in hosted]

    def store(sources: Sequence[data.Source | None], *, held_out: bool = False) -> data.PartyStore:
        counts = [0 if source is None else len(source) for source in sources]
        joined = data.ConcatSource([*filter(None, sources), sample])
        x, y = (torch.from_numpy(rows).to(device) for rows in joined.rows(np.arange(sum(counts))))
        return data.PartyStore(x, y, hosted, counts, names, held_out=held_out)

    train = store([party.train for party in own])
    absent_note = [f"{few([name for name in names if name not in present])} away: the others continue"]
    provenance = Provenance.combined(Provenance(**one["provenance"]) for one in found if one["provenance"])
    return Parties(
        dataset=data.Dataset(mine.name, sample, sample, classes or None, provenance=provenance),
        sizes=np.array([present[name]["samples"] if name in present else 0 for name in names], np.int64),
        placement=placement,
        store=train,
        judged=store([party.held_out for party in own], held_out=True)
        if any(party["held_out"] for party in parties)
        else train,
        test=mine.test,
        notes=(
            *(absent_note if len(present) < len(names) else []),
            *(mine.notes if private and not silent else ()),
            *(_duplicate_warnings(parties) if private else ()),
            *dict.fromkeys(note for theirs in found for note in theirs["notes"]),
            *data.label_offset_warnings({party["name"]: party["labels"] for party in parties}),
        ),
        tokens_per_byte=_tokens_per_byte(
            [party["text"] for party in parties] if mine.test is None else [_text_size(mine.test)]
        ),
    )


def _vertical_parties(found: AlignedTables, name: str, transport: Transport, device: torch.device) -> Parties:
    """Build parties that have different features of the same samples, at most one on each rank."""
    width, regression = sum(map(len, found.columns)), found.classes is None
    kind = np.float32 if regression else np.int64
    sample = data.ArraySource(np.zeros((1, width), np.float32), np.zeros(1, kind))
    hosted = [party for party, rank in enumerate(found.ranks) if rank == transport.rank]
    x, y = np.zeros((0, width), np.float32), np.zeros(0, kind)
    held_out: data.Source = sample
    if found.own is not None:
        x, rest, _ = found.own.x
        y, of_rest = found.own.y
        if transport.rank != found.judge:  # Only the label owner knows the targets.
            y, of_rest = np.full(len(x), IGNORED, kind), np.zeros(len(rest), kind)
        held_out = data.ArraySource(rest, of_rest)
    samples = torch.from_numpy(x).to(device), torch.from_numpy(y[:, None] if regression else y).to(device)
    store = data.PartyStore(*samples, hosted, [len(x)] * len(hosted), found.names)
    return Parties(
        dataset=data.Dataset(name, sample, sample, found.classes, columns=found.columns),
        sizes=np.full(len(found.names), found.samples, np.int64),
        placement=tuple(
            tuple(party for party, at in enumerate(found.ranks) if at == rank)
            for rank in range(transport.size)
        ),
        store=store,
        judged=store,
        test=held_out,
        notes=found.notes,
        linked=found,
    )


def _party_metadata(mine: data.LocalData, rank: int, *, private: bool) -> list[dict[str, Any]]:
    """Return all the metadata that other ranks get about this rank's parties."""
    return [
        {
            "name": name,
            "rank": rank,
            "place": place,
            "samples": len(party.train),
            "held_out": 0 if party.held_out is None else len(party.held_out),
            "classes": mine.classes or 0,
            "labels": [] if private else data.labels_of(party),
            "columns": party.columns,
            "layout": layout(party.train),
            "digest": None if private else digest(party.train),
            "test digest": digest(party.held_out) if private and party.held_out else None,
            "text": _text_size(party.held_out),
        }
        for place, (name, party) in enumerate(mine.parties.items())
    ]


def _duplicate_warnings(parties: Sequence[Mapping[str, Any]]) -> list[str]:
    """Warn of parties that may have the same data, where their training samples must not be compared."""
    names: dict[tuple[int, str], list[str]] = {}
    for party in parties:
        if party["test digest"] is not None:
            names.setdefault((party["samples"], party["test digest"]), []).append(party["name"])
    return [
        f"warning: {few(alike)} have the same test samples and equally many training samples. If they read "
        "the same data, epsilon is too small: it counts each sample at one party only"
        for alike in names.values()
        if len(alike) > 1
    ]


def _test_set_metadata(test: data.Source | None) -> Fingerprint:
    """Return the metadata by which the ranks check that they have the same shared test set."""
    samples = {"held-out samples for all": 0 if test is None else len(test)}
    return samples if test is None else {**samples, **layout(test), **content(test, "held-out")}


def _in_id_order(parties: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the parties in the order of their ids, with unique names."""
    if len({party["name"] for party in parties}) == len(parties):
        return sorted(parties, key=lambda party: str(party["name"]))
    return [{**party, "name": f"{party['name']} of rank {party['rank']}"} for party in parties]


def _check_local_parties(
    name: str, parties: Sequence[Mapping[str, Any]], tests: Mapping[str, Fingerprint]
) -> None:
    """Raise DataError if the sites' columns, shapes or test sets differ, or two parties have equal data."""
    if not parties:
        raise DataError(f"{name}: data.local is set, but no rank brings data")
    data.check_columns({party["name"]: party["columns"] for party in parties})
    if difference := disagreement(tests):
        raise DataError(f"{name}: the held-out set for all is not the same on all ranks: {difference}")
    layouts = {party["name"]: party["layout"] for party in parties}
    test = next(iter(tests.values()))
    if len(test) > 1:
        layouts["the held-out set for all"] = test
    elif not any(party["held_out"] for party in parties):
        raise DataError(f"{name}: no samples are held out to measure the model on")
    if difference := disagreement(layouts):
        raise DataError(f"{name}: the data do not fit together: {difference}")
    owners: dict[str, str] = {}
    for party in parties:
        other = owners.setdefault(party["digest"], party["name"])
        if other != party["name"] and party["digest"] is not None:
            raise DataError(
                f"{name}: {other} and {party['name']} are the same data. Under data.local each rank brings "
                "its own: give it a path of its own, or leave data.local out"
            )
