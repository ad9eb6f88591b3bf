"""The small decoder of ``benchmarks.language``, and each method's overrides of configs/language.yaml."""

from collections.abc import Mapping
from typing import Final

from benchmarks.accuracy import CONFIGS

CONFIG: Final = CONFIGS / "language.yaml"
PARTIES: Final = 4
STEPS: Final = 30
"""Local steps per round."""
WIDTH: Final = 32
"""The decoder's width, which gives it 23,000 parameters."""

BASELINE: Final = "every step"
EVERY_STEP: Final = (
    "parties=1", f"training.batch_size={8 * PARTIES}", "training.keep_optimizer=true", "strategy=fedavg",
)  # fmt: skip
"""The baseline: one party with all parties' batches, which equals averaging gradients after every step."""
CHUNKS: Final = (
    "strategy={name: diloco, lr: 1, momentum: 0}",
    "exchange={codec: chunks, error_feedback: {local: true}}",
    "training.optimizer.lr=0.01",
)
TUNED_OUTER: Final = ("strategy.lr=1", "strategy.momentum=0.8")
TUNED_INNER: Final = ("training.optimizer.lr=0.01", "training.optimizer.betas=[0.5, 0.99]")

METHODS: Final[Mapping[str, tuple[float | None, tuple[str, ...]]]] = {
    "diloco": (None, ()),
    "diloco, tuned": (None, (*TUNED_OUTER, *TUNED_INNER)),
    "diloco in 3 fragments": (None, ("strategy.fragments=3", "strategy.delay=2")),
    "diloco with chunks": (None, CHUNKS),
    "noloco": (1.02, ("strategy=noloco", "exchange.topology=one_peer_exponential")),
}
"""Each method's target ratio of bits per byte, if it has one, and its settings."""


def decoder(rounds: int, width: int = WIDTH) -> tuple[str, ...]:
    """Return the overrides that all methods share. The model is evaluated only after the last round."""
    return (
        f"model={{name: transformer, width: {width}, depth: 1, heads: 4}}",
        "data.length=64",
        f"training.steps={STEPS}",
        "training.optimizer={name: AdamW, lr: 0.02, weight_decay: 0.1}",
        f"training.schedule.warmup={min(100, rounds * STEPS // 2)}",
        "strategy={name: diloco, weighting: tokens, lr: 0.7, momentum: 0.9}",
        f"evaluate.every={rounds}",
        "checkpoint.every=null",
        "comm.threads=1",
    )
