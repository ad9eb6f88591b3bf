"""Lookahead gossip: training continues from the mixed public copies, moved ahead along their trend.

The public copies h_i are those of CHOCO (:mod:`hpc_fl.gossip.choco`). CHOCO leaves what was not sent inside
the model, where on non-IID data it pulls the nodes apart faster than a stable step can bring them together.
Here it waits outside the model, in a residual e_i that decays::

    d_i = x_i + e_i - h_i
    q_i = Q(d_i)                                 is sent
    h_i = h_i + q_i
    l_i = ||d_i - q_i||^2 / ||d_i||^2            the share that the payload lost
    e_i = kept (d_i - q_i)
    m_i = 0.5 m_i + sum_j w_ij q_j               the trend of the neighbourhood
    x_i = h_i + step sum_j w_ij (h_j - h_i) + a_i m_i

The decay drops part of each update, and the lookahead a_i m_i makes up for it. The gain a_i grows with
l_i, so a lossless codec gives plain gossip. An element that starts to oscillate soon dominates the payloads,
which lowers l_i and damps it. On a periodic graph, part of d_i - q_i stays in x_i (see :class:`Damping`).

Because the residual decays, a sparsifier would never send an element whose updates are small, and the
element would never train. It may therefore select in a new random basis in every third round. On a
periodic graph, each link does so in every third period.

Plain and quantised top-k, and 1-bit with its default blocks, take two fused passes over a node's buffers, one
before the payloads are sent and one after they have arrived. All other cases apply each payload by itself.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from typing import ClassVar, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor

from hpc_fl.collectives.dense.algorithm import keep_alive_on_error, wait_all
from hpc_fl.collectives.messages import progress, send_gossip
from hpc_fl.comm.staging import takes_device_memory
from hpc_fl.comm.transport import Request, Transport
from hpc_fl.compression import Codec, Identity, OneBit, Payload, QTopK, TopK
from hpc_fl.compression.arrays import all_finite, as_array, as_tensor, move_all_like
from hpc_fl.compression.backends import Array, backend_of, on_device
from hpc_fl.compression.nearest_blocks import SIGN_BLOCK
from hpc_fl.compression.reading import Reading
from hpc_fl.compression.rotation import Rotation
from hpc_fl.compression.sections import sections_of
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.multidevice import parts_of, place_like
from hpc_fl.core.norms import dot
from hpc_fl.core.state import PartyStates
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.errors import CodecError, NotFiniteError
from hpc_fl.gossip.encoded import EncodedMixer, IncomingPayloads, Step, detached
from hpc_fl.gossip.routes import Placement, Routes
from hpc_fl.gossip.selection_table import receive_selections, tables_of
from hpc_fl.gossip.sign_table import SignTable
from hpc_fl.gossip.topology import MixingMatrix

_ROTATES_EVERY: Final = 3
"""Rotated calls send the small updates. The others send the large ones, which a rotation would blur."""
_TREND_KEPT: Final = 0.5
GAIN_SLOPE: Final = 0.7
"""The gain is this times l_i, up to its bound: about 0.25 for signs and 0.45 for top-k 1%."""
_TOP_K: Final = (TopK, QTopK)
_MOST_FUSED_SOURCES: Final = 16
"""The fused passes hold all of a node's payloads at once: 5% of a row each for 1-bit, 20% for top-k 5%."""


class Damping(NamedTuple):
    """The numbers that trade the dropped part of the updates against stability.

    Attributes:
        kept: The share of the residual that is kept. An unsent pull piles up to 1 / (1 - kept) times its
            size, and then overshoots.
        max_gain: The bound of a_i. An element that is always sent has the momentum 0.5 + a_i.
        in_model: The share of the unsent difference that stays in the row, as all of it does in CHOCO.
    """

    kept: float
    max_gain: float
    in_model: float = 0.0

    def momentum(self, lost: float, period: int) -> float:
        """Return the heavy-ball momentum that amplifies a steady, fully sent update as much as lookahead.

        ``lost`` is l_i. On a periodic graph, a trend is the move of a whole ``period``.
        """
        gain = min(self.max_gain, GAIN_SLOPE * max(lost, 0.0))
        return round(period * gain / (1 - _TREND_KEPT), 2)


CAUTIOUS: Final = Damping(kept=0.5, max_gain=0.1)
"""The damping that was stable on every static built-in graph. :mod:`hpc_fl.gossip.training` relaxes it."""


@dataclass
class _NodeState:
    """The state of one node, (n,) each: h_i, sum_j w_ij (h_j - h_i), m_i and e_i."""

    public: Tensor
    pull: Tensor
    trend: Tensor
    residual: Tensor

    @classmethod
    def starting_at(cls, public: Tensor) -> "_NodeState":
        """Return the state of a node that has the same ``public`` copy as all its neighbours."""
        return cls(public, torch.zeros_like(public), torch.zeros_like(public), torch.zeros_like(public))


STATE_NAMES: Final = tuple(field.name for field in fields(_NodeState))
"""The tensors of a node in :meth:`LookaheadMixer.state`."""


class LookaheadMixer(EncodedMixer):
    """Compressed gossip for models in training, with a contractive codec and a fixed mixing matrix.

    Unlike the other mixers it does not preserve the mean of the rows, so it does not suit pure averaging.
    It holds four (n,) buffers per hosted node. The neighbours must know each other's rows at the start:
    without :meth:`agree`, and after :meth:`reset`, the next call sends them uncompressed. A node whose row is
    not finite keeps its row and its public copy.

    The arguments are those of :class:`EncodedMixer`, where the step size is 1 by default, ``damping``, and
    ``rotates``, which makes the codec work in a new basis in every third call, with one more temporary (n,).
    Mixing raises :class:`CodecError` if the codec is not contractive or the row length changes,
    :class:`TransportError` if the matrix changes without a reset, and :class:`NotFiniteError` if a row that
    is to be sent uncompressed is not finite.
    """

    name: ClassVar[str] = "lookahead"

    def __init__(
        self,
        transport: Transport,
        ledger: Ledger,
        placement: Placement,
        codec: Codec,
        step: Step = None,
        *,
        damping: Damping = CAUTIOUS,
        rotates: bool = False,
    ) -> None:
        super().__init__(transport, ledger, placement, codec, step if isinstance(step, float | int) else 1.0)
        self._kept: dict[int, _NodeState] = {}
        self._matrix: MixingMatrix | None = None
        self._introduces = False
        self._damping = damping
        self._rotates = rotates
        self._rotation: Rotation | None = None
        self._fuses_selections = False
        self._squares: dict[int, Tensor] = {}
        """||d_i||^2 of each node, between the fused passes of top-k."""

    @property
    def _has_copies(self) -> bool:
        return bool(self._kept)

    def _mix(self, rows: Tensor, routes: Routes, round_: int) -> tuple[int, ...]:
        self._squares = {}
        fuses = self._can_fuse(rows, routes)
        self._fuses_selections = fuses and self.codec.selects
        # Fused 1-bit replaces the whole step, unless a row is not finite. Fused top-k (a codec that
        # ``selects``) uses the base class's step, with its two passes in _encode and _apply.
        if fuses and not self.codec.selects:
            self._agree_on_rows(rows)
            self._prepare(rows, routes, round_)
            arrays = [as_array(row) for row in rows]
            with on_device(arrays[0]):
                if self._mix_fused(rows, arrays, routes):
                    return ()
        return super()._mix(rows, routes, round_)

    def _can_fuse(self, rows: Tensor, routes: Routes) -> bool:
        """Return whether this call can use the two fused passes instead of applying payloads one by one."""
        is_plain_1_bit = type(self.codec) is OneBit and self.codec.block == SIGN_BLOCK and not self._rotates
        is_top_k = type(self.codec) in _TOP_K and len(sections_of(rows.shape[1])) == 1
        # The kernels need existing public copies, and a neighbour for every node (a self-weight below 1).
        if not (
            (is_plain_1_bit or is_top_k) and self._kept and rows.numel() and max(routes.self_weights) < 1
        ):
            return False
        return all(len(routes.matrix.sources(node)) <= _MOST_FUSED_SOURCES for node in self._nodes)

    def _mix_fused(self, rows: Tensor, arrays: Sequence[Array], routes: Routes) -> bool:
        """Take 1-bit's fused passes. Return False, with nothing changed or sent, if a row is not finite."""
        backend = backend_of(arrays[0])
        table = SignTable(arrays[0], len(rows), len(routes.received))
        # Each state is [public, pull, trend, residual].
        states = [[*map(as_array, vars(self._kept[node]).values())] for node in self._nodes]

        # 1. The first pass encodes each d_i into the table.
        for row, (x, (public, _, _, residual)) in enumerate(zip(arrays, states, strict=True)):
            backend.encode_difference(
                x, public, residual, table.bits[row], table.scales[row], table.squares[row]
            )
        if (lost := table.lost_shares()) is None:
            return False
        self.payload_bytes = [self.codec.nbytes(rows.shape[1])] * len(rows)

        # 2. Exchange the payloads. ``places`` maps each node to the table row of its payload.
        sends: list[Request] = []
        arrivals = IncomingPayloads(self._transport, self.codec, routes, rows)
        with keep_alive_on_error(sends, arrivals):
            on_host = not takes_device_memory(self._transport)
            outgoing = table.payloads([sent.row for sent in routes.sent], on_host=on_host)
            for sent, payload in zip(routes.sent, outgoing, strict=True):
                sends += send_gossip(self._transport, self._ledger, payload, sent.ranks)
                progress(sends)
            hosted_places = {node: row for row, node in enumerate(self._nodes)}
            places = hosted_places | dict(table.receive(arrivals))
            wait_all(*sends)

        # 3. The second pass updates each row and its state. Each hosted node has two arrays in ``terms``:
        # the table rows of the payloads that it adds, and their weights.
        terms = move_all_like(
            [array for node in self._nodes for array in _terms(routes, node, places)], arrays[0]
        )
        for row, (x, state) in enumerate(zip(arrays, states, strict=True)):
            payloads = table.bits, table.scales, *terms[2 * row : 2 * row + 2]
            backend.mix_lookahead(*[*payloads, *self._factors(lost[row]), x, *state])
        return True

    def _factors(self, lost: float) -> tuple[float, ...]:
        """Return the fused kernels' step, gain, share in the model and kept share, given l_i."""
        kept, _, in_model = self._damping
        return self.step or 1.0, self._gain(lost), in_model, kept * (1 - in_model)

    def _gain(self, lost: float) -> float:
        """Return a_i, given l_i. Rounding hides the order of l_i's sums, which depends on the devices."""
        return min(self._damping.max_gain, GAIN_SLOPE * round(lost, 3))

    def _prepare(self, rows: Tensor, routes: Routes, round_: int) -> Codec:
        self._require_public_copies(rows.shape[1], self._matrix, routes.matrix)
        self._matrix = routes.matrix
        # Without public copies, this call introduces the rows to the neighbours by sending them uncompressed.
        self._introduces = not self._kept
        if self._introduces:
            if not all(map(all_finite, rows)):
                raise NotFiniteError("lookahead gossip: a row is not finite, and has no public copy yet")
            self._kept = {node: _NodeState.starting_at(torch.zeros_like(rows[0])) for node in self._nodes}

        for node, kept in self._kept.items():
            if kept.public.numel() != rows.shape[1]:
                raise CodecError(
                    f"lookahead gossip: rows of {rows.shape[1]} elements, node {node} had "
                    f"{kept.public.numel()}: use one mixer for each buffer, or call reset() on all ranks"
                )
            self._kept[node] = _NodeState(*(place_like(tensor, rows) for tensor in vars(kept).values()))

        # The basis depends only on the round, so the receivers know it without a message.
        call_number = round_ // self.period + 1
        rotates = self._rotates and not self._introduces and call_number % _ROTATES_EVERY == 0
        self._rotation = Rotation(rows.shape[1], round_) if rotates else None
        return Identity() if self._introduces else self.codec

    def _encode(self, codec: Codec, node: int, x: Tensor, round_: int) -> Payload:
        kept = self._kept[node]
        # d_i = x_i + e_i - h_i takes the place of e_i. Subtracting the payload later leaves d_i - q_i there.
        difference = kept.residual
        if self._fuses_selections:
            array = as_array(x)
            backend = backend_of(array)
            # The first fused pass also writes each block's sum of squares, which gives ||d_i||^2.
            squares = backend.empty(ceil_div(array.size, SIGN_BLOCK), "float32")
            backend.store_difference(array, as_array(kept.public), as_array(difference), squares)
            self._squares[node] = as_tensor(squares).sum(dtype=torch.float64)
        else:
            difference.add_(x).sub_(kept.public)
        try:
            encoded = difference if self._rotation is None else self._rotation.rotated(difference)
            return detached(codec.encode(encoded), encoded)
        except NotFiniteError:
            # A NaN must not stay in the residual, where it would spoil every later round.
            difference.zero_()
            raise

    def _apply(
        self, rows: Tensor, routes: Routes, local_payloads: list[Payload | None], arrivals: IncomingPayloads
    ) -> None:
        if self._fuses_selections and all(payload is not None for payload in local_payloads):
            self._mix_selections(
                rows, routes, [payload for payload in local_payloads if payload is not None], arrivals
            )
        else:
            self._apply_each(rows, routes, local_payloads, arrivals)

    def _mix_selections(
        self, rows: Tensor, routes: Routes, local_payloads: list[Payload], arrivals: IncomingPayloads
    ) -> None:
        """Take the second fused pass of top-k."""
        selections = receive_selections(
            dict(zip(self._nodes, local_payloads, strict=True)), arrivals, as_array(rows[0])
        )
        tables = tables_of(selections, rows.shape[1], self._rotation)
        for row, node in enumerate(self._nodes):
            _, sent_values = selections[node]
            lost = _unselected_share(sent_values, float(self._squares[node]))
            # The terms are sorted by node, so that the rounding does not depend on the placement.
            terms = [(node, 1.0), *sorted(routes.matrix.sources(node))]
            buffers = [*map(as_array, (rows[row], *vars(self._kept[node]).values()))]
            for table in tables:
                table.mix(terms, (routes.self_weights[row], *self._factors(lost)), buffers)

    def _apply_each(
        self, rows: Tensor, routes: Routes, local_payloads: list[Payload | None], arrivals: IncomingPayloads
    ) -> None:
        kept = [self._kept[node] for node in self._nodes]
        gains: dict[int, float] = {}
        for state in kept:
            state.trend.mul_(_TREND_KEPT)

        def unrotated(reading: Reading) -> Reading:
            return reading if self._rotation is None else self._rotation.rotated_back(reading, rows[0])

        def take(reading: Reading, row: int, weight: float, own_weight: float = 0.0) -> None:
            # The pull sum_j w_ij (h_j - h_i) gains w_ij q_j from each neighbour, and (w_ii - 1) q_i from the
            # node itself.
            reading.add(weight - own_weight, as_array(kept[row].pull))
            if not self._introduces:  # A whole model is no trend.
                reading.add(weight, as_array(kept[row].trend))

        # 1. Apply the hosted nodes' payloads to their own state and to their neighbours on this rank.
        for row, payload in enumerate(local_payloads):
            if payload is not None:
                sent = arrivals.codec.read(payload, as_array(rows[row]))
                reading = unrotated(sent)
                selected = sent.values if type(arrivals.codec) in _TOP_K else None
                gains[row] = self._gain(_publish(reading, kept[row], selected))
                take(reading, row, routes.self_weights[row], own_weight=1.0)
                for receiver, weight in routes.inside[row]:
                    take(reading, receiver, weight)

        # 2. Apply the payloads from other ranks.
        for receivers, arrived in arrivals.readings():
            if arrived is not None:
                reading = unrotated(arrived)
                for receiver, weight in receivers:
                    take(reading, receiver, weight)

        # 3. Rebuild each finite row from its state.
        for row, gain in gains.items():
            if (
                routes.self_weights[row] >= 1
            ):  # A node without neighbours has no reason to drop any of its update.
                kept[row].residual.zero_()
            else:
                # x_i = h_i + step * pull + a_i m_i. Starting from h_i and not from x_i takes the unsent part
                # out of the model.
                torch.add(kept[row].public, kept[row].pull, alpha=self.step or 1.0, out=rows[row])
                rows[row].add_(kept[row].trend, alpha=gain)
                if in_model := self._damping.in_model:
                    rows[row].add_(kept[row].residual, alpha=in_model)
                kept[row].residual.mul_(self._damping.kept * (1 - in_model))

    def agree(self, values: Tensor) -> None:
        """Set every public copy to ``values`` without communication. See :meth:`Mixer.agree`."""
        self.reset()
        self._kept = {node: _NodeState.starting_at(values.clone()) for node in self._nodes}

    def state(self) -> PartyStates:
        """Return each hosted node's ``public``, ``pull``, ``trend`` and ``residual``, all (n,)."""
        return {node: dict(vars(kept)) for node, kept in self._kept.items()}

    def restore(self, state: Mapping[int, Mapping[str, Tensor]]) -> None:
        """Load copies from a result of :meth:`state`, or from CHOCO's.

        Every rank must call this with states of the same round, and continue with the same matrix.
        """
        self.reset()
        for node in self._nodes:
            if saved := state.get(node):
                # CHOCO has the same public copies and pulls, but no trend and no residual.
                if "trend" not in saved:
                    zeros = torch.zeros_like(saved["public"])
                    saved = {"trend": zeros, "residual": zeros, **saved}
                self._kept[node] = _NodeState(*(saved[name].clone() for name in STATE_NAMES))

    def reset(self) -> None:
        self._kept = {}
        self._matrix = None


def _terms(routes: Routes, node: int, places: Mapping[int, int]) -> tuple[Array, Array]:
    """Return the table rows of the payloads that a node takes, and their weights.

    Its own comes first and the others by node, so that no bit of the result depends on the placement.
    """
    sources = sorted((source, weight) for source, weight in routes.matrix.sources(node) if source in places)
    nodes, weights = zip((node, routes.matrix.self_weight(node)), *sources, strict=True)
    return np.array([places[sender] for sender in nodes], np.int32), np.array(weights, np.float32)


def _publish(sent: Reading, kept: _NodeState, selected: Array | None) -> float:
    """Move the ``sent`` part of the residual to the public copy, and return l_i.

    ``selected`` has the values of a top-k payload, from which l_i follows as in the fused passes.
    """
    before = _squared_norm(kept.residual)
    sent.add(-1.0, as_array(kept.residual))
    sent.add(1.0, as_array(kept.public))
    if selected is not None:
        return _unselected_share(selected, before)
    return _squared_norm(kept.residual) / before if 0 < before < math.inf else 0.0


def _unselected_share(values: Array, whole: float) -> float:
    """Return top-k's l_i as 1 - ||q_i||^2 / ||d_i||^2, given the ``values`` of q_i and ``whole`` = ||d_i||^2.

    It is exact if q_i is orthogonal to d_i - q_i. Quantised values nearly are, by their least-squares scale.
    """
    sent = float(as_tensor(values).square().sum(dtype=torch.float64))
    return max(0.0, 1 - sent / whole) if 0 < whole < math.inf else 0.0


def _squared_norm(x: Tensor) -> float:
    return sum(float(dot(part, part)) for part in parts_of(x))
