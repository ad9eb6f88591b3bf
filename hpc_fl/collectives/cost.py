"""What a reduction will cost, and which codec is worth using: pure functions of what was measured of a world.

What each collective does stands in :mod:`hpc_fl.collectives.formulas`, how long that takes in
:mod:`hpc_fl.collectives.world`.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import prod
from typing import Any, Final

from hpc_fl.collectives.formulas import work_of
from hpc_fl.collectives.messages import Link
from hpc_fl.collectives.world import ClusterModel, Work
from hpc_fl.compression import Codec, LowRank
from hpc_fl.compression.registry import CODECS
from hpc_fl.compression.specs import SPECS

RATIO: Final = 0.01
RANK: Final = 4
WORTH: Final = 0.8
"""What changes the optimisation more must take at most this share of the time of what does less."""

Shapes = Sequence[tuple[int, ...]]


@dataclass(frozen=True)
class Candidate:
    """A codec as the configuration names it, with its ``options``."""

    codec: str
    options: Mapping[str, Any] = field(default_factory=dict)

    @property
    def collective(self) -> str:
        """The collective that carries the codec's payloads."""
        return SPECS[self.codec].collectives[0]

    def made(self, n: int, shapes: Shapes) -> Codec | None:
        """The codec for a buffer of n elements; None where it needs the tensors' shapes, and they are not
        those of the whole buffer.
        """
        if self.codec != LowRank.name:
            return CODECS[self.codec](**self.options)
        fits = bool(shapes) and sum(map(prod, shapes)) == n
        return LowRank(shapes=tuple(shapes), **self.options) if fits else None


@dataclass(frozen=True)
class Forecast:
    """A candidate's ``seconds``, and the ``break_even`` in bytes a second: on networks slower than that it is
    faster than the dense allreduce (where both do the same work there).
    """

    candidate: Candidate
    work: Work
    seconds: float
    break_even: float


@dataclass(frozen=True)
class CodecChoice:
    """What to use, the forecasts of all candidates (the dense one first), and the reason in one sentence."""

    codec: str
    collective: str
    options: Mapping[str, Any]
    forecasts: tuple[Forecast, ...]
    why: str


def forecasts(world: ClusterModel, n: int, shapes: Shapes = ()) -> tuple[Forecast, ...]:
    """Of all candidates that can carry ``n`` elements; ``shapes`` are those of the model's tensors."""
    made = ((one, one.made(n, shapes)) for one in CANDIDATES)
    works = [(one, work_of(world, codec, n)) for one, codec in made if codec is not None]
    dense = works[0][1]
    return tuple(
        Forecast(one, work, agreement(world) + world.seconds(work), _break_even(world, dense, work))
        for one, work in works
    )


def choose_codec(world: ClusterModel, n: int, shapes: Shapes = ()) -> CodecChoice:
    """The codec for buffers of ``n`` elements: the first candidate, unless a later one saves a fifth.

    Ranks that give the same world get the same choice.
    """
    found = forecasts(world, n, shapes)
    best = found[0]
    for forecast in found[1:]:
        if forecast.seconds < WORTH * best.seconds:
            best = forecast
    chosen = best.candidate
    return CodecChoice(chosen.codec, chosen.collective, chosen.options, found, _why(world, best, found))


def _why(world: ClusterModel, best: Forecast, found: Sequence[Forecast]) -> str:
    dense, speed = found[0], f"{_gbit(world.link.bandwidth)} Gbit/s"
    if world.ranks == 1:
        return "dense: one rank has nobody to send to"
    if best is not dense:
        limit = best.break_even
        where = "any network" if math.isinf(limit) else f"networks below {_gbit(limit)} Gbit/s"
        return (
            f"{best.candidate.codec}: {dense.seconds / best.seconds:.1f} times faster than dense: it sends "
            f"{best.work.nbytes / dense.work.nbytes:.2%} of the bytes, which pays on {where}, and this "
            f"one moves {speed}"
        )
    if world.link.bandwidth >= max(forecast.break_even for forecast in found[1:]):
        return f"dense: the network moves {speed}, above the break-even of every codec"
    return (
        f"dense: at {speed} and this size no codec saves {1 - WORTH:.0%} of its {dense.seconds * 1e3:.3g} ms"
    )


def _gbit(bandwidth: float) -> str:
    return "any" if math.isinf(bandwidth) else f"{8 * bandwidth / 1e9:.3g}"


def agreement(world: ClusterModel) -> float:
    """Seconds in which ranks agree on a call, and find NaN: two small allgathers."""
    return 2 * math.ceil(math.log2(world.ranks)) * world.link.latency


def _break_even(world: ClusterModel, dense: Work, work: Work) -> float:
    def later(bandwidth: float) -> float:
        there = replace(world, link=Link(world.link.latency, bandwidth))
        return there.seconds(work) - there.seconds(dense)

    # On a link of one byte a second nearly all of the time is that of the bytes; on an endless one, none.
    added = later(math.inf)
    saved = added - later(1.0)
    if saved <= 0:
        return 0.0
    return saved / added if added > 0 else math.inf


CANDIDATES: Final = (
    Candidate("identity"),
    Candidate("bf16"),
    Candidate("onebit"),
    Candidate("topk", {"ratio": RATIO}),
    Candidate("lowrank", {"rank": RANK}),
)
"""What needs no tuning by the user. The first loses nothing; the others change the optimisation, each more
than those before it.
"""
