"""The choice of the mixer for models in training, where accuracy counts for more than the exact mean.

The limits come from 1,000 rounds of pure averaging on the built-in graphs, with top-k from 0.5% and with
signs (tests/unit/gossip/test_lookahead.py), and from ``hpc-fl bench gossip where=defaults``.
"""

from dataclasses import dataclass, replace
from functools import partial
from typing import Final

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

_USUAL: Final = Damping(kept=0.6, max_gain=0.45)
_PATIENT: Final = Damping(kept=0.7, max_gain=0.45)
"""For a mild sparsifier on an undirected graph of low degree, whose weak pull can pile up for longer."""
_GAIN_PER_PERIOD: Final = 0.45
_SHORT_PERIOD: Final = 4
_IN_MODEL: Final = 0.6
"""On a periodic graph, the unsent difference also holds what the other links have brought, so much stays."""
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
    if isinstance(codec, OneBit):
        if (exact_mean or lasting_momentum) and schedule.static and schedule.symmetric:
            return replace(own, step=1.0)  # Signs are stable with any step on an undirected graph.
        is_safe = True
    else:  # A linear codec does not select the elements that matter, so it would drop most of them.
        least = _MILD_SHARE if is_fragile(schedule) else _LEAST_SHARE
        is_safe = not (lasting_momentum or codec.linear) and gaussian_energy_share(codec, n) >= least
    if exact_mean or not schedule.doubly_stochastic or not is_safe:
        return own
    damping = damping_for(codec, n, schedule, lasting_momentum=lasting_momentum)
    return replace(own, method=LookaheadMixer.name, damping=damping)


def damping_for(codec: Codec, n: int, schedule: Schedule, *, lasting_momentum: bool) -> Damping:
    """Return the least damping under which lookahead is stable. See :func:`default_mixers`."""
    if (period := schedule.period or 1) > 1:
        # A link's trend is the move of a whole period, and each round adds a link's trend.
        gain = _GAIN_PER_PERIOD / max(period, _SHORT_PERIOD)
        return CAUTIOUS._replace(max_gain=gain, in_model=_IN_MODEL if isinstance(codec, OneBit) else 0.0)
    if is_fragile(schedule):
        return CAUTIOUS
    if lasting_momentum:  # With a gain of 0.25, AdamW already oscillates.
        return _USUAL._replace(max_gain=CAUTIOUS.max_gain)
    matrix = schedule.matrix(0)
    low_degree = min(map(matrix.self_weight, range(matrix.size))) >= _LOW_DEGREE_SELF_WEIGHT
    is_mild = codec.selects and n > 0 and gaussian_energy_share(codec, n) >= _MILD_SHARE
    return _PATIENT if schedule.symmetric and low_degree and is_mild else _USUAL


def rotation_helps(codec: Codec, n: int) -> bool:
    """Return whether lookahead should select in a changing basis, so that no small update stalls.

    A rotation makes a difference look Gaussian, and a sparsifier that is not mild would lose most of it.
    """
    return codec.selects and not codec.linear and n > 0 and gaussian_energy_share(codec, n) >= _MILD_SHARE


def is_fragile(schedule: Schedule) -> bool:
    """Return whether the graph needs cautious damping: it changes, or it is close to a long directed ring."""
    matrix = schedule.between(0) if schedule.groups else schedule.matrix(0)
    return not schedule.static or phase_margin(matrix) < _LEAST_MARGIN
