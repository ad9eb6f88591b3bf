"""Tells a run whose checkpoints are mostly error-feedback residuals which keys shrink them."""

from hpc_fl.core.telemetry.units import format_bytes
from hpc_fl.engine.plan.models.footprint import RunBuffers
from hpc_fl.engine.plan.resolve import with_exchange
from hpc_fl.errors import ConfigError


def residual_advice(buffers: RunBuffers, nodes: int) -> str:
    """Return the residuals' size and the keys that suit the run, if they are most of a checkpoint."""
    residual_bytes = buffers.residual_bytes(nodes)
    if 2 * residual_bytes <= sum(buffers.checkpoint_bytes(nodes)):
        return ""
    sentences = [f"Error-feedback residuals take about {format_bytes(residual_bytes)} of each checkpoint."]
    # Paired buffers need the residual of each rank, whatever the keys say.
    if buffers.algorithm.paired:
        return sentences[0]
    if _can_do_without_feedback(buffers):
        sentences.append("With several local steps a round, exchange.error_feedback=false removes them.")
    if _can_take_two_levels(buffers):
        sentences.append("In a new run on several nodes, exchange.levels=2 keeps one for each node.")
    return " ".join(sentences)


def _can_do_without_feedback(buffers: RunBuffers) -> bool:
    """Return whether the run has 4 bits, and is not known to take one step a round, which needs feedback."""
    config = buffers.config
    training = config.training
    if training.steps is None:
        takes_one_step = training.epochs == 1 and training.batch_size is None
    else:
        takes_one_step = training.steps == 1
    return config.exchange.sums_four_bits and not (takes_one_step or config.strategy.spec.gradient_only)


def _can_take_two_levels(buffers: RunBuffers) -> bool:
    """Return whether the run has one level, and its other settings allow two."""
    config = buffers.config
    if config.exchange.levels == 2 or config.parties < buffers.ranks:
        return False
    try:
        with_exchange(config, levels=2)
    except ConfigError:
        return False
    return True
