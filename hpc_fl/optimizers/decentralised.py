"""Decentralised (gossip) training around any torch optimiser.

It runs the algorithms of :mod:`hpc_fl.strategies` with one party per rank and ``every`` steps per round.
"""

from collections.abc import Iterator, Mapping
from dataclasses import KW_ONLY, dataclass, field
from typing import Final

import torch
from torch import Tensor

from hpc_fl.compression import Codec
from hpc_fl.compression.arrays import all_finite, as_array
from hpc_fl.compression.registry import named_codec
from hpc_fl.errors import ConfigError
from hpc_fl.gossip.lookahead import STATE_NAMES
from hpc_fl.gossip.topology import Topology
from hpc_fl.gossip.training import FEW_STEPS, keeps_state, momentum_lasts
from hpc_fl.optimizers.local import LocalOptimizer
from hpc_fl.optimizers.neighbours import NeighbourGossip
from hpc_fl.optimizers.saved_state import absence_faults, require_intact, tensor_faults
from hpc_fl.optimizers.upgrade import upgrade_mixers
from hpc_fl.strategies import DPSGD, Decentralised

_CHOCO_STATE: Final = ("public", "pull")
_COUNTS: Final = "counts"


@dataclass(eq=False)
class DecentralisedOptimizer(LocalOptimizer):
    """Wraps a torch optimiser: each rank steps on its own gradient and gossips its model with neighbours.

    Ranks start with the same parameters and then diverge; :meth:`consensus` returns their mean. Averaged
    buffers (BatchNorm statistics) are mixed too. The wrapper holds n floats plus the state of the strategy
    and the codec. Every rank must construct it. :class:`LocalOptimizer` describes the fields ``model``,
    ``optimizer``, ``comm``, ``transforms`` and ``ledger``.

    Attributes:
        topology: The graph, with one node per rank. It must be the same on all ranks.
        strategy: The gossip algorithm, by default D-PSGD.
        codec: The models' codec or its name, or None for float32. ``OneBit()`` gets a scale per 64
            elements. The method is chosen as in ``train``, and is DeepSqueeze on a topology
            without a period.
        consensus_step: Selects CHOCO with this step size, or DeepSqueeze on a time-varying topology.
        every: The number of local steps between gossip steps.

    Raises:
        ConfigError: If the topology has the wrong size, or ranks start with different parameters.
        TopologyError: If the topology does not suit the strategy.
        CodecError: If the codec does not support gossip.

    Example:
        ```python
        model = FlatModel(module)
        sgd = torch.optim.SGD(model.parameters, lr=0.1)
        optimizer = DecentralisedOptimizer(model, sgd, world, ring(world.size))
        ```
    """

    topology: Topology
    _: KW_ONLY
    strategy: Decentralised = field(default_factory=DPSGD)
    codec: Codec | str | None = None
    consensus_step: float | None = None
    every: int = 1

    def __post_init__(self) -> None:
        super().__post_init__()
        topology = self.topology
        model = self.model
        ledger = self.ledger
        if topology.size != self._transport.size or self.every < 1:
            raise ConfigError(
                f"{type(self).__name__}: a topology of {topology.size} nodes and every = {self.every} given; "
                f"{self._transport.size}, the number of ranks, and 1 or more expected"
            )
        if self.strategy.pairwise:
            raise ConfigError(
                f"{type(self).__name__}: {type(self.strategy).__name__} is asynchronous; use "
                "AsynchronousOptimizer for it"
            )

        self.codec = named_codec(self.codec, [param.shape for param in model.parameters], gossips=True)
        self._neighbours = NeighbourGossip(
            self._transport,
            model.params,
            topology,
            self.strategy,
            self.codec,
            statistics=self._statistics,
            step=self.consensus_step,
            local_momentum=self._momentum_lasts,
            is_per_step=self.every < FEW_STEPS,
            ledger=ledger,
        )
        self.strategy = self._neighbours.strategy
        self.schedule = self._neighbours.schedule
        self._fix("topology", "strategy", "codec", "consensus_step")

    @property
    def _momentum_lasts(self) -> bool:
        return momentum_lasts(self.every, has_state=keeps_state(self.optimizer))

    @property
    def _statistics(self) -> Tensor:
        return self.model.values[self.model.trainable :]

    @torch.no_grad()
    def step(self) -> bool:
        """Take a local step, and gossip after every ``every`` steps. Every rank must call this.

        A model that is not finite when it is due to be mixed is rolled back to the previous gossip step.

        Returns:
            False if the gradient was not finite and the local step was skipped.

        Raises:
            TransportError: If a neighbour is lost.
            WireError: If a received message is invalid. The error names the sender.
        """
        self.model.require_none_unfrozen()
        self._neighbours.begin(local_momentum=self._momentum_lasts)  # A scheduler may have set a momentum.
        model = self.model
        gradient = self._own_gradient()
        finite = all_finite(as_array(gradient))
        if finite:
            self._neighbours.correct(model.params, gradient)
            for segment in model.frozen_segments():  # A correction must not train a frozen layer.
                segment.of(gradient).zero_()
            self._advance()
            self._neighbours.stepped(float(self.optimizer.param_groups[0]["lr"]))

        self.steps += 1
        if self.steps % self.every == 0:
            # Gossip steps are numbered from 0.
            self._neighbours.mix(model.params, self.steps // self.every - 1, self._statistics)
        self._watch.count(dropped=not finite)
        return finite

    def state_dict(self) -> dict[str, Tensor]:
        """Wait for gossip in flight, and return copies of this rank's state without model and optimiser."""
        neighbours = self._neighbours
        counts = torch.tensor([self.steps, neighbours.rate, neighbours.sound], dtype=torch.float64)
        state = {_COUNTS: counts, **neighbours.state()}
        return {name: tensor.detach().clone() for name, tensor in state.items()}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Load this rank's :meth:`state_dict`. Every rank must call this, with states of the same step.

        Raises:
            CheckpointError: If an entry is missing, misshapen or not finite. Nothing is changed then.
        """
        neighbours = self._neighbours
        counts = torch.empty(3, dtype=torch.float64)
        require_intact(type(self).__name__, tensor_faults(state))
        if self.consensus_step is None:
            state = upgrade_mixers(state, neighbours.run, self.every)
        require_intact(type(self).__name__, self._faults(state))
        neighbours.wait()
        self._fill({_COUNTS: counts, **neighbours.tensors()}, state)
        steps, neighbours.rate, sound = counts.tolist()
        self.steps = int(steps)
        neighbours.sound = bool(sound)
        neighbours.restore(state)

    def _faults(self, state: Mapping[str, Tensor]) -> Iterator[str]:
        yield from absence_faults(state, self._neighbours.required_entries(state))
        for name, entry in state.items():
            # A mixer's entry is named PREFIX.TENSOR. CHOCO's two tensors must come together.
            mixer, _, last = name.rpartition(".")
            if last in _CHOCO_STATE:
                yield from absence_faults(state, [f"{mixer}.{part}" for part in _CHOCO_STATE])
            if last in STATE_NAMES and entry.shape != self.model.params.shape:
                yield f"{name} has the shape {tuple(entry.shape)}, expected {len(self.model.params)} elements"

    def close(self) -> None:
        """Wait for gossip in flight and free the mixers. Every rank must call this."""
        self._neighbours.close()
