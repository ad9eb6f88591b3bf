"""Builds the parties of a run in which each rank opens its own. Only metadata about them are sent.

:func:`_site_metadata` shows the keys of a site's and a party's metadata.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import asdict, replace
from typing import Any, Final, Protocol
from zlib import crc32

import numpy as np

from hpc_fl import data
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.parties import PARTY_METADATA
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.data.fingerprint import ANY, Fingerprint, checksum, content, disagreement, layout
from hpc_fl.data.people import RunPeople
from hpc_fl.data.precision import find_blurred
from hpc_fl.data.provenance import Provenance
from hpc_fl.data.pytorch.columns import same_class_names
from hpc_fl.data.source import BatchSource, has_coded_labels, has_flat_targets, has_soft_labels
from hpc_fl.data.stores.streams import StreamSource
from hpc_fl.engine.parties.parties import Parties, text_size, tokens_per_byte
from hpc_fl.engine.parties.stores import Stores
from hpc_fl.engine.plan.data.data_privacy import is_private
from hpc_fl.engine.plan.data.resume_info import ResumeInfo
from hpc_fl.errors import ConfigError, DataError, few
from hpc_fl.privacy.packages import can_compare

_UNWEIGHTED: Final = "an iterable data set without a size"

Metadata = Mapping[str, Any]


class SiteChecks(Protocol):
    """The collective steps with which sites hide and compare their data while their parties are gathered."""

    def conceal(self, metadata: Metadata) -> Metadata:
        """Return the metadata that this site may send."""

    def compare(self, sites: Sequence[Metadata], parties: Sequence[Metadata], classes: int) -> list[str]:
        """Check the sites' data against each other, and return warnings."""


def gather_parties(
    config: Config,
    local_data: data.LocalData,
    transport: Transport,
    stores: Stores,
    before: ResumeInfo,
    *,
    order: Sequence[str] = (),
    example: data.Source | None = None,
    checks: SiteChecks | None = None,
) -> Parties:
    """Collect the parties of all ranks, each hosted where its data are. Every rank must call this.

    Ids ascend by name, or by rank and position if two parties share a name, so the same sites get the same
    ids in every run. An absent party has no samples, and a new one comes last. A site's notes, labels and
    fingerprints stay with it. Under differential privacy, it sends nothing that was computed from its
    training samples but their number and the number of classes.

    ``order`` holds the names of all parties by id if every rank can open every party. The ranks then share
    their notes and fingerprints, and a rank without parties passes an ``example`` of the samples. Otherwise
    the sites pass their ``checks``.
    """
    private = is_private(config)
    metadata = _site_metadata(local_data, transport.rank, private=private)
    if order:
        metadata = _with_fingerprints(metadata, local_data, order[0], private=private)
    if checks is not None:
        metadata = checks.conceal(metadata)
    sites = allgather_json(declare(transport, PARTY_METADATA), metadata)

    # Every rank now has the same metadata, and so finds the same order and the same errors.
    brought = [party for site in sites for party in site["parties"]]
    parties = _in_id_order(brought, ranks_change=config.elastic.enabled)
    _check_local_parties(
        local_data.name, parties, {f"rank {at}": site["test"] for at, site in enumerate(sites)}
    )
    _check_collated_parties(parties, sites, have_examples=bool(order))
    classes = _classes(local_data.name, sites, before)

    notes = [*local_data.notes]
    if order:
        notes += [note for site in sites for note in site["notes"]]
        notes += data.label_offset_warnings({party["name"]: party["labels"] for party in parties})
    if checks is not None:
        notes += checks.compare(sites, parties, classes or 0)

    # A party's id is its place in this list. Parties of a resumed run keep theirs, even if they are absent.
    names = list(dict.fromkeys((*order, *before.parties, *(party["name"] for party in parties))))
    hosted = _hosted(local_data, parties, names, transport, stores, example)
    if not before.guessed_loss:
        sample = _with_agreed_labels(config, hosted.dataset.train, sites)
        hosted = replace(hosted, dataset=replace(hosted.dataset, train=sample))
    provenance = Provenance.combined(Provenance(**site["provenance"]) for site in sites if site["provenance"])
    by_name = {party["name"]: party for party in parties}
    in_order = [by_name[name] for name in order]
    return replace(
        hosted,
        dataset=replace(hosted.dataset, classes=classes, provenance=provenance),
        notes=tuple(dict.fromkeys((*hosted.notes, *notes))),
        facts=_facts(in_order, sites[0]["test"], classes, private=private) if order else None,
    )


def _hosted(
    local_data: data.LocalData,
    parties: Sequence[Metadata],
    names: Sequence[str],
    transport: Transport,
    stores: Stores,
    example: data.Source | None,
) -> Parties:
    """Number the parties as in ``names``, and store the samples of those that this rank brought."""
    present = {party["name"]: party for party in parties}
    # The rank of each party, or -1 for an absent one.
    ranks = np.array([present[name]["rank"] if name in present else -1 for name in names])
    placement = tuple(tuple(np.flatnonzero(ranks == rank).tolist()) for rank in range(transport.size))

    brought = list(local_data.parties.values())
    hosted = {party: brought[present[names[party]]["place"]] for party in placement[transport.rank]}
    sample = _example(parties, [*(party.train for party in brought), example, local_data.test])
    train = {party: local_party.train for party, local_party in hosted.items()}
    held_out = {party: local_party.held_out for party, local_party in hosted.items()}
    store = stores.of_parties("training", train, names, sample)
    has_tests = store.sequential or any(party["held_out"] for party in parties)
    absent = [name for name in names if name not in present]
    unweighted = len(parties) > 1 and parties[0]["kind"] == _UNWEIGHTED
    return Parties(
        dataset=data.Dataset(local_data.name, sample, sample, None),
        sizes=np.array([present[name]["samples"] if name in present else 0 for name in names], np.int64),
        placement=placement,
        store=store,
        judged=stores.of_parties("test", held_out, names, sample) if has_tests else store,
        test=None if local_data.test is None else stores.shared_test(local_data.test),
        notes=(
            *([f"{few(absent)} away: the others continue"] if absent else []),
            *(["the streams have no lengths, so all parties have equal weights"] if unweighted else []),
        ),
        tokens_per_byte=tokens_per_byte(
            [party["text"] for party in parties] if local_data.test is None else [text_size(local_data.test)]
        ),
        people=RunPeople.of_sources(train, held_out if has_tests else train, local_data.test),
        blurred=find_blurred(list(train.values()), only_as_loader=not stores.converts),
    )


def _classes(name: str, sites: Sequence[Metadata], before: ResumeInfo) -> int | None:
    """Return the largest number of classes at any site, or None for data without classes."""
    classes: int = max(before.classes, *(site["classes"] for site in sites if site["parties"]))
    if before.parties and classes > before.classes > 0:
        raise DataError(
            f"{name}: {classes} classes, and the run began with {before.classes}: a site with classes "
            "of its own has to be there at the start"
        )
    return classes or None


def _example(parties: Sequence[Metadata], at_hand: Sequence[data.Source | None]) -> data.Source:
    """Return samples from which a model takes its shapes: zeros, unless the shapes are not fixed."""
    shapes = parties[0]["layout"]
    if any(party["layout"]["shape of x"] == ANY for party in parties):
        return next(source for source in at_hand if source is not None)
    x = np.zeros((1, *shapes["shape of x"]), shapes["type of x"])
    y = np.zeros((1, *shapes["shape of y"]), shapes["type of y"])
    flat = any(source is not None and has_flat_targets(source) for source in at_hand)
    zeros = data.ArraySource(x, y[:, 0] if flat else y)
    zeros.soft_labels = any(source is not None and has_soft_labels(source) for source in at_hand)
    return zeros


def _with_agreed_labels(config: Config, example: data.Source, sites: Sequence[Metadata]) -> data.Source:
    """Return a copy of the example that has soft labels only if all parties do.

    Other codes of a class, such as an ordinal one, look like probabilities at a site with a single class.

    Raises:
        ConfigError: If some parties have soft labels, and the samples of others have no class labels.
    """
    forms = {form for site in sites for form in site["labels"]}
    if forms >= {"soft", "other"} and config.training.loss == "auto" and config.calls_model:
        raise ConfigError(
            "training.loss: auto cannot choose, because collate_fn turns class labels into probabilities for "
            "only some parties. Set training.loss=cross_entropy for classes, or mse for a regression."
        )
    if not isinstance(example, data.ArraySource | BatchSource):
        return example
    agreed = copy(example)
    agreed.soft_labels = forms == {"soft"}
    agreed.coded_labels = "other" not in forms
    return agreed


def _label_form(source: data.Source) -> str:
    if has_soft_labels(source):
        return "soft"
    return "coded" if has_coded_labels(source) else "other"


def _facts(
    parties: Sequence[Metadata], test: Fingerprint, classes: int | None, *, private: bool
) -> Fingerprint:
    """Return the fingerprint of parties in the order of their ids, which does not depend on their ranks."""
    counts: list[Any] = [(party["samples"], party["held_out"]) for party in parties]
    sizes = np.array(counts)
    facts = {"training samples": int(sizes[:, 0].sum()), "classes": classes, **parties[0]["layout"]}
    facts["checksum of the parties' sizes"] = checksum(sizes)
    if private:
        return facts
    labels = crc32(" ".join(party["label checksum"] for party in parties).encode())
    return {**test, **parties[0]["content"], **facts, "checksum of the parties' labels": labels}


def _site_metadata(local_data: data.LocalData, rank: int, *, private: bool) -> Metadata:
    """Return all the metadata that other ranks get about this site."""
    sources = [source for party in local_data.parties.values() for source in (party.train, party.held_out)]
    declared = [
        source.class_names or [] for source in (*sources, local_data.test) if isinstance(source, BatchSource)
    ]
    parties = [
        {
            "name": name,
            "rank": rank,
            "place": place,
            "samples": len(party.train),
            "held_out": 0 if party.held_out is None else len(party.held_out),
            "columns": party.columns,
            "layout": layout(party.train),
            "kind": _kind(party.train),
            "text": text_size(party.held_out),
        }
        for place, (name, party) in enumerate(local_data.parties.items())
    ]
    test = {"held-out samples for all": 0 if local_data.test is None else len(local_data.test)}
    shared_notes = {*local_data.recipe.remarks} if local_data.recipe else set()
    warns = not private and has_warnings([note for note in local_data.notes if note not in shared_notes])
    return {
        "parties": parties,
        "test": test if local_data.test is None else {**test, **layout(local_data.test)},
        "classes": local_data.classes or 0,
        "labels": sorted({_label_form(party.train) for party in local_data.parties.values()}),
        # False, or the name of the site's first party if its data have caused warnings.
        "warns": warns and next(iter(local_data.parties), ""),
        "compares": can_compare(),
        "provenance": asdict(local_data.provenance) if local_data.parties and private else None,
        "class names": max(declared, key=len, default=[]),
    }


def _with_fingerprints(
    metadata: Metadata, local_data: data.LocalData, first: str, *, private: bool
) -> Metadata:
    """Add the notes, labels and checksums that ranks share if they can all open the same parties."""

    def of_party(name: str, party: data.LocalParty) -> Metadata:
        if private:
            return {"labels": []}
        return {
            "labels": data.labels_of(party),
            "label checksum": checksum(party.train.labels),
            "content": content(party.train, "first party's") if name == first else {},
        }

    return {
        **metadata,
        "parties": [
            {**entry, **of_party(entry["name"], local_data.parties[entry["name"]])}
            for entry in metadata["parties"]
        ],
        "test": {
            **metadata["test"],
            **({} if local_data.test is None else content(local_data.test, "held-out")),
        },
        "notes": () if private else local_data.notes,
    }


def _kind(source: data.Source) -> str:
    if not isinstance(source, StreamSource):
        return "a map-style data set"
    return _UNWEIGHTED if source.weight is None else "an iterable data set with a size"


def _check_collated_parties(
    parties: Sequence[Metadata], sites: Sequence[Metadata], *, have_examples: bool
) -> None:
    """Raise DataError if the sites' data sets differ in kind or class names, or a rank has no example."""
    # The order is reversed, so that each kind ends up with the name of its first party.
    kinds = {party["kind"]: party["name"] for party in reversed(parties)}
    if len(kinds) > 1:
        examples = " and ".join(f"party {name} has {kind}" for kind, name in reversed(kinds.items()))
        raise DataError(
            f"{examples}. Give all parties map-style data sets, or all iterable ones; and pass sizes to "
            "from_torch for all of those or for none."
        )
    same_class_names({f"the data of rank {rank}": site["class names"] for rank, site in enumerate(sites)})
    # Without a shared test set, a site's "test" entry holds only the number of samples.
    idle = [rank for rank, site in enumerate(sites) if not site["parties"] and len(site["test"]) == 1]
    if idle and not have_examples and any(party["layout"]["shape of x"] == ANY for party in parties):
        raise DataError(
            f"rank {idle[0]} has no samples, but needs one to check the model, because the other ranks' "
            "batches have no fixed shape. Give it a party, or give all ranks a shared test set."
        )


def _in_id_order(parties: list[dict[str, Any]], *, ranks_change: bool) -> list[dict[str, Any]]:
    """Return the parties in the order of their ids, with unique names."""
    shared = [name for name, count in Counter(party["name"] for party in parties).items() if count > 1]
    if not shared:
        return sorted(parties, key=lambda party: str(party["name"]))
    if ranks_change:
        raise DataError(
            f"several sites have a party named {few(shared)}, but an elastic run tells parties apart by "
            "name. Give each site its own with data.site, or name the files or the parties differently."
        )
    return [{**party, "name": f"{party['name']} of rank {party['rank']}"} for party in parties]


def _check_local_parties(name: str, parties: Sequence[Metadata], tests: Mapping[str, Fingerprint]) -> None:
    """Raise DataError if the sites' columns, shapes or test sets differ."""
    if not parties:
        raise DataError(f"{name}: data.local is set, but no rank brings data")
    data.check_columns({party["name"]: party["columns"] for party in parties})
    if difference := disagreement(tests):
        raise DataError(f"{name}: the held-out set for all is not the same on all ranks: {difference}")
    layouts = {party["name"]: party["layout"] for party in parties}
    test = next(iter(tests.values()))
    if len(test) > 1:  # There is a shared test set, whose layout follows its number of samples.
        layouts["the held-out set for all"] = test
    elif not any(party["held_out"] for party in parties):
        raise DataError(
            f"{name}: no samples are held out to measure the model on. Raise data.holdout, or, to train on "
            "all rows, give every rank the same test set (data.test)"
        )
    if difference := disagreement(layouts):
        raise DataError(f"{name}: the data do not fit together: {difference}")


def has_warnings(notes: Sequence[str]) -> bool:
    """Return whether any note is a warning."""
    return any("warning: " in note for note in notes)
