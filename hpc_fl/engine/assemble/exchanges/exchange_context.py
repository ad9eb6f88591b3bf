"""The inputs that the builders of exchanges, mixers and transforms share."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.core.telemetry.spans import Spans
from hpc_fl.engine.plan.algorithm import Algorithm
from hpc_fl.privacy.opened import OpenedSums
from hpc_fl.privacy.record import PrivacyRecord
from hpc_fl.training.cohort import Cohort
from hpc_fl.training.executor import LocalBuffers


@dataclass(frozen=True, kw_only=True)
class ExchangeContext:
    """The model whose updates are exchanged, and the ranks that exchange them.

    Attributes:
        config: The resolved configuration.
        algorithm: The decisions about the strategy and the compression.
        model: The model, whose layout gives the lengths and devices of the buffers.
        transport: The ranks that take part.
        placement: The ids of the parties that each rank hosts.
        expected: The expected number of parties in a round.
        ledger: Counts the bytes that are sent.
        counts: Counts events in transforms, such as clipped updates.
        spans: Times the phases of a round.
        record: Counts the calls of the noise mechanism.
        cohort: The rule that draws the parties of a round.
        buffers: The personal parameters and local buffers of the hosted parties.
        min_sites: The fewest contributing ranks that a site's policy demands for a secure sum.
        opened: Decides whether a secure sum may be opened.
        is_lean: Whether the working model serves as the outbox, and as the second buffer of its residual.
    """

    config: Config
    algorithm: Algorithm
    model: FlatModel
    transport: Transport
    placement: tuple[Sequence[int], ...]
    expected: int
    ledger: Ledger
    counts: Ledger
    spans: Spans
    record: PrivacyRecord
    cohort: Cohort
    buffers: LocalBuffers
    min_sites: int = 0
    opened: OpenedSums = field(default_factory=OpenedSums)
    is_lean: bool = False

    @property
    def hosted(self) -> Sequence[int]:
        """The ids of the parties that this rank hosts."""
        return self.placement[self.transport.rank]
