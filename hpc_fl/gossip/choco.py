"""CHOCO-Gossip: compressed differences to public copies.

Koloskova, Stich, Jaggi: Decentralized Stochastic Optimization and Gossip Algorithms with Compressed
Communication, ICML 2019, in the memory-efficient form (algorithm 6 of the appendix). A node keeps its public
copy h_i and z_i = sum_j w_ij (h_j - h_i)::

    q_i = Q(x_i - h_i)                           is sent
    h_i = h_i + q_i
    z_i = z_i + sum_j w_ij q_j - (1 - w_ii) q_i
    x_i = x_i + gamma z_i
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import ClassVar, Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.backends import Array
from hpc_fl.collectives.allgather import allgather_bytes_sent
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec, Kept, Payload
from hpc_fl.compression.arrays import as_array, as_tensor
from hpc_fl.compression.reading import Reading
from hpc_fl.errors import CodecError, TransportError
from hpc_fl.gossip.encoded import EncodedMixer, IncomingPayloads, Step, detached
from hpc_fl.gossip.routes import Placement, Routes
from hpc_fl.gossip.steps import codec_gamma, reach_of, usual_gamma
from hpc_fl.multidevice import layout_of, place_like
from hpc_fl.state import PartyStates
from hpc_fl.telemetry.ledger import Ledger
from hpc_fl.topology import MixingMatrix

_PUBLIC: Final = "public"
_PULL: Final = "pull"
_ENERGY: Final = "energy"
_EVERY: Final = 16
"""Calls from one measurement to the next."""
_PIECE: Final = 1 << 17
"""Elements of a piece: it stays in the cache."""
_TOGETHER: Final = 4
"""Payloads of all elements that are held, at most, to be added in one pass."""

AddPart = Callable[[float, int, Array], None]


@dataclass
class _Copies:
    """``minus_h`` (n,): -h_i, which, added to x_i, leaves what the neighbours do not know; ``pull``
    (n,): half of z_i, which is up to twice as long as any h; ``energy`` (2,) float64: ||x_i - h_i||^2
    before and after the payload measured last; ``hints``: what the codec found last time.
    """

    minus_h: Tensor
    pull: Tensor
    energy: Tensor = field(default_factory=lambda: torch.zeros(2, dtype=torch.float64))
    hints: Kept = field(default_factory=dict)


class ChocoMixer(EncodedMixer):
    """CHOCO-Gossip, for one matrix, whose columns sum to one, and any codec that contracts.

    The step gamma is by default chosen by the codec and the graph, see :mod:`hpc_fl.gossip.steps`; where it
    has to be measured, each rank sends 16 bytes to all others in the first call, and when ``round_`` is a
    multiple of 16. Keeps two buffers (n,) for each node hosted here, however many neighbours it has. A node
    that is left out keeps its public copy, and so do its neighbours.

    Raises :class:`CodecError` for a codec that does not contract and for rows of another length than before;
    :class:`TransportError` for another matrix than that of the calls since the last reset.
    """

    name: ClassVar[str] = "choco"

    def __init__(
        self, transport: Transport, ledger: Ledger, placement: Placement, codec: Codec, step: Step = None
    ) -> None:
        super().__init__(transport, ledger, placement, codec, step)
        self._asked = step
        self._reach: float | None = None
        self._adapts = self._measures = self._chooses = False
        self._kept: dict[int, _Copies] = {}
        self._matrix: MixingMatrix | None = None
        self._difference = torch.empty(0)

    def _prepare(self, rows: Tensor, routes: Routes, round_: int) -> None:
        n = rows.shape[1]
        if self.codec.contraction(n) is None:
            raise CodecError(
                f"choco gossip: {self.codec.name} gives no share of {n} elements for sure; use one that "
                "does (top-k, one bit, qsgd of 8 bits), or DeepSqueeze"
            )
        if self._matrix is not None and self._matrix is not routes.matrix and self._matrix != routes.matrix:
            raise TransportError(
                "choco gossip: another mixing matrix than before, for which what was kept is of no use; "
                "call reset() on all ranks, or take DeepSqueeze where the topology changes"
            )
        if self._matrix is None and self._asked == "codec":
            self.step = codec_gamma(self.codec, n)
        elif self._matrix is None and self._asked is None:
            self._reach = reach_of(routes.matrix, self.codec)
            self.step = usual_gamma(self.codec, n, self._reach)
            self._adapts = self.step is None
        self._matrix = routes.matrix
        self._measures = self._adapts and round_ % _EVERY == 0
        self._chooses = self._measures or self.step is None
        for node in self._nodes:
            if node not in self._kept:
                self._kept[node] = _Copies(torch.zeros_like(rows[0]), torch.zeros_like(rows[0]))
            kept = self._kept[node]
            if kept.minus_h.numel() != n:
                raise CodecError(
                    f"choco gossip: rows of {n} elements, node {node} had {kept.minus_h.numel()}: use one "
                    "mixer for each buffer, or call reset() on all ranks"
                )
            kept.minus_h, kept.pull = place_like(kept.minus_h, rows), place_like(kept.pull, rows)
        if self._difference.numel() != n:
            self._difference = layout_of(rows).empty(dtype=rows.dtype)
        self._difference = place_like(self._difference, rows)

    def _encode(self, node: int, x: Tensor, round_: int) -> Payload:
        kept, spare = self._kept[node], self._difference
        return detached(self.codec.at(round_, node).encode_sum(x, kept.minus_h, spare, kept.hints), spare)

    def _apply(
        self, rows: Tensor, routes: Routes, own: list[Payload | None], arrivals: IncomingPayloads
    ) -> None:
        kept = [self._kept[node] for node in self._nodes]
        pulls = [_Pull(as_array(one.pull)) for one in kept]
        for row, payload in enumerate(own):
            if payload is not None:
                reading = self.codec.read(payload, as_array(rows[row]))
                measures = self._measures or (self._chooses and not kept[row].energy.any())
                before = self._energy(rows[row], kept[row]) if measures else 0.0
                reading.add(-1.0, as_array(kept[row].minus_h))
                if measures:
                    after = self._energy(rows[row], kept[row])
                    kept[row].energy = torch.tensor([before, after], dtype=torch.float64)
                for taker, weight in ((row, routes.weights[row, row] - 1.0), *routes.inside[row]):
                    pulls[taker].take(weight, reading)
        if self._chooses:
            self._choose_gamma(rows.shape[1])
        for takers, arrived in arrivals.readings():
            if arrived is not None:
                for taker, weight in takers:
                    pulls[taker].take(weight, arrived)
        for row, pull in enumerate(pulls):
            pull.move(rows[row] if own[row] is not None else None, self.step or 0.0)

    def _energy(self, x: Tensor, kept: _Copies) -> float:
        """||x - h||^2."""
        torch.add(x, kept.minus_h, out=self._difference)
        return float(torch.linalg.vector_norm(self._difference, dtype=torch.float64)) ** 2

    def _choose_gamma(self, n: int) -> None:
        """Sets the step by the share that all payloads carried; None if none. Every rank must call it."""
        mine = np.zeros(2) + sum(self._kept[node].energy.numpy() for node in self._nodes)
        table = np.zeros((self._transport.size, 2))
        self._transport.allgather(mine, table)
        self._ledger.add("headers", allgather_bytes_sent(mine.nbytes, self._transport.size))
        before, after = table.sum(0).tolist()
        share = max(1 - after / before, self.codec.contraction(n) or 0.0) if before else 0.0
        self.step = min(1.0, share * (self._reach or 0.0)) or None

    def agree(self, values: Tensor) -> None:
        """See :meth:`Mixer.agree`: all public copies are ``values`` then, and need not travel."""
        self.reset()
        self._kept = {node: _Copies(-values, torch.zeros_like(values)) for node in self._nodes}

    def state(self) -> PartyStates:
        """Return each hosted node's ``public`` h_i and ``pull`` z_i, both (n,), and ``energy`` (2,).

        The tensors are formed in host memory, so that a checkpoint does not double the state on a GPU.
        """
        return {
            node: {
                _PUBLIC: kept.minus_h.to("cpu", copy=True).neg_(),
                _PULL: kept.pull.to("cpu", copy=True).mul_(2),
                _ENERGY: kept.energy,
            }
            for node, kept in self._kept.items()
        }

    def restore(self, state: Mapping[int, Mapping[str, Tensor]]) -> None:
        """Every rank must call it, with states of the same round, and go on with the same matrix."""
        self.reset()
        for node in self._nodes:
            if of := state.get(node):
                self._kept[node] = _Copies(-of[_PUBLIC], of[_PULL] / 2)
                if _ENERGY in of:  # checkpoints of earlier versions have none
                    self._kept[node].energy = of[_ENERGY].to("cpu", copy=True)

    def reset(self) -> None:
        self._kept, self._matrix = {}, None


class _Pull:
    """Adds decoded payloads to ``pull``, half of z_i: several in one pass, piece by piece."""

    def __init__(self, pull: Array) -> None:
        self._pull, self._on_host = pull, isinstance(pull, np.ndarray)
        self._waiting: list[tuple[float, AddPart]] = []

    def take(self, weight: float, reading: Reading) -> None:
        """Compute z += weight * the decoded payload. On the CPU, the addition may wait for the next pass."""
        weight /= 2
        if reading.add_part is None or not self._on_host:
            reading.add(weight, self._pull)
            return
        self._waiting.append((weight, reading.add_part))
        if len(self._waiting) == _TOGETHER:
            self.move(None, 0.0)

    def move(self, x: Tensor | None, gamma: float) -> None:
        """Add the pending payloads to z, then compute x += gamma z if ``x`` is given."""
        if x is None and not self._waiting:
            return
        if x is not None and not self._on_host:  # Cache-sized pieces would only add launches.
            x.add_(as_tensor(self._pull), alpha=2 * gamma)
            return
        for start in range(0, self._pull.size, _PIECE):
            piece = self._pull[start : start + _PIECE]
            for weight, add_part in self._waiting:
                add_part(weight, start, piece)
            if x is not None:
                x[start : start + _PIECE].add_(as_tensor(piece), alpha=2 * gamma)
        self._waiting.clear()
