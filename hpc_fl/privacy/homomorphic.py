"""Encryption under which numbers can be added by somebody who cannot read them.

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
_SLOTS: Final = 4096
_SIGN: Final = np.uint32(2**31)
_CKKS_UNIT: Final = 2.0**-12
"""The value of the integer 1 under CKKS, whose error of about 2^-26 then disappears in rounding."""


class HomomorphicScheme(ABC):
    """A key, whole or its public half, and what can be done with it.

    Messages are made of float32 arrays as :class:`FixedPoint` have them: with the largest magnitude of each
    block (``exponents``), and room for a sum of so many.
    """

    @classmethod
    @abstractmethod
    def make(cls) -> Self:
        """A new key."""

    @abstractmethod
    def halves(self) -> tuple[bytes, bytes]:
        """The public half, and the whole key."""

    @classmethod
    @abstractmethod
    def of(cls, key: bytes) -> Self:
        """The inverse of :meth:`halves`, for either."""

    @abstractmethod
    def encrypt(self, x: Floats, exponents: NDArray[np.int8], integers: FixedPoint) -> bytes:
        """A message of ``x`` (n,), as long for every array of that length."""

    @abstractmethod
    def add(self, one: bytes, other: bytes) -> bytes:
        """The message of the sum of two; takes the public half only."""

    @abstractmethod
    def decrypt(
        self, message: bytes, exponents: NDArray[np.int8], integers: FixedPoint, terms: int, out: Floats
    ) -> None:
        """Writes the sum of so many ``terms`` into ``out`` (n,)."""

    @abstractmethod
    def encrypt_integers(self, x: NDArray[np.int32]) -> bytes:
        """Encrypt integers for an exact sum, which must fit into int32."""

    @abstractmethod
    def decrypt_integers(self, message: bytes, out: NDArray[np.int32]) -> None:
        """Write the exact sum of the messages of :meth:`encrypt_integers` into ``out``."""


class Paillier(HomomorphicScheme):
    """Exact integers; a message takes about twice the bytes of float32. 2,048 bits: 112 bits of security."""

    usual_bits: ClassVar[int] = 2048

    def __init__(self, n: int, p: int = 0) -> None:
        self._n, self._p = gmpy2.mpz(n), gmpy2.mpz(p)
        self._square = self._n * self._n
        self._each = (self._n.bit_length() - 1) // (8 * _WORD)
        """Words of a plain text: no sum of them is as large as n."""
        self._bytes = (self._square.bit_length() + 7) // 8

    @classmethod
    def make(cls) -> Self:
        half = cls.usual_bits // 2
        p, q = (gmpy2.next_prime(secrets.randbits(half) | 3 << half - 2) for _ in range(2))
        return cls(int(p * q), int(p))

    def halves(self) -> tuple[bytes, bytes]:
        size = self._bytes // 2
        n, p = int(self._n).to_bytes(size), int(self._p).to_bytes(size)
        return n + bytes(size), n + p

    @classmethod
    def of(cls, key: bytes) -> Self:
        half = len(key) // 2
        return cls(int.from_bytes(key[:half]), int.from_bytes(key[half:]))

    @cached_property
    def _primes(self) -> tuple[tuple[Any, Any, Any], ...]:
        """For who has the whole key, of each prime p: p, p^2, and the inverse of what 1 decrypts to by it."""
        primes = self._p, self._n // self._p
        return tuple((p, p * p, gmpy2.invert(_fraction(1 + self._n, p), p)) for p in primes)

    def _noise(self) -> Any:
        """r^n modulo n^2 for a random r. Where the primes are known, modulo each p^2 it is a random number's
        p-th power.
        """
        if not self._p:
            return gmpy2.powmod(secrets.randbelow(int(self._n) - 1) + 1, self._n, self._square)
        (p, pp, _), (q, qq, _) = self._primes
        by_p = gmpy2.powmod(secrets.randbelow(int(p) - 1) + 1, p, pp)
        by_q = gmpy2.powmod(secrets.randbelow(int(q) - 1) + 1, q, qq)
        return _joined(by_p, by_q, pp, qq)

    def encrypt(self, x: Floats, exponents: NDArray[np.int8], integers: FixedPoint) -> bytes:
        return self._encrypt_words(integers.encode(x, exponents, 0, np.random.default_rng(0)))

    def encrypt_integers(self, x: NDArray[np.int32]) -> bytes:
        words = np.pad(x, (0, -len(x) % self._each)).view(np.uint32) ^ _SIGN
        return self._encrypt_words(words, self._offset)

    @cached_property
    def _offset(self) -> int:
        """The plaintext with 2^31 in every word. Subtracting it makes the words signed."""
        return int.from_bytes(np.full(self._each, _SIGN).tobytes(), "little")

    def _encrypt_words(self, words: Words, offset: int = 0) -> bytes:
        found = []
        for start in range(0, len(words), self._each):
            plain = int.from_bytes(words[start : start + self._each].tobytes(), "little") - offset
            found.append(int((1 + plain * self._n) * self._noise() % self._square).to_bytes(self._bytes))
        return b"".join(found)

    def _numbers(self, message: bytes) -> Iterator[Any]:
        size = self._bytes
        return (gmpy2.mpz(int.from_bytes(message[i : i + size])) for i in range(0, len(message), size))

    def add(self, one: bytes, other: bytes) -> bytes:
        pairs = zip(self._numbers(one), self._numbers(other), strict=True)
        return b"".join(int(a * b % self._square).to_bytes(self._bytes) for a, b in pairs)

    def decrypt(
        self, message: bytes, exponents: NDArray[np.int8], integers: FixedPoint, terms: int, out: Floats
    ) -> None:
        integers.decode(self._decrypt_words(message)[: integers.words(len(out))], exponents, 0, terms, out)

    def decrypt_integers(self, message: bytes, out: NDArray[np.int32]) -> None:
        out[:] = (self._decrypt_words(message, self._offset)[: len(out)] ^ _SIGN).view(np.int32)

    def _decrypt_words(self, message: bytes, offset: int = 0) -> Words:
        (p, _, by_p), (q, _, by_q) = self._primes
        plain = [
            (_joined(_fraction(one, p) * by_p % p, _fraction(one, q) * by_q % q, p, q) + offset) % self._n
            for one in self._numbers(message)
        ]
        return np.frombuffer(
            b"".join(int(one).to_bytes(_WORD * self._each, "little") for one in plain), np.uint32
        )


def _fraction(number: Any, p: Any) -> Any:
    """(number^(p-1) - 1) / p modulo p, of which Paillier's plain text is a multiple."""
    return (gmpy2.powmod(number, p - 1, p * p) - 1) // p


def _joined(by_one: Any, by_other: Any, one: Any, other: Any) -> Any:
    """The number below one * other with these remainders."""
    return by_one + one * ((by_other - by_one) * gmpy2.invert(one, other) % other)


class Ckks(HomomorphicScheme):
    """Approximate numbers, many at once; a message takes some 16 times the bytes of float32."""

    def __init__(self, context: Any) -> None:
        self._context = context

    @classmethod
    def make(cls) -> Self:
        import tenseal

        context = tenseal.context(tenseal.SCHEME_TYPE.CKKS, 2 * _SLOTS, coeff_mod_bit_sizes=[60, 40, 60])
        context.global_scale = 2**40
        return cls(context)

    def halves(self) -> tuple[bytes, bytes]:
        parts = {"save_galois_keys": False, "save_relin_keys": False}
        public, whole = (self._context.serialize(save_secret_key=all_, **parts) for all_ in (False, True))
        return public, whole

    @classmethod
    def of(cls, key: bytes) -> Self:
        import tenseal

        return cls(tenseal.context_from(key))

    def encrypt(self, x: Floats, exponents: NDArray[np.int8], integers: FixedPoint) -> bytes:
        return self._encrypt(x)

    def encrypt_integers(self, x: NDArray[np.int32]) -> bytes:
        return self._encrypt(x * _CKKS_UNIT)

    def decrypt_integers(self, message: bytes, out: NDArray[np.int32]) -> None:
        values = np.concatenate([vector.decrypt() for vector in self._vectors(message)])
        out[:] = np.rint(values[: len(out)] / _CKKS_UNIT)

    def _encrypt(self, x: NDArray[Any]) -> bytes:
        import tenseal

        parts = (x[start : start + _SLOTS] for start in range(0, len(x), _SLOTS))
        return _framed([tenseal.ckks_vector(self._context, part).serialize() for part in parts])

    def _vectors(self, message: bytes) -> list[Any]:
        import tenseal

        return [tenseal.ckks_vector_from(self._context, part) for part in _parts(message)]

    def add(self, one: bytes, other: bytes) -> bytes:
        pairs = zip(self._vectors(one), self._vectors(other), strict=True)
        return _framed([(a + b).serialize() for a, b in pairs])

    def decrypt(
        self, message: bytes, exponents: NDArray[np.int8], integers: FixedPoint, terms: int, out: Floats
    ) -> None:
        for place, vector in enumerate(self._vectors(message)):
            part = out[place * _SLOTS : (place + 1) * _SLOTS]
            part[:] = vector.decrypt()[: len(part)]


def _framed(parts: list[bytes]) -> bytes:
    return b"".join(len(part).to_bytes(4) + part for part in parts)


def _parts(message: bytes) -> Iterator[bytes]:
    at = 0
    while at < len(message):
        end = at + 4 + int.from_bytes(message[at : at + 4])
        yield message[at + 4 : end]
        at = end


SCHEMES: Final[dict[str, type[HomomorphicScheme]]] = {"paillier": Paillier, "ckks": Ckks}
"""By name."""
