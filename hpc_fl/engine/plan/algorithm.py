"""The decisions about a run's strategy and compression, which are made once, when the model is known."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from torch import nn

from hpc_fl.compression import Codec
from hpc_fl.compression.specs import Spec
from hpc_fl.config import Config
from hpc_fl.core.flat import Segment
from hpc_fl.engine.plan.collective import codec_is_idle
from hpc_fl.engine.plan.components import Components, build_codec
from hpc_fl.engine.plan.compression import CompressionPlan, plan_compression
from hpc_fl.engine.plan.delay import delay_of
from hpc_fl.engine.plan.paired import paired_buffers, tracked_buffers
from hpc_fl.engine.plan.step_ahead import why_no_step_ahead
from hpc_fl.strategies.delay import FeedbackDelay


@dataclass(frozen=True)
class Algorithm(Components):
    """The decisions that the builders, the memory plan, the run's header and its notices all read.

    Attributes:
        codec: The codec's declared properties. They are the defaults if a user's is not a :class:`Codec`.
        why_codec: Why ``exchange.codec: auto`` chose its codec, or an empty string.
        is_codec_idle: Whether the codec encodes nothing, because there is a single rank.
        delay: The delay that error feedback causes.
        paired: The buffers that both the parties and the server accumulate.
        tracked: The buffers of which the parties must learn what the server has applied.
        compression: The encoding, what bypasses it, and whether parties start ahead.
    """

    codec: Spec
    why_codec: str
    is_codec_idle: bool
    delay: FeedbackDelay
    paired: tuple[str, ...]
    tracked: tuple[str, ...]
    compression: CompressionPlan

    def inspect_codec(self, segments: Sequence[Segment], seed: int) -> Codec:
        """Return the codec of these parameters, only to read its size and its error."""
        section = self.compression.codec_of(segment.name for segment in segments)
        return build_codec(section, segments, seed, self.own_codec)


def plan_algorithm(
    config: Config,
    components: Components,
    ranks: int,
    module: nn.Module | None = None,
    *,
    why_codec: str = "",
    watching_hook: Callable[[], str | None] = lambda: None,
) -> Algorithm:
    """Decide how a run compresses, and what its strategy then needs.

    Args:
        config: The configuration, with its parties and its codec resolved.
        components: The strategy and the user's codec.
        ranks: The number of ranks that exchange updates.
        module: The whole model, which may be deferred. With None, no parameter bypasses the codec.
        why_codec: Why ``exchange.codec: auto`` chose its codec.
        watching_hook: Returns the name of a callback's hook that relies on parties starting from the global
            model. It is called only if nothing else decides, so that it may communicate.

    Raises:
        ConfigError: If ``exchange.exact`` does not fit the model or the strategy.
    """
    codec = components.own_codec if isinstance(components.own_codec, Codec) else config.exchange.codec.spec
    is_codec_idle = codec_is_idle(config, ranks)
    delay = delay_of(config, codec, ranks)
    tracked = tracked_buffers(config, components.strategy)

    why_not_ahead = why_no_step_ahead(config, components, delay)
    if why_not_ahead is None and (hook := watching_hook()):
        why_not_ahead = f"a callback has {hook}"
    compression = plan_compression(
        config,
        components,
        module,
        why_not_ahead=why_not_ahead,
        codec=codec,
        is_codec_idle=is_codec_idle,
        is_tracked=bool(tracked),
    )
    return Algorithm(
        **vars(components),
        codec=codec,
        why_codec=why_codec,
        is_codec_idle=is_codec_idle,
        delay=delay,
        paired=paired_buffers(config, components.strategy),
        tracked=tracked,
        compression=compression,
    )
