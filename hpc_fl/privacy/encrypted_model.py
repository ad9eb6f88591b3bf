"""A model at a rank that cannot read it, to which the others add whenever they are ready.

Aono, Hayashi, Wang, Moriai: Privacy-Preserving Deep Learning via Additively Homomorphic Encryption, IEEE TIFS
2017: nobody waits for anybody, and the server holds and sends encrypted numbers only.
"""

from __future__ import annotations

import time
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.comm.transport import Transport
from hpc_fl.errors import PrivacyError
from hpc_fl.privacy.encrypted_sum import EncryptedSum
from hpc_fl.privacy.fixed_point import FixedPoint, exponents_of
from hpc_fl.telemetry.ledger import Ledger

_ASKED, _LENGTH, _MESSAGE = 4720, 4721, 4722
_PULL, _PUSH, _END = range(3)
_NAP: Final = 1e-4


class EncryptedModel:
    """Every rank must make it, with equal arguments; then ``server`` calls :meth:`serve`, and the others call
    :meth:`pull` and :meth:`push` as often as they like, and :meth:`close` at the end.

    ``initial`` (n,) float32 is where the model begins. ``bound``: the largest magnitude of an element of it,
    and of any update. ``most``: so many updates it can take; each doubling costs a bit of precision.
    """

    def __init__(
        self,
        transport: Transport,
        initial: Tensor,
        *,
        server: int,
        bound: float = 16.0,
        most: int = 1000,
        scheme: str = "paillier",
        ledger: Ledger | None = None,
    ) -> None:
        self._transport, self._server, self._n = transport, server, len(initial)
        self._ledger, self._bound = ledger or Ledger(), bound
        self._scheme = EncryptedSum(transport, self._ledger, adder=server, scheme=scheme).scheme
        self._most, self._terms = most, 1
        self._integers = FixedPoint(32, most + 1)
        self._exponents = exponents_of(np.full(self._n, bound, np.float32))
        self._model = self._encrypted(initial) if transport.rank == server else b""

    def _encrypted(self, values: Tensor) -> bytes:
        if not values.abs().max() <= self._bound:
            raise PrivacyError(
                f"encrypted model: a value is above the bound of {self._bound:g}, or not finite"
            )
        return self._scheme.encrypt(values.numpy(), self._exponents, self._integers)

    def serve(self) -> int:
        """Answers until every other rank has closed; returns how many updates came."""
        transport = self._transport
        others = [rank for rank in range(transport.size) if rank != self._server]
        asked = {rank: np.empty(1, np.int64) for rank in others}
        waiting = {rank: transport.irecv(asked[rank], rank, _ASKED) for rank in others}
        while waiting:
            arrived = [rank for rank, request in waiting.items() if request.done()]
            for rank in arrived:
                self._answer(rank, int(asked[rank][0]))
                if asked[rank][0] == _END:
                    del waiting[rank]
                else:
                    waiting[rank] = transport.irecv(asked[rank], rank, _ASKED)
            if not arrived:
                time.sleep(_NAP)
        return self._terms - 1

    def _answer(self, rank: int, wish: int) -> None:
        if wish == _PULL:
            self._transport.send(np.array([len(self._model), self._terms], np.int64), rank, _LENGTH)
            self._transport.send(np.frombuffer(self._model, np.uint8), rank, _MESSAGE)
            self._ledger.add("broadcast", len(self._model))
        elif wish == _PUSH:
            update = np.empty(len(self._model), np.uint8)
            self._transport.recv(update, rank, _MESSAGE)
            self._model, self._terms = self._scheme.add(self._model, update.tobytes()), self._terms + 1

    def _ask(self, wish: int) -> None:
        self._transport.send(np.array([wish], np.int64), self._server, _ASKED)

    def pull(self) -> Tensor:
        """The model as it is now (n,)."""
        self._ask(_PULL)
        facts = np.empty(2, np.int64)
        self._transport.recv(facts, self._server, _LENGTH)
        message = np.empty(int(facts[0]), np.uint8)
        self._transport.recv(message, self._server, _MESSAGE)
        values = np.empty(self._n, np.float32)
        self._scheme.decrypt(message.tobytes(), self._exponents, self._integers, int(facts[1]), values)
        return torch.from_numpy(values)

    def push(self, update: Tensor) -> None:
        """Adds an update (n,) to the model."""
        message = self._encrypted(update)
        self._ask(_PUSH)
        self._transport.send(np.frombuffer(message, np.uint8), self._server, _MESSAGE)
        self._ledger.add("allreduce", len(message))

    def close(self) -> None:
        """This rank asks for nothing more."""
        self._ask(_END)
