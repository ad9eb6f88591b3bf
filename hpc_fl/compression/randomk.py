"""Random-k sparsification with a shared seed, so that no indices are sent and payloads can be summed.

Wangni, Wang, Liu, Zhang: Gradient Sparsification for Communication-Efficient Distributed Optimization,
NeurIPS 2018; with a shared seed: Konečný et al.: Federated Learning: Strategies for Improving Communication
Efficiency, 2016 (random mask).
"""

from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final, Self

import numpy as np
from numpy.typing import NDArray

from hpc_fl.compression.arrays import move_all_like, move_like
from hpc_fl.compression.backends import Array
from hpc_fl.compression.codec import Inputs, Kept, encode_with_residual, require_finite
from hpc_fl.compression.payload import Payload
from hpc_fl.compression.reading import Reading, require, require_values, validated_parts, validation_site
from hpc_fl.compression.sections import KernelCodec
from hpc_fl.compression.sparse import sparse_reading
from hpc_fl.compression.specs import RandomKSpec
from hpc_fl.core import rng

_STREAM: Final = 0x524E444B
_ROUNDS: Final = 4


@dataclass(frozen=True)
class RandomK(RandomKSpec, KernelCodec):
    """Sends a random subset of the elements, which depends only on the seed and the round.

    Attributes:
        ratio: The fraction of elements to send, in (0, 1].
        k: The number of elements to send, instead of ``ratio``.
        unbiased: Whether :meth:`encode` scales the values by n/k, which makes the codec unbiased but not
            contractive. :meth:`encode_keeping` never scales, because the residual compensates instead.
        seed: The seed of the selection, which must be equal for all parties.
        round_: The round. :meth:`at` sets it.

    Raises:
        CodecError: Unless exactly one of ``ratio`` and ``k`` is given, or if ``unbiased`` is set with k = 0.
    """

    seed: int = 0
    round_: int = 0

    def at(self, round_: int, party_id: int) -> Self:
        return replace(self, round_=round_)

    def contraction(self, n: int) -> float | None:
        share = self.amount(n) / n if n else 1.0
        return None if self.unbiased and share < 1 else share

    def _section_bytes(self, n: int) -> int:
        return 4 * self.amount(n)

    def _encode(self, inputs: Inputs) -> tuple[Payload, Kept]:
        payload = encode_with_residual(inputs, self, self._payload)
        # Without error feedback, scaling by n / k makes the expected value that of the input.
        if self.unbiased and payload.n and inputs.c is None:
            (values,) = payload.parts
            with np.errstate(over="ignore"):
                values *= np.float32(payload.n / values.size)
            require_finite(values)
        return payload, {}

    def _payload(self, g: Array) -> Payload:
        k = self.amount(g.size)
        key = rng.key(self.seed, _STREAM, self.round_)
        return Payload(self.id, g.size, (g[move_like(random_indices(key, g.size, k), g)],), (k, key))

    @classmethod
    def _read_section(cls, payload: Payload, like: Array) -> Reading:
        require(len(payload.meta) == 2, payload, "k and the key of the choice expected as meta")
        k, key = payload.meta
        require(k <= payload.n, payload, f"{k} elements chosen")
        (values,) = validated_parts(payload, validation_site(payload, like), ("float32", k))
        require_values(values, payload)
        return sparse_reading(*move_all_like([random_indices(key, payload.n, k), values], like))


@lru_cache(maxsize=4)
def random_indices(key: int, n: int, k: int) -> NDArray[np.int32]:
    """Return k distinct pseudo-random indices below n in ascending order, using O(k) memory.

    The result is cached for the payloads of one round. The indices are the images of 0..k-1 under a
    permutation selected by ``key``: a Feistel network (Luby, Rackoff, SIAM J. Comput. 1988) on the smallest
    even number of bits that holds n. Images of n or more are permuted again (cycle walking; Black, Rogaway,
    CT-RSA 2002), fewer than 4 times on average.
    """
    half_bits = max(1, ((n - 1).bit_length() + 1) // 2)
    keys = [np.uint64(rng.key(key, step)) for step in range(_ROUNDS)]

    places = _permuted(np.arange(k, dtype=np.uint64), half_bits, keys)
    outside = np.flatnonzero(places >= n)
    while outside.size:
        places[outside] = _permuted(places[outside], half_bits, keys)
        outside = outside[places[outside] >= n]

    indices = np.sort(places.astype(np.int32))
    indices.flags.writeable = False
    return indices


def _permuted(x: rng.Words, half: int, keys: list[np.uint64]) -> rng.Words:
    """Apply a Feistel permutation to integers of ``2 * half`` bits."""
    mask = np.uint64((1 << half) - 1)
    shift = np.uint64(half)
    left = x >> shift
    right = x & mask
    for key in keys:
        left, right = right, left ^ (rng.mix(right + key) & mask)
    return left << shift | right
