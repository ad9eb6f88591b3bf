"""What an algorithm is: a party half, a server half, named state, and the names of the buffers that travel.

The server half runs on every rank alike, on the identical mean: there is no server process. A new algorithm
is a file with a subclass; to be named in a configuration it needs a specification in
:mod:`hpc_fl.strategies.specs`.
"""

from abc import ABC
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.state import PartyStates
from hpc_fl.strategies.earlier import AgreedNames
from hpc_fl.strategies.specs import Weighting
from hpc_fl.training.context import Round
from hpc_fl.training.executor import Received, StepHook, Trained

ServerState = dict[str, Tensor]
"""By name: float32 (trainable,) or scalars; the same bits on every rank; saved in checkpoints. Scalars are in
the record of each round, too.
"""


class Averaging(AgreedNames, ABC):
    """What all algorithms over rounds do: the parties' updates are averaged, by samples or all alike.

    ``travels`` names the buffers that a party hands to the exchange. All have the length of the trainable
    parameters: averaged statistics (BatchNorm) are means, no directions, and no algorithm's matter.
    ``gradient_only``: a party takes one batch, and its update is minus the gradient.
    ``from_start``: updates are what a party has added to what it began with, not to what is agreed now.
    ``personal``: patterns
    of parameters of which each party keeps its own, besides those of the configuration. ``round``: the one
    under way, from :meth:`start` on; who counted in it is known in :meth:`apply`.
    """

    travels: ClassVar[tuple[str, ...]] = ("update",)
    gradient_only: ClassVar[bool] = False
    from_start: ClassVar[bool] = False
    personal: ClassVar[tuple[str, ...]] = ()
    host_state: ClassVar[tuple[str, ...]] = ()
    """Patterns (:mod:`fnmatch`) that name state to keep in host memory on a GPU. All other state is restored
    to the model's devices.
    """
    weighting: Weighting = "samples"
    round = Round()

    @property
    def whole_gradient(self) -> bool:
        """Whether ``Trained.gradients`` are wanted: another pass over the samples."""
        return False

    def weights(self, samples: NDArray[np.int64 | np.float64]) -> NDArray[np.float32]:
        """Each party's weight in the mean (B,), given its samples, or its tokens where it counts by them."""
        return (samples if self.weighting in ("samples", "tokens") else samples > 0).astype(np.float32)

    def init(self, trainable: int, device: torch.device) -> ServerState:
        """The server state before the first round."""
        return {}

    def start(
        self, params: Tensor, party_ids: Sequence[int], state: ServerState, parties: PartyStates
    ) -> Received:
        """What these parties begin with: here ``params`` (n,), the agreed values, statistics included."""
        return params

    def hook(self, state: ServerState, parties: PartyStates) -> StepHook | None:
        """What is done during this round's local steps, if anything."""
        return None

    def own_hook(self, agreed: Tensor) -> StepHook | None:
        """Where each party also has a whole model of its own: what is done in that one's local steps.
        ``agreed``: the parameters that all share.
        """
        return None

    def report(self, trained: Trained, state: ServerState, parties: PartyStates) -> Mapping[str, Tensor]:
        """The buffers that travel, (B, trainable) each; may change ``trained.update``, local values minus
        agreed ones, and ``parties``.
        """
        return {"update": trained.update}

    def apply(
        self, params: Tensor, mixed: Mapping[str, Tensor], state: ServerState, trainable: int | None = None
    ) -> None:
        """The server half: changes ``params`` (trainable,) and ``state`` in place by the means ``mixed``.

        Here by :meth:`step`, which is all that most algorithms need. ``trainable``: how many of them are
        parameters, None for all; what follows is averaged as it is.
        """
        update, count = mixed["update"], len(params) if trainable is None else trainable
        self.step(params[:count], update[:count], state)
        params[count:] += update[count:]

    def step(self, params: Tensor, update: Tensor, state: ServerState) -> None:
        """Changes ``params`` and ``state`` in place by the mean ``update``, which may be overwritten."""
        raise NotImplementedError(f"{type(self).__name__} has neither step nor apply; write one of them")


@dataclass(frozen=True, kw_only=True)
class Strategy(Averaging):
    """An algorithm over rounds, with its options as fields."""

    weighting: Weighting = "samples"
