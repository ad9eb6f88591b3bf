"""The interface of strategies with a global model: a party step, a server step, and their state.

There is no server process. Every rank runs the server step on the same aggregate. To add a strategy, subclass
:class:`Strategy`, which may declare the properties of :class:`hpc_fl.strategies.specs.StrategySpec`.
"""

from abc import ABC
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import ClassVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.core.state import PartyStates, State
from hpc_fl.exchange.delivery import Delivery
from hpc_fl.strategies.specs import StrategySpec, Weighting
from hpc_fl.training.context import Round
from hpc_fl.training.executor import Received, StepHook, Trained

ServerState = dict[str, Tensor]
"""Float32 vectors (trainable,) or scalars by name, bitwise identical on every rank and saved in checkpoints.
Scalars also appear in each round's record.
"""


class Averaging(StrategySpec, ABC):
    """The base class of strategies that average the parties' updates.

    Attributes:
        travels: The names of the buffers that a party sends. Each has the length of the shared parameters.
            Averaged statistics (BatchNorm) are sent separately and do not concern the strategy.
        paired: The sent buffers that change both the party's state and the server's. If the exchange alters
            them, :meth:`reconcile` is called.
        from_start: Whether an update is relative to the model that the party started from, rather than to the
            current global model.
        personal: Patterns of the parameters that each party keeps for itself.
        weighting: What a party's weight in the mean is proportional to.
        round: The current round, from :meth:`start` on. Its ``counted`` is known in :meth:`apply`.
    """

    travels: ClassVar[tuple[str, ...]] = ("update",)
    paired: ClassVar[tuple[str, ...]] = ()
    from_start: ClassVar[bool] = False
    personal: ClassVar[tuple[str, ...]] = ()
    weighting: Weighting = "samples"
    round = Round()

    @property
    def whole_gradient(self) -> bool:
        """Whether the strategy needs ``Trained.gradients``, which take another pass over the samples."""
        return False

    def weights(self, samples: NDArray[np.int64 | np.float64]) -> NDArray[np.float32]:
        """Return each party's weight (B,) in the mean, given its samples, its tokens or its given weight."""
        return (samples > 0 if self.weighting == "equal" else samples).astype(np.float32)

    def discount(self, staleness: int) -> float:
        """Return the factor by which :meth:`report` scales an update that is ``staleness`` versions old."""
        return 1.0

    def step_momentum(self) -> float:
        """Return the server step's momentum, which the delay of error feedback can make oscillate."""
        return 0.0

    def step_gain(self, unsent: Tensor, weight: float, state: ServerState, share: float) -> Tensor | float:
        """Return ``share`` of the server's gain for the update ``unsent / weight``.

        A gain for each element may overwrite ``unsent``. A single number must leave it as it is.
        """
        return share

    def longest_lookahead(self) -> float:
        """Return the rounds by which the server step can extrapolate without overshooting."""
        return inf

    def init(self, trainable: int, device: torch.device) -> ServerState:
        """Return the server state before the first round."""
        return {}

    def start(
        self, params: Tensor, party_ids: Sequence[int], state: ServerState, parties: PartyStates
    ) -> Received:
        """Return the models that the parties start from. The default is the global model ``params`` (n,)."""
        return params

    def hook(self, state: ServerState, parties: PartyStates) -> StepHook | None:
        """Return the hook for this round's local steps, if there is one."""
        return None

    def own_hook(self, agreed: Tensor) -> StepHook | None:
        """Return the hook for the steps of each party's personal model, given the global parameters.

        None means that parties have no such model.
        """
        return None

    def report(self, trained: Trained, state: ServerState, parties: PartyStates) -> Mapping[str, Tensor]:
        """Return the buffers that the parties send, (B, trainable) each.

        Args:
            trained: The local results. Its ``update``, local minus global values, may be overwritten.
            state: The server state.
            parties: The hosted parties' state, which may be changed.
        """
        return {"update": trained.update}

    def reconcile(self, before: State, delivery: Delivery, state: ServerState) -> dict[str, Tensor]:
        """Return a party's state given what the server applies of its ``paired`` buffers.

        This is called between the exchange and :meth:`apply`, and only in runs in which a transform, a codec
        or a robust rule can alter an update. The result replaces the entries that :meth:`report` wrote.

        Args:
            before: The party's state before the round.
            delivery: The rows that the party reported, and the rows that are applied.
            state: The server state before the server step.
        """
        raise NotImplementedError(f"{type(self).__name__} has paired buffers, so it must define reconcile.")

    def apply(
        self, params: Tensor, mixed: Mapping[str, Tensor], state: ServerState, trainable: int | None = None
    ) -> None:
        """Take the server step in place. The default calls :meth:`step`, which is all most strategies need.

        Args:
            params: The global parameters.
            mixed: The aggregate of each buffer.
            state: The server state.
            trainable: The number of leading elements that are parameters, or None for all. The update is
                added to the others unchanged.
        """
        update = mixed["update"]
        if trainable is None:
            self.step(params, update, state)
        else:
            self.step(params[:trainable], update[:trainable], state)
            params[trainable:] += update[trainable:]

    def step(self, params: Tensor, update: Tensor, state: ServerState) -> None:
        """Change ``params`` and ``state`` in place, given the mean ``update``, which may be overwritten."""
        raise NotImplementedError(f"{type(self).__name__} has neither step nor apply; write one of them")


@dataclass(frozen=True, kw_only=True)
class Strategy(Averaging):
    """A strategy whose options are dataclass fields."""

    weighting: Weighting = "samples"
