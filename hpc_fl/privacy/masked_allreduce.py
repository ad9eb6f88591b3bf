"""An allreduce of integers under pairwise masks, and a maximum that is built from it.

Each pair of ranks derives one key by X25519. In every call, the lower rank of a pair adds a fresh key stream
and the higher rank subtracts it, so the masks cancel in the sum and in no smaller sum. All ranks take part,
with zeros if they have nothing to add. Unlike :mod:`hpc_fl.privacy.secure_sum`, a call needs no secret
shares, so it costs a single allreduce.
"""

from __future__ import annotations

import secrets
from hashlib import sha256
from typing import Final

import numpy as np
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from numpy.typing import NDArray

from hpc_fl.collectives.allgather import allgather_bytes_sent
from hpc_fl.collectives.dense.algorithm import dense_bytes
from hpc_fl.comm.gate import declare, protected
from hpc_fl.comm.gate.kinds.updates import SUM_KEYS, SUM_SCALES
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.privacy.masks import KeyStream, Words, derive_shared_key

_LEVEL_BITS: Final = 8
_FEW_WORDS: Final = 256
"""The size of a message up to which saving a step of the search matters more than saving bytes."""


class MaskedAllreduce:
    """Sums and maxima over the ranks, in which every message is indistinguishable from random bytes.

    The ranks agree on keys in the first call. Every rank must make the same calls with equal shapes.

    Args:
        transport: The ranks that take part, declared with the kind of the values that :meth:`sum` adds.
        ledger: Counts the bytes that are sent, as headers.
    """

    def __init__(self, transport: Transport, ledger: Ledger | None = None) -> None:
        self._transport = transport
        self._ledger = ledger or Ledger()
        self._calls = 0
        self._keys: dict[int, bytes] = {}
        self._values = protected(transport, "masked")
        self._scales = protected(declare(transport, SUM_SCALES), "masked")

    def _agree_on_keys(self) -> dict[int, bytes]:
        """Return the key that this rank shares with each other rank (collective)."""
        transport = self._transport
        private = X25519PrivateKey.generate()
        public = np.frombuffer(private.public_key().public_bytes_raw(), np.uint8)
        publics = np.empty((transport.size, len(public)), np.uint8)
        declare(transport, SUM_KEYS).allgather(public, publics)
        self._ledger.add("headers", allgather_bytes_sent(len(public), transport.size))
        return {
            rank: derive_shared_key(private, peer_public.tobytes(), b"hpc_fl masked allreduce")
            for rank, peer_public in enumerate(publics)
            if rank != transport.rank
        }

    def sum(self, integers: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the sum of ``integers`` over the ranks, modulo 2^64 (collective)."""
        words = integers.flatten().view(np.uint64)
        self._add(self._values, words)
        return words.view(np.int64).reshape(integers.shape)

    def maximum(self, levels: NDArray[np.uint8]) -> NDArray[np.uint8]:
        """Return the elementwise maximum of the one-dimensional ``levels`` over the ranks (collective).

        The ranks search for it by asking whether any of them reaches a level. They learn neither how many
        ranks reach it nor which. A rank can also tell whether the others reach the levels that were asked.
        """
        highest = self._search(levels)
        # Random words cancel with probability 2^-32, which leaves a result too low. The check has 128 bits.
        while self._any(np.full(4, (levels > highest).any())).any():
            highest = np.maximum(highest, self._search(levels))
        return highest

    def _search(self, levels: NDArray[np.uint8]) -> NDArray[np.uint8]:
        """Find the maximum from its highest bits to its lowest, several bits at a time for few levels."""
        # A step finds one digit of `width` bits, by asking for all its nonzero values at once.
        width = next((bits for bits in (4, 2) if (len(levels) << bits) <= _FEW_WORDS), 1)
        digits = np.arange(1, 1 << width, dtype=np.uint8)[:, None]
        highest = np.zeros_like(levels)
        for shift in range(_LEVEL_BITS - width, -1, -width):
            reached = self._any(levels >= highest + (digits << shift))  # (digits, levels)
            highest += (reached * digits).max(0) << shift  # the largest digit that any rank reaches
        return highest

    def _any(self, flags: NDArray[np.bool_]) -> NDArray[np.bool_]:
        """Return where any rank's flag is set. A set flag is a random word, so the sum gives no count."""
        words = _random_words(flags.size)
        words *= flags.ravel()
        self._add(self._scales, words)
        return words.astype(np.bool_).reshape(flags.shape)

    def _add(self, transport: Transport, words: NDArray[np.uint32] | NDArray[np.uint64]) -> None:
        """Mask ``words`` and sum them over the ranks, in place (collective)."""
        if transport.size == 1 or not len(words):
            return
        self._keys = self._keys or self._agree_on_keys()
        self._calls += 1
        mask = np.empty_like(words)
        for rank, key in self._keys.items():
            # Hashing the call's number into the key gives every call a new mask.
            KeyStream(sha256(key + self._calls.to_bytes(8)).digest()).write(mask.data.cast("B"), 0)
            apply_mask = np.add if transport.rank < rank else np.subtract
            apply_mask(words, mask, out=words)
        transport.allreduce(words)
        self._ledger.add("headers", dense_bytes(len(words), transport.size, words.itemsize))


def _random_words(count: int) -> Words:
    """Return secret random words. Expanding a fresh key is faster than reading them from the system."""
    return KeyStream(secrets.token_bytes(32)).words(0, count)
