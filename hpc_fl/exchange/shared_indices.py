"""Indices that all parties share, so that no index is sent and a sum reveals nothing about one party's.

Beguier, Tramel: SAFER: Sparse Secure Aggregation for Federated Learning, 2020. A party adds what it does not
send to its next update.

Random indices send each element once in 1/ratio rounds, however much it matters. Important elements are found
from the error-feedback residuals: the squares in each row and column of every matrix are summed over all
parties, and an element scores the product of its row's and its column's share (as in Shazeer, Stern:
Adafactor, ICML 2018). That costs one number per row and column instead of one per element.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from hpc_fl.compression import RandomK
from hpc_fl.compression.arrays import all_finite, set_elements
from hpc_fl.compression.backends.tensor_array import TensorArray
from hpc_fl.compression.randomk import random_indices
from hpc_fl.core import rng
from hpc_fl.core.multidevice import DeviceLayout, MultiDeviceTensor, place_like
from hpc_fl.core.state import PartyStates

SumUp = Callable[[Tensor], None]
"""Sums a few numbers over the ranks in place (collective)."""


@dataclass(eq=False)
class SharedIndices:
    """Chooses the indices of a buffer that all parties send, and keeps the hosted parties' residuals.

    Args:
        codec: Gives the number of indices, and the seed of random ones.
        n: The buffer's length.
        decay: The factor on an error-feedback residual in each round. 0 turns error feedback off.
        shapes: The shapes of the model's tensors, to choose indices by the residuals' row and column norms.
            If empty, the indices are random.

    Attributes:
        indices: The indices of the current round.
    """

    codec: RandomK
    n: int
    decay: float = 1.0
    shapes: Sequence[Sequence[int]] = ()
    indices: Tensor = field(default_factory=lambda: torch.empty(0, dtype=torch.long), init=False)
    _residuals: dict[int, Tensor] = field(default_factory=dict, init=False)
    _pending: dict[int, Tensor] = field(default_factory=dict, init=False)

    @property
    def amount(self) -> int:
        """The number of elements that are sent in a round."""
        return self.codec.amount(self.n)

    def with_residuals(self, parties: Sequence[int]) -> list[int]:
        """Return those of ``parties`` that have a residual, and so contribute to the sum of norms."""
        return [party for party in parties if party in self._residuals]

    def choose(self, round_: int, parties: Sequence[int], sum_up: SumUp, device: torch.device) -> None:
        """Choose a round's indices, identically on every rank. Every rank must call this.

        Args:
            round_: The round, which seeds random indices.
            parties: The hosted parties of the round's cohort.
            sum_up: Sums the residuals' row and column norms over the ranks.
            device: The device for :attr:`indices`.
        """
        self._pending.clear()
        key = rng.key(self.codec.seed, round_)
        chosen = torch.from_numpy(random_indices(key, self.n, self.amount).astype("int64"))
        # The random indices stay if there are no shapes, or no residuals yet.
        if self.shapes:
            squares = torch.zeros(self.n, dtype=torch.float32)
            for party in parties:
                if party in self._residuals:
                    squares += self._residuals[party].cpu().square()
            sums = torch.cat([part.flatten() for part in self._margins(squares)])
            sum_up(sums)
            if sums.any():
                scores = torch.cat([score.flatten() for score in self._products(sums)])
                # All ranks have the same sums, and ties go to the lower index.
                chosen = torch.sort(-scores, stable=True).indices[: self.amount].sort().values
        self.indices = chosen.to(device)

    def _matrices(self) -> Iterator[tuple[int, int]]:
        """Yield the numbers of rows and columns of every tensor. A vector is one column."""
        for shape in self.shapes:
            rows = shape[0] if shape else 1
            yield rows, torch.Size(shape[1:]).numel()

    def _margins(self, squares: Tensor) -> Iterator[Tensor]:
        """Yield the row sums and then the column sums of every tensor in ``squares``."""
        start = 0
        for rows, columns in self._matrices():
            matrix = squares[start : start + rows * columns].view(rows, columns)
            start += rows * columns
            yield matrix.sum(1)
            if columns > 1:
                yield matrix.sum(0)

    def _products(self, sums: Tensor) -> Iterator[Tensor]:
        """Yield each tensor's element scores: the products of its row and column sums, normalised."""
        start = 0
        for rows, columns in self._matrices():
            by_row = sums[start : start + rows]
            start += rows
            if columns == 1:
                yield by_row
                continue
            by_column = sums[start : start + columns]
            start += columns
            yield torch.outer(by_row / by_row.sum().clamp(min=1e-30), by_column)

    def of(self, party: int, row: Tensor) -> Tensor:
        """Return the values that a party sends of its update ``row`` (n,) plus its residual."""
        if not self.decay:
            # Without error feedback, the factor n / k makes a random selection unbiased.
            return self._selected(row) * (self.n / self.amount if self.codec.unbiased else 1.0)

        whole = row + place_like(self._residuals[party], row) if party in self._residuals else row.clone()
        values = self._selected(whole)
        set_elements(whole, self.indices, 0)  # What remains is the next residual.
        if all_finite(whole):  # Under local noise, a party with a non-finite update still counts.
            self._pending[party] = whole if self.decay == 1 else whole.mul_(self.decay)
        return values

    def _selected(self, row: Tensor) -> Tensor:
        if isinstance(row, MultiDeviceTensor):
            return torch.from_numpy(TensorArray(row)[self.indices.numpy()])
        return row[self.indices]

    def counted(self, left_out: Sequence[int]) -> None:
        """Commit this round's new residuals, except for the excluded parties in ``left_out``."""
        self._residuals.update(
            {party: residual for party, residual in self._pending.items() if party not in left_out}
        )
        self._pending.clear()

    def whole(self, values: Tensor, layout: DeviceLayout | None = None) -> Tensor:
        """Scatter ``values`` into zeros (n,) with the given layout, or on the device of ``values``."""
        buffer = values.new_zeros(self.n) if layout is None else layout.zeros()
        set_elements(buffer, self.indices, values)
        return buffer

    def state(self) -> PartyStates:
        """Return each hosted party's error-feedback residual, for a checkpoint."""
        return {party: {"residual": residual} for party, residual in self._residuals.items()}

    def restore(self, state: PartyStates) -> None:
        """Load a result of :meth:`state`."""
        self._residuals = {party: dict(saved)["residual"] for party, saved in state.items()}
