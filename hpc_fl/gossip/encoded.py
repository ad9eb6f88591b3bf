"""Gossip of encoded rows: a payload a node, sent once to every rank that needs it.

In difference form, x_i += sum_j w_ij (Q(x_j) - Q(x_i)): Carli, Fagnani, Frasca, Zampieri: Gossip Consensus
Algorithms via Quantized Communication, Automatica 2010 (the form that keeps the mean); Aysal, Coates, Rabbat:
Distributed Average Consensus with Dithered Quantization, IEEE TSP 2008 (unbiased quantisers).
"""

from abc import abstractmethod
from collections import deque
from collections.abc import Iterator
from typing import ClassVar, Final, Literal

from torch import Tensor

from hpc_fl.backends import on_device
from hpc_fl.backends.tensor_array import TensorArray
from hpc_fl.collectives.dense.algorithm import kept_if_it_fails, wait_all
from hpc_fl.collectives.messages import Arrival, progress, send_gossip, sent_by
from hpc_fl.comm.transport import Request, Transport
from hpc_fl.compression import Codec, Payload
from hpc_fl.compression.arrays import as_array, module_of
from hpc_fl.compression.reading import Reading, require_id
from hpc_fl.errors import CodecError, NotFiniteError
from hpc_fl.gossip.mixer import Mixer
from hpc_fl.gossip.routes import Placement, Received, Routes
from hpc_fl.telemetry.ledger import Ledger

_POSTED: Final = 4
"""Receives under way at once."""

Takers = tuple[tuple[int, float], ...]
"""Rows here that take of a payload, and their weights."""

Step = float | Literal["codec"] | None
"""How far a node goes towards its neighbours in a call, above 0, 1 at most; None: the mixer chooses it;
"codec": by the codec, whatever the graph.
"""


class EncodedMixer(Mixer):
    """A mixer of what rows decode to; see :class:`Mixer`.

    ``codec.nbytes(n)`` bytes, or less, for each row and each other rank that hosts a taker of it. Holds a few
    received payloads at a time, whatever the number of sources, and those of the rows hosted here.

    Raises :class:`CodecError` for a codec or rows that cannot be encoded and for another step; on every rank
    :class:`TransportError` where codecs or lengths of rows differ in the first call, naming them and the
    ranks; on the rank that finds it :class:`WireError`, naming the sender of a message that cannot be read.
    """

    def __init__(
        self, transport: Transport, ledger: Ledger, placement: Placement, codec: Codec, step: Step = None
    ) -> None:
        if isinstance(step, float | int) and not 0 < step <= 1:
            raise CodecError(f"{self.name} gossip: step = {step} given; above 0 and at most 1 expected")
        super().__init__(transport, ledger, placement)
        self.codec, self.step = codec, None if step == "codec" else step

    def _mix(self, rows: Tensor, routes: Routes, round_: int) -> tuple[int, ...]:
        ranks = {sent.row: sent.ranks for sent in routes.sent}
        sends: list[Request] = []
        own: list[Payload | None] = []
        # After this no payload can be longer than the memory for it.
        self._agree_once({"codec": self.codec, "elements of a row": rows.shape[1]})
        self._prepare(rows, routes, round_)
        with on_device(as_array(rows[0]) if rows.is_cuda and len(rows) else None), kept_if_it_fails(sends):
            arrivals = IncomingPayloads(self._transport, self.codec, routes, rows)
            with kept_if_it_fails(arrivals):
                for row, node in enumerate(self._nodes):
                    try:
                        payload = self._encode(node, rows[row], round_)
                    except NotFiniteError:
                        payload = None
                    own.append(payload)
                    sends += send_gossip(self._transport, self._ledger, payload, ranks.get(row, ()))
                    progress(sends)
                self._apply(rows, routes, own, arrivals)
            wait_all(*sends)
        return self._left_out([payload is not None for payload in own])

    def _prepare(self, rows: Tensor, routes: Routes, round_: int) -> None:
        """Prepares for these rows; raises the errors that can be known before anything is sent."""

    @abstractmethod
    def _encode(self, node: int, x: Tensor, round_: int) -> Payload:
        """The payload of a node's row, sharing no memory with it. Raises :class:`NotFiniteError`."""

    def _apply(
        self, rows: Tensor, routes: Routes, own: list[Payload | None], arrivals: "IncomingPayloads"
    ) -> None:
        """x_i += step * sum_j w_ij (C_j - C_i), where C_i is what the payload of node i decodes to.

        Computed as sum_j w_ij C_j - (1 - w_ii) C_i, which keeps the sum over the nodes where the columns of
        the matrix sum to one, whether or not its rows do. For a node that is left out its takers use C_i.
        """
        arrays, step = [as_array(row) for row in rows], self.step or 0.0
        read = [p if p is None else self.codec.read(p, x) for p, x in zip(own, arrays, strict=True)]

        def take(reading: Reading | None, takers: Takers) -> None:
            for row, weight in takers:
                mine = read[row]
                if mine is not None:
                    (reading or mine).add(step * weight, arrays[row])

        # What is given away leaves first, so that no sum on the way is larger than the terms of the mean.
        for row, mine in enumerate(read):
            if mine is not None:
                mine.add(step * (routes.weights[row, row] - 1.0), arrays[row])
        for reading, takers in zip(read, routes.inside, strict=True):
            take(reading, takers)
        for takers, reading in arrivals.readings():
            take(reading, takers)


class DirectMixer(EncodedMixer):
    """Encodes the rows as they are now, for codecs that lose little or are right on average. Keeps nothing.

    Raises :class:`CodecError` for a codec that needs error feedback.
    """

    name: ClassVar[str] = "direct"

    def __init__(self, transport: Transport, ledger: Ledger, placement: Placement, codec: Codec) -> None:
        if codec.needs_feedback:
            raise CodecError(
                f"direct gossip: {codec.name} loses too much without memory; use CHOCO or DeepSqueeze for it"
            )
        super().__init__(transport, ledger, placement, codec, 1.0)

    def _encode(self, node: int, x: Tensor, round_: int) -> Payload:
        return detached(self.codec.at(round_, node).encode(x), x)


class IncomingPayloads:
    """The payloads on their way here, in the order of ``routes.received``."""

    def __init__(self, transport: Transport, codec: Codec, routes: Routes, rows: Tensor) -> None:
        self._transport, self.codec, self._rows, self._n = transport, codec, rows, rows.shape[1]
        self._nbytes = codec.nbytes(self._n)
        self._expected = deque(routes.received)
        self._posted: deque[tuple[Received, Arrival]] = deque()
        for _ in range(_POSTED):
            self._expect()

    def _expect(self) -> None:
        if self._expected:
            source = self._expected.popleft()
            arrival = Arrival.expect(self._transport, source.rank, self._n, self._nbytes)
            self._posted.append((source, arrival))

    def readings(self) -> Iterator[tuple[Takers, Reading | None]]:
        """Each payload when it has arrived, None for a row that was not finite. Raises WireError."""
        while self._posted:
            source, arrival = self._posted[0]
            wait_all(arrival)
            payload = arrival.payload()
            self._posted.popleft()
            self._expect()
            if payload is None:
                yield source.targets, None
                continue
            with sent_by(source.rank):
                require_id(payload, self.codec.id, self.codec.name)
                yield source.targets, self.codec.read(payload, as_array(self._rows[0]))


def detached(payload: Payload, x: Tensor) -> Payload:
    """Return the payload with copies of the parts that share memory with ``x``."""
    array = as_array(x)
    if isinstance(array, TensorArray):
        return payload  # Its parts are host copies.
    shares = module_of(array).may_share_memory
    parts = tuple(part.copy() if shares(part, array) else part for part in payload.parts)
    return Payload(payload.codec, payload.n, parts, payload.meta)
