"""Describes what a run will open, import, send and write at a site."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from hpc_fl.config import Config
from hpc_fl.config.data import Files
from hpc_fl.config.modes import Mode
from hpc_fl.errors import few
from hpc_fl.sites.policy.functions import Reference
from hpc_fl.sites.policy.paths import files_to_open, locations_in
from hpc_fl.sites.policy.schema import Policy


def describe_plan(
    site: str,
    config: Config,
    values: Mapping[str, Any],
    references: Sequence[Reference],
    policy: Policy | None,
    folder: Path,
) -> str:
    """Return the plan as lines of text. ``values`` are the leaves of ``config`` that the run uses."""
    opened = [
        f"{few(paths or locations_in(key, values[key]))} ({key})"
        for key, paths in files_to_open(values).items()
    ]
    if any(reference.section == "data" for reference in references) or "data.name" not in values:
        opened.append("whatever this site's own data function opens")
    conditions = {} if policy is None else policy.model_dump(mode="json", exclude_defaults=True)
    imports = [f"{reference.name} ({reference.section})" for reference in references]
    rows = {
        "opens": opened or ["no file"],
        "columns": [*_columns(config.data)] if isinstance(config.data, Files) else [],
        "imports": imports or ["no code that the run names"],
        "sends": [*_messages(config)],
        "noise": [_noise(config)],
        "accepts": config.accept,
        "writes": [
            f"{folder}, with the audit log in sent/" if config.telemetry.audit is not False else f"{folder}"
        ],
        "policy": [f"{key}: {value}" for key, value in conditions.items()] or ["none; see --policy"],
    }

    lines = []
    for name, texts in rows.items():
        for index, text in enumerate(texts):
            label = name if index == 0 else ""
            lines.append(f"  {label:8} {text}")
    title = f"the plan at {site}: run {config.title()}, {config.rounds} rounds"
    # A line feed in one of the lead's names must not begin a forged line of the plan.
    return "\n".join(line.replace("\n", r"\n") for line in (title, *lines))


def _columns(data: Files) -> Iterator[str]:
    targets = [data.target] if isinstance(data.target, str) else data.target
    excluded = f" except {few(data.exclude)}" if data.exclude else ""
    yield f"target {few(targets)}; features: {few(data.features) or 'all other columns'}{excluded}"
    if data.subject:
        yield f"people are counted by {data.subject}"
    else:
        yield "no data.subject says which rows are one person's"


def _messages(config: Config) -> Iterator[str]:
    secure = config.exchange.secure
    data = config.data
    if secure is None:
        update_protection = "UNMASKED"
    elif secure.by == "masks":
        update_protection = "masked"
    else:
        update_protection = f"encrypted ({secure.by})"
    sum_protection = "UNMASKED" if secure is None else "masked"

    yield "the names of parties and columns, and the numbers of samples: unmasked"
    if isinstance(data, Files) and data.prepare != "none" and not (data.ranges or data.categories):
        yield f"classes, categories that {data.least} or more people have, and column sums: {sum_protection}"
    if config.mode is Mode.VERTICAL:
        yield "blinded ids, and in each step the activations or gradients of single rows: UNMASKED"
    else:
        yield f"the model update of each round: {update_protection}"
    yield f"sums of losses and scores in each evaluation: {sum_protection}"
    yield "this site's scores after the last round, if enough people are held out: unmasked"
    yield "the manual's page reference/disclosure.md lists every kind of message"


def _noise(config: Config) -> str:
    dp = config.training.dp
    noise = config.exchange.noise
    budget = config.privacy
    limit = ""
    if budget.epsilon is not None:
        limit = f"; the run stops at epsilon {budget.epsilon:g}, delta {budget.delta:g}"

    if dp is not None:
        return f"DP-SGD at this site, multiplier {dp.multiplier or 'calibrated'}{limit}"
    if noise is not None:
        adder = {"local": "this site", "distributed": "all sites together", "central": "rank 0"}[noise.where]
        return f"{adder} adds noise to updates, multiplier {noise.multiplier:g}{limit}"
    return "none"
