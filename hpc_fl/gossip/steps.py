"""How far a node goes towards its neighbours in a call of compressed gossip, by the codec and the graph.

Koloskova, Stich, Jaggi (ICML 2019) prove convergence for a step made of the spectral gap and the share d of
||x||^2 that a payload is sure to carry. That step is thousands of times smaller than the one that serves best
(their own experiments choose it by trial), and d is 1/n for signs. Here the share is that of what payloads do
carry::

    s = 1 - ||x - Q(x)||^2 / ||x||^2

For numbers of a normal distribution s is 0.28 for top-k 5%, 0.085 for top-k 1%, 2/pi for signs, r for
random-k. While models train that is about right. Where they only agree, what is large has been sent, what is
left is much alike, and s falls to 3 times the ratio of top-k, and for signs further: elements wait 1/s
calls for their turn, and are pulled by an old difference meanwhile. A mode of the graph with 1 - eigenvalue
= l follows x' = -step * l * x(t - 1/s), which is stable for step * |l| / s < pi/2 - |angle of l|. So CHOCO
measures s as it goes, and its step is ``reach * s``.

Signs over an undirected graph need none of this: each element moves in each call, and in small steps
sum_i |x_i - h_i| + step/2 * h' (I - W) h only falls, whatever the step. There, and for DeepSqueeze, s is that
of normal numbers.
"""

import math
from typing import Final

import numpy as np
import torch

from hpc_fl.compression import Codec
from hpc_fl.errors import CodecError
from hpc_fl.topology import MixingMatrix

SQUEEZE: Final = 0.2
"""The factor of DeepSqueeze, which mixes the residuals of many rounds as if they were of this one."""

_TURNING: Final = 0.5
_WAITING: Final = 0.75
_ROUNDING: Final = 1e-6
_SEED: Final = 0x73746570
_DRAWN: Final = 1 << 16
_SAMPLE: Final = 4 * _DRAWN
_LEAST: Final = 0.01


def usual_gamma(codec: Codec, n: int, reach: float | None) -> float | None:
    """CHOCO's step for rows of n elements; above 0, 1 at most; the same on every rank. ``reach``: that of the
    graph, see :func:`reach_of`. None: the share has to be measured.
    """
    if reach is None:
        return _step(1.0, codec, n)
    # Where the choice of elements has nothing to do with their values, the share is the same in all calls.
    return min(1.0, reach * (codec.contraction(n) or 0.0)) if codec.linear else None


def codec_gamma(codec: Codec, n: int) -> float:
    """CHOCO's step where the graph is left out of account: right for a ring, too large for some others."""
    return _step(_WAITING if codec.selects else 1.0, codec, n)


def reach_of(matrix: MixingMatrix, codec: Codec) -> float | None:
    """CHOCO's step over the share s; None where any step will do: see the module.

    1 / (2 (1 - w)) for w the least that a node keeps of its own: 0.75 on a ring, 0.5 on large dense graphs.
    Less over a directed graph, whose modes turn: for signs, some of whose elements wait much longer than 1/s,
    in proportion to the angle that is left to pi/2. The factors were found by trial on every topology of 2 to
    16 nodes (tests/unit/gossip/test_steps.py); twice as much is too much for some.
    """
    weights, left = matrix.dense(), 1.0
    if not np.allclose(
        weights, weights.T
    ):  # else all eigenvalues are real, and they take long for a large graph
        loss = 1 - np.linalg.eigvals(weights)
        left -= np.abs(np.angle(loss[np.abs(loss) > _ROUNDING])).max(initial=0.0) / (np.pi / 2)
    if not codec.selects and left > 1 - _ROUNDING:
        return None
    given = 1 - weights.diagonal().min()
    return float(max(left, _TURNING if codec.selects else 0.0) / (2 * given)) if given > 0 else 1.0


def usual_eta(codec: Codec, n: int) -> float:
    """DeepSqueeze's step for rows of n elements; above 0, 1 at most; the same on every rank."""
    return _step(SQUEEZE, codec, n)


def normal_share(codec: Codec, n: int) -> float:
    """The share of ||x||^2 that a payload carries, for n > 0 normal numbers (the first 65,536, repeated), to
    three digits, so that machines that round differently agree. Below 0: the codec adds more than it carries.

    Only 262,144 elements are encoded where a payload grows with n, to 1%. It does not where a codec keeps k
    elements whatever n is, or is made for tensors of n elements.
    """
    drawn = torch.randn(min(n, _DRAWN), generator=torch.Generator().manual_seed(_SEED))
    first = codec.at(0, 0)
    few = _sample(first, n)
    x = drawn.repeat(-(-few // len(drawn)))[:few].contiguous()
    decoded = torch.empty_like(x)
    first.decode(first.encode(x), decoded)
    lost = decoded.sub_(x).norm() / x.norm()
    return round(1.0 - float(lost) ** 2, 3)


def _sample(codec: Codec, n: int) -> int:
    """The number of elements that are encoded in place of n."""
    if n <= _SAMPLE:
        return n
    try:
        few = codec.nbytes(_SAMPLE) / _SAMPLE
    except CodecError:  # made for segments or shapes, or for more elements than a sample has
        return n
    return _SAMPLE if math.isclose(few, codec.nbytes(n) / n, rel_tol=0.01) else n


def _step(part: float, codec: Codec, n: int) -> float:
    return min(1.0, part * max(_LEAST, normal_share(codec, n))) if n else 1.0
