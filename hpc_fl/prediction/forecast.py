"""A round by phases, on so many ranks: of the configured codec, and of what could be used in its place."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from hpc_fl.collectives.cost import CANDIDATES, agreement, choose_codec
from hpc_fl.collectives.formulas import work_of
from hpc_fl.collectives.world import Work
from hpc_fl.compression import Codec, Identity
from hpc_fl.errors import ConfigError
from hpc_fl.prediction.gossip import Gossip
from hpc_fl.prediction.job import Workload
from hpc_fl.prediction.machine import Machine

MOST_RANKS: Final = 100_000
FLOPS: Final = 50e9
"""Operations a second of a core, assumed where no local step was measured or given."""


@dataclass(frozen=True)
class RoundForecast:
    """Seconds of a round on the slowest rank, by phase, and the bytes that it sends.

    ``codec`` and ``how`` (collective or topology) say of what; ``agreed_after``: rounds until all parties
    have the same model but for a thousandth of their distance; None: not told.
    """

    codec: str
    how: str
    compute: float
    encode: float
    exchange: float
    nbytes: float
    agreed_after: int | None = 1

    @property
    def seconds(self) -> float:
        return self.compute + self.encode + self.exchange


def rounds(machine: Machine, job: Workload, ranks: int, nodes: int) -> Iterator[RoundForecast]:
    """The configured round first (where the codec is left open: the one that ``auto`` would take), then the
    others by allreduce, and by gossip over sparse topologies.
    """
    world = machine.world(ranks, nodes)
    step, n = job.flop / FLOPS if machine.step is None else machine.step.value, job.n
    compute = world.crowding * -(-job.cohort // ranks) * job.steps * step  # of all parties on a rank

    def made(codec: Codec, how: str, work: Work, after: int | None = 1) -> RoundForecast:
        # Parties whose payloads travel singly send one each.
        singly = -(-job.cohort // ranks) if how == "allgather" else 1
        encode, exchange = world.crowding * work.computing, agreement(world) + world.network(work)
        return RoundForecast(
            _named(codec), how, compute, singly * encode, singly * exchange, singly * work.nbytes, after
        )

    def mixed(codec: Codec, gossip: Gossip) -> RoundForecast:
        return made(codec, gossip.schedule.name, gossip.work(world, codec, n), gossip.agreed_after)

    first = job.codec
    if first is None:
        chosen = choose_codec(world, n, job.shapes)
        first = next(one.made(n, job.shapes) for one in CANDIDATES if one.codec == chosen.codec)
    assert first is not None
    how = job.gossip.schedule.name if job.gossip else job.collective or first.carried_by[0]
    yield mixed(first, job.gossip) if job.gossip else made(first, how, work_of(world, first, n, how))
    for candidate in CANDIDATES:
        codec = candidate.made(n, job.shapes)
        if codec is not None and (codec, candidate.collective) != (first, how):
            yield made(codec, candidate.collective, work_of(world, codec, n))
    for gossip in job.compared if ranks > 2 else ():
        if (gossip.schedule.name, Identity()) != (how, first):
            yield mixed(Identity(), gossip)


def _named(codec: Codec) -> str:
    """With the options that say how small it is."""
    told = {key: getattr(codec, key, None) for key in ("ratio", "k", "width", "rank")}
    return " ".join([codec.name, *(f"{key}={value:g}" for key, value in told.items() if value is not None)])


def nodes_for(machine: Machine, ranks: int, nodes: int | None) -> int:
    """The nodes asked for, or as many as give every rank a core. Raises :class:`ConfigError`."""
    if not 1 <= ranks <= MOST_RANKS:
        raise ConfigError(f"--ranks: got {ranks}, expected 1 to {MOST_RANKS}")
    if nodes is not None and not 1 <= nodes <= ranks:
        raise ConfigError(f"--nodes: got {nodes}, expected 1 to {ranks}, the number of ranks")
    return nodes or -(-ranks // (machine.places or 1))
