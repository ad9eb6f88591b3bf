"""What a decentralised algorithm is: what a party does to its own buffers before and after they are mixed.

There is no server and no agreed model. Every party has buffers of its own, which the exchange mixes with
those of its neighbours: ``model``, and what else the algorithm needs. A new algorithm is a file with a
subclass; to be named in a configuration it needs one of :mod:`hpc_fl.strategies.specs`, too.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, Final

import torch
from torch import Tensor

from hpc_fl.errors import TopologyError
from hpc_fl.flat import FlatModel
from hpc_fl.state import PartyStates
from hpc_fl.strategies.legacy import DecentralisedNames
from hpc_fl.topology import Rule, Schedule, Topology, push_sum
from hpc_fl.training.context import Round
from hpc_fl.training.executor import StepHook

MODEL: Final = "model"
"""The buffer that every algorithm mixes: a party's trainable parameters (n,). Averaged statistics (BatchNorm)
are mixed beside it, and no algorithm's matter.
"""

MASS: Final = "mass"
"""The push-sum weight of a party (1,), float64: a buffer of one element travels as it is."""


@dataclass(frozen=True)
class LocalWorkResult:
    """One party's finished local work: ``update`` (n,), local values minus those that it started from, which
    may be overwritten; ``rate``: learning rate times local steps. ``sound``: whether all of it was finite;
    where it was not, ``update`` is zeros: the party keeps its model and takes part in the mixing.
    """

    update: Tensor
    rate: float
    sound: bool = True


@dataclass(frozen=True)
class Own:
    """One party's buffers: ``mixed`` by name, views whose values the exchange mixes in place; ``kept`` by
    name, what else it remembers between rounds. Both are saved in checkpoints.
    """

    mixed: Mapping[str, Tensor]
    kept: dict[str, Tensor]

    @property
    def model(self) -> Tensor:
        """The party's model (n,)."""
        return self.mixed[MODEL]


class Decentralised(DecentralisedNames):
    """An algorithm over rounds. Here: only the model is mixed, after the local work; nothing else is kept.

    ``overlap``: models are mixed while the parties train, from copies that :meth:`after_mixing` adds up with
    what :meth:`before_mixing` left. ``directed``: made for column-stochastic mixing (push-sum); others need
    matrices whose rows and columns sum to one. ``round``: the one under way. ``lazy``: needs (I + W) / 2,
    whose eigenvalues are not negative, in place of W. ``pairwise``: averages with one neighbour at a time, in
    no order, in place of mixing by the matrix.
    """

    overlap: bool = False
    round = Round()
    directed: ClassVar[bool] = False
    lazy: ClassVar[bool] = False
    pairwise: ClassVar[bool] = False
    host_state: ClassVar[tuple[str, ...]] = ()
    """Patterns (:mod:`fnmatch`) that name state to keep in host memory on a GPU. All other state is restored
    to the model's devices.
    """

    def travels(self, n: int) -> Mapping[str, int]:
        """The names of the mixed buffers besides the model, and their lengths; they begin as zeros."""
        return {}

    def init(self, own: Own) -> None:
        """Before a party's first round; its model is the common initial one."""

    def parties_gone(self, own: Own) -> None:
        """When other parties are gone for good: what holds for all parties together no longer does."""

    def hook(self, kept: PartyStates) -> StepHook | None:
        """What is done during the local steps of the parties hosted here, if anything."""
        return None

    def before_mixing(self, own: Own, local: LocalWorkResult) -> None:
        """Takes the local work into the buffers that are mixed next."""
        own.model.add_(local.update)

    def mass(self, own: Own) -> float:
        """What the party's mixed buffers are multiples of: 1, but for push-sum."""
        return 1.0

    def after_mixing(self, own: Own, mixed: Tensor, rate: float) -> None:
        """``mixed`` (n,) is the mixed model: ``own.model`` itself, unless the algorithm overlaps. ``rate`` as
        in :class:`LocalWorkResult`.
        """


def buffers_of(strategy: Decentralised, model: FlatModel, count: int) -> dict[str, Tensor]:
    """What ``strategy`` mixes of ``count`` parties that begin with ``model``; see :func:`rows_of`."""
    return rows_of(strategy, model.params, count)


def rows_of(strategy: Decentralised, params: Tensor, count: int) -> dict[str, Tensor]:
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
        dtype = torch.float64 if length == 1 < len(params) else torch.float32
        rows[name] = params.new_zeros(count, length, dtype=dtype)
    return rows


def schedule_of(strategy: Decentralised, topology: Topology, weights: Rule | None = None) -> Schedule:
    """The mixing matrices that ``strategy`` takes over ``topology``. ``weights``: a rule; None: those that
    came with the topology, else push-sum where the strategy is made for it, else doubly stochastic ones.

    Raises :class:`TopologyError` for weights with which the strategy goes wrong: rows that do not sum to one,
    where there is no push-sum; not symmetric, for exact diffusion.
    """
    pushes = strategy.directed and topology.given is None
    schedule = Schedule(topology, push_sum if pushes else weights, lazy=strategy.lazy)
    name = type(strategy).__name__
    if not (strategy.directed or schedule.doubly_stochastic):
        raise TopologyError(
            f"{schedule.name}: columns of the weights sum to one but rows do not, which {name} cannot mix; "
            "take push-sum (strategy sgp), or doubly stochastic weights"
        )
    if strategy.lazy and not schedule.symmetric:
        raise TopologyError(
            f"{schedule.name}: weights are not symmetric, which {name} needs; take an undirected topology, "
            "or gradient_tracking"
        )
    return schedule
