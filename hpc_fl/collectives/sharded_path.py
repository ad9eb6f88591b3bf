"""The steps that :mod:`hpc_fl.collectives.sharded` asks of each way to move its shards."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass

from torch import Tensor

from hpc_fl.collectives.call import CollectiveCall
from hpc_fl.collectives.ownership import ShardOwnership
from hpc_fl.collectives.residual import Residual
from hpc_fl.comm.phases import Phases
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.ledger import Ledger


@dataclass(frozen=True, kw_only=True)
class ShardedCall:
    """One call of a sharded reduction on this rank.

    Attributes:
        transport: The ranks.
        ledger: Counts the bytes sent.
        call: The call's number and the ranks' weights.
        x: The buffer (n,), which the result overwrites.
        shards: The owner of each element.
        residual: The error feedback of the buffer, if any.
        sums_residual: The error feedback of the own shard's sum, if any.
        encodes_own: Whether an owner encodes its own term too. It need not, because that term is not sent.
        begin_sums: Prepares ``sums_residual``, and returns the memory for the own shard's sum.
        write: Runs a function that writes to ``x``, or keeps it if the result is deferred.
    """

    transport: Transport
    ledger: Ledger
    call: CollectiveCall
    x: Tensor
    shards: ShardOwnership
    residual: Residual | None
    sums_residual: Residual | None
    encodes_own: bool
    begin_sums: Callable[[], Tensor]
    write: Callable[[Callable[[], object]], None]

    @property
    def takes_part(self) -> bool:
        """Whether this rank's buffer has a weight in the sum."""
        return self.call.weights[self.transport.rank] > 0


class ShardedPath(ABC):
    """Encodes and moves the shards of one call. It writes the new residuals, but does not commit them."""

    @abstractmethod
    def scatter(self) -> Phases[None]:
        """Encode the buffer plus its residual, and send each shard to its owner."""

    @abstractmethod
    def sum_own_shard(self, shares: list[float]) -> Phases[None]:
        """Sum the ranks' terms of the own shard, and encode the sum. It may be repeated with other shares."""

    @abstractmethod
    def non_finite_ranks(self) -> tuple[int, ...]:
        """Return the ranks whose buffers had a NaN or an infinity."""

    @abstractmethod
    def gather(self) -> Phases[None]:
        """Overwrite the buffer with the decoded sums of all owners."""
