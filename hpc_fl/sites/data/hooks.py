"""The parties of sites and tables, as :class:`hpc_fl.engine.addons.data_hooks.DataHooks` declares them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import torch

from hpc_fl import data
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.data import Files
from hpc_fl.config.modes import Mode
from hpc_fl.data.paths import matching_files
from hpc_fl.data.people import RunPeople, known_people
from hpc_fl.data.source import Array
from hpc_fl.engine.assemble.data.local_parties import gather_parties
from hpc_fl.engine.features.privacy.opened import require_enough_sites
from hpc_fl.engine.parties.parties import Parties
from hpc_fl.engine.parties.stores import Stores
from hpc_fl.engine.plan.data.resume_info import ResumeInfo
from hpc_fl.errors import DataError
from hpc_fl.sites.data.alignment import AlignedTables, align_tables
from hpc_fl.sites.data.preprocess import count_sites, preprocess, require_declared_columns
from hpc_fl.sites.data.site_checks import SiteComparison
from hpc_fl.sites.data.site_settings import require_same_reading
from hpc_fl.tables import Preprocessor, unlabelled
from hpc_fl.tables.party_column import PartyColumn
from hpc_fl.tables.preprocessing.column_rules import NO_RULES, ColumnRules
from hpc_fl.tables.preprocessing.preprocessor import as_preprocessor
from hpc_fl.training.objectives.losses import IGNORED

__all__ = [
    "load_preprocessing",
    "preprocess_tables",
    "read_unlabelled",
    "require_same_reading",
    "require_site_is_no_column",
    "site_parties",
]


def site_parties(
    config: Config,
    made: data.Dataset | data.LocalData,
    transport: Transport,
    stores: Stores,
    before: ResumeInfo,
    *,
    own_model: bool,
) -> Parties:
    """Build the parties of a run under ``data.local``. Every rank must call this."""
    if config.mode is Mode.VERTICAL:
        aligned = align_tables(made, transport, before)
        if not before.resumed:
            table = made.unprepared() if isinstance(made, data.LocalData) and made.unprepared else None
            if table:
                require_declared_columns(config, transport, table.rules, table.names)
            else:  # The check is collective, so a rank without a table takes part too.
                require_declared_columns(config, transport, NO_RULES, ())
        return _vertical_parties(aligned, made.name, transport, stores.device)
    if config.exchange.secure is not None and transport.size > 1 and not before.resumed:
        require_enough_sites(config, count_sites(made, transport))  # The set-up has masked sums too.
    made, recipe = preprocess_tables(config, made, transport, before, own_model=own_model)
    local_data = replace(data.as_local(made), recipe=recipe)
    checks = SiteComparison(config, local_data, transport, before)
    return replace(
        gather_parties(config, local_data, transport, stores, before, checks=checks), recipe=recipe
    )


def preprocess_tables(
    config: Config,
    made: data.Dataset | data.LocalData,
    transport: Transport,
    before: ResumeInfo,
    *,
    own_model: bool,
) -> tuple[data.Dataset | data.LocalData, Preprocessor | None]:
    """Return the preprocessed data, and their preprocessing if they need any. Every rank must call this."""
    recipe = as_preprocessor(before.recipe)
    return preprocess(config, made, transport, recipe, new_run=not before.resumed, own_model=own_model)


def require_site_is_no_column(section: Files) -> None:
    """Raise DataError if ``data.site`` names a column, by which the user probably wants to divide a table."""
    if section.site is None or section.train is None:
        return
    target = section.target if isinstance(section.target, str) else section.target[0]
    rules = replace(ColumnRules.of(columns=section.columns), encoding=section.encoding)
    column = PartyColumn(section.site, target, rules.options())
    train_paths, _ = matching_files(section.train, None)
    if path := next(filter(column.is_in, train_paths), None):
        raise DataError(
            f"data.site: {section.site!r} is a column of {path}, but data.site only names the data. To make "
            f"each of its values a party, set data.party={section.site!r} instead. To name the data, give "
            "data.site another name."
        )


def load_preprocessing(text: str) -> Preprocessor:
    """Read the preprocessing that a run folder stores."""
    return Preprocessor.loads(text)


def read_unlabelled(pattern: str, shape: tuple[int, ...], dtype: Any) -> Array:
    """Read the samples without targets in the files that match ``pattern``."""
    return unlabelled(pattern, shape, dtype)


def _vertical_parties(
    aligned: AlignedTables, name: str, transport: Transport, device: torch.device
) -> Parties:
    """Build parties that have different features of the same samples, at most one on each rank."""
    width = sum(map(len, aligned.columns))
    regression = aligned.classes is None
    target_dtype = np.float32 if regression else np.int64
    # No rank has whole samples. One row of zeros gives the data set its shape and dtypes.
    sample = data.ArraySource(np.zeros((1, width), np.float32), np.zeros(1, target_dtype))
    hosted = [party for party, rank in enumerate(aligned.ranks) if rank == transport.rank]

    x = np.zeros((0, width), np.float32)
    y = np.zeros(0, target_dtype)
    held_out: data.Source = sample
    if aligned.local_rows is not None:
        x, held_out_x, _ = aligned.local_rows.x  # The third part is the rows without a target.
        y, held_out_y = aligned.local_rows.y
        if transport.rank != aligned.judge:  # Only the label owner knows the targets.
            y = np.full(len(x), IGNORED, target_dtype)
            held_out_y = np.zeros(len(held_out_x), target_dtype)
        held_out = data.ArraySource(held_out_x, held_out_y, people=aligned.local_rows.held_out_people)

    samples = torch.from_numpy(x).to(device), torch.from_numpy(y[:, None] if regression else y).to(device)
    store = data.PartyStore(*samples, hosted, [len(x)] * len(hosted), aligned.names)
    return Parties(
        dataset=data.Dataset(name, sample, sample, aligned.classes, columns=aligned.columns),
        sizes=np.full(len(aligned.names), aligned.samples, np.int64),
        placement=tuple(
            tuple(party for party, host_rank in enumerate(aligned.ranks) if host_rank == rank)
            for rank in range(transport.size)
        ),
        store=store,
        judged=store,
        test=held_out,
        notes=aligned.notes,
        linked=aligned,
        people=RunPeople(of_test=known_people(held_out)),
    )
