"""The description of a run that the cost model needs: model size, codec and local work."""

from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from typing import Final

import numpy as np
import torch

from hpc_fl.cluster.prediction.gossip import Gossip, compared
from hpc_fl.cluster.prediction.loads import Load, RankLoads
from hpc_fl.cluster.prediction.machine import Machine
from hpc_fl.cluster.prediction.step import describe_step
from hpc_fl.collectives.cluster_model import ClusterModel
from hpc_fl.collectives.cost import Shapes
from hpc_fl.comm.threads.transport import solo
from hpc_fl.compression import Codec
from hpc_fl.compression.registry import CODECS
from hpc_fl.config import Config
from hpc_fl.config.barrier import barrier_reason
from hpc_fl.config.codecs import CustomCodec
from hpc_fl.config.data import CustomData, Files, Npz, counts_parties, unset_division
from hpc_fl.config.modes import Mode
from hpc_fl.config.placement import why_parties_stay
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.flat import FlatModel
from hpc_fl.data import Dataset, LocalData, as_dataset
from hpc_fl.data.source import Int64Array
from hpc_fl.engine.assemble import make_model, make_partition
from hpc_fl.engine.assemble.data.party_data import make_parties, read_divided
from hpc_fl.engine.features.gossip.choice import make_decentralised
from hpc_fl.engine.features.gossip.topology import make_schedule
from hpc_fl.engine.parties.parties import natural_names
from hpc_fl.engine.plan.auto_codec import ruled_out_codecs
from hpc_fl.engine.plan.cohort import make_cohort
from hpc_fl.engine.plan.collective import sparse_scheme
from hpc_fl.engine.plan.components import make_strategy
from hpc_fl.engine.plan.data.moving import local_obstacle
from hpc_fl.engine.plan.data.placing import round_loads
from hpc_fl.errors import CodecError, ConfigError
from hpc_fl.training.batching.batches import LocalSteps

_FLOP: Final = 6
"""FLOP per parameter and sample: 2 forward and 4 backward. Too low for reused weights, as in convolutions.

Kaplan et al.: Scaling Laws for Neural Language Models, 2020.
"""


@dataclass(frozen=True)
class Workload:
    """The work of one round.

    Attributes:
        n: The number of parameters.
        cohort: The number of parties in a round.
        steps: The local steps of a party of the mean size.
        flop: The floating-point operations of one step.
        shapes: The shapes of the model's tensors, or empty if unknown.
        codec: The configured codec, or None for ``auto``.
        collective: The configured collective, or empty for ``codec: auto``.
        gossip: The configured gossip, which replaces the collective.
        compared: Other gossip topologies to compare with.
        levels: The value of ``exchange.levels``.
        masked: Whether the ranks add pairwise masks.
        buckets: The number of parts in which the buffer is exchanged.
        on_gpus: Whether payloads are sent from the GPUs. None leaves that to what the probe has found.
        scheme: The scheme that a sparse sum is asked for, or None for the default.
        loads: The work of each rank. None stands for equal parties, spread evenly.
        ruled_out: The codecs that ``codec: auto`` cannot take beside the other settings.
        step_of: What decides the time of a local step; see :func:`describe_step`.
    """

    n: int
    cohort: int = 1
    steps: float = 0.0
    flop: float = 0.0
    shapes: Shapes = field(default=(), repr=False)
    codec: Codec | None = None
    collective: str = ""
    gossip: Gossip | None = None
    compared: Sequence[Gossip] = ()
    levels: int = 1
    masked: bool = False
    buckets: int = 1
    on_gpus: bool | None = None
    scheme: str | None = None
    loads: RankLoads | None = None
    ruled_out: frozenset[str] = frozenset()
    step_of: Mapping[str, str] = field(default_factory=dict)

    def load(self, ranks: int) -> Load:
        """Return the local work of a round on ``ranks`` ranks."""
        if self.loads is not None:
            return self.loads.on(ranks)
        parties = ceil_div(self.cohort, ranks)  # on the busiest rank
        return Load(parties * self.steps, self.cohort * self.steps, parties, max(0, ranks - self.cohort))

    def on(self, machine: Machine, ranks: int, nodes: int) -> ClusterModel:
        """Return the cost model of this work on ``ranks`` ranks of ``nodes`` such machines."""
        on_gpus = machine.sends_from_gpus if self.on_gpus is None else self.on_gpus
        return replace(machine.world(ranks, nodes, self.levels), on_gpus=on_gpus, scheme=self.scheme)


def workload_of(config: Config, parameters: int | None = None) -> Workload:
    """Derive the :class:`Workload` of a configuration.

    Args:
        config: The run's configuration.
        parameters: A model size to use instead of building the configured model. With ``training.steps``,
            parties count as equal, unless the data must be read because they decide on the parties.

    Raises:
        ConfigError: If training would reject the configuration, or the cost model does not cover it.
    """
    _require_covered(config)
    training = config.training
    samples = 0
    sizes = np.ones(config.parties, np.int64)
    shapes: tuple[tuple[int, ...], ...] = ()
    names: tuple[str, ...] = ()
    loaded = None
    model = None
    frozen = 0
    step_of: dict[str, str] = {}
    # The data are needed to build the model, to count the steps of an epoch, and to count the sites.
    may_have_sites = isinstance(config.data, CustomData | Files | Npz) or counts_parties(config)
    counts_sites = (may_have_sites and "parties" in unset_division(config)) or config.partition.name == "file"
    if parameters is None or training.steps is None or counts_sites:
        config, loaded = read_divided(config)
        dataset = as_dataset(loaded)
        sizes, names = _sizes_and_names(config, loaded, dataset)
        config = config.model_copy(update={"parties": len(sizes)})
        samples = max(1, int(sizes.mean()))
    if parameters is None:
        model, _ = make_model(config, dataset, solo(), torch.device("cpu"), None)
        parameters = model.trainable
        shapes = tuple(segment.shape for segment in model.segments)
        frozen = sum(param.numel() for param in model.module.parameters() if not param.requires_grad)
        step_of = describe_step(config, model.module, dataset.train, sizes)

    local = LocalSteps(training.step_size, training.epochs, training.steps, training.drop_last)
    cohort = _cohort(config)
    is_auto = config.exchange.codec.name == "auto"
    return Workload(
        parameters,
        cohort,
        steps=float(local.total(np.array([samples or 1]), [0])[0]),
        flop=_FLOP * (parameters + frozen) * (training.step_size or samples or 1),
        shapes=shapes,
        codec=_codec(config, parameters, shapes),
        collective="" if is_auto else config.exchange.carrier,
        gossip=_gossip(config, sizes, names),
        compared=tuple(compared(sizes)) if cohort == config.parties else (),
        levels=config.exchange.levels,
        masked=config.exchange.secure is not None,
        on_gpus=_on_gpus(config),
        scheme=sparse_scheme(config.exchange),
        loads=_loads(config, sizes, loaded, model),
        ruled_out=ruled_out_codecs(config) if is_auto else frozenset(),
        step_of=step_of,
    )


def _require_covered(config: Config) -> None:
    if (party_ranks := config.parallel.party_ranks) > 1:
        raise ConfigError(
            f"parallel.party_ranks: got {party_ranks}, but predict supports only single-rank parties; "
            f"leave it out, and divide --ranks and --parameters by {party_ranks}"
        )
    if config.keeps_pace != "synchronous" or config.timing is not None:
        raise ConfigError("pace, simulate: predict supports only synchronous rounds; remove these keys")
    if config.mode is Mode.VERTICAL:
        raise ConfigError(
            "partition: vertical: predict models only the exchange of updates, not of activations"
        )
    if config.training.personal or config.strategy.spec.whole_models:
        raise ConfigError(
            "training.personal, strategy: predict has no cost model for personal parameters, or for "
            "strategies that use the parties' whole models (ensemble, distil, ditto); remove these keys"
        )
    if (secure := config.exchange.secure) is not None and secure.by != "masks":
        raise ConfigError(f"exchange.secure.by: got {secure.by!r}, of which no cost is known; expected masks")


def _sizes_and_names(
    config: Config, opened: Dataset | LocalData, pooled: Dataset
) -> tuple[Int64Array, tuple[str, ...]]:
    """Return the parties' numbers of samples, and their names if they have any."""
    named = opened.named if isinstance(opened, LocalData) else None
    if named is not None and not config.data.local:
        assert pooled.train.groups is not None
        return np.bincount(pooled.train.groups, minlength=len(named.names)), tuple(named.names)
    names = tuple(sorted(pooled.group_names)) if config.data.local else natural_names(config, pooled)
    partition = make_partition(config, pooled)
    return partition.sizes, partition.names or names


def _loads(
    config: Config, sizes: Int64Array, opened: Dataset | LocalData | None, model: FlatModel | None
) -> RankLoads:
    """Return the ranks' loads under the rule that a run would choose, as far as data and model are known."""
    # The reason why parties must train on their home ranks, if any: first from the configuration, and then
    # from the data and the model.
    obstacle = why_parties_stay(config)
    named = opened.named if isinstance(opened, LocalData) else None
    if obstacle is None and opened is not None:
        hosted = ((0,),) if named is None else None  # Of pooled data, one party's samples are enough.
        with closing(make_parties(config, opened, solo(), torch.device("cpu"), hosted)) as parties:
            sizes = parties.sizes
            obstacle = local_obstacle(config, make_strategy(config), parties, model, ())
    return RankLoads(config, sizes, obstacle, placed_by_size=named is None or named.sizes is not None)


def _on_gpus(config: Config) -> bool | None:
    """Return whether the configuration has payloads sent from the GPUs, or None if the machine decides."""
    if config.device == "cpu" or (config.parallel.stages or 1) > 1 or config.parallel.shards > 1:
        return False  # The payloads of a split model pass through the host.
    if config.device.startswith("cuda") and config.comm.transport == "torch":
        return True
    return None


def _cohort(config: Config) -> int:
    """Return the largest number of parties in a round, or under Poisson sampling the mean."""
    if rate := getattr(config.cohort, "rate", None):
        return max(1, round(float(rate) * config.parties))
    rounds = getattr(config.cohort, "rounds", ())
    return max(map(len, rounds)) if rounds else getattr(config.cohort, "size", config.parties)


def _codec(config: Config, n: int, shapes: Shapes) -> Codec | None:
    section = config.exchange.codec
    if isinstance(section, CustomCodec):
        raise ConfigError(
            f"exchange.codec: got {section.name!r}, of which no cost is known; expected a built-in codec"
        )
    if section.name == "auto":
        return None
    try:
        codec: Codec = section.make(CODECS, (n,), seed=0, shapes=tuple(shapes))
        codec.nbytes(n)  # raises CodecError if the codec cannot encode n elements
    except CodecError as error:
        raise ConfigError(f"exchange.codec: {error}") from error
    return codec


def _gossip(config: Config, sizes: Int64Array, names: Sequence[str]) -> Gossip | None:
    """Return the cost model of the configured topology, or None without one."""
    topology = config.exchange.topology
    if topology is None:
        return None
    strategy = make_decentralised(config)
    if topology.name == "hierarchical" or strategy.pairwise:
        raise ConfigError(
            f"exchange.topology: got {topology.name!r} with strategy: {config.strategy.name}, of which no "
            "cost is known; expected exponential, ring or another without groups, and strategy: dpsgd"
        )
    schedule = make_schedule(config, strategy, solo(), (range(config.parties),), names)
    assert schedule is not None
    # A party sends its model, and any further vectors of the strategy. For a model of 2 elements, those are
    # the entries that are longer than a scalar.
    buffers = 1 + sum(length > 1 for length in strategy.travels(2).values())
    barrier = barrier_reason(config)
    intervals = (config.evaluate.every, config.checkpoint.every)
    meets_every = (1,) if barrier else tuple(filter(None, intervals))
    cohort = make_cohort(config, sizes)
    loads = round_loads(config, sizes)
    return Gossip(schedule, sizes, cohort, buffers, loads, meets_every, barrier)
