"""Plans how a run applies its codec: whether parties start ahead, and which parameters bypass the codec.

The configuration's validators have already chosen the encoding:

- ``ExchangeSection._gossip_defaults`` in :mod:`hpc_fl.config.exchange` adds the codec's defaults for gossip.
- ``ExchangeSection._codec_defaults`` in that module adds the defaults for training, such as 1-bit's block.
- ``RunSchema._unrotated_signs`` in :mod:`hpc_fl.config.schema` replaces the rotation of 1-bit by plain blocks
  under gossip, robust aggregation or pruning.

The codec ``auto`` is resolved in :mod:`hpc_fl.engine.plan.auto_codec`. The plan changes the encoding only to
drop the rotation where an embedding's padding row cannot be sent as float32.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from torch import nn

from hpc_fl.compression.defaults import describe_signs
from hpc_fl.compression.specs import Spec
from hpc_fl.config import Config
from hpc_fl.config.codecs import CodecSection
from hpc_fl.config.modes import Mode
from hpc_fl.core.flat import personal_names
from hpc_fl.engine.plan.components import Components
from hpc_fl.engine.plan.delay import has_outer_momentum, is_adaptive
from hpc_fl.engine.plan.exact import default_exact, named_exact, padding_rows
from hpc_fl.errors import few
from hpc_fl.strategies.step_ahead import LONG_SHIFT, USUAL_SHIFT, Shift


@dataclass(frozen=True)
class CompressionPlan:
    """The encoding of a run, and whether its parties start ahead.

    Attributes:
        configured: The codec of the configuration, with the defaults of :mod:`hpc_fl.compression.defaults`.
        why_not_ahead: Why the run has no step-ahead error feedback, or None if it has.
        shift: How far the parties start ahead, if they do.
        bounds_extrapolation: Whether the server keeps to its stable extrapolation under any local optimiser.
        exact: The names of the parameters that are sent as float32.
        padding: By parameter name, the row of an embedding that is sent as float32.
        unrotated: The parameters whose exchange takes plain blocks in place of a rotation.
    """

    configured: CodecSection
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

    def remarks(self) -> list[str]:
        """Return what a run's header says after the codec's name."""
        remarks = []
        if self.codec.spec.has_rotated_form or self.codec.rotates:
            remarks.append(describe_signs(self.codec.options()))
        elif ratio := self.codec.options().get("ratio"):
            remarks.append(f"{100 * ratio:g}% of the elements")
        if self.starts_ahead:
            remarks.append("step-ahead")
        elif self.codec.spec.coarse:
            remarks.append(f"no step-ahead, because {self.why_not_ahead}")
        if self.exact:
            remarks.append(f"float32 for {few(sorted(self.exact), 3)}")
        return remarks


def plan_compression(
    config: Config,
    components: Components,
    module: nn.Module | None,
    *,
    why_not_ahead: str | None,
    codec: Spec,
    is_codec_idle: bool,
    is_tracked: bool,
) -> CompressionPlan:
    """Decide how far parties start ahead, and what bypasses the codec. ``Algorithm`` explains the inputs."""
    plan = CompressionPlan(config.exchange.codec, why_not_ahead)

    # A rotating codec under an adaptive local optimiser and DiLoCo's momentum gets a longer shift.
    rotates_ahead = plan.starts_ahead and plan.codec.spec.rotates_by_round
    if rotates_ahead and is_adaptive(config) and has_outer_momentum(components.strategy):
        # The long shift and the extrapolation both make up for the delay. In full, they overshoot.
        plan = replace(plan, shift=LONG_SHIFT, bounds_extrapolation=True)

    if module is None or config.mode in (Mode.GOSSIP, Mode.VERTICAL):
        return plan

    personal = personal_names(components.personal, module)
    trained = {name: param for name, param in module.named_parameters() if param.requires_grad}
    shared = {name: param for name, param in trained.items() if name not in personal}
    # A server rate that suits a codec's own units would hardly move a tensor that bypasses the codec.
    if config.exchange.exact is None and codec.keeps_units:
        exact = default_exact(config, shared, is_tracked=is_tracked)
    else:
        exact = named_exact(config, shared, is_tracked=is_tracked)
    if config.exchange.compresses and not is_codec_idle:
        plan = replace(plan, exact=exact)

    padding = padding_rows(config, module, shared)
    if is_tracked or config.attack is not None:
        # The parties' state and a simulated attack must see all of an update in one buffer. Plain blocks
        # disturb the padding less than a rotation does.
        return replace(plan, unrotated=frozenset(padding))
    return replace(plan, padding=padding)
