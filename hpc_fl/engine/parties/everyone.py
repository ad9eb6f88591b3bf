"""Lets a rank read every party's training samples, where all ranks would read the same ones.

A party can then be trained on any rank. ``Parties.everyone`` is the store of all parties' samples, and
``Parties.why_unreadable`` says why there is none.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final
from zlib import crc32

from hpc_fl import data
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.placement import needs_consent, why_parties_stay
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.data.fingerprint import checksum, content, disagreement
from hpc_fl.data.local import NamedParties
from hpc_fl.data.pytorch.sources import MapSource
from hpc_fl.data.source import is_lazy
from hpc_fl.engine.parties.parties import Parties
from hpc_fl.engine.parties.stores import Stores

_EXAMINED_PARTIES: Final = 16
"""The ranks compare the labels of all named parties, and examine the data sets of this many."""


def with_all_of_partition(
    config: Config, parties: Parties, partition: data.Partition, stores: Stores
) -> Parties:
    """Set ``everyone`` or ``why_unreadable`` for the parties of one partitioned data set."""
    source = parties.dataset.train
    if why_parties_stay(config):
        return parties
    if is_lazy(source) and not parties.store.on_demand:
        return replace(parties, why_unreadable="the source is read once, and may differ in a second reading")
    if reason := _why_stateful(config, [source], stores):
        return replace(parties, why_unreadable=reason)
    everyone = stores.of_partition("training", source, partition, range(len(parties.sizes)), seldom=True)
    everyone.names = parties.store.names
    return replace(parties, everyone=everyone)


def opens_all_parties(config: Config, named: NamedParties, transport: Transport) -> bool:
    """Return whether every rank opens all named parties, and not only its own (collective)."""
    may_open = named.sizes is not None or config.comm.move_parties  # Only some ranks may have functions.
    return why_parties_stay(config) is None and all(allgather_json(transport, may_open))


def with_all_named(
    config: Config,
    parties: Parties,
    sources: Sequence[data.Source],
    transport: Transport,
    stores: Stores,
    *,
    may_differ: bool,
) -> Parties:
    """Set ``everyone`` or ``why_unreadable``, given the sources of all named parties or none (collective)."""
    if parties.store.sequential:
        return replace(parties, why_unreadable="each party keeps its position in an iterable data set")
    if not sources:
        return replace(parties, why_unreadable=needs_consent("a party's function"))

    stride = ceil_div(len(sources), _EXAMINED_PARTIES)
    examined = sources[::stride]
    reasons = allgather_json(transport, _why_stateful(config, examined, stores))
    if reason := next(filter(None, reasons), None):
        return replace(parties, why_unreadable=reason)

    # Compare the ranks' fingerprints of the samples.
    labels = [(len(source), checksum(source.labels)) for source in sources]
    facts: dict[str, Any] = {"checksum of the labels": crc32(repr(labels).encode())}
    try:
        if transport.size > 1:
            for number, source in enumerate(examined):
                facts |= content(source, str(number))
    except Exception:  # NumPy cannot hold every batch, such as a sparse one.
        may_differ = True

    if any(allgather_json(transport, may_differ)) and not config.comm.move_parties:
        return replace(parties, why_unreadable="the ranks may have different samples for the same party")
    by_rank = allgather_json(transport, facts)
    if disagreement({f"rank {rank}": rank_facts for rank, rank_facts in enumerate(by_rank)}):
        return replace(parties, why_unreadable="the ranks have different samples for the same party")
    return replace(parties, everyone=stores.of_all_parties(sources, parties.store.names))


def _why_stateful(config: Config, sources: Sequence[data.Source], stores: Stores) -> str | None:
    """Return why the ranks' copies of a data set would repeat each other's draws or cache all samples."""
    with_workers = stores.loader.options.workers > 0
    if not config.comm.move_parties:
        for source in sources:
            if isinstance(source, MapSource) and (kept := source.kept_in_process(with_workers=with_workers)):
                return needs_consent(f"a data set with {kept}")
    return None
