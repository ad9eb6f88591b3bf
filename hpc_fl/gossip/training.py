"""The choice of the mixer for models in training, where accuracy counts for more than the exact mean.

The limits come from 1,000 rounds of pure averaging on the built-in graphs, with top-k from 0.5% and with
signs (tests/unit/gossip/test_lookahead.py), and from ``hpc-fl bench gossip where=defaults``.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Final, NamedTuple

from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec, OneBit
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.gossip.choco import ChocoMixer
from hpc_fl.gossip.encoded import EncodedMixer, Step
from hpc_fl.gossip.factory import mixing
from hpc_fl.gossip.lookahead import CAUTIOUS, Damping, LookaheadMixer
from hpc_fl.gossip.mixer import Mixer
from hpc_fl.gossip.per_link import PerLinkMixer
from hpc_fl.gossip.routes import Placement
from hpc_fl.gossip.steps import gaussian_energy_share, phase_margin
from hpc_fl.gossip.topology import Schedule

FEW_STEPS: Final = 10
"""A local optimiser that keeps its state carries its momentum across rounds of fewer steps than this."""

_LEAST_SHARE: Final = 0.04
"""The least energy share for lookahead, about that of top-k 0.4%. Below it, most of a model never trains."""
_MILD_SHARE: Final = 0.2
"""The energy share of top-k 3%."""
_LEAST_MARGIN: Final = 0.35
"""The phase margin of a directed ring of 6, below which the usual lookahead amplifies circling waves."""
_LOW_DEGREE_SELF_WEIGHT: Final = 0.3


@dataclass(frozen=True)
class TrainingMixers:
    """Builds a mixer when it is called with the arguments of :class:`Mixer`. Every rank must call it.

    Attributes:
        codec: The compression of the rows, or None.
        method: "lookahead", or a method of :func:`hpc_fl.gossip.mixing`.
        period: The number of rounds after which the mixing matrices repeat. If they never do, None selects
            DeepSqueeze in place of the methods with public copies.
        step: The consensus step size, as in :func:`hpc_fl.gossip.mixing`.
        damping: The damping of lookahead.
        rotates: Whether lookahead's codec also works in rotated bases; see :func:`rotation_helps`.
    """

    codec: Codec | None
    method: str | None = None
    period: int | None = 1
    step: Step = None
    damping: Damping = CAUTIOUS
    rotates: bool = False

    def __call__(self, transport: Transport, ledger: Ledger, placement: Placement) -> Mixer:
        has_copies = self.method in (ChocoMixer.name, LookaheadMixer.name)
        if self.codec is None or not has_copies or self.period is None:
            return mixing(
                transport,
                self.codec,
                placement=placement,
                method="squeeze" if has_copies else self.method,
                changing=self.period != 1,
                step=self.step,
                ledger=ledger,
            )
        make = partial(self._with_copies, self.codec)
        if self.period == 1:
            return make(transport, ledger, placement)
        return PerLinkMixer(transport, ledger, placement, self.period, make)

    def _with_copies(
        self, codec: Codec, transport: Transport, ledger: Ledger, placement: Placement
    ) -> EncodedMixer:
        if self.method == ChocoMixer.name:
            return ChocoMixer(transport, ledger, placement, codec, self.step)
        return LookaheadMixer(
            transport, ledger, placement, codec, self.step, damping=self.damping, rotates=self.rotates
        )


@dataclass(frozen=True)
class _Run:
    """The facts about a run by which :data:`_RULES` chooses. See :func:`default_mixers` for the fields."""

    codec: Codec
    n: int
    schedule: Schedule
    exact_mean: bool
    lasting_momentum: bool

    @property
    def sends_signs(self) -> bool:
        return isinstance(self.codec, OneBit)

    @property
    def is_undirected(self) -> bool:
        return self.schedule.static and self.schedule.symmetric

    @property
    def has_low_degree(self) -> bool:
        matrix = self.schedule.matrix(0)
        return min(map(matrix.self_weight, range(matrix.size))) >= _LOW_DEGREE_SELF_WEIGHT

    @cached_property
    def sent_share(self) -> float:
        """The share of a Gaussian difference's energy that a payload carries."""
        return gaussian_energy_share(self.codec, self.n) if self.n else 0.0


class _Rule(NamedTuple):
    """A kind of run and its method: lookahead with a ``damping``, or else CHOCO with a ``step``."""

    applies: Callable[[_Run], bool]
    damping: Callable[[_Run], Damping] | None = None
    step: float | None = None


# The first rule that applies decides. CHOCO's step follows from the codec and the graph by default.
# fmt: off
_RULES: Final = (
    # Signs are stable with any step on an undirected graph, so CHOCO does well where lookahead is unsafe.
    _Rule(lambda run: run.sends_signs and (run.exact_mean or run.lasting_momentum) and run.is_undirected,
          step=1.0),
    # Lookahead drops a part of each update, so it keeps neither the parties' mean nor push-sum's masses.
    _Rule(lambda run: run.exact_mean or not run.schedule.doubly_stochastic),
    # A sparse payload is late, and with a second momentum beside the lookahead the models oscillate.
    _Rule(lambda run: not run.sends_signs and run.lasting_momentum),
    # A linear codec does not select the elements that matter, so lookahead would drop most of them.
    _Rule(lambda run: not run.sends_signs and run.codec.linear),
    # With so little in a payload, most of the model would never train.
    _Rule(lambda run: not run.sends_signs
          and run.sent_share < (_MILD_SHARE if is_fragile(run.schedule) else _LEAST_SHARE)),

    # On a periodic graph, a link's trend is the move of a whole period, and each round adds one such trend.
    # The unsent signs also hold what the other links have brought, so much of them stays in the model.
    _Rule(lambda run: (run.schedule.period or 1) > 1,
          lambda run: Damping(CAUTIOUS.kept, 0.45 / max(run.schedule.period or 1, 4), 0.6 * run.sends_signs)),
    # Near a long directed ring, a higher gain amplifies the waves that circle it.
    _Rule(lambda run: is_fragile(run.schedule), lambda _: CAUTIOUS),
    # With a gain of 0.25, AdamW already oscillates.
    _Rule(lambda run: run.lasting_momentum, lambda _: Damping(kept=0.6, max_gain=CAUTIOUS.max_gain)),
    # Few neighbours pull only weakly, so top-k from 3% can let the unsent pull pile up for longer.
    _Rule(lambda run: run.codec.selects and run.sent_share >= _MILD_SHARE
          and run.is_undirected and run.has_low_degree,
          lambda _: Damping(kept=0.7, max_gain=0.45)),
    # All others, such as 1-bit on any static graph.
    _Rule(lambda _: True, lambda _: Damping(kept=0.6, max_gain=0.45)),
)
# fmt: on


def default_mixers(
    codec: Codec, n: int, schedule: Schedule, *, exact_mean: bool, lasting_momentum: bool
) -> TrainingMixers:
    """Choose the method for models: lookahead where it is safe, and otherwise the codec's own default.

    Args:
        codec: The compression of the models.
        n: The number of parameters.
        schedule: The mixing matrices.
        exact_mean: Whether the strategy needs a mixing that preserves the mean.
        lasting_momentum: Whether the strategy or the local optimiser carries momentum across rounds.
    """
    own = TrainingMixers(codec, next(iter(codec.mixed_by), None), schedule.period)
    if own.method != ChocoMixer.name or schedule.period is None or not n:
        return own
    run = _Run(codec, n, schedule, exact_mean, lasting_momentum)
    rule = next(one for one in _RULES if one.applies(run))
    if rule.damping is None:
        return replace(own, step=rule.step)
    return replace(own, method=LookaheadMixer.name, damping=rule.damping(run))


def damping_for(codec: Codec, n: int, schedule: Schedule, *, lasting_momentum: bool) -> Damping:
    """Return the least damping under which lookahead is stable, for a run that asks for that method."""
    run = _Run(codec, n, schedule, False, lasting_momentum)
    return next(one.damping(run) for one in _RULES if one.damping is not None and one.applies(run))


def rotation_helps(codec: Codec, n: int) -> bool:
    """Return whether lookahead should select in a changing basis, so that no small update stalls.

    A rotation makes a difference look Gaussian, and a sparsifier that is not mild would lose most of it.
    """
    return codec.selects and not codec.linear and n > 0 and gaussian_energy_share(codec, n) >= _MILD_SHARE


def is_fragile(schedule: Schedule) -> bool:
    """Return whether the graph needs cautious damping: it changes, or it is close to a long directed ring."""
    matrix = schedule.between(0) if schedule.groups else schedule.matrix(0)
    return not schedule.static or phase_margin(matrix) < _LEAST_MARGIN
