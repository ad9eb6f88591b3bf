"""Each party's update as a payload of its own, brought to every rank and added up there.

Every rank adds the payloads of all parties in ascending order of party id, whatever rank they come from: all
hold identical bits, and the same ones on any number of ranks.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.collectives import Allgather, Gathering, Handle, dense_bytes
from hpc_fl.collectives.messages import sent_by
from hpc_fl.compression import Codec, ErrorFeedback, Payload
from hpc_fl.errors import NotFiniteError, WireError
from hpc_fl.exchange.exchange import Exchange, Mixed, Updates
from hpc_fl.exchange.message import Contribution, Incoming, Outgoing
from hpc_fl.flat import STATISTICS
from hpc_fl.robust import Aggregator
from hpc_fl.state import PartyStates, part_of_parties, parties_together
from hpc_fl.training.context import serving


class Plain:
    """Encodes the buffers of this rank's parties by the codec alone: nothing is kept between rounds."""

    def __init__(self, codec: Codec) -> None:
        self.codec = codec

    def encode(self, party_id: int, round_: int, x: Tensor) -> Payload:
        return self.codec.at(round_, party_id).encode(x)

    def take_back(self) -> None:
        pass

    def state(self) -> PartyStates:
        return {}

    def restore(self, state: PartyStates) -> None:
        pass


Encoder = ErrorFeedback | Plain
"""How a party's buffer becomes a payload, with what earlier rounds kept back or without."""


@dataclass(eq=False)
class PayloadExchange(Exchange):
    """The aggregate of the buffers; see :class:`Exchange`.

    ``encoders``: how a party's buffer of that name becomes a payload. A rank sends the payloads of its
    parties to every other rank, and holds those of all parties until the result is made. ``aggregator``:
    what makes one buffer of theirs, which it is given decoded, 4n bytes a party; None: the weighted mean,
    for which they are added up one by one. Averaged statistics (BatchNorm) are means in any case.
    """

    encoders: Mapping[str, Encoder]
    collective: Allgather
    _: KW_ONLY
    aggregator: Aggregator | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        self._buffers = {name: layout.zeros() for name, layout in self.layouts.items()}
        self._gathering = Gathering((), ())
        self._open(0, 1.0)

    def _open(self, round_: int, total: float) -> None:
        self._round = round_
        self._outgoing = Outgoing(round_, len(self.encoders))

    def _add(self, updates: Updates) -> None:
        rows = zip(updates.party_ids, updates.weights.tolist(), updates.losses.tolist(), strict=True)
        for index, (party, weight, loss) in enumerate(rows):
            try:
                payloads = self._encode(party, loss, {name: b[index] for name, b in updates.buffers.items()})
            except NotFiniteError:
                self.left_out.append(party)
            else:
                self._outgoing.add(Contribution(party, weight, loss, payloads))

    def _encode(self, party: int, loss: float, rows: Mapping[str, Tensor]) -> tuple[Payload, ...]:
        """The payloads of all buffers, in the order of the encoders, or none: where one is not finite, the
        others' residuals are as they were.
        """
        if not math.isfinite(loss):
            raise NotFiniteError(f"party {party}: its loss is not finite")
        payloads = list[Payload]()
        try:
            for name, encoder in self.encoders.items():
                payloads.append(encoder.encode(party, self._round, rows[name]))
        except NotFiniteError:
            for encoder in list(self.encoders.values())[: len(payloads)]:
                encoder.take_back()
            raise
        return tuple(payloads)

    def _start(self, stop: bool) -> Sequence[Handle]:
        self._outgoing.left_out = self.left_out
        message, nbytes = self._outgoing.pack(stop), self._outgoing.payload_bytes
        self._open(self._round, 1.0)  # the payloads' memory is free while the message travels
        self._gathering = self.collective.start(message, nbytes)
        return [self._gathering]

    def _result(self) -> Mixed:
        messages = [self._unpack(rank, data) for rank, data in enumerate(self._gathering.messages)]
        self._gathering = Gathering((), ())  # the payloads' memory is free when this returns
        came = [(rank, one) for rank, message in enumerate(messages) for one in message.contributions]
        came.sort(key=lambda pair: pair[1].party_id)
        weight = sum(one.weight for _, one in came)
        left_out = tuple(sorted(party for message in messages for party in message.left_out))
        if self.aggregator is not None:
            self.aggregator = serving(self.aggregator, self._ended(left_out))
        for place, (name, buffer) in enumerate(self._buffers.items()):
            buffer.zero_()
            if weight > 0:
                self._aggregate(came, place, name, weight)
        return Mixed(
            buffers=self._buffers,
            weight=weight,
            loss=sum(one.weight * one.loss for _, one in came) / weight if weight > 0 else float("nan"),
            parties=len(came),
            left_out=left_out,
            stop=any(message.stop for message in messages),
            payload_bytes=sum(payload.nbytes for _, one in came for payload in one.payloads),
            plain_bytes=len(came) * sum(buffer.nbytes for buffer in self._buffers.values()),
            dense_bytes=dense_bytes(sum(map(len, self._buffers.values())), self.transport.size),
        )

    def _aggregate(
        self, came: Sequence[tuple[int, Contribution]], place: int, name: str, weight: float
    ) -> None:
        """Aggregate the ``place``-th payload of every party into the buffer ``name``."""
        buffer = self._buffers[name]
        if self.aggregator is None or name == STATISTICS:
            for rank, one in came:
                self._decode(rank, one, place, name, one.weight / weight, buffer)
            return
        weighing = [(rank, one) for rank, one in came if one.weight > 0]
        rows = self.layouts[name].zeros(len(weighing))
        for row, (rank, one) in zip(rows, weighing, strict=True):
            self._decode(rank, one, place, name, 1.0, row)
        weights = torch.tensor([one.weight for _, one in weighing], dtype=rows.dtype, device=rows.device)
        buffer.copy_(self.aggregator(rows, weights))

    def _unpack(self, rank: int, data: NDArray[np.uint8]) -> Incoming:
        with sent_by(rank):
            return Incoming.unpack(data, self._round, len(self.encoders))

    def _decode(self, rank: int, one: Contribution, place: int, name: str, share: float, out: Tensor) -> None:
        """Adds a party's payload to ``out``, times ``share``."""
        codec = self.encoders[name].codec.at(self._round, one.party_id)
        try:
            codec.accumulate(one.payloads[place], share, out)
        except WireError as error:
            raise WireError(f"message of rank {rank}: party {one.party_id}: {error}") from error

    def state(self) -> PartyStates:
        return parties_together({name: encoder.state() for name, encoder in self.encoders.items()})

    def restore(self, state: PartyStates) -> None:
        for name, encoder in self.encoders.items():
            encoder.restore(part_of_parties(state, name))
