"""Preprocesses tables in a way that is declared, stored with the run, or fitted by all sites together.

A ``recipe`` is such a preprocessing. ``made`` is a rank's data as its configuration or function loaded them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from hpc_fl import data
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.columns import (
    COLUMN_NAMES,
    COLUMN_STATISTICS,
    DECLARED_COLUMNS,
    PREPROCESSING_NEED,
)
from hpc_fl.comm.threads.transport import solo
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.compatibility.privacy import check_secure_cohort_size
from hpc_fl.engine.plan.data.data_privacy import is_private, require_guarantee, unbounded_steps
from hpc_fl.engine.plan.data.refusals import LOSSES_OF_NUMBERS, require_dense_labels
from hpc_fl.errors import ConfigError, DataError, few
from hpc_fl.privacy.opened import require_first_sum
from hpc_fl.privacy.statistics import statistics_sum
from hpc_fl.sites.data.site_checks import AnySite
from hpc_fl.tables import Preprocessor, RawSiteTables, fit_preprocessing
from hpc_fl.tables.checks.site_comparison import numeric_warnings
from hpc_fl.tables.preprocessing.anonymous_union import ONE_SITE, Sites
from hpc_fl.tables.preprocessing.column_rules import NO_RULES, ColumnRules
from hpc_fl.tables.preprocessing.declared import common_declaration
from hpc_fl.tables.preprocessing.plain import PlainFit, PlainTables
from hpc_fl.tables.preprocessing.prepare import FITTED
from hpc_fl.tables.preprocessing.preprocessor import as_preprocessor
from hpc_fl.tables.readers.names import column_key

Loaded = data.Dataset | data.LocalData
_AS_READ, _TO_FIT, _DECLARED = range(3)
"""The preprocessing that a rank's data need: none, one that all ranks fit, or a declared one."""


def preprocess(
    config: Config,
    loaded: Loaded,
    transport: Transport,
    recipe: Preprocessor | None,
    *,
    new_run: bool = False,
    own_model: bool = False,
) -> tuple[Loaded, Preprocessor | None]:
    """Return the preprocessed data, and their preprocessing if they need any. Every rank must call this.

    Args:
        config: The run's configuration.
        loaded: This rank's data.
        transport: All ranks of the run.
        recipe: The preprocessing with which a resumed run began.
        new_run: Whether the data are read for the first time. Sites then compare their tables of numbers.
        own_model: Whether the model is the user's, which gets the features of such tables as they are.
    """
    waits = recipe is not None or (isinstance(loaded, data.LocalData) and loaded.waits)
    declared = as_preprocessor(loaded.recipe) if isinstance(loaded, data.LocalData) else None
    if declared is not None:
        need = _DECLARED
    elif waits:
        need = _TO_FIT
    else:
        need = _AS_READ

    # All sites follow the highest need of any site. Tables of numbers are compared if all have one width.
    compared_columns: Sequence[str] = ()
    if config.data.local:
        width = _comparable_width(loaded) if new_run and not is_private(config) else 0
        answers = allgather_json(declare(transport, PREPROCESSING_NEED), [need, width])
        need = max(rank_need for rank_need, _ in answers)
        widths = [rank_width for _, rank_width in answers if rank_width is not None]
        if need == _AS_READ and len(widths) > 1 and min(widths) == max(widths) > 0:
            loaded, compared_columns = _compare_numbers(config, loaded, transport, widths[0])

    if need == _AS_READ:
        if not new_run or isinstance(loaded, data.Dataset):
            return loaded, None
        return _preprocess_plain(config, loaded, transport, compared_columns, own_model=own_model)
    if need == _TO_FIT:
        if new_run and config.data.local:  # Fitting sends exact statistics.
            require_guarantee(config, unbounded_steps(config, FITTED, None))
        return _preprocess_fitted(config, loaded, transport, recipe)
    declared = _declared_preprocessing(config, loaded, transport) if config.data.local else declared
    if recipe not in (None, declared):
        raise DataError(
            "data.ranges, data.categories, data.positive: the run began with others; restore them to resume"
        )
    return loaded, declared


def require_declared_columns(
    config: Config, transport: Transport, rules: ColumnRules, names: Sequence[str]
) -> None:
    """Raise DataError if ``rules`` name a column that no rank has among its ``names`` (collective)."""
    present = _sites(config, transport).union((key,) for key in rules.columns_among(names))
    rules.require_columns({str(key) for (key,) in present}, names)


def _sites(config: Config, transport: Transport) -> Sites:
    sum_up = statistics_sum(declare(transport, COLUMN_STATISTICS), secure=config.exchange.secure is not None)
    return Sites(sum_up, several=transport.size > 1)


def _require_safe_sums(config: Config, transport: Transport, parties: Sequence[str]) -> None:
    """Stop before masked sums that have too few terms, or were opened with other members (collective)."""
    if config.exchange.secure is not None:
        total = sum(allgather_json(declare(transport, PREPROCESSING_NEED), len(parties)))
        if total and (
            problem := next(check_secure_cohort_size(config.model_copy(update={"parties": total})), None)
        ):
            raise ConfigError(problem)
    require_first_sum(transport, "preprocessing", parties)


def count_sites(loaded: Loaded, transport: Transport) -> int:
    """Return the number of ranks that bring data. Every rank must call this."""
    return sum(map(bool, allgather_json(declare(transport, PREPROCESSING_NEED), _brings_data(loaded))))


def _brings_data(loaded: Loaded) -> bool:
    return (
        isinstance(loaded, data.Dataset) or bool(loaded.parties) or loaded.waits or loaded.named is not None
    )


def _comparable_width(loaded: Loaded) -> int | None:
    """Return the number of features of tables of numbers, 0 for other data, or None without data."""
    if not _brings_data(loaded):
        return None
    if isinstance(loaded, data.Dataset) or loaded.unprepared is None or not loaded.parties:
        return 0
    return len(next(iter(loaded.parties.values())).columns)


def _compare_numbers(
    config: Config, loaded: Loaded, transport: Transport, width: int
) -> tuple[data.LocalData, Sequence[str]]:
    """Add warnings about tables of numbers that differ between sites, and name the features (collective)."""
    assert isinstance(loaded, data.LocalData)
    _require_safe_sums(config, transport, [*loaded.parties])
    local_columns = next((party.columns for party in loaded.parties.values()), ())
    columns_by_rank = allgather_json(declare(transport, COLUMN_NAMES), local_columns)
    # A rank without tables takes part in the sums under another rank's column names.
    columns = local_columns or next(names for names in columns_by_rank if len(names) == width)
    tables = {}
    for name, party in loaded.parties.items():
        x, y = party.train.rows(np.arange(len(party.train)))
        tables[name] = x, y.reshape(-1)  # The targets of a regression are (n, 1).
    warnings = numeric_warnings(columns, tables, _target_name(config, loaded), _sites(config, transport))
    # Similar names rule out a fit, and all ranks must know that.
    columns = next(filter(_has_similar_names, columns_by_rank), columns)
    return replace(loaded, notes=tuple(dict.fromkeys((*loaded.notes, *warnings)))), columns


def _has_similar_names(columns: Sequence[str]) -> bool:
    return len({*map(column_key, columns)}) < len(columns)


def _target_name(config: Config, loaded: data.LocalData) -> str:
    target = config.data.options().get("target", "y") if loaded.plain is None else loaded.plain.target
    return str(target if isinstance(target, str) else target[0])


def _preprocess_plain(
    config: Config,
    loaded: data.LocalData,
    transport: Transport,
    compared_columns: Sequence[str],
    *,
    own_model: bool,
) -> tuple[Loaded, Preprocessor | None]:
    """Standardise tables of numbers for a built-in model, and number their class codes (collective).

    ``compared_columns`` are the features whose sums the sites have just shared, if they have.
    """
    if loaded.plain is None and not compared_columns:
        return loaded, None
    is_alone = not config.data.local or transport.size == 1
    columns = next(iter(loaded.parties.values())).columns if is_alone else compared_columns
    if obstacle := _why_not_fitted(config, columns):
        if loaded.plain is not None and not own_model:
            _require_near_zero(loaded.plain, obstacle)
            require_dense_labels(config, loaded)
        return loaded, None

    if is_alone:
        sites = ONE_SITE
        any_site = AnySite(solo(), secure=False)
    else:
        sites = _sites(config, transport)
        any_site = AnySite(transport, secure=config.exchange.secure is not None)
    fit = PlainFit(loaded, columns, _target_name(config, loaded), sites, any_site)

    loss = config.training.loss
    if own_model:
        if loss in ("auto", "cross_entropy") and config.training.local is None:  # Labels are then classes.
            fit.require_indices(any_site.maximum(loaded.classes or 0))
        return loaded, None

    loaded, recipe = fit.standardised(labels_are_numbers=loss in LOSSES_OF_NUMBERS)
    if recipe.task == "regression" and config.stop is not None and config.stop.loss is not None:
        raise ConfigError(
            f"stop.loss: got {config.stop.loss}, but the run would standardise the target, and so change the "
            "loss. Set data.prepare=none if you mean the target's own units, or data.prepare=auto if you "
            "mean the loss of the standardised target."
        )
    return loaded, replace(recipe, rules=_configured_rules(config))


def _why_not_fitted(config: Config, columns: Sequence[str]) -> str:
    """Return why nothing may be fitted to tables of numbers unless the user asks for it, or "".

    ``columns`` are the features whose sums are at hand.
    """
    if is_private(config):
        return "their means and standard deviations would have no noise"
    if config.data.online:
        return "data.online excludes a fitted preprocessing"
    if config.strategy.options().get("shared"):
        return "the samples of strategy.shared would not be scaled"
    if not columns:
        return "this site would have to send its column sums (data.prepare=auto at all sites allows that)"
    if _has_similar_names(columns):
        return "two columns have the same name but for its case (rename one of them)"
    return ""


def _require_near_zero(plain: PlainTables, obstacle: str) -> None:
    if plain.large:
        raise DataError(
            f"{few([*plain.large], 4)}: values far from 0, with which training may fail. The run does not "
            f"scale them, because {obstacle}. To scale them by public bounds, declare the columns in "
            "data.ranges and the classes in data.categories. To use them as they are, set data.prepare=none."
        )


def _declared_preprocessing(config: Config, loaded: Loaded, transport: Transport) -> Preprocessor:
    """Return the declared preprocessing, which every site with data must share (collective)."""
    declared = as_preprocessor(loaded.recipe) if isinstance(loaded, data.LocalData) else None
    # None says that this rank has no data, and "" that it has data but no declaration, which is a conflict.
    if declared is None:
        sent = "" if _brings_data(loaded) else None
    else:
        # Of the site's own rules, only the positive outcome is sent.
        sent = replace(declared, rules=ColumnRules(positive=declared.rules.positive)).dumps()
    texts = allgather_json(declare(transport, DECLARED_COLUMNS), sent)

    ranks = [rank for rank, text in enumerate(texts) if text]
    declarations = common_declaration([Preprocessor.loads(texts[rank]) for rank in ranks])
    declared_by_rank = dict(zip(ranks, declarations, strict=True))
    first = declared_by_rank[ranks[0]]
    differing = [
        rank for rank, text in enumerate(texts) if text is not None and declared_by_rank.get(rank) != first
    ]
    if differing:
        raise DataError(
            f"data.ranges, data.categories: rank {differing[0]} declares other columns than rank "
            f"{ranks[0]}; give all sites the same declaration"
        )
    return replace(first, rules=_configured_rules(config) if declared is None else declared.rules)


def _configured_rules(config: Config) -> ColumnRules:
    """Return the rules of a rank without tables, by which it scores new ones."""
    return ColumnRules.from_options(config.data.options()) if config.data.name == "files" else NO_RULES


def _preprocess_fitted(
    config: Config, loaded: Loaded, transport: Transport, recipe: Preprocessor | None
) -> tuple[Loaded, Preprocessor | None]:
    """Preprocess the tables by ``recipe``, or by one that all sites fit together (collective)."""
    if isinstance(loaded, data.LocalData) and loaded.plain is not None and recipe is not None:
        tables: RawSiteTables = loaded.plain.read(recipe)
    elif isinstance(loaded, data.LocalData) and loaded.unprepared is not None:
        tables = loaded.unprepared()
    elif not config.data.local:
        return loaded, None
    elif isinstance(loaded, data.Dataset) or loaded.parties:
        raise DataError(
            "data.prepare: other sites have tables that need preprocessing, but this site's data are not "
            "tables. Give all sites data of the same kind."
        )
    else:  # A rank without data takes part in the collectives with no tables.
        options = config.data.options()
        task = options.get("task", "classification")
        least = options.get("least", 1)
        tables = RawSiteTables(loaded.name, {}, task=task, least=least)

    if recipe is not None:
        prepared = tables.prepared(recipe)
    elif not config.data.local:  # Every rank has all tables.
        prepared, recipe = tables.alone(complete=True)
    else:
        _require_safe_sums(config, transport, [*tables.tables])
        allgather = partial(allgather_json, declare(transport, COLUMN_NAMES))
        prepared, recipe = fit_preprocessing(tables, allgather, _sites(config, transport).sum)
    return prepared, replace(recipe, rules=tables.rules if tables.tables else _configured_rules(config))
