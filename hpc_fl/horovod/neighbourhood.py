"""A rank's exchanges with its gossip neighbours, for one fixed list of parameters.

With its own Adam moments, each rank normalises a noisier gradient than an allreduce would give, and each
normalises it differently. The mean of such steps is not Adam's step on the mean gradient: Chen, Karimi, Zhao,
Li: On the Convergence of Decentralized Adaptive Gradient Methods, 2021. They mix the second moments. Here,
the gradients can be mixed instead, which reaches both moments with one message::

    g_i <- g_i + sum_j w_ij (Q(g_j) - Q(g_i))

This keeps the ranks' mean gradient exactly, whatever Q drops, so it needs no error feedback.
"""

from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.comm.transport import Request, Transport
from hpc_fl.compression import QSGD, Codec, OneBit
from hpc_fl.compression.nearest_blocks import nearest_block
from hpc_fl.core.multidevice import concatenate
from hpc_fl.errors import TransportError
from hpc_fl.gossip import mixing
from hpc_fl.gossip.topology import Topology
from hpc_fl.gossip.training import momentum_lasts
from hpc_fl.optimizers.neighbours import NeighbourGossip
from hpc_fl.optimizers.use_watch import DROPS_RANK, UseWatch
from hpc_fl.strategies import DPSGD

_LAYOUTS_DIFFER: Final = (
    "topology: the ranks train different parameters. Freeze, unfreeze or add the same parameters on all "
    "ranks, before the same step."
)
_STEPS_DIFFER: Final = (
    "join: gossip neighbours wait for every step; give all ranks the same number of batches"
)


@dataclass(frozen=True)
class _GradientSigns(OneBit):
    """The 1-bit codec of mixed gradients, where the part that is not sent stays in the sender's gradient."""

    needs_feedback = False


@dataclass(frozen=True)
class _GradientLevels(QSGD):
    """The quantiser of mixed gradients, which needs no error feedback for the same reason."""

    needs_feedback = False


def _for_gradients(codec: Codec) -> tuple[Codec, int]:
    """Return a method's codec without error feedback, and the number of elements that share a scale."""
    if isinstance(codec, QSGD):
        return _GradientLevels(codec.width, rounding=codec.rounding), nearest_block(codec.width)
    assert isinstance(codec, OneBit)
    assert codec.block is not None
    return _GradientSigns(block=codec.block), codec.block


def _flatten(parameters: Sequence[Tensor]) -> Tensor:
    """Return a copy of the parameters as one vector, which stays on their devices."""
    if not parameters:
        return torch.empty(0, dtype=torch.float32)
    return concatenate([parameter.detach().reshape(-1) for parameter in parameters])


class Neighbourhood:
    """Mixes parameters, and optionally their gradients, with this rank's neighbours.

    Every rank must construct it, and call :meth:`vote`, :meth:`mix_gradients` and :meth:`mix` in each step.

    Args:
        transport: The ranks.
        parameters: Float32 tensors that are equal on all ranks. There may be none.
        topology: The graph, with one node per rank.
        codec: The compression of the parameters, or None.
        gradient_codec: The quantiser or 1-bit codec of the gradients, or None to mix no gradients.
        has_state: Whether the optimiser has a state, such as momentum.
    """

    JOINING: Final = 1
    LEAVING: Final = 2
    """The votes of a rank that calls ``join()`` or ``shutdown()`` instead of taking a step."""

    def __init__(
        self,
        transport: Transport,
        parameters: Sequence[Tensor],
        topology: Topology,
        codec: Codec | None,
        gradient_codec: Codec | None,
        has_state: bool = True,
    ) -> None:
        self._parameters = parameters
        self._block = 0  # the gradient elements that share a scale, or 0 if no gradients are mixed
        self._steps = 0
        self._votes = np.zeros(2, np.int64)
        self._vote = list[Request]()  # the allreduce of _votes, while it is in flight
        self._watch = UseWatch("DistributedOptimizer", DROPS_RANK)
        self._empty = not any(parameter.numel() for parameter in parameters)

        with ExitStack() as held:
            self._voters = transport.dup()
            held.callback(self._voters.close)
            if not self._empty:
                # Lookahead's full gain is not tuned for mixed gradients.
                lasts = momentum_lasts(1, has_state=has_state or gradient_codec is not None)
                self._gossip = NeighbourGossip(
                    transport, _flatten(parameters), topology, DPSGD(), codec,
                    local_momentum=lasts, is_per_step=True,
                )  # fmt: skip
                held.callback(self._gossip.close)
                self._gossip.begin(local_momentum=lasts)
                if gradient_codec is not None:
                    codec_without_feedback, self._block = _for_gradients(gradient_codec)
                    self._gradients = mixing(transport, codec_without_feedback, method="direct")
                    held.callback(self._gradients.close)
            self._held = held.pop_all()

    def vote(self, layout: int) -> None:
        """Start comparing the digests of the parameters that the ranks train in this step. Do not wait."""
        self._votes[:] = layout, ~layout  # One minimum then gives both the least and the greatest digest.
        self._vote.append(self._voters.iallreduce(self._votes, "min"))

    def has_votes(self) -> bool:
        """Return whether all ranks have answered the last :meth:`vote`, without waiting."""
        return bool(self._vote) and self._vote[-1].done()

    def require_agreement(self, *, serve: bool = False) -> None:
        """Wait for the last :meth:`vote`, and raise ValueError if the ranks' digests differed.

        Before the error, ``serve`` runs this step's exchanges and discards their results. Ranks whose
        parameters have not changed are waiting in those, and see the vote only afterwards.
        """
        if not self._vote:
            return
        self._vote.pop().wait()
        if self._votes[0] != ~self._votes[1]:  # The least digest differs from the greatest.
            if serve and not self._empty:
                if self._block:
                    self._mixed_gradients(self._block)
                self._gossip.mix(_flatten(self._parameters), self._steps)
            has_joined = self.JOINING in (self._votes[0], ~self._votes[1])
            raise ValueError(_STEPS_DIFFER if has_joined else _LAYOUTS_DIFFER)

    @torch.no_grad()
    def mix_gradients(self) -> None:
        """Mix the gradients, if there is a ``gradient_codec``. Non-finite ones are not sent or changed."""
        if self._empty or not self._block:
            return
        for parameter, mixed in zip(self._parameters, self._mixed_gradients(self._block), strict=True):
            if parameter.grad is not None and not parameter.grad.is_sparse:
                parameter.grad.copy_(mixed)
            elif parameter.grad is not None or mixed.any():
                # A sparse gradient becomes dense. A missing one stays None unless a neighbour sent values.
                parameter.grad = torch.empty_like(parameter).copy_(mixed)

    def _mixed_gradients(self, block: int) -> list[Tensor]:
        """Return each parameter's mixed gradient. A missing gradient counts as zeros."""
        # No block spans two tensors, whose scales differ. A gradient that no rank has then stays zero.
        pieces: list[Tensor] = []
        for param in self._parameters:
            gradient = torch.zeros_like(param) if param.grad is None else param.grad.detach().to_dense()
            padding = -param.numel() % block
            pieces += gradient.reshape(-1), gradient.new_zeros(padding)
        flat = concatenate(pieces)

        # This mixes in place. flat[None] is (1, elements): a row for this rank's only node of the graph.
        self._gradients.mix(flat[None], self._gossip.schedule.matrix(self._steps), self._steps)
        parts = torch.split(flat, [len(piece) for piece in pieces])[::2]  # Every second piece is padding.
        return [part.view_as(param) for part, param in zip(parts, self._parameters, strict=True)]

    @torch.no_grad()
    def mix(self, rate: float = 0.0) -> None:
        """Average the parameters with the neighbours', which ends a step at the learning ``rate``."""
        if self._empty:
            return
        self._gossip.stepped(rate)
        flat = _flatten(self._parameters)
        finite = self._gossip.mix(flat, self._steps)
        self._watch.count(dropped=not finite)
        self._steps += 1

        parts = torch.split(flat, [parameter.numel() for parameter in self._parameters])
        for parameter, part in zip(self._parameters, parts, strict=True):
            parameter.copy_(part.view_as(parameter))

    def close(self) -> None:
        """Wait for the last vote, and free the transports. Every rank must call this."""
        with self._held, suppress(TransportError):  # The vote is not needed after a rank has died.
            if self._vote:
                self._vote.pop().wait()
