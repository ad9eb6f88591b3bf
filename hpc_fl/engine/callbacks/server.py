"""Further hooks for the built-in features that act inside a round with a global model."""

from contextlib import AbstractContextManager, nullcontext

from torch import Tensor

from hpc_fl.core.state import PartyStates
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.strategies.strategy import ServerState
from hpc_fl.training.evaluation.evaluate import Evaluator, Scores


class ServerCallback(Callback):
    """A callback with hooks that see the engine's internals, and are therefore not public.

    Only :class:`GlobalModelRounds` calls these hooks, and it calls them on every rank.
    """

    def around_server_step(self, params: Tensor) -> AbstractContextManager[None]:
        """Return a context manager, inside which the strategy changes the global model ``params`` (n,)."""
        return nullcontext()

    def end_round(self, round_: int, server: ServerState, parties: PartyStates, *, replayed: bool) -> None:
        """Inspect or change the strategy's state after a round, even if no update counted.

        Args:
            round_: The round's number, from 0.
            server: The state that all ranks share.
            parties: The states of this rank's parties.
            replayed: Whether the aggregate is the stored result of an earlier attempt at this round.
        """

    def evaluate(self, evaluator: Evaluator) -> Scores | None:
        """Return the global model's scores, or None to leave the evaluation to ``evaluator``."""
        return None
