"""Shamir secret sharing: any ``threshold`` shares reconstruct the secret, and fewer reveal nothing.

Shamir: How to Share a Secret, Communications of the ACM, 1979. The secret is the value at 0 of a random
polynomial of degree ``threshold`` - 1 over the integers modulo a prime, and share i is its value at i + 1.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from typing import Final

PRIME: Final = 2**256 + 297
"""The smallest prime above all secrets of ``SECRET`` bytes."""
SECRET: Final = 32
SHARE: Final = 33
"""``SECRET`` and ``SHARE`` are the sizes of a secret and of a share in bytes."""


def split(secret: bytes, threshold: int, count: int) -> list[int]:
    """Split a 32-byte secret into ``count`` shares, of which any ``threshold`` reconstruct it."""
    polynomial = [int.from_bytes(secret), *(secrets.randbelow(PRIME) for _ in range(threshold - 1))]
    shares = []
    for place in range(1, count + 1):
        value = 0
        for coefficient in reversed(polynomial):  # Horner's rule
            value = (value * place + coefficient) % PRIME
        shares.append(value)
    return shares


def join(shares: Mapping[int, int], weights: Sequence[int]) -> bytes:
    """Reconstruct a secret.

    Args:
        shares: As many shares as the threshold, by holder.
        weights: The result of :func:`lagrange_coefficients` for these shares, in the same order.
    """
    value = sum(weight * share for weight, share in zip(weights, shares.values(), strict=True)) % PRIME
    return value.to_bytes(SHARE)[-SECRET:]


def lagrange_coefficients(places: Sequence[int]) -> list[int]:
    """Return the Lagrange coefficients that interpolate the secret from the shares with these indices."""
    # Share i lies at x_i = i + 1. Its coefficient is the product of x_j / (x_j - x_i) over the other shares.
    coefficients = []
    for place in places:
        numerator = 1
        denominator = 1
        for other in places:
            if other != place:
                numerator = numerator * (other + 1) % PRIME
                denominator = denominator * (other - place) % PRIME
        coefficients.append(numerator * pow(denominator, -1, PRIME) % PRIME)
    return coefficients
