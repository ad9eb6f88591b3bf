"""The training modes: rounds with a global model, streaming and vertical federated learning."""

from typing import TYPE_CHECKING

from hpc_fl.core.lazy import lazy_exports

if TYPE_CHECKING:
    from hpc_fl.engine.rounds.deadline import RoundDeadline
    from hpc_fl.engine.rounds.global_model import GlobalModelRounds
    from hpc_fl.engine.rounds.registry import RoundState
    from hpc_fl.engine.rounds.rounds import Rounds
    from hpc_fl.engine.rounds.streaming import StreamingRounds
    from hpc_fl.engine.rounds.vertical import VerticalRounds

__all__ = [
    "GlobalModelRounds",
    "RoundDeadline",
    "RoundState",
    "Rounds",
    "StreamingRounds",
    "VerticalRounds",
]

__getattr__, __dir__ = lazy_exports(__name__)
