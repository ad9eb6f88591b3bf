"""Additively homomorphic encryption, under which ciphertexts can be added without the private key.

Paillier: Public-Key Cryptosystems Based on Composite Degree Residuosity Classes, EUROCRYPT 1999. CKKS: Cheon,
Kim, Kim, Song: Homomorphic Encryption for Arithmetic of Approximate Numbers, ASIACRYPT 2017, by TenSEAL.
"""

from __future__ import annotations

import secrets
from abc import ABC, abstractmethod
from collections.abc import Iterator
from functools import cached_property
from typing import Any, ClassVar, Final, Self

import gmpy2
import numpy as np
from numpy.typing import NDArray

from hpc_fl.privacy.fixed_point import FixedPoint, Floats
from hpc_fl.privacy.masks import Words

_WORD: Final = 4
"""The bytes of a word."""
_SLOTS: Final = 4096
"""The values in a CKKS ciphertext."""
_SIGN: Final = np.uint32(2**31)
_CKKS_UNIT: Final = 2.0**-12
"""The value of the integer 1 under CKKS, whose error of about 2^-26 then disappears in rounding."""


class HomomorphicScheme(ABC):
    """A key pair, or only its public key, with the operations of an additively homomorphic scheme.

    A scheme that works on integers encodes float32 arrays with a :class:`FixedPoint` and block exponents.
    """

    @classmethod
    @abstractmethod
    def make(cls) -> Self:
        """Generate a new key pair."""

    @abstractmethod
    def halves(self) -> tuple[bytes, bytes]:
        """Serialise the public key alone, and the whole key pair."""

    @classmethod
    @abstractmethod
    def of(cls, key: bytes) -> Self:
        """Load either result of :meth:`halves`."""

    @abstractmethod
    def encrypt(self, x: Floats, exponents: NDArray[np.int8], integers: FixedPoint) -> bytes:
        """Encrypt the float32 array ``x`` (n,), encoded by ``integers`` with the block ``exponents``."""

    @abstractmethod
    def add(self, first: bytes, second: bytes) -> bytes:
        """Add two ciphertexts. This needs only the public key."""

    @abstractmethod
    def decrypt(
        self, message: bytes, exponents: NDArray[np.int8], integers: FixedPoint, terms: int, out: Floats
    ) -> None:
        """Decrypt a sum of ``terms`` results of :meth:`encrypt` into ``out`` (n,)."""

    @abstractmethod
    def encrypt_integers(self, x: NDArray[np.int32]) -> bytes:
        """Encrypt integers for an exact sum, which must fit into int32."""

    @abstractmethod
    def decrypt_integers(self, message: bytes, out: NDArray[np.int32]) -> None:
        """Write the exact sum of the messages of :meth:`encrypt_integers` into ``out``."""


class Paillier(HomomorphicScheme):
    """Exact Paillier encryption, at about twice the bytes of float32.

    The keys have 2,048 bits, which gives 112 bits of security. The public key is n = p q, and the private key
    is the prime p, or 0 if it is unknown. A plaintext m, which packs many 32-bit words, is encrypted as
    (1 + m n) r^n modulo n^2 for a random r. Multiplying ciphertexts adds their plaintexts.
    """

    usual_bits: ClassVar[int] = 2048

    def __init__(self, n: int, p: int = 0) -> None:
        self._n = gmpy2.mpz(n)
        self._p = gmpy2.mpz(p)
        self._square = self._n * self._n
        self._words_per_plaintext = (self._n.bit_length() - 1) // (8 * _WORD)
        """The number of 32-bit words in a plaintext, which stays below n."""
        self._bytes = (self._square.bit_length() + 7) // 8

    @classmethod
    def make(cls) -> Self:
        half = cls.usual_bits // 2
        top_two_bits = 3 << (half - 2)  # These give p * q its full length.
        p, q = (gmpy2.next_prime(secrets.randbits(half) | top_two_bits) for _ in range(2))
        return cls(int(p * q), int(p))

    def halves(self) -> tuple[bytes, bytes]:
        size = self._bytes // 2
        n = int(self._n).to_bytes(size)
        p = int(self._p).to_bytes(size)
        return n + bytes(size), n + p

    @classmethod
    def of(cls, key: bytes) -> Self:
        half = len(key) // 2
        return cls(int.from_bytes(key[:half]), int.from_bytes(key[half:]))

    @cached_property
    def _primes(self) -> tuple[tuple[Any, Any, Any], ...]:
        """For each secret prime p: p, p^2, and the inverse of ``_l_function(1 + n, p)`` modulo p."""
        primes = self._p, self._n // self._p
        return tuple((p, p * p, gmpy2.invert(_l_function(1 + self._n, p), p)) for p in primes)

    def _blinding(self) -> Any:
        """Return the blinding factor r^n modulo n^2 for a random r.

        With the private key, it is computed faster as a random p-th power modulo p^2 for each prime p.
        """
        if not self._p:
            return gmpy2.powmod(secrets.randbelow(int(self._n) - 1) + 1, self._n, self._square)
        (p, p_squared, _), (q, q_squared, _) = self._primes
        by_p = gmpy2.powmod(secrets.randbelow(int(p) - 1) + 1, p, p_squared)
        by_q = gmpy2.powmod(secrets.randbelow(int(q) - 1) + 1, q, q_squared)
        return _chinese_remainder(by_p, by_q, p_squared, q_squared)

    def encrypt(self, x: Floats, exponents: NDArray[np.int8], integers: FixedPoint) -> bytes:
        return self._encrypt_words(integers.encode(x, exponents, 0, np.random.default_rng(0)))

    def encrypt_integers(self, x: NDArray[np.int32]) -> bytes:
        # Flipping the sign bit adds 2^31 to each integer, and the offset takes that off again. The plaintext
        # is then the sum of x[i] 2^(32 i) with signed x[i], so sums of any number of terms need no offset.
        words = np.pad(x, (0, -len(x) % self._words_per_plaintext)).view(np.uint32) ^ _SIGN
        return self._encrypt_words(words, self._offset)

    @cached_property
    def _offset(self) -> int:
        """The plaintext with 2^31 in every word. Subtracting it makes the words signed."""
        return int.from_bytes(np.full(self._words_per_plaintext, _SIGN).tobytes(), "little")

    def _encrypt_words(self, words: Words, offset: int = 0) -> bytes:
        ciphertexts = []
        for start in range(0, len(words), self._words_per_plaintext):
            plain = (
                int.from_bytes(words[start : start + self._words_per_plaintext].tobytes(), "little") - offset
            )
            ciphertext = (1 + plain * self._n) * self._blinding() % self._square
            ciphertexts.append(int(ciphertext).to_bytes(self._bytes))
        return b"".join(ciphertexts)

    def _numbers(self, message: bytes) -> Iterator[Any]:
        """Return an iterator over the ciphertexts of a message, as integers."""
        size = self._bytes
        return (gmpy2.mpz(int.from_bytes(message[i : i + size])) for i in range(0, len(message), size))

    def add(self, first: bytes, second: bytes) -> bytes:
        pairs = zip(self._numbers(first), self._numbers(second), strict=True)
        return b"".join(int(a * b % self._square).to_bytes(self._bytes) for a, b in pairs)

    def decrypt(
        self, message: bytes, exponents: NDArray[np.int8], integers: FixedPoint, terms: int, out: Floats
    ) -> None:
        integers.decode(self._decrypt_words(message)[: integers.words(len(out))], exponents, 0, terms, out)

    def decrypt_integers(self, message: bytes, out: NDArray[np.int32]) -> None:
        out[:] = (self._decrypt_words(message, self._offset)[: len(out)] ^ _SIGN).view(np.int32)

    def _decrypt_words(self, message: bytes, offset: int = 0) -> Words:
        """Decrypt each ciphertext, add ``offset`` to the plaintext, and return the words of all of them."""
        (p, _, inverse_p), (q, _, inverse_q) = self._primes
        plaintexts: list[Any] = []
        for ciphertext in self._numbers(message):
            # Decrypt modulo p and modulo q, and combine the two remainders.
            modulo_p = _l_function(ciphertext, p) * inverse_p % p
            modulo_q = _l_function(ciphertext, q) * inverse_q % q
            plaintexts += [(_chinese_remainder(modulo_p, modulo_q, p, q) + offset) % self._n]
        return np.frombuffer(
            b"".join(
                int(plain).to_bytes(_WORD * self._words_per_plaintext, "little") for plain in plaintexts
            ),
            np.uint32,
        )


def _l_function(number: Any, p: Any) -> Any:
    """Return Paillier's L function of ``number``: (number^(p-1) mod p^2 - 1) / p."""
    return (gmpy2.powmod(number, p - 1, p * p) - 1) // p


def _chinese_remainder(remainder_p: Any, remainder_q: Any, p: Any, q: Any) -> Any:
    """Return the number below ``p * q`` with the two given remainders (Chinese remainder theorem)."""
    return remainder_p + p * ((remainder_q - remainder_p) * gmpy2.invert(p, q) % q)


class Ckks(HomomorphicScheme):
    """CKKS encryption of 4,096 values per ciphertext, at about 16 times the bytes of float32.

    Only integers are encrypted, and decryption rounds to them. An approximate result would show the noise of
    its ciphertext, from which a rank that has the ciphertext can compute the key (Li, Micciancio: On the
    Security of Homomorphic Encryption on Approximate Numbers, EUROCRYPT 2021).
    """

    def __init__(self, context: Any) -> None:
        self._context = context

    @classmethod
    def make(cls) -> Self:
        import tenseal

        context = tenseal.context(tenseal.SCHEME_TYPE.CKKS, 2 * _SLOTS, coeff_mod_bit_sizes=[60, 40, 60])
        context.global_scale = 2**40
        return cls(context)

    def halves(self) -> tuple[bytes, bytes]:
        options = {"save_galois_keys": False, "save_relin_keys": False}
        public_key = self._context.serialize(save_secret_key=False, **options)
        key_pair = self._context.serialize(save_secret_key=True, **options)
        return public_key, key_pair

    @classmethod
    def of(cls, key: bytes) -> Self:
        import tenseal

        return cls(tenseal.context_from(key))

    def encrypt(self, x: Floats, exponents: NDArray[np.int8], integers: FixedPoint) -> bytes:
        return self._encrypt(integers.encode(x, exponents, 0, np.random.default_rng(0)))

    def encrypt_integers(self, x: NDArray[np.int32]) -> bytes:
        return self._encrypt(x)

    def decrypt_integers(self, message: bytes, out: NDArray[np.int32]) -> None:
        out[:] = self._decrypt(message)[: len(out)]

    def _decrypt(self, message: bytes) -> NDArray[np.int64]:
        values = np.concatenate([np.empty(0), *(vector.decrypt() for vector in self._vectors(message))])
        integers: NDArray[np.int64] = np.rint(values / _CKKS_UNIT).astype(np.int64)
        return integers

    def _encrypt(self, x: NDArray[Any]) -> bytes:
        import tenseal

        parts = (x[start : start + _SLOTS] * _CKKS_UNIT for start in range(0, len(x), _SLOTS))
        return _framed([tenseal.ckks_vector(self._context, part).serialize() for part in parts])

    def _vectors(self, message: bytes) -> list[Any]:
        import tenseal

        return [tenseal.ckks_vector_from(self._context, part) for part in _parts(message)]

    def add(self, first: bytes, second: bytes) -> bytes:
        pairs = zip(self._vectors(first), self._vectors(second), strict=True)
        return _framed([(a + b).serialize() for a, b in pairs])

    def decrypt(
        self, message: bytes, exponents: NDArray[np.int8], integers: FixedPoint, terms: int, out: Floats
    ) -> None:
        words = self._decrypt(message)[: integers.words(len(out))].astype(np.uint32)
        integers.decode(words, exponents, 0, terms, out)


def _framed(parts: list[bytes]) -> bytes:
    return b"".join(len(part).to_bytes(4) + part for part in parts)


def _parts(message: bytes) -> Iterator[bytes]:
    """Undo :func:`_framed`, which puts a length of 4 bytes before each part."""
    start = 0
    while start < len(message):
        end = start + 4 + int.from_bytes(message[start : start + 4])
        yield message[start + 4 : end]
        start = end


SCHEMES: Final[dict[str, type[HomomorphicScheme]]] = {"paillier": Paillier, "ckks": Ckks}
"""The schemes by their names in ``exchange.secure.by``."""
