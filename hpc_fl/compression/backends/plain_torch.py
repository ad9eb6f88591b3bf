"""The kernels of top-k, 1-bit and nearest rounding as torch operations, for devices that cannot run ours.

They make several passes over the buffer, need temporaries of its size, and wait for the device. As in the
reference, g is the update, e the error-feedback residual and c the memory for the next one. e and c may be
None. All outputs are allocated by the caller.
"""

import logging
from functools import cache, partial
from itertools import pairwise
from math import inf
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from hpc_fl.compression.backends.backend import SIGNATURES, Backend
from hpc_fl.compression.backends.plain_torch_gossip import (
    encode_difference,
    mix_lookahead,
    mix_sparse,
    pack_signs,
    rotate_blocks,
    store_difference,
    with_signs,
)
from hpc_fl.compression.backends.plain_torch_rounding import add_rounded, sum_rounded
from hpc_fl.compression.backends.refusal import Refusal
from hpc_fl.compression.backends.signature import Array
from hpc_fl.compression.backends.sparse import check_indices
from hpc_fl.compression.backends.tensor_array import TensorArray
from hpc_fl.errors import ConfigError

_warn_once: Final = cache(logging.getLogger(__name__).warning)


class TorchBackend(Backend):
    """Runs kernels on any device of torch. NumPy arguments, such as payloads, are copied there and back.

    Args:
        device: The device of the buffers.
        reason: Why no faster backend runs there. The kernels of other codecs raise it as a ConfigError.
    """

    name = "torch"

    def __init__(self, device: torch.device, reason: str) -> None:
        self._device = device
        self._reason = reason
        for name in SIGNATURES:
            setattr(self, name, partial(self._call, name))

    def _call(self, name: str, /, *given: Any, **named: Any) -> Any:
        if name not in KERNELS:
            raise ConfigError(self._reason)
        _warn_once(f"Compression runs as plain torch operations, which is slower, because {self._reason}.")

        arguments = SIGNATURES[name].bind(given, named)
        tensors = {key: self._on_device(value) for key, value in arguments.items()}
        result = KERNELS[name](*tensors.values())

        # The kernel wrote to device copies of the NumPy outputs.
        for key in SIGNATURES[name].outputs:
            if isinstance(arguments[key], np.ndarray):
                torch.from_numpy(arguments[key]).copy_(tensors[key])
        return result

    def _on_device(self, x: Any) -> Any:
        if isinstance(x, np.ndarray):
            return torch.from_numpy(x.copy()).to(self._device)
        return x.tensor if isinstance(x, TensorArray) else x


def _corrected(g: Tensor, e: Tensor | None) -> Tensor:
    """Return g + e, which is ``g`` itself without ``e``. Raise NotFiniteError unless it is finite."""
    total = g if e is None else g + e
    if not total.isfinite().all():
        raise Refusal.NOT_FINITE()
    return total


def _add_topk(g: Tensor, e: Array, c: Array, indices: Tensor, values: Tensor, _hint: object) -> float:
    """Write the ``len(indices)`` largest elements of g + e to ``indices`` and ``values``, the rest to ``c``.

    Return the smallest selected magnitude. Faster backends start from that hint in their next call.
    """
    total = _corrected(g, e)
    k = len(indices)
    if k:
        # Without the sign bit, the bits of floats have the order of their magnitudes. As integers, subnormals
        # keep that order on a device that flushes them to zero.
        magnitudes = total.view(torch.int32) & 0x7FFFFFFF
        threshold = magnitudes.topk(k, sorted=False).values.min()

        # torch.topk breaks ties arbitrarily, so it only gives the k-th magnitude. All larger elements are
        # selected, and then the ties with the lowest indices. The result must be in ascending order.
        larger = (magnitudes > threshold).nonzero()[:, 0]
        ties = (magnitudes == threshold).nonzero()[:, 0]
        indices.copy_(torch.cat([larger, ties[: k - len(larger)]]).sort().values)
        values.copy_(total.index_select(0, indices))

    if c is not None:  # What was not selected is the next residual.
        c.copy_(total).index_fill_(0, indices.long(), 0)
    return float(values.abs().min()) if k else inf


def _scatter_add(indices: Tensor, values: Tensor, weight: float, out: Tensor) -> None:
    check_indices(indices, len(out))
    if not values.isfinite().all():
        raise Refusal.SPARSE_VALUE()
    out.index_add_(0, indices, values * weight)


def _write_sparse(indices: Tensor, values: Tensor, starts: Tensor, out: Tensor) -> None:
    out.zero_()
    for start, stop in pairwise(starts.tolist()):
        check_indices(indices[start:stop], len(out))
        out.index_add_(0, indices[start:stop], values[start:stop])


def _spread(scales: Tensor, bounds: Tensor, n: int) -> Tensor:
    """Expand one scale per segment to one scale per element."""
    return scales.repeat_interleave(bounds.diff(), output_size=n)


def _add_sign(
    g: Tensor, e: Array, e_scales: Array, c: Array, bounds: Tensor, bits: Tensor, scales: Tensor
) -> None:
    """Write the sign bits of g plus its residual, and the mean magnitude of each segment."""
    # e is the previous call's c, from before its compression. The residual is e - copysign(e_scale, e).
    total = _corrected(g, None if e is None else e - _spread(e_scales, bounds, len(g)).copysign(e))
    if len(scales):
        sums = torch.segment_reduce(total.abs().double(), "sum", lengths=bounds.diff(), initial=0)
        scales.copy_(sums / bounds.diff().clamp(min=1))  # An empty segment gets the scale 0.
    pack_signs(total, bits)
    if c is not None:
        c.copy_(total)


def _add_sign_sum(g: Tensor, weight: float, rows: Tensor, steps: Tensor, *rest: Array) -> None:
    """Add the payloads with the signs ``rows`` and the scales ``steps`` to weight * g, and encode the sum."""
    total = g * weight
    _, _, _, bounds, _, _ = rest  # e, e_scales, c, bounds, bits, scales
    for row, step in zip(rows, steps, strict=True):
        _add_signs(row, bounds, step, 1.0, total)
    _add_sign(total, *rest)


def _sign_residual(c: Tensor, bounds: Tensor, scales: Tensor, out: Tensor) -> None:
    torch.sub(c, _spread(scales, bounds, len(c)).copysign(c), out=out)


def _add_signs(bits: Tensor, bounds: Tensor, scales: Tensor, weight: float, out: Tensor) -> None:
    out += with_signs(_spread(scales * weight, bounds, len(out)), bits)


def _write_signs(bits: Tensor, bounds: Tensor, scales: Tensor, out: Tensor) -> None:
    _add_signs(bits, bounds, scales, 1.0, out.zero_())


KERNELS: Final[dict[str, Any]] = {
    "add_topk": _add_topk,
    "scatter_add": _scatter_add,
    "write_sparse": _write_sparse,
    "add_sign": _add_sign,
    "add_sign_sum": _add_sign_sum,
    "sign_residual": _sign_residual,
    "add_signs": _add_signs,
    "write_signs": _write_signs,
    "add_rounded": add_rounded,
    "sum_rounded": sum_rounded,
    "encode_difference": encode_difference,
    "mix_lookahead": mix_lookahead,
    "store_difference": store_difference,
    "mix_sparse": mix_sparse,
    "rotate_blocks": rotate_blocks,
}
"""The kernels by their names in :class:`Backend`, which defines their results."""
