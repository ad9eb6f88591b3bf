"""Decides whether data that come by site stay apart as the parties, or are pooled and partitioned."""

from __future__ import annotations

from collections.abc import Collection

import numpy as np

from hpc_fl.config import Config, make_config
from hpc_fl.config.compatibility import check_config
from hpc_fl.config.data import PartitionFile, counts_parties, has_party_column
from hpc_fl.data import Dataset, LocalData
from hpc_fl.data.builtin.text import TextSource
from hpc_fl.data.splits.partition_file import read_partition
from hpc_fl.engine.plan.data.data_privacy import is_private
from hpc_fl.engine.plan.resolve import with_parties
from hpc_fl.errors import ConfigError


def _is_by_site(config: Config, opened: Dataset | LocalData) -> bool:
    """Return whether the data come as sites, files or groups that a partition could pool."""
    if config.data.local:
        return False
    if isinstance(opened, LocalData):
        return opened.named is None and bool(opened.parties or opened.files)
    is_text = isinstance(opened.train, TextSource)  # Its groups are documents.
    return opened.train.groups is not None and not is_text and not opened.provenance.public


def with_sites_as_parties(config: Config, opened: Dataset | LocalData, unset: Collection[str]) -> Config:
    """Make each site, file or group one party, unless the user has asked for another division.

    Args:
        config: The configuration of a new run.
        opened: Its data.
        unset: Which of the keys ``partition`` and ``parties`` the user has left to their defaults.

    Raises:
        ConfigError: If a setting does not suit that number of parties, or the number must stay private.
    """
    if counts_parties(config):
        return _with_counted_parties(config, opened)
    if not _is_by_site(config, opened) or "partition" not in unset:
        return config
    count = _count(opened)
    kind = _kind(opened)
    if kind == "sites":
        stays_apart = "parties" in unset or config.parties == count
    else:
        stays_apart = "parties" in unset and count > 1
    if not stays_apart:
        return config

    pooling = f"To pool the samples and deal them out again, set partition={config.partition.name}."
    if kind == "groups" and is_private(config):
        raise ConfigError(
            "parties: each of the groups would be one party, but their number is computed from the samples, "
            f"without noise. Set partition=natural, and parties to that number. {pooling}"
        )
    divided = with_parties(config, count, natural=True)
    if error := next(check_config(divided, counted=True), None):
        raise ConfigError(f"{error.rstrip('.')}. Each of the {count} {kind} is one party. {pooling}")
    return divided


def require_no_other_division(config: Config, opened: Dataset | LocalData, unset: Collection[str]) -> None:
    """Raise ConfigError if a configuration divides data that its own function has given to named parties."""
    if config.data.local or not isinstance(opened, LocalData) or opened.named is None:
        return
    count = len(opened.named.names)
    asks_for_partition = "partition" not in unset and config.partition.name != "natural"
    if "parties" not in unset and config.partition == make_config({}).partition:
        asks_for_partition = False  # The config.yaml of such a run spells out this default, and their number.
    if asks_for_partition or ("parties" not in unset and config.parties != count):
        raise ConfigError(
            f"{'partition' if asks_for_partition else 'parties'}: {config.data.name} gives from_torch a data "
            f"set for each of {count} parties. To keep those, set partition=natural parties={count}. To "
            "divide the samples again, pass from_torch one data set, such as a ConcatDataset."
        )


def _count(opened: Dataset | LocalData) -> int:
    """Return the number of sites, files or groups."""
    if isinstance(opened, Dataset):
        return 0 if opened.train.groups is None else len(np.unique(opened.train.groups))
    return opened.files or len(opened.parties if opened.named is None else opened.named.names)


def _kind(opened: Dataset | LocalData) -> str:
    if isinstance(opened, Dataset):
        return "groups"
    return "files" if opened.files else "sites"


def _with_counted_parties(config: Config, opened: Dataset | LocalData) -> Config:
    """Set ``parties`` from the data, and raise ConfigError if a setting does not suit that number."""
    if isinstance(config.partition, PartitionFile):
        count = read_partition(config.partition.path, _indexed_samples(opened)).parties
    else:
        count = _count(opened) or config.parties
    config = with_parties(config, count)
    if error := next(check_config(config, counted=True), None):
        raise ConfigError(error)
    return config


def _indexed_samples(opened: Dataset | LocalData) -> int:
    """Return the number of samples that a partition file indexes, or raise ConfigError if they have moved."""
    if isinstance(opened, LocalData):
        raise ConfigError(
            "partition: file indexes the samples of one data set, but these data come as tables or by party. "
            "Pass one data set to from_torch or from_arrays, or name a table's column in data.party."
        )
    if opened.reordered:
        raise ConfigError(
            f"partition: file indexes the samples in their own order, but {opened.reordered}, or pass the "
            "training and test sets to from_torch."
        )
    return len(opened.train)


def pooling_warnings(config: Config, opened: Dataset | LocalData, unset: Collection[str]) -> tuple[str, ...]:
    """Return a warning if the parties mix several sites or files, or groups by the default partition."""
    if counts_parties(config) and "parties" not in unset:
        source = "the file names its" if config.partition.name == "file" else "the data name their"
        return (f"{source} {config.parties} parties: parties applies only with another partition",)
    kind = "files" if config.data.name in ("files", "text") and not has_party_column(config.data) else "sites"
    if isinstance(opened, LocalData):
        return _pooled(config, len(opened.parties), kind)
    # A data set with groups gets no warning if the user has chosen the partition, unless it is text.
    is_chosen = "partition" not in unset or config.partition.name == "natural"
    if opened.train.groups is None or opened.provenance.public or (is_chosen and config.data.name != "text"):
        return ()
    groups = len(np.unique(opened.train.groups))
    if config.data.name == "text":
        return _pooled(config, groups, kind)
    if is_private(config):  # The number of groups is computed from the samples, without noise.
        return (
            "warning: the samples of the groups are pooled. To make each of the groups one party, set "
            "partition: natural, and parties to their number.",
        )
    return _pooled(config, groups, "groups")


def _pooled(config: Config, sources: int, kind: str) -> tuple[str, ...]:
    """Return a notice, unless each of the ``sources`` (sites, files or groups) is one party already."""
    partition = config.partition.name
    remedy = f"set partition: natural and parties: {sources}"
    if sources < 2 or (partition == "natural" and config.parties == sources):
        return ()
    if partition == "natural":
        return (f"the {sources} {kind} are grouped into {config.parties} parties. For one each, {remedy}.",)
    return (
        f"warning: the samples of the {sources} {kind} are pooled, and partition {partition} deals them out "
        f"to {config.parties} parties. To make each of the {kind} one party, {remedy}.",
    )
