"""The interface of decentralised (gossip) strategies, which act before and after each mixing step.

There is no server and no global model. Each party has its own buffers, ``model`` and any that the algorithm
adds, and the exchange mixes them with the neighbours'. To add a strategy, subclass :class:`Decentralised`. To
name it in a configuration, give it a specification in :mod:`hpc_fl.strategies.specs`.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, Final

import torch
from torch import Tensor

from hpc_fl.core.flat import FlatModel
from hpc_fl.core.state import PartyStates
from hpc_fl.strategies.specs import StrategySpec
from hpc_fl.training.context import Round
from hpc_fl.training.executor import StepHook

MODEL: Final = "model"
"""The name of the buffer that every strategy mixes: a party's shared trainable parameters (n,).

Averaged statistics (BatchNorm) are mixed separately and do not concern the strategy.
"""

MASS: Final = "mass"
"""The name of a party's push-sum weight (1,), float64. One-element buffers are sent uncompressed."""


@dataclass(frozen=True)
class LocalWorkResult:
    """The result of one party's local training in a gossip round.

    Attributes:
        update: Local minus starting values (n,). It may be overwritten.
        rate: The learning rate times the number of local steps.
        sound: Whether the update and the loss were finite. If not, ``update`` is zero, and the party still
            takes part in the mixing.
    """

    update: Tensor
    rate: float
    sound: bool = True


@dataclass(frozen=True)
class Own:
    """One party's state in a gossip run, all of which is saved in checkpoints.

    Attributes:
        mixed: The buffers, by name, that the exchange mixes in place with the neighbours'.
        kept: Other tensors, by name, that the party stores between rounds and never sends.
    """

    mixed: Mapping[str, Tensor]
    kept: dict[str, Tensor]

    @property
    def model(self) -> Tensor:
        """The party's model (n,)."""
        return self.mixed[MODEL]


class Decentralised(StrategySpec):
    """The base class of gossip strategies. By default a party adds its local update, then mixes its model.

    Attributes:
        overlap: Whether copies of the models are mixed while the parties train. :meth:`after_mixing` must
            then combine the mixed copy with what :meth:`before_mixing` stored.
        round: The current round.
        needs_exact_mean: Whether mixing must preserve the mean of the models. If not, compressed gossip uses
            lookahead by default, which keeps the models much closer.
        follows_mixing: Whether its momentum follows the moves of the mixing. That amplifies the trend
            which lookahead gossip adds.
        repeats_mixing: Whether that momentum takes in each move whole, and not as one term of a slow average.
        sums_mixing: Whether it adds up all moves of the mixing, and with them a codec's errors.
        tracks_gradients: Whether a second mixed buffer steers its local steps.
    """

    overlap: bool = False
    round = Round()
    needs_exact_mean: ClassVar[bool] = True
    follows_mixing: ClassVar[bool] = False
    repeats_mixing: ClassVar[bool] = False
    sums_mixing: ClassVar[bool] = False
    tracks_gradients: ClassVar[bool] = False

    def travels(self, n: int) -> Mapping[str, int]:
        """Return the name and length of each further buffer to mix, for a model of n elements.

        These buffers start as zeros.
        """
        return {}

    def init(self, own: Own) -> None:
        """Initialise a party's state before its first round, when all parties have the same model."""

    def parties_gone(self, own: Own) -> None:
        """Reset any of a party's state that relies on a sum over all parties, after some have left."""

    def hook(self, kept: PartyStates) -> StepHook | None:
        """Return the hook for this round's local steps, if any, given the hosted parties' stored state."""
        return None

    def before_mixing(self, own: Own, local: LocalWorkResult) -> None:
        """Apply a party's local result to its buffers, which are mixed next."""
        own.model.add_(local.update)

    def mass(self, own: Own) -> float:
        """Return the party's push-sum weight, by which its mixed buffers are scaled. The default is 1."""
        return 1.0

    def after_mixing(self, own: Own, mixed: Tensor, rate: float) -> None:
        """Update a party's state after the mixing.

        Args:
            own: The party's state.
            mixed: The mixed model (n,). It is ``own.model`` itself unless ``overlap`` is set.
            rate: The learning rate times the number of local steps.
        """


def buffers_of(strategy: Decentralised, model: FlatModel, count: int) -> dict[str, Tensor]:
    """Allocate the buffers that a strategy mixes, for parties that start from a model.

    Args:
        strategy: The algorithm, which names its buffers and their lengths.
        model: The model whose parameters every party starts from.
        count: The number of parties.

    Returns:
        A (count, length) tensor for each name. The model's rows hold its parameters and the others zeros.
    """
    return allocate_mixed_buffers(strategy, model.params, count)


def allocate_mixed_buffers(strategy: Decentralised, params: Tensor, count: int) -> dict[str, Tensor]:
    """Allocate the buffers that ``strategy`` mixes, with one row per party.

    Args:
        strategy: The algorithm, which names its buffers and their lengths.
        params: The initial parameters (n,). Buffers of length n are placed on the same devices.
        count: The number of parties.

    Returns:
        A (count, length) tensor for each name. The model's rows hold ``params`` and the others zeros. Buffers
        are float32, except that a single element such as a push-sum weight is float64.
    """
    rows = {MODEL: params.expand(count, -1).clone()}
    for name, length in strategy.travels(len(params)).items():
        # A buffer of one element is a scalar weight, unless the whole model has only one element.
        dtype = torch.float64 if length == 1 < len(params) else torch.float32
        rows[name] = params.new_zeros(count, length, dtype=dtype)
    return rows
