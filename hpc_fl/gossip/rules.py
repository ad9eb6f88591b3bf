"""The named rules by which a run of compressed gossip chooses between CHOCO and lookahead.

The first rule of :data:`RULES` that applies decides, so a rule sees only the runs that no earlier rule has
taken. A rule that the user selects by name is taken without that test.

A rule for lookahead gives a ``Damping(kept, max_gain, in_model)``, which says what becomes of the part of a
model's change that the payload did not carry:

    in_model  The share of that unsent part which stays in the model. The rest goes to the residual.
    kept      The share of the residual that survives a round. The rest is dropped.
    max_gain  The bound on how far the model moves ahead along its trend, to make up for what is dropped.

The numbers are empirical. They come from 1,000 rounds of pure averaging on the built-in graphs, with top-k
from 0.5% and with signs (tests/unit/gossip/test_lookahead.py), and from
``python -m benchmarks gossip where=defaults,strategies``.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar, Final, Protocol

from hpc_fl.compression import Codec
from hpc_fl.gossip.lookahead import CAUTIOUS, Damping
from hpc_fl.gossip.steps import gaussian_energy_share, phase_margin
from hpc_fl.gossip.topology import Schedule

MILD_SHARE: Final = 0.2
"""The energy share of top-k 3%."""
_LEAST_SHARE: Final = 0.04
"""The least energy share for lookahead, about that of top-k 0.4%. Below it, most of a model never trains."""
LEAST_MARGIN: Final = 0.35
"""The phase margin of a directed ring of 6, below which the usual lookahead amplifies circling waves."""
_LOW_DEGREE_SELF_WEIGHT: Final = 0.3
"""A graph has a low degree if every self-weight is at least this. Those of a ring are 1/3."""

_FULL_GAIN: Final = 0.45
"""The highest bound on the gain of lookahead."""
_LOW_GAIN: Final = Damping(kept=0.6, max_gain=CAUTIOUS.max_gain)
"""For runs with momentum. With a gain of 0.25, AdamW already oscillates."""
_SMALL_LEAK: Final = Damping(kept=0.0, max_gain=0.0, in_model=0.99)
"""Without a residual and a gain, lookahead is CHOCO with a leak: each round drops 1% of what is unsent."""
_LARGE_LEAK: Final = Damping(kept=0.0, max_gain=0.0, in_model=0.95)
"""A leak of 5%. Quasi-global momentum diverges with one of 2%."""


class _Strategy(Protocol):
    """The attributes of :class:`hpc_fl.strategies.Decentralised` that the choice reads.

    ``repeats_mixing`` says that the strategy's momentum takes in each move of the mixing whole. Of the
    built-in strategies, only NoLoCo's does.
    """

    needs_exact_mean: ClassVar[bool]
    follows_mixing: ClassVar[bool]
    repeats_mixing: ClassVar[bool]
    sums_mixing: ClassVar[bool]
    tracks_gradients: ClassVar[bool]


@dataclass(frozen=True)
class GossipRun:
    """The facts about a run by which its method is chosen.

    Attributes:
        n: The number of parameters.
        local_momentum: The result of :func:`training.momentum_lasts` for the local optimiser.
        is_earlier: Whether the rules apply as before they had names, which the method ``lookahead`` asks for.
        is_per_step: Whether a per-step optimiser gossips after fewer than ``FEW_STEPS`` steps.
    """

    codec: Codec
    n: int
    schedule: Schedule
    strategy: _Strategy
    local_momentum: bool = False
    is_earlier: bool = False
    is_per_step: bool = False

    @property
    def has_momentum(self) -> bool:
        """Whether the local momentum outlasts a round, or the strategy's momentum follows the mixing."""
        return self.local_momentum or self.strategy.follows_mixing

    @property
    def allows_lookahead(self) -> bool:
        """Lookahead drops a part of each update, so it keeps neither the mean nor push-sum's masses."""
        return not self.strategy.needs_exact_mean and self.schedule.doubly_stochastic

    @property
    def amplifies_mixing(self) -> bool:
        """Whether the strategy's momentum follows the mixing, as quasi-global momentum and NoLoCo's do.

        This is False for a run that cannot take the rules for such a momentum.
        """
        return self.strategy.follows_mixing and self.allows_lookahead and not self.is_earlier

    @property
    def period(self) -> int:
        """The number of rounds after which the graph repeats, or 1 if it never does."""
        return self.schedule.period or 1

    @property
    def sends_signs(self) -> bool:
        """Whether the codec sends scaled signs, as 1-bit does."""
        return getattr(self.codec, "scales_signs", False)  # A duck-typed codec may declare nothing.

    @property
    def is_undirected(self) -> bool:
        """Whether the graph is static, and its weights are symmetric."""
        return self.schedule.static and self.schedule.symmetric

    @property
    def has_directed_groups(self) -> bool:
        """Whether the parties form groups, between which the graph is directed or changes."""
        return bool(self.schedule.groups) and not self.is_undirected

    @property
    def has_low_degree(self) -> bool:
        matrix = self.schedule.matrix(0)
        return min(map(matrix.self_weight, range(matrix.size))) >= _LOW_DEGREE_SELF_WEIGHT

    @cached_property
    def sent_share(self) -> float:
        """The share of a Gaussian difference's energy that a payload carries: 0.085 for top-k 1%."""
        return gaussian_energy_share(self.codec, self.n) if self.n else 0.0


def is_fragile(schedule: Schedule, least_margin: float = LEAST_MARGIN) -> bool:
    """Return whether the graph needs cautious damping: it changes, or it is close to a long directed ring."""
    matrix = schedule.between(0) if schedule.groups else schedule.matrix(0)
    return not schedule.static or phase_margin(matrix) < least_margin


class Rule:
    """A kind of run, and how its models are mixed."""

    def applies(self, run: GossipRun) -> bool:
        """Return whether the run is of this kind, given that no earlier rule has taken it."""
        raise NotImplementedError

    def damping(self, run: GossipRun) -> Damping | None:
        """Return the damping of lookahead, or None to mix by CHOCO."""
        return None

    def step(self, run: GossipRun) -> float | None:
        """Return the consensus step size. With None, lookahead takes 1, and CHOCO derives its own."""
        return None


class _LeakySigns(Rule):
    """Signs under a strategy with momentum, on a periodic graph or between directed groups.

    The strategy's momentum would amplify each link's stale trend and residual, so neither is used. CHOCO,
    which leaves all that is unsent in the model, diverges here on non-IID data. Half a step lets the leak be
    small, which matters because the leak slows down the elements with small updates.
    """

    def applies(self, run: GossipRun) -> bool:
        if not (run.amplifies_mixing and run.sends_signs):
            return False
        if run.period > 1:
            return True
        return run.has_directed_groups and not run.strategy.repeats_mixing

    def damping(self, run: GossipRun) -> Damping:
        return _SMALL_LEAK if run.strategy.repeats_mixing else _LARGE_LEAK

    def step(self, run: GossipRun) -> float:
        return 0.5


class _LookaheadOuterMomentum(Rule):
    """NoLoCo with signs on an undirected graph. Its momentum would double CHOCO's step, and overshoot."""

    def applies(self, run: GossipRun) -> bool:
        has_outer_momentum = run.amplifies_mixing and run.strategy.repeats_mixing
        return has_outer_momentum and run.sends_signs and run.is_undirected

    def damping(self, run: GossipRun) -> Damping:
        return _LOW_GAIN


class _ChocoFullStep(Rule):
    """Signs on an undirected graph, where CHOCO is stable with any step, if lookahead would be unsafe."""

    def applies(self, run: GossipRun) -> bool:
        lookahead_is_unsafe = run.strategy.needs_exact_mean or run.has_momentum
        return run.sends_signs and run.is_undirected and lookahead_is_unsafe

    def step(self, run: GossipRun) -> float:
        return 1.0


class _ChocoExactMean(Rule):
    """A strategy that needs the exact mean, as D2 does, or weights that are not doubly stochastic."""

    def applies(self, run: GossipRun) -> bool:
        return not run.allows_lookahead


class _ChocoMomentum(Rule):
    """Any codec but signs, with momentum.

    A sparse payload is late, and with a second momentum beside the lookahead the models oscillate.
    """

    def applies(self, run: GossipRun) -> bool:
        return not run.sends_signs and run.has_momentum


class _ChocoLinear(Rule):
    """A linear codec, such as random-k.

    It does not select the elements that matter, so lookahead would drop most of them.
    """

    def applies(self, run: GossipRun) -> bool:
        return not run.sends_signs and run.codec.linear


class _ChocoSmallPayload(Rule):
    """Any codec but signs whose payload carries so little that most of the model would never train."""

    def applies(self, run: GossipRun) -> bool:
        if run.sends_signs:
            return False
        if run.is_per_step or is_fragile(run.schedule):
            return run.sent_share < MILD_SHARE
        return run.sent_share < _LEAST_SHARE


class _LeakySparse(Rule):
    """A sparsifier such as top-k on a periodic graph.

    With a residual for each link, top-k stalls small updates, and CHOCO's step hardly mixes non-IID models.
    """

    def applies(self, run: GossipRun) -> bool:
        return run.period > 1 and run.codec.selects and not run.is_earlier

    def damping(self, run: GossipRun) -> Damping:
        return _SMALL_LEAK

    def step(self, run: GossipRun) -> float:
        return min(0.4, 1.45 * run.sent_share)  # A step of twice the energy share diverges.


class _LookaheadPeriodic(Rule):
    """Any other run on a periodic graph."""

    def applies(self, run: GossipRun) -> bool:
        return run.period > 1

    def damping(self, run: GossipRun) -> Damping:
        # A link's trend is the move of a whole period, and each round adds one such trend.
        max_gain = _FULL_GAIN / max(run.period, 4)
        # The unsent signs also hold what the other links have brought, so much of them stays in the model.
        in_model = 0.6 if run.sends_signs else 0.0
        return Damping(kept=CAUTIOUS.kept, max_gain=max_gain, in_model=in_model)


class _LookaheadCautious(Rule):
    """A static graph close to a long directed ring, where a high gain amplifies the waves that circle it."""

    def applies(self, run: GossipRun) -> bool:
        return is_fragile(run.schedule)

    def damping(self, run: GossipRun) -> Damping:
        return CAUTIOUS


class _LookaheadMomentum(Rule):
    """The remaining runs with momentum, which send signs on a static directed graph.

    Lookahead itself acts as momentum, and with a higher gain the two together oscillate.
    """

    def applies(self, run: GossipRun) -> bool:
        return run.has_momentum

    def damping(self, run: GossipRun) -> Damping:
        return _LOW_GAIN


class _LookaheadLowDegree(Rule):
    """Top-k from 3% on an undirected graph such as a ring.

    Few neighbours pull only weakly, so the unsent pull can pile up for longer.
    """

    def applies(self, run: GossipRun) -> bool:
        is_mild_sparsifier = run.codec.selects and run.sent_share >= MILD_SHARE
        return is_mild_sparsifier and run.is_undirected and run.has_low_degree

    def damping(self, run: GossipRun) -> Damping:
        return Damping(kept=0.7, max_gain=_FULL_GAIN)


class _LookaheadFullGain(Rule):
    """All other runs, such as 1-bit without momentum on a ring."""

    def applies(self, run: GossipRun) -> bool:
        return True

    def damping(self, run: GossipRun) -> Damping:
        return Damping(kept=0.6, max_gain=_FULL_GAIN)


RULES: Final[Mapping[str, Rule]] = {
    # Signs under a strategy with momentum are exceptions to the rules below.
    "leaky_signs": _LeakySigns(),
    "lookahead_outer_momentum": _LookaheadOuterMomentum(),
    # The runs that lookahead does not suit take CHOCO.
    "choco_full_step": _ChocoFullStep(),
    "choco_exact_mean": _ChocoExactMean(),
    "choco_momentum": _ChocoMomentum(),
    "choco_linear": _ChocoLinear(),
    "choco_small_payload": _ChocoSmallPayload(),
    # All other runs take lookahead. These rules differ in how strongly they damp it.
    "leaky_sparse": _LeakySparse(),
    "lookahead_periodic": _LookaheadPeriodic(),
    "lookahead_cautious": _LookaheadCautious(),
    "lookahead_momentum": _LookaheadMomentum(),
    "lookahead_low_degree": _LookaheadLowDegree(),
    "lookahead_full_gain": _LookaheadFullGain(),
}
"""Configurations and saved states hold the rules' names, so a name must keep its method."""
