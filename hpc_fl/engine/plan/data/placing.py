"""Decides which rank hosts which party."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpc_fl import data
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.data.source import Int64Array
from hpc_fl.engine.plan.components import Components
from hpc_fl.engine.plan.data.resume_info import ResumeInfo
from hpc_fl.errors import ConfigError


def place_parties(
    config: Config,
    components: Components,
    sizes: Sequence[int] | Int64Array,
    names: Sequence[str],
    transport: Transport,
    before: ResumeInfo,
) -> tuple[Sequence[int], ...]:
    """Balance the parties over the ranks that are not servers, as the features allow (collective).

    Raises:
        ConfigError: If there are too many servers, or a feature does not suit the parties.
    """
    servers = config.comm.servers
    ranks = transport.size
    if 2 * servers > ranks:
        raise ConfigError(f"comm.servers: got {servers}, expected at most half of {ranks} ranks")
    placement = data.place(sizes, ranks - servers) + ((),) * servers
    names = () if before.unnamed_nodes else names
    loads = round_loads(config, sizes)
    for feature in components.features:
        placement = feature.place_parties(config, placement, loads, names, transport, resumed=before.resumed)
    return placement


def round_loads(config: Config, sizes: Sequence[int] | Int64Array) -> Int64Array:
    """Return each party's work in a round: its samples, unless all take the same steps on batches."""
    samples = np.asarray(sizes, np.int64)
    training = config.training
    if training.steps is None or training.step_size is None or training.local is not None:
        return samples
    return np.minimum(samples, training.step_size)
