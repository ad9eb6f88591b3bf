"""The amounts by which ``strategy.weighting`` weights the parties, if they are not the samples."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import prod
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import TOKEN_COUNTS
from hpc_fl.data.stores.on_demand import example_of
from hpc_fl.engine.assemble.context import RunContext
from hpc_fl.engine.assemble.data.reading import empty_batch
from hpc_fl.errors import ConfigError, few
from hpc_fl.strategies import Strategy
from hpc_fl.training.objectives.losses import IGNORED


def weighting_arguments(context: RunContext, strategy: Strategy) -> dict[str, Any]:
    """Return the ``tokens`` or the ``amounts`` of a run's rounds. Every rank must call this.

    Raises:
        ConfigError: If the weights do not match the parties, or if the tokens cannot be counted.
    """
    weighting = getattr(strategy, "weighting", "samples")
    if not isinstance(weighting, str):
        return {"amounts": _given(weighting, context)}
    if weighting != "tokens":
        return {}
    if context.parties.store.collated:
        return {"amounts": _counted_tokens(context)}
    return {"tokens": _length(context)}


def _given(weights: Sequence[float] | Mapping[str | int, float], context: RunContext) -> NDArray[np.float64]:
    """Return the user's weights as an array by party id. They are a list, or a mapping by party name."""
    count = context.config.parties
    names = context.parties.names
    if not isinstance(weights, Mapping):
        if len(weights) != count:
            raise ConfigError(f"strategy.weighting: got {len(weights)} weights for {count} parties")
        return np.array(weights, np.float64)

    by_name = {str(key): weight for key, weight in weights.items()}
    ids = tuple(map(str, range(count)))
    is_by_id = by_name.keys() == set(ids)
    is_by_site = context.parties.dataset.groups_are_sites and by_name.keys() == set(names)
    if not names or (is_by_id and context.parties.dataset.groups_name_parties and not is_by_site):
        names = ids
    # Under data.local a site may be absent, so an unknown name is no error.
    unknown = [] if context.config.data.local else sorted(by_name.keys() - set(names))
    wrong = unknown or [name for name in names if name not in by_name]
    if wrong:
        problem = "there is no party" if unknown else "it has no weight for"
        raise ConfigError(
            f"strategy.weighting: {problem} {few(wrong)}. Give one weight for each of {few(names)}."
        )
    return np.array([by_name[name] for name in names], np.float64)


def _length(context: RunContext) -> int:
    """Return the number of tokens of samples that all have one shape."""
    dataset = context.parties.dataset
    targets = torch.as_tensor(empty_batch(dataset)[1])
    shape = targets.shape[1:]
    if targets.is_floating_point() or not shape:
        raise ConfigError(
            f"strategy.weighting: got 'tokens', which {dataset.name} does not have; expected samples or equal"
        )
    return prod(shape)


def _counted_tokens(context: RunContext) -> NDArray[np.float64]:
    """Return every party's number of labels that are not ignored, which reads all samples once."""
    config = context.config
    store = context.parties.store
    example = example_of(context.parties.dataset.train, 1, torch.device("cpu"))
    obstacles = {
        "an iterable data set has no end": store.sequential,
        "data.online changes them": config.data.online is not None,
        "their number would have no noise under training.dp": config.training.dp is not None,
        "the batches have no targets in one tensor": example.targets is None,
    }
    if reason := next((text for text, applies in obstacles.items() if applies), None):
        raise ConfigError(
            f"strategy.weighting: the parties' tokens cannot be counted, because {reason}. Give the weights "
            "as numbers by party, or use samples."
        )

    counts = np.zeros(config.parties)
    # One sample at a time, since padding need not be labelled as ignored.
    for party, batch in store.to("cpu").scan(store.party_ids, 1):
        assert batch.targets is not None
        labels = context.work.loss.masked(context.model.call.predicted(batch.targets))
        counts[party] += int((labels != IGNORED).sum())
    declare(context.transport, TOKEN_COUNTS).allreduce(counts)
    return counts
