"""The inputs that the builders of exchanges, mixers and transforms share."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from hpc_fl.core.flat import Segment
from hpc_fl.engine.assemble.context import RunContext
from hpc_fl.privacy.opened import OpenedSums


@dataclass(frozen=True)
class ExchangeContext(RunContext):
    """A run's context, and what only its exchange needs. Build it as ``ExchangeContext(**vars(context))``.

    Attributes:
        fragment: The consecutive parameters that the exchange covers, if it does not cover all shared ones.
        opened: Decides whether a secure sum may be opened.
        is_lean: Whether the working model serves as the outbox, and as the second buffer of its residual.
    """

    fragment: Sequence[Segment] = ()
    opened: OpenedSums = field(default_factory=OpenedSums)
    is_lean: bool = False

    @property
    def segments(self) -> Sequence[Segment]:
        """The parameters that the exchange covers."""
        return self.fragment or self.model.shared_segments

    @property
    def hosted(self) -> Sequence[int]:
        """The ids of the parties that this rank hosts."""
        return self.parties.placement[self.transport.rank]
