"""Uniform words that a key names: who has the key can take off what others cannot tell from noise."""

from __future__ import annotations

from typing import Final

import numpy as np
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, CipherContext
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import CTR
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from numpy.typing import NDArray

Words = NDArray[np.uint32]
_BLOCK: Final = 16
_AT_ONCE: Final = 1 << 16
_ZEROS: Final = memoryview(bytes(4 * _AT_ONCE))


def agree(mine: X25519PrivateKey, theirs: bytes, purpose: bytes) -> bytes:
    """A key of 32 bytes that only the owners of the two key pairs know: X25519 (RFC 7748), then HKDF with
    SHA-256 (RFC 5869), which gives another one for every ``purpose``.
    """
    shared = mine.exchange(X25519PublicKey.from_public_bytes(theirs))
    return HKDF(SHA256(), 32, salt=None, info=purpose).derive(shared)


class KeyStream:
    """Words by AES-256 in counter mode; any part of them can be made without those before it."""

    def __init__(self, key: bytes) -> None:
        self._key = AES(key)
        self._scratch = np.empty(_AT_ONCE + _BLOCK, np.uint32)

    def words(self, first: int, count: int) -> Words:
        """``count`` words from the ``first`` on, 65,532 at most: a view until the next call."""
        skipped = first % 4
        context = self._from(first // 4)
        context.update_into(_ZEROS[: 4 * (count + skipped)], self._scratch.view(np.uint8).data)
        return self._scratch[skipped : skipped + count]

    def _from(self, block: int) -> CipherContext:
        return Cipher(self._key, CTR(block.to_bytes(_BLOCK))).encryptor()

    def add(self, to: Words, first: int, *, subtract: bool = False) -> None:
        """Adds the words from the ``first`` on to ``to``, modulo 2^32."""
        change = np.subtract if subtract else np.add
        for start in range(0, len(to), _AT_ONCE - 4):
            part = to[start : start + _AT_ONCE - 4]
            change(part, self.words(first + start, len(part)), out=part)
