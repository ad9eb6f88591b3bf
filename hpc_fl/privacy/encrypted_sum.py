"""Homomorphic aggregation: one rank adds up ciphertexts, and only the other ranks have the private key.

Aono, Hayashi, Wang, Moriai: Privacy-Preserving Deep Learning via Additively Homomorphic Encryption, IEEE TIFS
2017. The ranks share one key, so any of them could read another's message if it intercepted it.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import numpy as np
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from numpy.typing import NDArray

from hpc_fl.collectives.dense.algorithm import Floats
from hpc_fl.comm.control import broadcast_bytes
from hpc_fl.comm.gate import declare, protected
from hpc_fl.comm.gate.kinds.updates import OPENED_SUMS
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.errors import PrivacyError
from hpc_fl.privacy.fixed_point import FixedPoint
from hpc_fl.privacy.homomorphic import SCHEMES, HomomorphicScheme
from hpc_fl.privacy.masks import derive_shared_key
from hpc_fl.privacy.secure_sum import SecureSum

_NONCE: Final = bytes(12)
"""A fixed nonce is safe, because each key encrypts a single message."""
# The tags of a ciphertext's length and of the ciphertext.
_LENGTH: Final = 4711
_MESSAGE: Final = 4712


class EncryptedSum(SecureSum):
    """Sums float32 buffers under homomorphic encryption. Every rank must construct one.

    The interface is that of :class:`SecureSum`. The lowest rank other than ``adder`` generates the key and
    sends it to the others, encrypted.

    Args:
        transport: The ranks that take part.
        ledger: Counts the bytes that are sent.
        adder: The rank that adds the ciphertexts. It gets only the public key, and must not contribute.
        scheme: A key of :data:`SCHEMES`.
    """

    name = "encrypted"
    form = "encrypted"

    def __init__(self, transport: Transport, ledger: Ledger, *, adder: int, scheme: str) -> None:
        self._adder = adder
        super().__init__(transport, ledger)
        self.scheme = self._share_key(SCHEMES[scheme])

    @property
    def needed(self) -> int:
        return 1

    def _share_key(self, kind: type[HomomorphicScheme]) -> HomomorphicScheme:
        """Return the scheme with the key pair, or on the adder with the public key alone (collective).

        One rank broadcasts the public key, and then a copy of the key pair for each rank in turn, which is
        encrypted for that rank.
        """
        transport = self._keys
        rank = self._keys.rank
        maker = next(other for other in range(transport.size) if other != self._adder)
        if rank == maker:
            generated = kind.make()
            public_key, key_pair = generated.halves()
            broadcast_bytes(transport, public_key, maker)
            for other in range(transport.size):
                broadcast_bytes(transport, self._cipher(other).encrypt(_NONCE, key_pair, None), maker)
            return generated

        received = kind.of(broadcast_bytes(transport, None, maker))
        for other in range(transport.size):
            sealed = broadcast_bytes(transport, None, maker)
            if other == rank and rank != self._adder:
                received = kind.of(self._cipher(maker).decrypt(_NONCE, sealed, None))
        return received

    def _cipher(self, other: int) -> ChaCha20Poly1305:
        """Return the cipher that protects the private key between this rank and ``other``."""
        if other == self._adder:  # The adder's copy is encrypted with a key that is thrown away.
            return ChaCha20Poly1305(ChaCha20Poly1305.generate_key())
        return ChaCha20Poly1305(
            derive_shared_key(self._channel, self._channels[other], b"hpc_fl encryption key")
        )

    def among(
        self, members: Collection[int], present: Collection[int] | None = None, round_: int = 0
    ) -> None:
        super().among(members, present, round_)
        if present is not None and self._adder in self.present:
            raise PrivacyError("encrypted sum: the rank that adds up has parties of its own")

    def _sum_on_grid(self, array: Floats, integers: FixedPoint, exponents: NDArray[np.int8]) -> None:
        """Sum ``array`` in place under encryption, on the grid that ``exponents`` give."""
        transport = self._transport
        contributes = self._transport.rank in self.present
        message = self.scheme.encrypt(array, exponents, integers) if contributes else b""
        total = self._add_ciphertexts(message)
        if transport.rank != self._adder:
            self.scheme.decrypt(total, exponents, integers, len(self.present), array)
        self._broadcast_sum(array)

    def sum_integers(self, integers: NDArray[np.int32]) -> None:
        contributes = self._transport.rank in self.present
        total = self._add_ciphertexts(self.scheme.encrypt_integers(integers) if contributes else b"")
        if self._transport.rank != self._adder:
            self.scheme.decrypt_integers(total, integers)
        self._broadcast_sum(integers)

    def _broadcast_sum(self, array: Floats | NDArray[np.int32]) -> None:
        """Give the decrypted sum to every rank, including the adder, with identical bits.

        The sum is a function of exact integers, so it shows nothing of a ciphertext's noise or of the key.
        """
        transport = declare(self._transport, OPENED_SUMS)
        first = min(self.present)
        transport.broadcast(array, first)
        if transport.rank == first:
            self._ledger.add("broadcast", array.nbytes * (transport.size - 1))

    def _add_ciphertexts(self, message: bytes) -> bytes:
        """Send a ciphertext to the adder, and return the encrypted sum that it broadcasts (collective)."""
        transport = protected(self._transport, "encrypted")
        total = b""
        self.before_opening()
        if transport.rank == self._adder:
            for other in sorted(self.present):
                length = np.empty(1, np.int64)
                transport.recv(length, other, _LENGTH)
                data = np.empty(int(length[0]), np.uint8)
                transport.recv(data, other, _MESSAGE)
                total = self.scheme.add(total, data.tobytes()) if total else data.tobytes()
            self._ledger.add("allreduce", len(total) * (transport.size - 1))
        elif message:
            transport.send(np.array([len(message)], np.int64), self._adder, _LENGTH)
            transport.send(np.frombuffer(message, np.uint8), self._adder, _MESSAGE)
            self._ledger.add("allreduce", len(message))
        return broadcast_bytes(transport, total, self._adder)
