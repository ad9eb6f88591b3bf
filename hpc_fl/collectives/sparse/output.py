"""Writers that turn the sparse result of a scheme into the caller's dense buffer.

The schemes merge sparse vectors in host memory, where messages arrive and are validated. That work is
proportional to the bytes received. Every pass over the dense buffer runs on the device that holds it.
"""

from collections import defaultdict
from collections.abc import Sequence

import numpy as np
from torch import Tensor

from hpc_fl.collectives.residual import Piece
from hpc_fl.collectives.sparse.vector import SparseVector, concat_vectors, write
from hpc_fl.compression.arrays import as_array, as_tensor
from hpc_fl.compression.backends import backend_of, upload
from hpc_fl.compression.backends.tensor_array import spans_of, split_indices
from hpc_fl.core.multidevice import MultiDeviceTensor


class HostOutput:
    """Writes each piece to a host buffer at once, while later pieces are still in flight."""

    def __init__(self, buffer: Tensor) -> None:
        self._out = as_array(buffer)

    def put(self, piece: Piece, terms: Sequence[SparseVector]) -> None:
        """Set a piece of the buffer to the sum of ``terms``, added in order."""
        write(terms, piece.of(self._out))

    def flush(self) -> None:
        """Do nothing, because :meth:`put` has already written the result."""

    def return_dropped(self, selected: SparseVector, residual: Tensor, decay: float) -> None:
        """Add the selected elements that the result lacks to ``residual``, multiplied by ``decay``."""
        dropped = selected.at(np.flatnonzero(self._out[selected.indices] == 0))
        residual.index_add_(0, as_tensor(dropped.indices), as_tensor(dropped.values), alpha=decay)


class DeviceOutput:
    """Collects all pieces, then writes them to a buffer on one or several GPUs without waiting for them.

    The methods are those of :class:`HostOutput`, and the results are bitwise identical.
    """

    def __init__(self, buffer: Tensor) -> None:
        self._buffer = buffer
        self._pieces: list[tuple[Piece, Sequence[SparseVector]]] = []

    def put(self, piece: Piece, terms: Sequence[SparseVector]) -> None:
        self._pieces.append((piece, terms))

    def flush(self) -> None:
        """Scatter the first terms of all pieces together, then the second terms, and so on."""
        self._buffer.zero_()
        # Layer j holds the j-th term of every piece. Its indices ascend, so one scatter can add it.
        layers: defaultdict[int, list[SparseVector]] = defaultdict(list)
        for piece, terms in sorted(self._pieces, key=lambda entry: entry[0].start):
            if len(terms) == 1 and len(terms[0]) == len(piece):
                # Adding to zeros would lose the sign of -0.0, which host ranks keep.
                for span, part in spans_of(piece.of(self._buffer)):
                    part.copy_(as_tensor(upload([terms[0].values[span]], part)[0]))
                continue
            for position, term in enumerate(terms):
                layers[position].append(term.placed(piece, self._buffer.numel()))
        for layer in layers.values():
            vector = concat_vectors(layer)
            for part, inside, local in split_indices(self._buffer, vector.indices):
                indices, values = upload([local, vector.values[inside]], part)
                backend_of(part).scatter_add(indices, values, 1.0, part)

    def return_dropped(self, selected: SparseVector, residual: Tensor, decay: float) -> None:
        results, residuals = (split_indices(tensor, selected.indices) for tensor in (self._buffer, residual))
        for (result, inside, local), (residual_part, _, _) in zip(results, residuals, strict=True):
            indices, values = map(as_tensor, upload([local, selected.values[inside]], result))
            # Masking keeps the length fixed. Compacting would make the host wait for the count.
            residual_part.index_add_(0, indices, values * (result.index_select(0, indices) == 0), alpha=decay)


def output_for(buffer: Tensor) -> HostOutput | DeviceOutput:
    """Return the writer for the device or devices of ``buffer``."""
    on_host = buffer.is_cpu and not isinstance(buffer, MultiDeviceTensor)
    return HostOutput(buffer) if on_host else DeviceOutput(buffer)
