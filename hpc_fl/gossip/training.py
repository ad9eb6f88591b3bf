"""The choice of the mixer for models in training, where accuracy counts for more than the exact mean.

Every interface describes its run as a :class:`GossipRun`, and takes its mixers and warnings from here.
The rules of the choice are in :mod:`hpc_fl.gossip.rules`.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple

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
from hpc_fl.gossip.rules import LEAST_MARGIN, MILD_SHARE, RULES, GossipRun, is_fragile
from hpc_fl.gossip.steps import gaussian_energy_share

_MOMENTUM_LASTS: Final = 30
"""In local steps. With 10, unclipped AdamW and 1-bit lookahead raised a Llama's loss by up to 8%.

No other task has tested this limit.
"""
FEW_STEPS: Final = 10
"""That limit under the method ``lookahead``."""
LEAST_MIXING: Final = 0.1
"""Models hardly mix if they move by less than this share of an uncompressed gossip step."""

_LEAST_REPEATING_MARGIN: Final = 0.55
"""NoLoCo amplifies such waves even without a codec, from a directed ring of 4, whose margin is 0.5."""
_SAFE_MOMENTUM: Final = 0.5
"""From 0.55, NoLoCo diverges without a codec on exponential and one-peer graphs of 8 to 32 parties."""
_SAFE_UNDIRECTED_MOMENTUM: Final = 0.8
"""On a static undirected graph it diverges only with a codec, as with 1-bit and 0.9 on a ring."""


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
        tensor_names = names.get(self.method or "", ())
        prefixes = [""]
        if self.period != 1:  # Each round of the period has its own link, with its own copies.
            prefixes = [f"link{number}." for number in range(self.period or 0)]
        return [prefix + name for prefix in prefixes for name in tensor_names]

    def _with_copies(
        self, codec: Codec, transport: Transport, ledger: Ledger, placement: Placement
    ) -> EncodedMixer:
        if self.method == ChocoMixer.name:
            return ChocoMixer(transport, ledger, placement, codec, self.step)
        return LookaheadMixer(
            transport, ledger, placement, codec, self.step, damping=self.damping, rotates=self.rotates
        )


class Choice(NamedTuple):
    """The mixers of the models and of the strategy's other buffers, and the rule that gave them, if any."""

    models: TrainingMixers
    others: TrainingMixers
    rule: str | None = None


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
    name: str | None = method
    if method == "auto":
        name = next(iter(codec.mixed_by), None)  # A codec lists its default method first.
        # The rules replace only CHOCO with its default step, and need a graph that repeats.
        if name == ChocoMixer.name and step is None and period and run.n:
            name = next(key for key, rule in RULES.items() if rule.applies(run))

    # A method that is not a rule applies to all buffers.
    if name is None or name not in RULES:
        mixers = TrainingMixers(codec, name, period, step)
        if name == LookaheadMixer.name:
            # Take the damping of the first lookahead rule that applied before the rules had names.
            earlier = replace(run, is_earlier=True)
            for rule in RULES.values():
                damping = rule.damping(run)
                if damping is not None and rule.applies(earlier):
                    mixers = replace(mixers, damping=damping)
                    break
        return Choice(mixers, mixers)

    rule = RULES[name]
    choco = TrainingMixers(codec, ChocoMixer.name, period)
    models = replace(choco, step=step or rule.step(run))
    damping = rule.damping(run)
    if damping is not None:
        rotates = rotation_helps(codec, run.n)
        models = replace(models, method=LookaheadMixer.name, damping=damping, rotates=rotates)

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
    least_margin = _LEAST_REPEATING_MARGIN if strategy.repeats_mixing else LEAST_MARGIN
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
    is_sparse = run.codec.selects and run.sent_share < MILD_SHARE
    tolerates_top_k = strategy.repeats_mixing and schedule.static and not is_sparse
    if strategy.sums_mixing and (run.sends_signs or run.codec.selects):
        yield f"{name} adds up the errors of {run.codec.name}, and may diverge. Use gradient tracking."
    elif strategy.follows_mixing and run.codec.selects and not tolerates_top_k:
        yield f"with a sparse payload, the momentum of {name} may drive the models apart. Use fourbit."
    elif run.is_earlier and strategy.follows_mixing and choose(run) != choose(replace(run, is_earlier=False)):
        yield f"{name} may diverge with this gossip method. Start a new run with the default method."

    # Small updates may stall.
    drops_unsent = looks_ahead and not mixers.damping.in_model
    if drops_unsent and run.codec.name == "topk" and (is_fragile(schedule) or not mixers.rotates):
        yield (
            f"this top-k gossip on {schedule.name} may never send small updates, and stall. Use fourbit, or "
            f"start a new run with {' and '.join(_stall_remedies(run, choice))}."
        )

    # CHOCO's default step is about half the energy share, and DeepSqueeze's a fifth of it.
    is_slow = (is_sparse and not looks_ahead) or mixers.period is None or mixers.method == "squeeze"
    hardly_mixes = mixers.step < LEAST_MIXING if isinstance(mixers.step, float) else is_slow
    if not measures_mixing and hardly_mixes:
        yield (
            f"with {short_name(run.codec)} on {schedule.name}, the consensus step is so small that models "
            "hardly mix on non-IID data. Use fourbit with its default step on a static topology, or 16-bit "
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
    return codec.selects and not codec.linear and n > 0 and gaussian_energy_share(codec, n) >= MILD_SHARE
