"""Decides, once the model is known, how a run applies its codec, and what its strategy then needs.

The configuration's validators have already chosen the encoding:

- ``ExchangeSection._gossip_defaults`` in :mod:`hpc_fl.config.exchange` adds the codec's defaults for gossip.
- ``ExchangeSection._codec_defaults`` in that module adds the defaults for training, such as 1-bit's block.
- ``RunSchema._unrotated_signs`` in :mod:`hpc_fl.config.schema` replaces the rotation of 1-bit by plain blocks
  under gossip, robust aggregation or pruning.

The codec ``auto`` is resolved in :mod:`hpc_fl.engine.plan.auto_codec`. The plan changes the encoding only to
drop the rotation where an embedding's padding row cannot be sent as float32.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from torch import nn

from hpc_fl.compression import Codec
from hpc_fl.compression.specs import Spec
from hpc_fl.config import Config
from hpc_fl.config.codecs import CodecSection
from hpc_fl.config.modes import Mode
from hpc_fl.core.flat import Segment, personal_names
from hpc_fl.engine.addons import compression_addon
from hpc_fl.engine.plan.collective import codec_is_idle, uses_feedback
from hpc_fl.engine.plan.components import Components, build_codec
from hpc_fl.engine.plan.exact import default_exact, named_exact, padding_rows
from hpc_fl.engine.plan.paired import paired_buffers, tracked_buffers
from hpc_fl.engine.plan.step_ahead import why_no_step_ahead
from hpc_fl.strategies.delay import TRAIN, FeedbackDelay
from hpc_fl.strategies.step_ahead import LONG_SHIFT, USUAL_SHIFT, Shift


@dataclass(frozen=True)
class Algorithm(Components):
    """The decisions that the builders, the memory plan, the run's header and its notices all read.

    Attributes:
        configured: The codec of the configuration, with the defaults of :mod:`hpc_fl.compression.defaults`.
        declared: That codec's properties. They are the defaults if a user's is not a :class:`Codec`.
        why_codec: Why ``exchange.codec: auto`` chose its codec, or an empty string.
        is_codec_idle: Whether the codec encodes nothing, because there is a single rank.
        delay: The delay with which error feedback delivers the updates.
        is_adaptive: Whether the local optimiser scales its steps itself. Every one but SGD counts as such.
        paired: The buffers that both the parties and the server accumulate.
        tracked: The buffers of which the parties must learn what the server has applied.
        why_not_ahead: Why the run has no step-ahead error feedback, or None if it has.
        shift: How far the parties start ahead, if they do.
        bounds_extrapolation: Whether the server keeps to its stable extrapolation under any local optimiser.
        exact: The names of the parameters that are sent as float32.
        padding: By parameter name, the row of an embedding that is sent as float32.
        unrotated: The parameters whose exchange takes plain blocks in place of a rotation.
    """

    configured: CodecSection
    declared: Spec
    why_codec: str
    is_codec_idle: bool
    delay: FeedbackDelay
    is_adaptive: bool
    paired: tuple[str, ...]
    tracked: tuple[str, ...]
    why_not_ahead: str | None
    shift: Shift = USUAL_SHIFT
    bounds_extrapolation: bool = False
    exact: frozenset[str] = frozenset()
    padding: Mapping[str, int] = field(default_factory=dict)
    unrotated: frozenset[str] = frozenset()

    @property
    def starts_ahead(self) -> bool:
        """Whether the run has step-ahead error feedback."""
        return self.why_not_ahead is None

    @property
    def codec(self) -> CodecSection:
        """The codec of an exchange of the whole model."""
        return self.codec_of(self.unrotated)

    def codec_of(self, names: Iterable[str]) -> CodecSection:
        """Return the codec of an exchange of these parameters, such as a streamed fragment."""
        return self.configured if self.unrotated.isdisjoint(names) else self.configured.unrotated()

    def inspect_codec(self, segments: Sequence[Segment], seed: int) -> Codec:
        """Return the codec of these parameters, only to read its size and its error."""
        section = self.codec_of(segment.name for segment in segments)
        return build_codec(section, segments, seed, self.own_codec)


def plan_algorithm(
    config: Config,
    components: Components,
    ranks: int,
    module: nn.Module | None = None,
    choice: compression_addon.CodecChoice | None = None,
    watching_hook: Callable[[], str | None] = lambda: None,
) -> Algorithm:
    """Decide how a run compresses.

    Args:
        config: The configuration, with its parties and its codec resolved.
        components: The strategy and the user's codec.
        ranks: The number of ranks that exchange updates.
        module: The whole model, which may be deferred. With None, no parameter bypasses the codec.
        choice: What ``exchange.codec: auto`` has chosen, if the run has measured that.
        watching_hook: Returns the name of a callback's hook that relies on parties starting from the global
            model. It is called only if nothing else decides, so that it may communicate.

    Raises:
        ConfigError: If ``exchange.exact`` does not fit the model or the strategy.
    """
    section = config.exchange
    declared = components.own_codec if isinstance(components.own_codec, Codec) else section.codec.spec
    is_codec_idle = codec_is_idle(config, ranks)
    has_residuals = section.topology is None and not is_codec_idle and uses_feedback(section, declared)
    delay = FeedbackDelay(declared, has_residuals, TRAIN)
    why_not_ahead = why_no_step_ahead(config, components, delay)
    if why_not_ahead is None and (hook := watching_hook()):
        why_not_ahead = f"a callback has {hook}"
    plan = Algorithm(
        **vars(components),
        configured=section.codec,
        declared=declared,
        why_codec="" if choice is None else choice.why,
        is_codec_idle=is_codec_idle,
        delay=delay,
        is_adaptive=config.training.optimizer.name != "SGD",
        paired=paired_buffers(config, components.strategy),
        tracked=tracked_buffers(config, components.strategy),
        why_not_ahead=why_not_ahead,
    )

    # A rotating codec under an adaptive local optimiser and DiLoCo's momentum gets a longer shift.
    rotates_ahead = plan.starts_ahead and plan.codec.spec.rotates_by_round
    if rotates_ahead and plan.is_adaptive and plan.has_outer_momentum:
        # The long shift and the extrapolation both make up for the delay. In full, they overshoot.
        plan = replace(plan, shift=LONG_SHIFT, bounds_extrapolation=True)
    if module is None or config.mode in (Mode.GOSSIP, Mode.VERTICAL):
        return plan
    return _with_bypass(plan, config, module)


def _with_bypass(plan: Algorithm, config: Config, module: nn.Module) -> Algorithm:
    """Add the tensors and the embeddings' rows that bypass the codec."""
    personal = personal_names(plan.personal, module)
    trained = {name: param for name, param in module.named_parameters() if param.requires_grad}
    shared = {name: param for name, param in trained.items() if name not in personal}
    # A server rate that suits a codec's own units would hardly move a tensor that bypasses the codec.
    if config.exchange.exact is None and plan.declared.keeps_units:
        exact = default_exact(config, shared, is_tracked=bool(plan.tracked))
    else:
        exact = named_exact(config, shared, is_tracked=bool(plan.tracked))
    if config.exchange.compresses and not plan.is_codec_idle:
        plan = replace(plan, exact=exact)

    padding = padding_rows(config, module, shared)
    if plan.tracked or config.attack is not None:
        # The parties' state and a simulated attack must see all of an update in one buffer. Plain blocks
        # disturb the padding less than a rotation does.
        return replace(plan, unrotated=frozenset(padding))
    return replace(plan, padding=padding)
