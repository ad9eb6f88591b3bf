"""Key agreement, and the pseudorandom masks of secure aggregation that a key expands to."""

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


def derive_shared_key(mine: X25519PrivateKey, theirs: bytes, purpose: bytes) -> bytes:
    """Derive a shared 32-byte key by X25519 (RFC 7748) and HKDF with SHA-256 (RFC 5869).

    Args:
        mine: This side's private key.
        theirs: The other side's public key.
        purpose: A label. Different labels give independent keys.
    """
    shared = mine.exchange(X25519PublicKey.from_public_bytes(theirs))
    return HKDF(SHA256(), 32, salt=None, info=purpose).derive(shared)


class KeyStream:
    """A stream of pseudorandom 32-bit words with random access, from AES-256 in counter mode."""

    def __init__(self, key: bytes) -> None:
        self._key = AES(key)
        self._scratch = np.empty(_AT_ONCE + _BLOCK, np.uint32)

    def words(self, first: int, count: int) -> Words:
        """Return up to 65,532 words from position ``first``, as a view that the next call overwrites."""
        skipped = first % 4
        context = self._encryptor_at(first // 4)
        context.update_into(_ZEROS[: 4 * (count + skipped)], self._scratch.view(np.uint8).data)
        return self._scratch[skipped : skipped + count]

    def _encryptor_at(self, block: int) -> CipherContext:
        return Cipher(self._key, CTR(block.to_bytes(_BLOCK))).encryptor()

    def add(self, to: Words, first: int, *, subtract: bool = False) -> None:
        """Add the words from position ``first`` to ``to``, or subtract them, in place and modulo 2^32."""
        change = np.subtract if subtract else np.add
        for start in range(0, len(to), _AT_ONCE - 4):
            part = to[start : start + _AT_ONCE - 4]
            change(part, self.words(first + start, len(part)), out=part)
