"""A sum over the ranks of which no rank learns more than the sum.

A rank's numbers become integers, and each word gets masks on it that cancel in the sum (:mod:`member`) before
it leaves the rank. The sum goes round a ring (:mod:`hpc_fl.collectives.dense.ring`), in two halves::

    adding      every rank puts its masks on a segment when it first needs it, while others travel
    opening     the ranks give shares of what is left on the sum
    spreading   a rank takes that off the part whose whole sum it has, and passes it on

So each rank makes the words that are left once for a part of the buffer, not for all of it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from math import ceil
from typing import Any, Final

import numpy as np
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from numpy.typing import NDArray

from hpc_fl.collectives.allgather import allgather_bytes_sent
from hpc_fl.collectives.dense.algorithm import Algorithm, Floats, dense_bytes
from hpc_fl.collectives.dense.ring import Course, Ring
from hpc_fl.comm.transport import Transport
from hpc_fl.privacy.gaussian import discrete_gaussian, gaussian
from hpc_fl.privacy.integers import Integers, exponents_of
from hpc_fl.privacy.masks import Stream, Words
from hpc_fl.privacy.member import SEALED, Member, Public, left_over
from hpc_fl.privacy.shamir import SHARE
from hpc_fl.telemetry.ledger import Ledger

_KEY: Final = 32
_NO_NOISE: Final = 0.0, 0.0
_AHEAD: Final = 16
"""Segments under way at once. A rank masks so many before it looks at the first that arrives. (Four hosts at
1 Gbit/s, 25 million elements, medians of three: 1.47 s with 64, 1.36 s with 32, 1.33 s with 16, 1.35 s with
8.)
"""


class SecureSum(Algorithm):
    """Sums float32 buffers, as integers of ``bits``; see :class:`Algorithm`. Making one is collective.

    ``threshold``: the share of the members without which no sum can be opened, more than a half. All keys
    are drawn from the operating system's random source, for each call anew; ``seed`` only rounds.
    """

    name = "secure"

    def __init__(
        self, transport: Transport, ledger: Ledger, *, threshold: float = 0.6, bits: int = 32, seed: int = 0
    ) -> None:
        super().__init__(transport, ledger)
        self._threshold, self._bits, self._seed = threshold, bits, seed
        self._channel = X25519PrivateKey.generate()
        self._channels = self._from_all(self._channel.public_key().public_bytes_raw())
        self._ring, self._noise = _MaskedRing(transport, ledger, ahead=_AHEAD), _NO_NOISE
        self.among(range(transport.size))

    def among(
        self, members: Collection[int], present: Collection[int] | None = None, round_: int = 0
    ) -> None:
        """Says which ranks the next calls are for, the same on every rank: the ``members`` draw keys, and
        those ``present`` (None: all of them) have something to add. The others pass on what is not theirs.
        """
        self._members = sorted(members)
        self.present = frozenset(self._members if present is None else present)
        self._random = np.random.default_rng([self._seed, round_, self._transport.rank])

    def noisy(self, deviation: float, bound: float) -> None:
        """The next call alone: this rank adds discrete Gaussian noise of its own, and every rank's numbers
        are at most ``bound``, the same on all; the scale then says nothing about them.
        """
        self._noise = deviation, bound

    @property
    def needed(self) -> int:
        """How many members must have something to add, or the sum cannot be opened."""
        return max(min(2, len(self._members)), ceil(self._threshold * len(self._members)))

    def _sum(self, array: Floats) -> None:
        """Agree on a fixed-point grid and sum ``array`` in place, with the noise set by :meth:`noisy`."""
        transport, (deviation, bound) = self._transport, self._noise
        self._noise = _NO_NOISE
        if transport.size == 1:
            if deviation:
                array += gaussian(deviation, len(array))
            return
        integers, here = Integers(self._bits, transport.size), transport.rank in self.present
        if bound:
            exponents = exponents_of(np.full_like(array, bound))
            deviation *= integers.unit(bound)
        else:
            exponents = exponents_of(array if here else np.zeros_like(array))
            transport.allreduce(exponents, "max")
            self._ledger.add("headers", dense_bytes(len(exponents), transport.size, 1))
        self._sum_on_grid(array, integers, exponents, deviation)

    def _sum_on_grid(
        self, array: Floats, integers: Integers, exponents: NDArray[np.int8], deviation: float
    ) -> None:
        """Sum under masks. ``deviation`` is the standard deviation of this rank's noise, in grid steps."""
        here = self._transport.rank in self.present
        in_place = integers.each == 1
        words = array.view(np.uint32) if in_place else np.empty(integers.words(len(array)), np.uint32)
        publics, member = self._share_secrets()
        masks = member.masks() if here and member is not None else []

        def fill(part: slice) -> None:
            if not here:
                words[part] = 0
                return
            first = part.start * integers.each
            numbers = array[first : part.stop * integers.each]
            words[part] = integers.encode(numbers, exponents, first, self._random)
            add_noise(words[part], deviation)
            _put_on(masks, words, part)

        course = self._ring.add(words, fill)
        left = self._open(publics, member if here else None)

        def finish(part: slice) -> None:
            integers.decode(words[part], exponents, part.start * integers.each, len(self.present), array)

        self._ring.spread(words, course, partial(_put_on, left, words), finish)

    def _share_secrets(self) -> tuple[dict[int, Public], Member | None]:
        """The public keys of the members; and this rank, if it is one, with shares of all their secrets."""
        rank, size = self._transport.rank, self._transport.size
        member = Member(rank, self.needed, self._channel) if rank in self._members else None
        masks = self._from_all(bytes(_KEY) if member is None else member.public.mask)
        publics = {place: Public(self._channels[place], masks[place]) for place in self._members}
        sealed = np.zeros((size, SEALED), np.uint8)
        if member is not None:
            for place, text in member.share(publics).items():
                sealed[place] = np.frombuffer(text, np.uint8)
        received = np.empty_like(sealed)
        self._transport.alltoall(sealed, received)
        self._ledger.add("headers", (size - 1) * SEALED)
        if member is not None:
            member.take({place: received[place].tobytes() for place in publics if place != rank})
        return publics, member

    def _open(self, publics: Mapping[int, Public], member: Member | None) -> list[tuple[Stream, bool]]:
        """What takes off the masks that are left on the sum, by the shares of those who are present."""
        mine = {} if member is None else member.open(self.present)
        said = self._from_all(b"".join(mine.get(place, 0).to_bytes(SHARE) for place in self._members))
        opened = {
            holder: {
                place: int.from_bytes(said[holder][i * SHARE : (i + 1) * SHARE])
                for i, place in enumerate(self._members)
            }
            for holder in sorted(self.present)
        }
        return left_over(publics, self.present, opened, self.needed)

    def _from_all(self, mine: bytes) -> list[bytes]:
        """As many bytes of every rank (collective)."""
        table = np.empty((self._transport.size, len(mine)), np.uint8)
        self._transport.allgather(np.frombuffer(mine, np.uint8), table)
        self._ledger.add("headers", allgather_bytes_sent(len(mine), self._transport.size))
        return [row.tobytes() for row in table]


def add_noise(words: Words, deviation: float) -> None:
    """Add discrete Gaussian noise with this standard deviation to ``words``, in place and modulo 2^32."""
    if deviation:
        words += discrete_gaussian(deviation, len(words)).astype(np.int32).view(np.uint32)


def _put_on(masks: Sequence[tuple[Stream, bool]], words: Words, part: slice) -> None:
    for stream, subtract in masks:
        stream.add(words[part], part.start, subtract=subtract)


class _MaskedRing(Ring):
    """A ring for words, which are added modulo 2^32, in two halves."""

    def add(self, words: Words, fill: Callable[[slice], None]) -> Course:
        """Adds ``words`` over the ranks, after which each has the sum of one chunk. ``fill`` writes a part of
        them, when it is needed for the first time.
        """
        self._before = fill
        course = self._course(len(words))
        self._go_round(words, course, range(course.added))
        return course

    def spread(
        self,
        words: Words,
        course: Course,
        clear: Callable[[slice], None],
        finish: Callable[[slice], None],
    ) -> None:
        """Brings the sums to all ranks; ``clear`` changes a part of them before, and ``finish`` is called for
        each when it is here and needed no more.
        """
        self._before, self._finish = clear, finish
        self._go_round(words, course, range(course.added, course.items))

    def _source(self, array: NDArray[Any], course: Course, item: int) -> NDArray[Any]:
        part = course.sent(item)
        if item % course.added < course.segments:  # of each half the first step
            self._before(part)
        return array[part]

    def _arrived(self, array: NDArray[Any], course: Course, item: int) -> None:
        if item < course.added:
            self._before(course.received(item))
        super()._arrived(array, course, item)
        if item >= course.items - course.segments:  # it goes no further
            self._finish(course.received(item))

    def _left(self, array: NDArray[Any], course: Course, item: int) -> None:
        if item >= course.added:
            self._finish(course.sent(item))

    def _slot(self, item: int, part: slice) -> NDArray[Any]:
        return super()._slot(item, part).view(np.uint32)
