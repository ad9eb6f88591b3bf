"""Federated averaging and gossip between parties of several ranks, for your own training loop."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.optim import Optimizer

from hpc_fl.collectives.ranks import Ranks
from hpc_fl.compression import Codec
from hpc_fl.errors import CheckpointError
from hpc_fl.gossip.topology import Topology
from hpc_fl.optimizers.diloco.state import MODEL_ALONE
from hpc_fl.optimizers.fixed_options import FixedOptions
from hpc_fl.optimizers.parties.rounds import PartyRounds
from hpc_fl.optimizers.parties.settings import AnyStrategy, codec_of, strategy_of

if TYPE_CHECKING:
    from hpc_fl.optimizers.parties.checkpoint import PartyCheckpoint

_RANKS: Final = "ranks_per_party"


class FedAvg(FixedOptions):
    """Federated learning between parties that train with DDP or FSDP2. Call :meth:`round` after local work.

    A party is the process group of a DDP module, the mesh of an FSDP2 module, or one rank for a plain module.
    All parties must start with the same parameters, and every rank must make the same calls. Each shard
    exchanges with its counterparts in the other parties. Frozen parameters are neither sent nor copied,
    unless they change. Weights that all parties load before their first step become the global model.

    An edit by hand before the first step looks like such a load, and a loop without backward passes has no
    first step. In both cases, mark the start with an empty step on all ranks, after any load and before any
    gradient: ``torch.optim.SGD(model.parameters()).step()``. Every later change is then an update.

    Under mpirun and srun, end a failed rank with ``sys.exit(1)``, which ends the job. The other ranks notice
    ``raise SystemExit`` only when they next need that rank, and not while they wait inside NCCL.

    Args:
        model: The model. Pass the DDP wrapper if there is one.
        comm: The ranks across the parties, such as ``party_mesh()["across"]``. None means all ranks.
        weight: The party's weight in the mean, usually the size of its data set.
        codec: A codec, or None for float32. A name gets the defaults of ``train``, but 1-bit does not rotate.
        strategy: A server optimiser of :mod:`hpc_fl.strategies` or its name: fedavg, fedavgm, fedadam,
            fedyogi or fedadagrad. With a topology it is dpsgd or sgp. The first of each is the default.
        topology: A graph or its name, such as "ring". Each party then keeps its own model, and mixes it with
            those of its neighbours.
        offload: Whether the global model and the codec are in host memory, and a round runs on the CPU.
        state: A :meth:`state_dict`, to resume with a model whose checkpoint is already loaded.

    Attributes:
        ledger: Counts the bytes that this rank sends to other parties.

    Raises:
        ConfigError: If an argument is invalid, the weights differ under a topology, the model's DDP or FSDP
            group spans the parties, or the parties differ in their initial parameters or their sharding.
        ModelError: If the parameters are on several devices, or are not all distributed in the same way.

    Example:
        ```python
        mesh = party_mesh()
        fully_shard(model, mesh=mesh["inside"])
        federation = FedAvg(model, mesh["across"], weight=len(dataset), codec="onebit")
        for _ in range(rounds):
            train_one_epoch(model, loader)  # the parties may take different numbers of steps
            federation.round()
        ```
    """

    def __init__(
        self,
        model: nn.Module,
        comm: Ranks | DeviceMesh | None = None,
        *,
        weight: float = 1.0,
        codec: Codec | str | None = None,
        strategy: AnyStrategy | str | None = None,
        topology: Topology | str | None = None,
        offload: bool = False,
        state: Mapping[str, Any] | None = None,
    ) -> None:
        self.model = model
        gossips = topology is not None
        self._rounds = rounds = PartyRounds(
            model=model,
            comm=comm,
            codec=codec_of(codec, gossips=gossips),
            strategy=strategy_of(strategy, gossips=gossips),
            topology=topology,
            weight=weight,
            offload=offload,
            resumes=state is not None,
        )
        self.ledger = rounds.ledger
        self._fix("ledger")
        self.frozen = {name for name, param in model.named_parameters() if not param.requires_grad}
        """The parameters that were frozen at the start."""
        self.key = f"party_{rounds.party}_rank_{rounds.rank_inside}"
        """A name that only this rank has."""
        if state is not None:
            self.load_state_dict(state)

    @property
    def party(self) -> int:
        """This party's number, from 0."""
        return self._rounds.party

    @property
    def parties(self) -> int:
        """The number of parties."""
        return self._rounds.parties

    @property
    def rounds(self) -> int:
        """The number of rounds so far."""
        return self._rounds.steps

    @property
    def excluded(self) -> bool:
        """Whether this party was excluded from the last round as not finite. All its ranks see the same."""
        return self._rounds.excluded

    def changed_frozen(self) -> list[str]:
        """Return the names of the frozen parameters that have changed on this rank, such as an EMA copy."""
        return self._rounds.changed_frozen()

    def round(self, weight: float | None = None) -> None:
        """End this party's round, wait for the others, and load the new model with its running statistics.

        A party whose update or statistics are not finite is :attr:`excluded`, with a warning. Any state of
        its optimisers that is not finite is reset, so the party counts again in the next round.

        Buffers and frozen parameters that are not finite get the mean of the parties that have finite ones.
        If no party has, running statistics return to those of the last round. Any other such tensor is named
        in a warning, and in a ``ModelError`` if the next round fails too.

        Args:
            weight: The party's weight from this round on. None keeps it.

        Raises:
            ModelError: On all ranks, if an optimiser's master weights have undone the last round.
        """
        if weight is not None:
            self._rounds.weight = weight
        self._rounds.step()

    def finish(self) -> None:
        """Wait for the parties that take more rounds, and give all parties the same model.

        Steps since the last round count in one more. Under a topology, the result is the mean of the models.
        Frozen parameters that have changed are averaged. Integer ones get the first party's values, and
        quantised tensor subclasses stay as they are.
        """
        self._rounds.finish()

    def checkpoint(self, *optimizers: Optimizer, **others: Any) -> PartyCheckpoint:
        """Return the model, ``optimizers`` and federation as one entry for ``dcp.save`` and ``dcp.load``.

        torch.distributed.checkpoint takes equal names for equal values, so by itself it would keep the model
        and the optimiser of only one party. This entry gives each party's state a name of its own.

        Pass the entry itself, and not its ``state_dict()``, or a party may get another's frozen parameters.
        After a load of ``model_alone()``, frozen parameters that had changed may be those of any party.

        Args:
            *optimizers: The local optimisers.
            **others: Further objects with a ``state_dict``, such as a scheduler. Each rank saves its own.
        """
        from hpc_fl.optimizers.parties.checkpoint import PartyCheckpoint

        return PartyCheckpoint(self, self._rounds, optimizers, others)

    def state_dict(self) -> dict[str, Any]:
        """Return host copies of this rank's state, without the model and the local optimiser.

        The state is one opaque value under :attr:`key`, so ``dcp.load`` need not know its entries.
        """
        state = self._rounds.state_dict() | {_RANKS: torch.tensor(self._rounds.ranks_inside, device="cpu")}
        return {self.key: (self._method(), *state.items())}

    def _method(self) -> str:
        rounds = self._rounds
        parts = type(rounds.strategy).__name__, getattr(rounds.codec, "name", "float32")
        graph = getattr(rounds.topology, "name", rounds.topology) or "allreduce"
        return f"{self.parties} parties, {', '.join(parts)}, {graph}"

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from this rank's :meth:`state_dict`.

        Raises:
            CheckpointError: On all ranks, if a state is damaged, or is of another rank, method or round.
        """
        states = state if isinstance(state, Mapping) else {}
        # Another rank's state cannot be loaded, but it still tells the error message the saved layout.
        packed = states.get(self.key, next(iter(states.values()), None))
        # A state is (method, (name, tensor), (name, tensor), ...).
        is_state = isinstance(packed, tuple) and packed and isinstance(packed[0], str)
        method, *items = packed if is_state else ("another rank or program",)
        entries = dict(items)

        ranks = self._rounds.ranks_inside
        saved_ranks = int(entries.pop(_RANKS, ranks))  # Earlier releases saved none.
        layout = ""
        if saved_ranks != ranks:
            layout = f" It was saved with {saved_ranks} ranks per party, and this run has {ranks}."

        if self._rounds.anywhere(self.key not in states or method != self._method()):
            raise CheckpointError(
                f"FedAvg: a state does not fit. {self.key} runs {self._method()}, and got the state of "
                f"{method}.{layout} Load on each rank the state that it saved, with the same options. "
                + MODEL_ALONE
            )
        try:
            self._rounds.load_state_dict(entries)
        except CheckpointError as error:
            raise CheckpointError(f"{error}{layout}") from None

    def close(self) -> None:
        """Free the communication resources."""
        self._rounds.close()
