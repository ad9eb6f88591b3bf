"""Asynchronous decentralised SGD (AD-PSGD) around any torch optimiser.

Algorithm 1 of Lian, Zhang, Zhang, Liu: Asynchronous Decentralized Parallel Stochastic Gradient Descent, ICML
2018. The gradient is taken at a snapshot of the model, and the update is added to the model as pairwise
averaging has changed it since.
"""

from dataclasses import KW_ONLY, dataclass

import torch

from hpc_fl.collectives.collective import Running
from hpc_fl.compression.arrays import all_finite, as_array
from hpc_fl.errors import ConfigError
from hpc_fl.gossip.drift import DriftWatch
from hpc_fl.gossip.pairwise import Averaged, PairwiseAverager
from hpc_fl.gossip.topology import Schedule, Topology
from hpc_fl.optimizers.local import LocalOptimizer


@dataclass(eq=False)
class AsynchronousOptimizer(LocalOptimizer):
    """Wraps a torch optimiser for AD-PSGD: local steps, with pairwise averaging in the background.

    No rank waits for another's steps, so fast ranks make more of them. Averaged buffers (BatchNorm
    statistics) stay local until :meth:`consensus`. The wrapper holds 20n bytes. Every rank must construct it.
    :class:`LocalOptimizer` describes the fields ``model``, ``optimizer``, ``comm``, ``transforms`` and
    ``ledger``.

    Attributes:
        topology: An undirected, static topology with one node per rank.
        seed: Seeds the random choice of neighbours.
        timeout: The time limit of one average in seconds, or None.

    Raises:
        ConfigError: If the topology is unsuitable, or ranks start with different parameters.
        TransportError: If MPI was initialised without MPI_THREAD_MULTIPLE.
    """

    topology: Topology
    _: KW_ONLY
    seed: int = 0
    timeout: float | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        topology = self.topology
        model = self.model
        schedule = Schedule(topology)
        if topology.size != self._transport.size or schedule.directed or not schedule.static:
            raise ConfigError(
                f"{type(self).__name__}: {topology.name} of {topology.size} nodes given; an undirected and "
                f"static topology of {self._transport.size} nodes (such as ring) expected"
            )

        neighbours = [node for node, _ in schedule.matrix(0).sources(self._transport.rank)]
        self._averager = PairwiseAverager(
            self._transport,
            self.ledger,
            model.params.clone(),
            neighbours=neighbours,
            seed=self.seed,
            timeout=self.timeout,
        )
        self._snapshot = model.params.clone()
        self._in_flight: Running[Averaged] | None = None
        self._drift = DriftWatch()
        self.averages = 0
        self._fix("topology", "seed", "timeout")

    @torch.no_grad()
    def step(self) -> bool:
        """Take a local step, and start the next pairwise average if the previous one has completed.

        This is not a collective call: ranks may make different numbers of steps.

        Returns:
            False if the gradient was not finite and the local step was skipped.

        Raises:
            TransportTimeout: If a neighbour did not answer in time.
        """
        self.model.require_none_unfrozen()
        gradient = self._own_gradient()
        finite = all_finite(as_array(gradient))
        if finite:
            self._advance()
        # The averager has its own copy of the model, which the neighbours may have changed since the
        # snapshot. It therefore receives only the step's update.
        update = self.model.params - self._snapshot
        if finite:
            self._averager.add(update)
        self.steps += 1

        if self._in_flight is None or self._in_flight.done():
            rate = float(self.optimizer.param_groups[0].get("lr") or 0.0)
            self._drift.before_mixing(self._snapshot, update, rate)
            self._wait()
            self._in_flight = self._averager.start()

        # The next gradient is taken at the averager's current model.
        with self._averager.locked() as buffer:
            self.model.params.copy_(buffer)
        self._snapshot.copy_(self.model.params)
        self._drift.after_mixing(self._snapshot)
        self._watch.count(dropped=not finite)
        return finite

    def _wait(self) -> None:
        """Wait for the average in flight, if any, and count it unless a non-finite model prevented it."""
        if self._in_flight is not None:
            self.averages += self._in_flight.wait().not_finite is None
            self._in_flight = None

    def finish(self) -> None:
        """Keep answering neighbours until all have finished, then load the final averages into the model.

        Every rank must call this after its last step and before :meth:`consensus`.
        """
        self._wait()
        self._averager.close()
        with self._averager.locked() as buffer:
            self.model.params.copy_(buffer)
