"""The settings under which a float64 model keeps its precision. Only its updates are sent in float32."""

from typing import Final

from hpc_fl.config import Config
from hpc_fl.config import options as o
from hpc_fl.config.accept import FLOAT32_WEIGHTS, how_to_accept
from hpc_fl.config.compatibility.settings import restricted_settings
from hpc_fl.config.modes import Mode
from hpc_fl.engine.plan.data.resume_info import ResumeInfo
from hpc_fl.errors import ModelError

_ALLOWED: Final = (Mode.SYNCHRONOUS.options | o.DEADLINES) - (
    o.strategies(lambda spec: spec.family in ("distillation", "ensemble"))
    | o.MODEL_PARALLELISM
    | {"training.solver=cocoa", "student", o.DP_SGD, o.NOISE}
)
"""The options that never copy the global model into float32."""


def keeps_float64(config: Config, before: ResumeInfo) -> bool:
    """Return whether a float64 model keeps float64 weights and targets.

    Raises:
        ModelError: If a setting holds the weights in float32, and the user has not accepted that.
    """
    if before.float32_weights:
        return False
    obstacles = [str(setting) for setting in restricted_settings(config) if setting.option not in _ALLOWED]
    if config.streams:
        obstacles.append(f"strategy: got {config.strategy.name!r} with fragments or a delay")
    if obstacles and not (before.resumed or FLOAT32_WEIGHTS in config.accept):
        raise ModelError(
            f"{obstacles[0]}, which holds the weights and the targets in float32, but the model is float64. "
            f"Remove that setting to keep the precision. {how_to_accept(FLOAT32_WEIGHTS, config.accept)}"
        )
    return not obstacles
