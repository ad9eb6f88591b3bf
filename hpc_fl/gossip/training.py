"""The choice of the mixer for models in training, where accuracy counts for more than the exact mean.

Every interface describes its run as a :class:`GossipRun`, and takes its mixers and warnings from here.
The limits come from 1,000 rounds of pure averaging on the built-in graphs, with top-k from 0.5% and with
signs (tests/unit/gossip/test_lookahead.py), and from ``hpc-fl bench gossip where=defaults,strategies``.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import ClassVar, Final, NamedTuple, Protocol

from torch.optim import SGD, Optimizer

from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec
from hpc_fl.compression.four_bits import short_name
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.gossip.choco import ChocoMixer
from hpc_fl.gossip.encoded import EncodedMixer, Step
from hpc_fl.gossip.factory import mixing
from hpc_fl.gossip.lookahead import CAUTIOUS, STATE_NAMES, Damping, LookaheadMixer
from hpc_fl.gossip.mixer import Mixer
from hpc_fl.gossip.per_link import PerLinkMixer
from hpc_fl.gossip.routes import Placement
from hpc_fl.gossip.steps import gaussian_energy_share, phase_margin
from hpc_fl.gossip.topology import Schedule

_MOMENTUM_LASTS: Final = 30
"""In local steps. With 10, unclipped AdamW and 1-bit lookahead raised a Llama's loss by up to 8%.

No other task has tested this limit.
"""
FEW_STEPS: Final = 10
"""That limit in runs that began before the rules had names, and under the method ``lookahead``."""
LEAST_MIXING: Final = 0.1
"""Models hardly mix if they move by less than this share of an uncompressed gossip step."""

_LEAST_SHARE: Final = 0.04
"""The least energy share for lookahead, about that of top-k 0.4%. Below it, most of a model never trains."""
_MILD_SHARE: Final = 0.2
"""The energy share of top-k 3%."""
_LEAST_MARGIN: Final = 0.35
"""The phase margin of a directed ring of 6, below which the usual lookahead amplifies circling waves."""
_LEAST_REPEATING_MARGIN: Final = 0.55
"""NoLoCo amplifies such waves even without a codec, from a directed ring of 4, whose margin is 0.5."""
_SAFE_MOMENTUM: Final = 0.5
"""From 0.55, NoLoCo diverges without a codec on exponential and one-peer graphs of 8 to 32 parties."""
_SAFE_UNDIRECTED_MOMENTUM: Final = 0.8
"""On a static undirected graph it diverges only with a codec, as with 1-bit and 0.9 on a ring."""
_LOW_DEGREE_SELF_WEIGHT: Final = 0.3
"""A graph has a low degree if every self-weight is at least this. Those of a ring are 1/3."""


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

    def state_names(self) -> list[str]:
        """Return the names of a node's saved tensors, if the method has public copies."""
        names = {LookaheadMixer.name: STATE_NAMES, ChocoMixer.name: ("public", "pull", "energy")}
        links = [""] if self.period == 1 else [f"link{number}." for number in range(self.period or 0)]
        return [link + name for link in links for name in names.get(self.method or "", ())]

    def _with_copies(
        self, codec: Codec, transport: Transport, ledger: Ledger, placement: Placement
    ) -> EncodedMixer:
        if self.method == ChocoMixer.name:
            return ChocoMixer(transport, ledger, placement, codec, self.step)
        return LookaheadMixer(
            transport, ledger, placement, codec, self.step, damping=self.damping, rotates=self.rotates
        )


class _Strategy(Protocol):
    """The attributes of :class:`hpc_fl.strategies.Decentralised` that the choice reads."""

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
        local_momentum: The result of :func:`momentum_lasts` for the local optimiser.
        is_earlier: Whether the run began before the rules had names, and keeps the rules of that time.
        is_per_step: Whether a per-step optimiser gossips after fewer than :data:`FEW_STEPS` steps.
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
        return self.local_momentum or self.strategy.follows_mixing

    @property
    def allows_lookahead(self) -> bool:
        """Lookahead drops a part of each update, so it keeps neither the mean nor push-sum's masses."""
        return not self.strategy.needs_exact_mean and self.schedule.doubly_stochastic

    @property
    def amplifies_mixing(self) -> bool:
        """Whether the rules for a strategy's momentum apply."""
        return self.strategy.follows_mixing and self.allows_lookahead and not self.is_earlier

    @property
    def period(self) -> int:
        return self.schedule.period or 1

    @property
    def sends_signs(self) -> bool:
        return getattr(self.codec, "scales_signs", False)  # A duck-typed codec may declare nothing.

    @property
    def is_undirected(self) -> bool:
        return self.schedule.static and self.schedule.symmetric

    @property
    def has_directed_groups(self) -> bool:
        return bool(self.schedule.groups) and not self.is_undirected

    @property
    def has_low_degree(self) -> bool:
        matrix = self.schedule.matrix(0)
        return min(map(matrix.self_weight, range(matrix.size))) >= _LOW_DEGREE_SELF_WEIGHT

    @cached_property
    def sent_share(self) -> float:
        """The share of a Gaussian difference's energy that a payload carries."""
        return gaussian_energy_share(self.codec, self.n) if self.n else 0.0


class _Rule(NamedTuple):
    """An entry of :data:`RULES`: a kind of run, and how its models are mixed.

    Attributes:
        applies: Returns whether a run is of this kind.
        damping: Returns the damping of lookahead for a run. A rule without one selects CHOCO.
        step: Returns the consensus step size for a run. Without one, the mixer takes its default.
    """

    applies: Callable[[GossipRun], bool]
    damping: Callable[[GossipRun], Damping] | None = None
    step: Callable[[GossipRun], float] | None = None


# With a gain of 0.25, AdamW already oscillates.
_LOW_GAIN: Final = Damping(kept=0.6, max_gain=CAUTIOUS.max_gain)
# Without a residual and a gain, lookahead is CHOCO with a leak: each round drops 1% or 5% of what is unsent.
_SMALL_LEAK: Final = Damping(kept=0.0, max_gain=0.0, in_model=0.99)
_LARGE_LEAK: Final = Damping(kept=0.0, max_gain=0.0, in_model=0.95)  # Quasi-global momentum diverges at 0.98.

# How to read the table. Each entry is
#
#     name: _Rule(applies, damping, step=...)
#
# and all three fields are functions of the GossipRun. ``lambda _:`` gives the same value for every run.
#
#     applies   The condition. The first rule that applies decides, so a rule sees only the runs that no rule
#               above it has taken. A rule that the user selects by name is taken without this test.
#     damping   If present, the models mix by lookahead with this Damping. If absent, they mix by CHOCO.
#     step      The consensus step size, unless the user gives one. If absent, lookahead takes 1, and CHOCO
#               derives its step from the codec and the graph (hpc_fl.gossip.steps).
#
# The numbers are empirical; this module's docstring names the experiments. Damping(kept, max_gain, in_model)
# says what becomes of the part of a model's change that the payload did not carry:
#
#     in_model  The share of that unsent part which stays in the model. The rest goes to the residual.
#     kept      The share of the residual that survives a round. The rest is dropped.
#     max_gain  The bound on how far the model moves ahead along the trend, to make up for what is dropped.
#
# The terms of the conditions:
#
#     sends_signs       The codec sends signs, as 1-bit does.
#     codec.selects     The codec is a sparsifier, such as top-k.
#     sent_share        The share of the energy that a payload carries: 0.085 for top-k 1%, 0.28 for 5%.
#     period > 1        The graph changes from round to round and repeats, as one_peer_exponential does.
#     is_undirected     The graph is static, and its weights are symmetric.
#     is_fragile        The graph changes, or is close to a long directed ring.
#     has_momentum      The local optimiser's momentum outlasts a round, or the strategy's momentum follows
#                       the moves of the mixing, as in quasi-global momentum and NoLoCo.
#     amplifies_mixing  The strategy has such a momentum, and the run allows lookahead (see rule 4).
#     repeats_mixing    That momentum takes in each move whole. Of the built-in strategies, NoLoCo's does.
#     is_earlier        The run began before the rules had names. It skips rules 1, 2 and 8.
#
# Configurations and saved states hold the rules' names, so a name must keep its method.
# fmt: off
RULES: Final = {
    # Rules 1 and 2: signs under a strategy with momentum. These are exceptions to the rules below.

    # 1. The graph is periodic, or (except under NoLoCo) has groups that are not joined symmetrically. Takes
    # leaky CHOCO with half a step, and the small leak under NoLoCo or else the large one.
    # The strategy's momentum would amplify each link's stale trend and residual, so neither is used. CHOCO,
    # which leaves all that is unsent in the model, diverges here on non-IID data. Half a step lets the
    # leak be small, which matters because the leak slows down the elements with small updates.
    "leaky_signs": _Rule(
        lambda run: run.amplifies_mixing and run.sends_signs
        and (run.period > 1 or (run.has_directed_groups and not run.strategy.repeats_mixing)),
        lambda run: _SMALL_LEAK if run.strategy.repeats_mixing else _LARGE_LEAK, step=lambda _: 0.5),
    # 2. NoLoCo on an undirected graph takes lookahead with a low gain.
    # NoLoCo's momentum doubles CHOCO's full step, which then overshoots.
    "lookahead_outer_momentum": _Rule(
        lambda run: run.amplifies_mixing and run.strategy.repeats_mixing
        and run.sends_signs and run.is_undirected,
        lambda _: _LOW_GAIN),

    # Rules 3 to 7: the runs that lookahead does not suit take CHOCO.

    # 3. Signs on an undirected graph, with momentum or a need for the exact mean, take a step of 1.
    # Signs are stable with any step on an undirected graph, so CHOCO does well where lookahead is unsafe.
    "choco_full_step": _Rule(
        lambda run: run.sends_signs and run.is_undirected
        and (run.strategy.needs_exact_mean or run.has_momentum),
        step=lambda _: 1.0),
    # 4. The strategy needs the exact mean, as D2 does, or the weights are not doubly stochastic.
    # Lookahead drops a part of each update, so it would keep neither the mean nor push-sum's masses.
    "choco_exact_mean": _Rule(lambda run: not run.allows_lookahead),
    # 5. Any codec but signs, with momentum.
    # A sparse payload is late, and with a second momentum beside the lookahead the models oscillate.
    "choco_momentum": _Rule(lambda run: not run.sends_signs and run.has_momentum),
    # 6. A linear codec, such as random-k.
    # A linear codec does not select the elements that matter, so lookahead would drop most of them.
    "choco_linear": _Rule(lambda run: not run.sends_signs and run.codec.linear),
    # 7. Any codec but signs whose payload carries less than that of top-k 0.4%. On a fragile graph, or with
    # gossip after every few steps (is_per_step), the limit is top-k 3%.
    # With so little in a payload, most of the model would never train.
    "choco_small_payload": _Rule(
        lambda run: not run.sends_signs
        and run.sent_share < (_MILD_SHARE if run.is_per_step or is_fragile(run.schedule) else _LEAST_SHARE)),

    # Rules 8 to 13: all other runs take the lookahead mixer. The rules differ in how strongly they damp it.

    # 8. Top-k on a periodic graph takes leaky CHOCO, with a step of 1.45 energy shares and at most 0.4.
    # With a residual for each link, top-k stalls small updates, and CHOCO's step hardly mixes non-IID models.
    # A step of twice the energy share diverges.
    "leaky_sparse": _Rule(
        lambda run: run.period > 1 and run.codec.selects and not run.is_earlier,
        lambda _: _SMALL_LEAK, step=lambda run: min(0.4, 1.45 * run.sent_share)),
    # 9. Any other run on a periodic graph. The gain's bound of 0.45 is divided by the period, and at least
    # by 4. With signs, 60% of the unsent part stays in the model.
    # On a periodic graph, a link's trend is the move of a whole period, and each round adds one such trend.
    # The unsent signs also hold what the other links have brought, so much of them stays in the model.
    "lookahead_periodic": _Rule(
        lambda run: run.period > 1,
        lambda run: Damping(CAUTIOUS.kept, 0.45 / max(run.period, 4), 0.6 if run.sends_signs else 0.0)),
    # 10. A static graph that is fragile takes the cautious damping, whose gain is at most 0.1.
    # Near a long directed ring, a higher gain amplifies the waves that circle it.
    "lookahead_cautious": _Rule(lambda run: is_fragile(run.schedule), lambda _: CAUTIOUS),
    # 11. The runs with momentum that rules 3 and 5 have left: signs on a static directed graph. Lookahead
    # itself acts as momentum, and with a higher gain the two together oscillate.
    "lookahead_momentum": _Rule(lambda run: run.has_momentum, lambda _: _LOW_GAIN),
    # 12. Top-k from 3% on an undirected graph such as a ring keeps 70% of the residual, and not 60%.
    # Few neighbours pull only weakly, so top-k from 3% can let the unsent pull pile up for longer.
    "lookahead_low_degree": _Rule(
        lambda run: run.codec.selects and run.sent_share >= _MILD_SHARE
        and run.is_undirected and run.has_low_degree,
        lambda _: Damping(kept=0.7, max_gain=0.45)),
    # 13. All other runs, such as 1-bit without momentum on a ring, keep 60% and have the highest gain.
    "lookahead_full_gain": _Rule(lambda _: True, lambda _: Damping(kept=0.6, max_gain=0.45)),
}
# fmt: on


class Choice(NamedTuple):
    """The mixers of the models and of the strategy's other buffers, and the rule that gave them, if any."""

    models: TrainingMixers
    others: TrainingMixers
    rule: str | None = None

    def unrotated(self) -> "Choice":
        """Return the choice of a run that began before its interface rotated."""
        return Choice(replace(self.models, rotates=False), self.others) if self.models.rotates else self


def choose(run: GossipRun, method: str = "auto", step: Step = None) -> Choice:
    """Choose the mixers of a run.

    Args:
        run: The run.
        method: A key of :data:`RULES`, or a method of :class:`TrainingMixers` for all buffers. "auto" takes
            the first rule that applies, or with a ``step`` the codec's own default.
        step: The consensus step size. Under a rule, it applies only to the models.
    """
    codec = run.codec
    period = run.schedule.period
    name = next(iter(codec.mixed_by), None) if method == "auto" else method
    if method == "auto" and name == ChocoMixer.name and step is None and period and run.n:
        name = next(key for key, rule in RULES.items() if rule.applies(run))

    # A method that is not a rule applies to all buffers.
    if name is None or name not in RULES:
        mixers = TrainingMixers(codec, name, period, step)
        if name == LookaheadMixer.name:
            # Take the damping of the first lookahead rule that applied before the rules had names.
            earlier = replace(run, is_earlier=True)
            dampings = (
                rule.damping(run) for rule in RULES.values() if rule.damping and rule.applies(earlier)
            )
            mixers = replace(mixers, damping=next(dampings))
        return Choice(mixers, mixers)

    rule = RULES[name]
    choco = TrainingMixers(codec, ChocoMixer.name, period)
    models = replace(choco, step=step or (rule.step(run) if rule.step else None))
    if rule.damping is not None:
        rotates = rotation_helps(codec, run.n)
        models = replace(models, method=LookaheadMixer.name, damping=rule.damping(run), rotates=rotates)

    # Updates and trackers must keep their mean, so the other buffers always mix by CHOCO.
    others = replace(choco, step=1.0 if run.sends_signs and run.is_undirected else None)
    return Choice(models, others, name)


def warnings_of(run: GossipRun, choice: Choice, *, measures_mixing: bool = False) -> Iterator[str]:
    """Yield what may go wrong with a choice, each with a remedy that every interface offers.

    ``measures_mixing`` says that the caller warns by itself once the models do hardly mix.
    """
    mixers = choice.models
    schedule = run.schedule
    strategy = run.strategy
    if schedule.size == 1 or run.n <= 1:
        return

    # The strategy may diverge on this graph.
    name = type(strategy).__name__
    looks_ahead = mixers.method == LookaheadMixer.name
    least_margin = _LEAST_REPEATING_MARGIN if strategy.repeats_mixing else _LEAST_MARGIN
    amplifies_waves = strategy.follows_mixing or strategy.tracks_gradients
    momentum = getattr(strategy, "momentum", 0.0) if strategy.repeats_mixing else 0.0
    safe_momentum = _SAFE_UNDIRECTED_MOMENTUM if run.is_undirected else _SAFE_MOMENTUM
    if amplifies_waves and schedule.static and is_fragile(schedule, least_margin):
        yield (
            f"on the directed graph {schedule.name}, {name} may diverge even without a codec. Use an "
            "undirected topology such as ring."
        )
    elif momentum > safe_momentum and (run.codec.needs_feedback or not run.is_undirected):
        yield (
            f"with a momentum of {momentum:g}, {name} may diverge on {schedule.name}. Use a momentum of "
            f"{_SAFE_MOMENTUM:g}, or a ring without a codec."
        )
    if not run.codec.needs_feedback:
        return

    # The strategy may diverge with this codec.
    is_sparse = run.codec.selects and run.sent_share < _MILD_SHARE
    tolerates_top_k = strategy.repeats_mixing and schedule.static and not is_sparse
    if strategy.sums_mixing and (run.sends_signs or run.codec.selects):
        yield f"{name} adds up the errors of {run.codec.name}, and may diverge. Use gradient tracking."
    elif strategy.follows_mixing and run.codec.selects and not tolerates_top_k:
        yield f"with a sparse payload, the momentum of {name} may drive the models apart. Use 1-bit."
    elif run.is_earlier and strategy.follows_mixing and choose(run) != choose(replace(run, is_earlier=False)):
        yield f"{name} may diverge with this gossip method. Start a new run with the default method."

    # Small updates may stall.
    drops_unsent = looks_ahead and not mixers.damping.in_model
    if drops_unsent and run.codec.name == "topk" and (is_fragile(schedule) or not mixers.rotates):
        yield (
            f"this top-k gossip on {schedule.name} may never send small updates, and stall. Use 1-bit, or "
            f"start a new run with {' and '.join(_stall_remedies(run, choice))}."
        )

    # CHOCO's default step is about half the energy share, and DeepSqueeze's a fifth of it.
    is_slow = (is_sparse and not looks_ahead) or mixers.period is None or mixers.method == "squeeze"
    hardly_mixes = mixers.step < LEAST_MIXING if isinstance(mixers.step, float) else is_slow
    if not measures_mixing and hardly_mixes:
        yield (
            f"with {short_name(run.codec)} on {schedule.name}, the consensus step is so small that models "
            "hardly mix on non-IID data. Use 1-bit with its default step on a static topology, or 16-bit "
            "floats."
        )


def _stall_remedies(run: GossipRun, choice: Choice) -> Iterator[str]:
    """Yield the settings that a top-k run lacks for sending its small updates."""
    if not rotation_helps(run.codec, run.n):
        yield "top-k 5%"
    if choice != choose(replace(run, is_earlier=False)):
        yield "the default method"
    # On a periodic graph, the default method leaves what is unsent in the model, so the graph can stay.
    if run.period == 1 and is_fragile(run.schedule):
        yield "an undirected topology such as ring"


def momentum_lasts(steps: float | None, *, has_state: bool) -> bool:
    """Return whether a local optimiser's momentum outlasts a round of so many steps, or of epochs (None)."""
    return has_state and steps is not None and steps < _MOMENTUM_LASTS


def keeps_state(optimizer: Optimizer) -> bool:
    """Return whether an optimiser carries a state from step to step, as all but plain SGD do."""
    return not isinstance(optimizer, SGD) or any(group["momentum"] for group in optimizer.param_groups)


def rotation_helps(codec: Codec, n: int) -> bool:
    """Return whether lookahead should select in a changing basis, so that no small update stalls.

    A rotation makes a difference look Gaussian, and a sparsifier that is not mild would lose most of it.
    """
    return codec.selects and not codec.linear and n > 0 and gaussian_energy_share(codec, n) >= _MILD_SHARE


def is_fragile(schedule: Schedule, least_margin: float = _LEAST_MARGIN) -> bool:
    """Return whether the graph needs cautious damping: it changes, or it is close to a long directed ring."""
    matrix = schedule.between(0) if schedule.groups else schedule.matrix(0)
    return not schedule.static or phase_margin(matrix) < least_margin
