"""A member of a sum that nobody can take apart, from its keys to what it says so that the sum can be read.

Bonawitz et al.: Practical Secure Aggregation for Privacy-Preserving Machine Learning, CCS 2017. Of three::

    keys      each draws a seed and a pair of keys, for this sum alone, and shows the public key
    shares    each shares out its seed and its private key among all, encrypted
    masked    member 1 sends  x1 + words(seed 1) - words(key of 0 and 1) + words(key of 1 and 2)
    opened    of who has sent that, the shares of its seed; of who has not, those of its key

What two members have in common cancels. Nobody gives shares of both secrets of one member: with both, what it
sent could be read.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass
from typing import Final

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from hpc_fl.errors import PrivacyError
from hpc_fl.privacy.masks import KeyStream, agree
from hpc_fl.privacy.shamir import SHARE, join, split, weights_at

SEALED: Final = 2 * SHARE + 16
"""Bytes of the shares that one member gives another: encrypted, with a code that shows changes."""
_NONCE: Final = bytes(12)


@dataclass(frozen=True)
class Public:
    """The public keys of a member: ``channel``, by which shares are encrypted to it, and ``mask``."""

    channel: bytes
    mask: bytes


class Member:
    """Member number ``place`` of one sum; for another sum there has to be another one.

    ``channel``: the member's private key for messages to it. ``threshold``: so many members can open the sum.
    Whatever would say more than the sum raises :class:`PrivacyError`.
    """

    def __init__(self, place: int, threshold: int, channel: X25519PrivateKey) -> None:
        self.place, self._threshold, self._channel = place, threshold, channel
        self._key, self._seed = X25519PrivateKey.generate(), secrets.token_bytes(32)
        self._publics: Mapping[int, Public] = {}
        self._held: dict[int, tuple[int, int]] = {}
        self._present: Set[int] | None = None

    @property
    def public(self) -> Public:
        """What all may know."""
        keys = self._channel, self._key
        return Public(*(key.public_key().public_bytes_raw() for key in keys))

    def share(self, publics: Mapping[int, Public]) -> dict[int, bytes]:
        """For each of those that have shown their keys, itself too, its shares of this member's secrets."""
        if len(publics) < self._threshold:
            raise PrivacyError(
                f"secure sum: {len(publics)} members are there, and {self._threshold} would have to be"
            )
        self._publics, places = publics, sorted(publics)
        secret = self._key.private_bytes_raw()
        shares = zip(*(split(one, self._threshold, len(places)) for one in (self._seed, secret)), strict=True)
        sealed = {}
        for place, (seed, key) in zip(places, shares, strict=True):
            if place == self.place:
                self._held[place] = seed, key
            else:
                text = seed.to_bytes(SHARE) + key.to_bytes(SHARE)
                sealed[place] = self._cipher(place, self.place, place).encrypt(_NONCE, text, None)
        return sealed

    def _cipher(self, other: int, sender: int, receiver: int) -> ChaCha20Poly1305:
        """What encrypts from one member to another, one message alone: the purpose names this sum's keys."""
        purpose = b"hpc_fl shares" + self._publics[sender].mask + self._publics[receiver].mask
        return ChaCha20Poly1305(agree(self._channel, self._publics[other].channel, purpose))

    def take(self, sealed: Mapping[int, bytes]) -> None:
        """The shares that the others have given this one; who has given none is not in the sum."""
        for place, text in sealed.items():
            plain = self._cipher(place, place, self.place).decrypt(_NONCE, text, None)
            self._held[place] = int.from_bytes(plain[:SHARE]), int.from_bytes(plain[SHARE:])

    def masks(self) -> list[tuple[KeyStream, bool]]:
        """Words that it adds to its numbers, or subtracts where that is said."""
        return [(KeyStream(self._seed), False), *_pairs(self.place, self._key, self._publics, self._held)]

    def open(self, present: Set[int]) -> dict[int, int]:
        """By member, its share of one of the two secrets, once it is known whose numbers are in the sum."""
        if self._present not in (None, present):
            raise PrivacyError("secure sum: asked to open it for other members than before")
        if len(present) < self._threshold or not present <= self._held.keys():
            raise PrivacyError(f"secure sum: of {len(present)} members; {self._threshold} are needed")
        self._present = frozenset(present)
        return {place: held[place not in present] for place, held in self._held.items()}


def left_over(
    publics: Mapping[int, Public],
    present: Set[int],
    opened: Mapping[int, Mapping[int, int]],
    threshold: int,
) -> list[tuple[KeyStream, bool]]:
    """What takes off what the sum of those ``present`` still has on it: words to add, or to subtract where
    that is said.

    ``publics``: of all who have shown their keys. ``opened``: by member, what it gave when asked to open.
    """
    if len(opened) < threshold:
        raise PrivacyError(f"secure sum: {len(opened)} members helped to open it; {threshold} are needed")
    holders, numbers = sorted(opened)[:threshold], {place: i for i, place in enumerate(sorted(publics))}
    weights, found = weights_at([numbers[holder] for holder in holders]), list[tuple[KeyStream, bool]]()
    for place in opened[holders[0]]:
        secret = join({holder: opened[holder][place] for holder in holders}, weights)
        if place in present:
            found.append((KeyStream(secret), True))
        else:  # what it would have added itself is missing from the sum
            found += _pairs(place, X25519PrivateKey.from_private_bytes(secret), publics, present)
    return found


def _pairs(
    place: int, key: X25519PrivateKey, publics: Mapping[int, Public], others: Iterable[int]
) -> list[tuple[KeyStream, bool]]:
    """The words that a member has in common with each of the others: the lower adds, the higher subtracts."""
    found = []
    for other in sorted(others):
        if other != place:
            low, high = sorted((place, other))
            purpose = b"hpc_fl mask" + publics[low].mask + publics[high].mask
            found.append((KeyStream(agree(key, publics[other].mask, purpose)), place > other))
    return found
