"""The base class of the gossip mixers."""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import ClassVar, TypeAlias

import torch
from torch import Tensor

from hpc_fl.collectives.agreement import RECORD_BYTES, handshake
from hpc_fl.collectives.allgather import allgather_bytes_sent
from hpc_fl.collectives.collective import CollectiveQueue, Running, check_threads
from hpc_fl.comm.transport import Transport
from hpc_fl.core.state import PartyStates
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.errors import TransportError
from hpc_fl.gossip.routes import PerMatrix, Placement, Routes, check_placement
from hpc_fl.gossip.topology import MixingMatrix

MixingHandle: TypeAlias = Running[tuple[int, ...]]
"""The handle of a gossip step in flight. Its result is the hosted nodes whose rows were not finite."""


class Mixer(ABC):
    """Averages one buffer of every node with its neighbours' buffers, according to a mixing matrix.

    Every rank must construct the mixer and make the same calls, in the same order and with the same matrices.
    Only ranks that host neighbours exchange messages, with two exceptions: most mixers check in the first
    call that all ranks are consistent (16 bytes from each rank to every other), and CHOCO measures its step
    size. A non-finite row is not sent and stays unchanged; its neighbours add its weight to their
    self-weight.

    Args:
        transport: The ranks. The mixer uses a duplicate.
        ledger: Counts rows and payloads as "gossip", and all other bytes as "headers".
        placement: The nodes that each rank hosts.

    Raises:
        TransportError: If the placement is invalid.
    """

    name: ClassVar[str]
    dtypes: ClassVar[tuple[torch.dtype, ...]] = (torch.float32,)
    step: float | None = None
    payload_bytes: Sequence[int] = ()
    """The size of each hosted row's payload in the last call, if the mixer encodes its rows."""

    def __init__(self, transport: Transport, ledger: Ledger, placement: Placement) -> None:
        check_placement(placement, transport.size)
        self._routes = PerMatrix(lambda matrix: Routes.of(matrix, placement, transport.rank))
        self._nodes = tuple(placement[transport.rank])
        self._transport = transport.dup()
        self._ledger = ledger
        self._lane = CollectiveQueue(f"{self.name} gossip")
        self._agreed: Mapping[str, object] | None = None

    @property
    def method(self) -> str:
        """The name of the method by which neighbours mix."""
        return self.name

    @property
    def step_size(self) -> float | None:
        """The consensus step size of the last call, or None if the mixer has none."""
        return self.step

    @property
    def measures_step(self) -> bool:
        """Whether some calls may wait for all ranks, to measure the step size."""
        return False

    def bytes_between_nodes(self, matrix: MixingMatrix, row_bytes: int) -> int:
        """Return the payload bytes that the hosted nodes would have sent in the last call from a rank each.

        Args:
            matrix: The mixing matrix of that call.
            row_bytes: The size of an uncompressed row.
        """
        sizes = self.payload_bytes or [row_bytes] * len(self._nodes)
        degrees = (sum(target != node for target, _ in matrix.targets(node)) for node in self._nodes)
        return sum(size * degree for size, degree in zip(sizes, degrees, strict=True))

    def mix(self, rows: Tensor, matrix: MixingMatrix, round_: int) -> tuple[int, ...]:
        """Run one gossip step in place. Every rank must call this.

        Args:
            rows: A contiguous (B, n) tensor with one row per hosted node, in node order.
            matrix: The mixing matrix over all nodes.
            round_: The round number, which seeds stochastic codecs.

        Returns:
            The hosted nodes that were excluded because their rows are not finite.

        Raises:
            TransportError: If ``rows`` has the wrong shape, layout or dtype, or ``matrix`` the wrong size.
        """
        routes = self._checked(rows, matrix)
        return self._lane.run(lambda: self._mix(rows, routes, round_))

    def start(self, rows: Tensor, matrix: MixingMatrix, round_: int) -> MixingHandle:
        """Start :meth:`mix` in the background and return its handle. Every rank must call this.

        Do not touch ``rows`` until the handle's ``wait()`` has returned.

        Raises:
            TransportError: If MPI was initialised without MPI_THREAD_MULTIPLE.
        """
        check_threads(self._transport, f"{self.name} gossip")
        routes = self._checked(rows, matrix)
        return self._lane.submit(lambda: self._mix(rows, routes, round_))

    def _checked(self, rows: Tensor, matrix: MixingMatrix) -> Routes:
        if rows.dim() != 2 or len(rows) != len(self._nodes) or not rows.is_contiguous():
            raise TransportError(
                f"rows: {tuple(rows.shape)} given; contiguous ({len(self._nodes)}, n) expected, one row for "
                "each node hosted here"
            )
        if rows.dtype not in self.dtypes:
            expected = " or ".join(str(dtype).removeprefix("torch.") for dtype in self.dtypes)
            raise TransportError(f"rows: {rows.dtype} given, {expected} expected; convert them")
        return self._routes(matrix)

    @abstractmethod
    def _mix(self, rows: Tensor, routes: Routes, round_: int) -> tuple[int, ...]:
        """Mix the rows in place and return the hosted nodes that were excluded as non-finite."""

    def _agree_once(self, facts: Mapping[str, object], *, has_copies: bool = False) -> bool:
        """Return whether ``facts`` equal those of the first call.

        The first call compares them across ranks, and raises :class:`TransportError` everywhere on a
        mismatch, or if only some of the ranks that host nodes start with public copies.
        """
        if self._agreed is None:
            call = {"collective": f"{self.name} gossip", **facts}
            # The mark is 0 on a rank without nodes, 1 without public copies, and 2 with them.
            mark = 1 + has_copies if self._nodes else 0
            if handshake(self._transport, call, mark=mark).marks >= {1, 2}:
                raise TransportError(
                    f"{self.name} gossip: only some ranks have public copies. Load a state on every rank or "
                    "on none, and only with the graph that saved it."
                )
            self._ledger.add("headers", allgather_bytes_sent(RECORD_BYTES, self._transport.size))
            self._agreed = facts
        return facts == self._agreed

    def _left_out(self, finite: list[bool]) -> tuple[int, ...]:
        """Return the hosted nodes whose rows are not finite."""
        return tuple(node for node, is_finite in zip(self._nodes, finite, strict=True) if not is_finite)

    def settle(self, rows: Tensor) -> None:  # noqa: B027 - most have completed the rows in mix()
        """Add to ``rows`` what other ranks' steps have changed since this rank's last :meth:`mix`.

        Call this when all ranks are known to have ended their steps. It does not communicate.
        """

    def agree(self, values: Tensor) -> None:  # noqa: B027 - most are stateless
        """Declare that all nodes now hold bitwise identical ``values`` (n,). Every rank must call this."""

    def state(self) -> PartyStates:
        """Return the mixer's state for each hosted node. The next call may modify the returned tensors."""
        return {}

    def restore(self, state: Mapping[int, Mapping[str, Tensor]]) -> None:  # noqa: B027 - most are stateless
        """Load a result of :meth:`state`. States of nodes that this rank does not host are ignored."""

    def reset(self) -> None:  # noqa: B027 - most are stateless
        """Discard all state about neighbours. Every rank must call this when nodes join or leave."""

    def close(self) -> None:
        """Wait for steps in flight and free the transport. Every rank must call this."""
        self._lane.close()
        self._transport.close()
