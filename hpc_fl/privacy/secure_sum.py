"""An allreduce under masks, from which no rank learns more than the sum.

A rank converts its numbers to integers and adds masks that cancel in the sum (:mod:`member`). The words then
pass through a ring (:mod:`hpc_fl.collectives.dense.ring`)::

    reduce-scatter    a rank masks each segment when it first needs it, while others are in flight
    opening           the ranks reveal shares of the masks that remain on the sum
    allgather         a rank removes those masks from the chunk whose sum it holds, and passes the chunk on

Each rank therefore generates the remaining masks for one chunk, and not for the whole buffer. The scale of
the integers comes from a masked maximum (:mod:`masked_allreduce`), so no message shows a rank's magnitudes.

The ring's schedule (a plan) numbers each rank's messages as items, of which each sends one segment of a chunk
in one step. The first half, ``plan.added`` items, is the reduce-scatter, and the second half the allgather.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from math import ceil
from typing import Any, Final

import numpy as np
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from numpy.typing import NDArray

from hpc_fl.collectives.allgather import allgather_bytes_sent
from hpc_fl.collectives.dense.algorithm import Algorithm, Floats
from hpc_fl.collectives.dense.ring import Ring, RingPlan
from hpc_fl.comm.gate import declare, protected
from hpc_fl.comm.gate.kinds.updates import SUM_KEYS
from hpc_fl.comm.transport import Transport
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.privacy.fixed_point import (
    NOT_FINITE,
    FixedPoint,
    exponents_of,
    largest_exponents,
    uniform_exponents,
)
from hpc_fl.privacy.masked_allreduce import MaskedAllreduce
from hpc_fl.privacy.masks import Masks, Words
from hpc_fl.privacy.member import SEALED_SHARES_BYTES, Member, PublicKeys, unmasking_streams
from hpc_fl.privacy.shamir import SHARE

_KEY: Final = 32
_AHEAD: Final = 16
"""The number of segments in flight. A rank masks this many before it waits for the first one."""


class SecureSum(Algorithm):
    """Sums float32 buffers as masked integers; see :class:`Algorithm`. Every rank must construct one.

    Mask keys come from the operating system's random source and are drawn again for each call. If any
    number is not finite, the whole sum is NaN.

    Args:
        transport: The ranks that take part, declared with the kind of the numbers.
        ledger: Counts the bytes that are sent.
        threshold: The share of the members that is needed to open a sum. It must exceed one half.
        bits: The width of each number. Below 32, numbers are rounded stochastically.
        seed: The seed of stochastic rounding.

    Attributes:
        rounding_error: If set, ``allreduce`` writes into it what rounding below 32 bits took from this
            rank's numbers.
        before_opening: Is called on every rank before it sends anything that lets a sum be opened.
    """

    name = "secure"
    form = "masked"
    """The form in which a rank's numbers leave it, for the audit log."""

    def __init__(
        self, transport: Transport, ledger: Ledger, *, threshold: float = 0.6, bits: int = 32, seed: int = 0
    ) -> None:
        super().__init__(transport, ledger)
        self._threshold = threshold
        self._bits = bits
        self._seed = seed
        self._keys = declare(transport, SUM_KEYS)
        self._scales = MaskedAllreduce(transport, ledger)
        self._channel = X25519PrivateKey.generate()
        self._channels = self._allgather_bytes(self._channel.public_key().public_bytes_raw())
        self._ring = _MaskedRing(protected(transport, "masked"), ledger, ahead=_AHEAD)
        self._packed: Words = np.empty(0, np.uint32)
        self.before_opening: Callable[[], None] = lambda: None
        self.rounding_error: Floats | None = None
        self.among(range(transport.size))

    def among(
        self, members: Collection[int], present: Collection[int] | None = None, round_: int = 0
    ) -> None:
        """Name the ranks of the next calls. Every rank must pass the same arguments.

        Args:
            members: The ranks that draw keys. The other ranks only forward messages.
            present: The members that contribute a buffer, or None for all of them.
            round_: The round, which seeds stochastic rounding.
        """
        self._members = sorted(members)
        self.present = frozenset(self._members if present is None else present)
        self._random = np.random.default_rng([self._seed, round_, self._transport.rank])

    @property
    def needed(self) -> int:
        """The number of members that must contribute before the sum can be opened."""
        return max(min(2, len(self._members)), ceil(self._threshold * len(self._members)))

    def _sum(self, array: Floats) -> None:
        """Agree on a fixed-point grid and sum ``array`` in place."""
        transport = self._transport
        if transport.size == 1:
            return

        fixed_point = FixedPoint(self._bits, transport.size)
        contributes = transport.rank in self.present
        exponents = exponents_of(array) if contributes else uniform_exponents(0.0, len(array))
        exponents = largest_exponents(exponents, self._scales.maximum)
        if (exponents == NOT_FINITE).any():
            array.fill(np.nan)
            return
        self._sum_on_grid(array, fixed_point, exponents)

    def sum_integers(self, integers: NDArray[np.int32]) -> None:
        """Sum integers exactly and in place. The sum must fit into int32. Every rank must call this."""
        if self._transport.size > 1:
            self._sum_words(integers.view(np.uint32), lambda _: None, lambda _: None)

    def _sum_on_grid(self, array: Floats, integers: FixedPoint, exponents: NDArray[np.int8]) -> None:
        """Sum ``array`` in place under masks, on the grid that ``exponents`` give."""
        in_place = integers.each == 1  # With one value per word, the words overwrite the floats.
        word_count = integers.words(len(array))
        # The packed words are reused, because new memory costs page faults. A call that fails does not hand
        # them back, because its messages may still be in flight.
        packed = self._packed
        self._packed = np.empty(0, np.uint32)
        if not in_place and len(packed) < word_count:
            packed = np.empty(word_count, np.uint32)
        words = array.view(np.uint32) if in_place else packed[:word_count]

        def encode(part: slice) -> None:
            part_words = words[part]
            error = self.rounding_error
            integers.encode(array, exponents, part.start, self._random, part_words)
            if error is not None and not in_place:
                # The rounding error is the values minus what their words decode to.
                integers.decode(part_words, exponents, part.start, 1, error)
                for _, values in integers.fields(len(array), part.start, len(part_words)):
                    np.subtract(array[values], error[values], out=error[values])

        def decode(part: slice) -> None:
            integers.decode(words[part], exponents, part.start, len(self.present), array)

        self._sum_words(words, encode, decode)
        self._packed = packed

    def _sum_words(
        self, words: Words, encode: Callable[[slice], None], decode: Callable[[slice], None]
    ) -> None:
        """Sum ``words`` under masks. ``encode`` writes a part of them, and ``decode`` reads a summed part."""
        contributes = self._transport.rank in self.present
        publics, member = self._share_secrets()
        masks = Masks(member.masks() if contributes and member is not None else [])

        def fill(part: slice) -> None:
            if contributes:
                encode(part)
                masks.apply(words[part], part.start)
            else:
                words[part] = 0

        plan = self._ring.add(words, fill)
        self.before_opening()
        remaining_masks = self._open(publics, member if contributes else None)
        self._ring.spread(words, plan, lambda part: remaining_masks.apply(words[part], part.start), decode)

    def _share_secrets(self) -> tuple[dict[int, PublicKeys], Member | None]:
        """Exchange keys and secret shares. Return the members' public keys, and this rank if it is one."""
        rank = self._transport.rank
        size = self._transport.size
        member = Member(rank, self.needed, self._channel) if rank in self._members else None
        mask_keys = self._allgather_bytes(bytes(_KEY) if member is None else member.public.mask)
        publics = {place: PublicKeys(self._channels[place], mask_keys[place]) for place in self._members}

        sealed = np.zeros((size, SEALED_SHARES_BYTES), np.uint8)
        if member is not None:
            for place, ciphertext in member.share(publics).items():
                sealed[place] = np.frombuffer(ciphertext, np.uint8)
        received = np.empty_like(sealed)
        self._keys.alltoall(sealed, received)
        self._ledger.add("headers", (size - 1) * SEALED_SHARES_BYTES)
        if member is not None:
            member.take({place: received[place].tobytes() for place in publics if place != rank})
        return publics, member

    def _open(self, publics: Mapping[int, PublicKeys], member: Member | None) -> Masks:
        """Reconstruct the masks that remain on the sum from the shares of the present members."""
        # A rank's message is one share for each member, or zeros if the rank does not contribute.
        shares = {} if member is None else member.open(self.present)
        message = b"".join(shares.get(place, 0).to_bytes(SHARE) for place in self._members)
        messages = self._allgather_bytes(message)

        # opened[holder][place] is the share that the rank `holder` has of a secret of the member `place`.
        opened = {
            holder: {
                place: int.from_bytes(messages[holder][i * SHARE : (i + 1) * SHARE])
                for i, place in enumerate(self._members)
            }
            for holder in sorted(self.present)
        }
        return Masks(unmasking_streams(publics, self.present, opened, self.needed))

    def _allgather_bytes(self, local_bytes: bytes) -> list[bytes]:
        """Gather equally long byte strings from all ranks (collective)."""
        table = np.empty((self._transport.size, len(local_bytes)), np.uint8)
        self._keys.allgather(np.frombuffer(local_bytes, np.uint8), table)
        self._ledger.add("headers", allgather_bytes_sent(len(local_bytes), self._transport.size))
        return [row.tobytes() for row in table]


class _WindowedPlan(RingPlan):
    """A ring schedule that takes ``window`` segments through all steps of a half before it starts the next.

    The first step of each half masks twice as much as any other step, or all that the half masks. Windows
    spread that work over the whole transfer, and a segment is forwarded while it is still in the cache.
    """

    def __init__(self, n: int, ranks: int, rank: int, segments: int, window: int) -> None:
        self._window = min(window, segments)
        # The number of segments is rounded up to whole windows.
        super().__init__(n, ranks, rank, ceil_div(segments, self._window) * self._window)

    def hop(self, item: int) -> int:
        """Return the item's step within its half, from 0 to ``ranks`` - 2."""
        return item // self._window % (self.ranks - 1)

    def sent(self, item: int) -> slice:
        return super().sent(self._in_step_order(item))

    def received(self, item: int) -> slice:
        # A rank receives the segment that it sends one step later.
        return super().sent(self._in_step_order(item) + self.segments)

    def _in_step_order(self, item: int) -> int:
        """Renumber an item from (half, window, step, segment) to RingPlan's (half, step, segment)."""
        half, place = divmod(item, self.added)
        segment = place // (self._window * (self.ranks - 1)) * self._window + place % self._window
        return half * self.added + self.hop(item) * self.segments + segment


class _MaskedRing(Ring):
    """A ring allreduce modulo 2^32 whose reduce-scatter and allgather are separate calls."""

    def add(self, words: Words, fill: Callable[[slice], None]) -> RingPlan:
        """Reduce-scatter ``words``. ``fill`` writes each part of them just before it is first needed."""
        steps = self._plan(len(words))
        plan = _WindowedPlan(len(words), steps.ranks, steps.rank, steps.segments, self._ahead)
        self._before = fill
        self._hop = plan.hop
        self._run_items(words, plan, range(plan.added))
        return plan

    def spread(
        self,
        words: Words,
        plan: RingPlan,
        clear: Callable[[slice], None],
        finish: Callable[[slice], None],
    ) -> None:
        """Allgather the sums. ``clear`` unmasks a part first, and ``finish`` gets each completed part."""
        self._before = clear
        self._finish = finish
        self._run_items(words, plan, range(plan.added, plan.items))

    def _source(self, array: NDArray[Any], plan: RingPlan, item: int) -> NDArray[Any]:
        """Return an item's send buffer. In the first step of a half, fill or unmask the part first."""
        part = plan.sent(item)
        if self._hop(item) == 0:
            self._before(part)
        return array[part]

    def _on_received(self, array: NDArray[Any], plan: RingPlan, item: int) -> None:
        # In the reduce-scatter, this rank's masked words must exist before the partial sum is added to them.
        if item < plan.added:
            self._before(plan.received(item))
        super()._on_received(array, plan, item)
        # A part from the allgather's last step is not forwarded, so it is complete now.
        if item >= plan.added and self._hop(item) == plan.ranks - 2:
            self._finish(plan.received(item))

    def _on_sent(self, array: NDArray[Any], plan: RingPlan, item: int) -> None:
        # Any other part is finished only once it has been sent, because `finish` may overwrite the words.
        if item >= plan.added:
            self._finish(plan.sent(item))

    def _slot(self, item: int, part: slice) -> NDArray[Any]:
        return super()._slot(item, part).view(np.uint32)
