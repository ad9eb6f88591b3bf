"""One participant's part in the secure aggregation protocol: its keys, secret shares and masks.

Bonawitz et al.: Practical Secure Aggregation for Privacy-Preserving Machine Learning, CCS 2017. With three
members::

    keys      each member draws a seed and a key pair for this sum alone, and publishes the public key
    shares    each member sends encrypted Shamir shares of its seed and its private key to all
    masking   member 1 sends  x1 + mask(seed 1) - mask(key of 0 and 1) + mask(key of 1 and 2)
    opening   all reveal their shares of each contributor's seed, and of each dropout's private key

The pairwise masks cancel in the sum. Nobody reveals shares of both secrets of one member, which together
would unmask its message.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass
from typing import Final

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from hpc_fl.errors import PrivacyError
from hpc_fl.privacy.masks import KeyStream, derive_shared_key
from hpc_fl.privacy.shamir import SHARE, join, lagrange_coefficients, split

SEALED_SHARES_BYTES: Final = 2 * SHARE + 16
"""The size in bytes of the encrypted and authenticated shares that one member sends to another."""
_NONCE: Final = bytes(12)


@dataclass(frozen=True)
class PublicKeys:
    """A member's public keys: ``channel`` encrypts shares for it, and ``mask`` derives its pairwise masks."""

    channel: bytes
    mask: bytes


class Member:
    """One participant in one secure sum. Every sum needs new instances.

    A request that could reveal more than the sum raises :class:`PrivacyError`.

    Args:
        place: The member's number.
        threshold: The number of members that are needed to unmask the sum.
        channel: The private key with which the member decrypts the shares that it receives.
    """

    def __init__(self, place: int, threshold: int, channel: X25519PrivateKey) -> None:
        self.place = place
        self._threshold = threshold
        self._channel = channel
        self._key = X25519PrivateKey.generate()
        self._seed = secrets.token_bytes(32)
        self._publics: Mapping[int, PublicKeys] = {}
        self._held: dict[int, tuple[int, int]] = {}
        """This member's shares of each member's secrets: (share of the seed, share of the private key)."""
        self._present: Set[int] | None = None

    @property
    def public(self) -> PublicKeys:
        """The member's public keys."""
        keys = self._channel, self._key
        return PublicKeys(*(key.public_key().public_bytes_raw() for key in keys))

    def share(self, publics: Mapping[int, PublicKeys]) -> dict[int, bytes]:
        """Split this member's secrets among ``publics``, and return the others' encrypted shares."""
        if len(publics) < self._threshold:
            raise PrivacyError(
                f"secure sum: {len(publics)} members sent keys, but {self._threshold} are needed"
            )
        self._publics = publics
        places = sorted(publics)
        private_key = self._key.private_bytes_raw()
        shares_by_secret = (
            split(secret, self._threshold, len(places)) for secret in (self._seed, private_key)
        )
        shares = zip(*shares_by_secret, strict=True)  # a (seed share, key share) for each member

        sealed = {}
        for place, (seed_share, key_share) in zip(places, shares, strict=True):
            if place == self.place:
                self._held[place] = seed_share, key_share
            else:
                text = seed_share.to_bytes(SHARE) + key_share.to_bytes(SHARE)
                sealed[place] = self._cipher(place, self.place, place).encrypt(_NONCE, text, None)
        return sealed

    def _cipher(self, other: int, sender: int, receiver: int) -> ChaCha20Poly1305:
        """Return the cipher for the one message from ``sender`` to ``receiver``, bound to this sum's keys."""
        purpose = b"hpc_fl shares" + self._publics[sender].mask + self._publics[receiver].mask
        return ChaCha20Poly1305(derive_shared_key(self._channel, self._publics[other].channel, purpose))

    def take(self, sealed: Mapping[int, bytes]) -> None:
        """Decrypt and store the other members' shares. A member that sent none is not part of the sum."""
        for place, text in sealed.items():
            plain = self._cipher(place, place, self.place).decrypt(_NONCE, text, None)
            self._held[place] = int.from_bytes(plain[:SHARE]), int.from_bytes(plain[SHARE:])

    def masks(self) -> list[tuple[KeyStream, bool]]:
        """Return the masks for this member's message, each with whether it is subtracted instead of added."""
        return [
            (KeyStream(self._seed), False),
            *_pairwise_masks(self.place, self._key, self._publics, self._held),
        ]

    def open(self, present: Set[int]) -> dict[int, int]:
        """Reveal one share per member: of its seed if it is in ``present``, and otherwise of its key."""
        if self._present not in (None, present):
            raise PrivacyError("secure sum: asked to open it for other members than before")
        if len(present) < self._threshold or not present <= self._held.keys():
            raise PrivacyError(
                f"secure sum: {len(present)} members contributed, but {self._threshold} are needed, all of "
                "which have shared their secrets"
            )
        self._present = frozenset(present)
        return {
            place: seed_share if place in present else key_share
            for place, (seed_share, key_share) in self._held.items()
        }


def unmasking_streams(
    publics: Mapping[int, PublicKeys],
    present: Set[int],
    opened: Mapping[int, Mapping[int, int]],
    threshold: int,
) -> list[tuple[KeyStream, bool]]:
    """Return the masks that unmask the sum, each with whether it is subtracted instead of added.

    Args:
        publics: The public keys of all members.
        present: The members whose messages are in the sum.
        opened: Each member's result of :meth:`Member.open`.
        threshold: The number of members that are needed to unmask the sum.

    Raises:
        PrivacyError: If fewer than ``threshold`` members have revealed their shares.
    """
    if len(opened) < threshold:
        raise PrivacyError(f"secure sum: {len(opened)} members helped to open it; {threshold} are needed")
    holders = sorted(opened)[:threshold]
    # The shares were dealt in the order of the members' places.
    share_indices = {place: index for index, place in enumerate(sorted(publics))}
    weights = lagrange_coefficients([share_indices[holder] for holder in holders])

    streams = list[tuple[KeyStream, bool]]()
    for place in opened[holders[0]]:
        secret = join({holder: opened[holder][place] for holder in holders}, weights)
        if place in present:  # The secret is a contributor's seed, whose mask is subtracted.
            streams.append((KeyStream(secret), True))
        else:  # The secret is a dropout's key. The masks that it would have applied cancel the others'.
            streams += _pairwise_masks(place, X25519PrivateKey.from_private_bytes(secret), publics, present)
    return streams


def _pairwise_masks(
    place: int, key: X25519PrivateKey, publics: Mapping[int, PublicKeys], others: Iterable[int]
) -> list[tuple[KeyStream, bool]]:
    """Return a member's pairwise masks. The lower member of a pair adds, and the higher one subtracts."""
    streams = []
    for other in sorted(others):
        if other != place:
            low, high = sorted((place, other))
            purpose = b"hpc_fl mask" + publics[low].mask + publics[high].mask
            stream = KeyStream(derive_shared_key(key, publics[other].mask, purpose))
            subtract = place > other
            streams.append((stream, subtract))
    return streams
