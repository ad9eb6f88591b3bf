"""The Gaussian mechanism on an integer grid. All noise for differential privacy is added here.

::

    contribution -> clip -> round toward zero -> sum as integers -> add integer noise -> scale to float32

Rounding toward zero cannot lengthen a contribution, and an integer sum is exact, so one contribution moves
the sum by at most the clipping norm. The result is a function of the noisy integers alone, so its last bits
reveal nothing more (Mironov: On Significance of the Least Significant Bits for Differential Privacy, CCS
2012). The noise is a discrete Gaussian (Canonne, Kamath, Steinke: The Discrete Gaussian for Differential
Privacy, NeurIPS 2020).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate, pairwise
from math import ceil, floor, hypot, isfinite, log2, prod
from typing import Final

import torch
from torch import Tensor

from hpc_fl.core.multidevice import MultiDeviceTensor, parts_of, place_like
from hpc_fl.privacy.record import Event, Group, PrivacyRecord

_NORM_BLOCK: Final = 2048
"""Squares are summed in float32 over this many elements at most, and in float64 beyond."""
_NORM_ERROR: Final = 1 + 2.0**-13
"""How far float32 rounding can leave a clipped contribution above the norm. The noise covers that."""
_SMOOTHING: Final = 4.0
"""Extra noise in grid steps, with which the accounting of continuous Gaussians holds for discrete ones."""
_INT32_ROWS: Final = 128
"""This many contributions of at most 2^23 steps add up exactly in int32."""
_CACHED: Final = 1 << 18
"""The number of elements that a CPU scales, rounds and sums at once, so that they stay in its cache."""


@dataclass(frozen=True)
class GaussianMechanism:
    """Clips contributions, rounds them to a grid, adds integer noise and records the call.

    A contribution is one row of several tensors of shape (B, ...), such as one sample's gradients of all
    parameters. The tensors may be on different devices, or split over devices. A contribution with a NaN or
    an infinity counts as zero. Instances are immutable and cheap, and may be used from any thread.

    Args:
        norm: The L2 norm to which each contribution is clipped.
        event: The noise multiplier, and the description of a call that is written to the record.
        record: This rank's record.
        min_step: A lower bound on the grid's step, for sums that must fit into narrow integers.

    Raises:
        ValueError: If the norm or the multiplier is not positive and finite.

    Example:
        >>> mechanism = GaussianMechanism(1.0, Event("sample", 1.1, rate=0.01), PrivacyRecord())
        >>> total = mechanism.sum_like([torch.zeros(3)])
        >>> _ = total.add([torch.ones(8, 3)])
        >>> (noisy,) = total.release(group=0)
    """

    norm: float
    event: Event
    record: PrivacyRecord
    min_step: float = 0.0

    def __post_init__(self) -> None:
        if not all(isfinite(value) and value > 0 for value in (self.norm, self.event.multiplier)):
            raise ValueError(
                "The clipping norm and the noise multiplier must be positive and finite, got "
                f"{self.norm} and {self.event.multiplier}."
            )

    @property
    def std(self) -> float:
        """The nominal standard deviation of the noise."""
        return self.norm * self.event.multiplier

    @cached_property
    def step(self) -> float:
        """The distance between grid points: a power of two that depends on public parameters only."""
        # The grid should be fine compared with both the norm and the noise. The two lower limits keep the
        # noise's standard deviation near 2^26 steps at most, and the norm near 2^44.
        fine = min(self.norm * 2.0**-21, self.std * 2.0**-12)
        exponent = floor(log2(max(fine, self.std * 2.0**-26, self.norm * 2.0**-44)))
        if self.min_step:
            exponent = max(exponent, ceil(log2(self.min_step)))
        return 2.0**exponent

    def sum_like(self, like: Sequence[Tensor]) -> ClippedSum:
        """Return an empty sum of contributions that have the shapes and devices of ``like``."""
        return ClippedSum(self, like)

    @torch.no_grad()
    def release_rows(self, rows: Sequence[Tensor], group: Group = None, count: int = 1) -> list[Tensor]:
        """Clip every row and add noise to it.

        Args:
            rows: Tensors of shape (B, ...). They are not modified.
            group: The units that the rows belong to.
            count: The number of events to record: the largest number of rows that depend on one unit, or
                the result of :meth:`SampleUses.add`.

        Returns:
            Noisy float32 tensors with the shapes and devices of ``rows``.
        """
        self.record.add(self.event, group, count)
        scales = self.scales(row_norms(rows, self.wide))
        noisy = []
        for tensor in rows:
            host = _matrix(tensor.cpu()).double().nan_to_num(nan=0.0, posinf=0.0, neginf=0.0)
            integers = host.mul_(scales.cpu()[:, None]).to(torch.int64)
            integers += self.noise(integers.numel()).view(integers.shape)
            noisy.append(place_like(self.to_float(integers).view(tensor.shape), tensor))
        return noisy

    def release_sum(self, rows: Tensor, group: Group = None) -> Tensor:
        """Return the noisy float64 sum of the clipped rows (B, ...), for counts and other statistics."""
        total = self.sum_like([rows.new_zeros(rows.shape[1:])])
        total.add([rows])
        return total.release(group, dtype=torch.float64)[0]

    def noise(self, size: int, share: float = 1.0) -> Tensor:
        """Draw ``size`` int64 values on the host, with the fraction ``share`` of the noise's variance."""
        from hpc_fl.privacy.gaussian import discrete_gaussian  # needs the privacy extra

        # In grid steps. Variances add up, hence the square root of the share, and the hypotenuse.
        std = hypot(self.std * _NORM_ERROR * share**0.5 / self.step, _SMOOTHING)
        return torch.from_numpy(discrete_gaussian(std, size))

    def to_float(self, integers: Tensor, dtype: torch.dtype = torch.float32) -> Tensor:
        """Convert noisy integers to the values that they stand for."""
        return integers.double().mul_(self.step).to(dtype)

    @property
    def wide(self) -> bool:
        """Whether the norm or the grid is so extreme that float32 and int32 arithmetic would not be safe."""
        return self.norm / self.step > 2.0**23 or not 1e-10 < self.norm < 1e10

    def scales(self, norms: Tensor) -> Tensor:
        """Return the factors that clip rows and express them in grid steps. Non-finite rows get 0."""
        # This is min(1, self.norm / norms) / step.
        return (self.norm / self.step / norms.clamp(min=self.norm)).nan_to_num_(0.0)


class ClippedSum:
    """An exact integer sum of clipped contributions, which are added in chunks.

    Attributes:
        integers: The flat int64 sum of each tensor in grid steps, in one part per device.
    """

    def __init__(self, mechanism: GaussianMechanism, like: Sequence[Tensor]) -> None:
        self.mechanism = mechanism
        self._like = like
        self.integers = [
            [torch.zeros(part.numel(), dtype=torch.int64, device=part.device) for part in parts_of(tensor)]
            for tensor in like
        ]

    @torch.no_grad()
    def add(self, rows: Sequence[Tensor]) -> Tensor:
        """Clip a chunk of contributions and add them.

        Args:
            rows: One tensor of shape (B, ...) for each tensor of the sum. They are not modified.

        Returns:
            The float64 norms (B,) before clipping, which are not finite for contributions that counted as
            zero. The norms have no noise and must not be published.
        """
        wide = self.mechanism.wide
        norms = row_norms(rows, wide)
        if not len(norms):
            return norms

        scales = self.mechanism.scales(norms)
        largest = norms.max().item()
        # The factor of a very long row would lose its precision in float32.
        wide = wide or not largest < 1e20
        scales = scales[:, None] if wide else scales.float()[:, None]

        for totals, tensor in zip(self.integers, rows, strict=True):
            for total, part in zip(totals, parts_of(tensor), strict=True):
                # A non-finite row has the scale 0, but NaN * 0 would still be NaN.
                matrix = _matrix(part) if isfinite(largest) else _matrix(part).nan_to_num(0.0, 0.0, 0.0)
                _add_rounded(total, matrix, scales.to(part.device))
        return norms

    def on_host(self) -> Tensor:
        """Return a flat copy of the whole sum on the host, without noise, for a sum over ranks."""
        return torch.cat([part.cpu() for parts in self.integers for part in parts])

    def release(
        self, group: Group = None, count: int = 1, dtype: torch.dtype = torch.float32
    ) -> list[Tensor]:
        """Record the call and return the noisy sums, with the shapes and devices of ``like``.

        Args:
            group: The units that contributed, or could have.
            count: The number of events to record: 1, or the result of :meth:`SampleUses.add`.
            dtype: The type of the results.
        """
        mechanism = self.mechanism
        mechanism.record.add(mechanism.event, group, count)
        integers = self.on_host()
        return self.shaped(mechanism.to_float(integers.add_(mechanism.noise(len(integers))), dtype))

    def shaped(self, flat: Tensor) -> list[Tensor]:
        """Cut a flat host tensor in the order of :meth:`on_host` into tensors that are placed as ``like``."""
        bounds = pairwise(accumulate((tensor.numel() for tensor in self._like), initial=0))
        return [
            place_like(_joined(flat[start:stop], tensor), tensor)
            for (start, stop), tensor in zip(bounds, self._like, strict=True)
        ]


def row_norms(rows: Sequence[Tensor], wide: bool = False) -> Tensor:
    """Return the float64 L2 norms (B,) of contributions, computed in float64 throughout if ``wide``."""
    parts = [_matrix(part) for tensor in rows for part in parts_of(tensor)]
    blocks = [block.to(parts[0].device) for part in parts for block in _block_norms(part, wide)]
    norms: Tensor = torch.linalg.vector_norm(torch.cat(blocks, 1), dim=1, dtype=torch.float64)
    if wide or isfinite(norms.sum().item()):
        return norms
    return row_norms(rows, wide=True)  # Finite elements may have overflowed when they were squared.


def _block_norms(matrix: Tensor, wide: bool) -> Iterator[Tensor]:
    """Yield tensors (B, blocks) with the norms of blocks of columns. Their joint norm is that of the row."""
    if wide or matrix.dtype == torch.float64:
        yield torch.linalg.vector_norm(matrix.double(), dim=1, keepdim=True)
        return
    matrix = matrix.float()
    blocks_end = matrix.shape[1] // _NORM_BLOCK * _NORM_BLOCK
    if blocks_end:
        yield torch.linalg.vector_norm(torch.unflatten(matrix[:, :blocks_end], 1, (-1, _NORM_BLOCK)), dim=2)
    yield torch.linalg.vector_norm(matrix[:, blocks_end:] if blocks_end else matrix, dim=1, keepdim=True)


def _add_rounded(total: Tensor, matrix: Tensor, scales: Tensor) -> None:
    """Add the rows of ``matrix * scales``, each rounded toward zero, to ``total``."""
    integer = torch.int64 if scales.dtype == torch.float64 else torch.int32
    # Work in tiles: few enough rows that an int32 sum cannot overflow, and few enough elements for the cache.
    height = min(len(matrix), _INT32_ROWS)
    width = (_CACHED if matrix.device.type == "cpu" else 64 * _CACHED) // height
    if height == len(matrix) and width >= len(total):
        total += (matrix * scales).to(integer).sum(0, dtype=integer)
        return
    for rows, factors in zip(torch.split(matrix, height), torch.split(scales, height), strict=True):
        for block, out in zip(torch.split(rows, width, 1), torch.split(total, width), strict=True):
            out.add_((block * factors).to(integer).sum(0, dtype=integer))


def _matrix(rows: Tensor) -> Tensor:
    return rows if rows.ndim == 2 else rows.reshape(len(rows), prod(rows.shape[1:]))


def _joined(flat: Tensor, like: Tensor) -> Tensor:
    """Give the shape of ``like`` to the concatenation of its flattened parts."""
    if not isinstance(like, MultiDeviceTensor):
        return flat.view(like.shape)
    pieces = torch.split(flat, [part.numel() for part in like.parts])
    return torch.cat([x.view(part.shape) for x, part in zip(pieces, like.parts, strict=True)], like.split_dim)
