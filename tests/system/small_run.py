"""Settings of a run that takes seconds, for tests of launching and failures."""

from typing import Final

SMALL: Final = (
    "data.name=synthetic", "data.samples=200", "data.shape=[6]", "data.classes=3", "data.test_samples=40",
    "parties=5", "model=mlp", "training.epochs=1", "training.executor=loop",
    "telemetry.report=false", "telemetry.tensorboard=false",
)  # fmt: skip
"""Settings for `hpc-fl train`."""
