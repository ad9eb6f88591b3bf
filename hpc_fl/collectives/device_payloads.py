"""Payloads whose body goes from GPU to GPU, for a transport that sends device memory directly.

The header is an ordinary host message. It is itself a payload, of the parts' dtypes and lengths, behind a
marker. The body follows under another tag and has no checksum, because the host never sees it.
"""

from itertools import accumulate
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Payload
from hpc_fl.compression.arrays import as_tensor
from hpc_fl.compression.backends import on_device
from hpc_fl.compression.backends.cupy_launcher import import_cupy, why_no_cupy
from hpc_fl.compression.payload import code_of, dtype_of
from hpc_fl.errors import WireError

MARKER: Final = b"HFLDBODY"
BODY_TAG: Final = 0x4244
_ALIGNMENT: Final = 16
"""The kernels use vector loads on parts that start at a multiple of this many bytes."""


def is_on_gpu(payload: Payload) -> bool:
    """Return whether the payload has a body, all of which is on a GPU."""
    return np.ndarray not in map(type, payload.parts) and payload.nbytes > 0


def header_and_body(payload: Payload) -> tuple[NDArray[np.uint8], Tensor]:
    """Return the two messages of a payload on a GPU."""
    # (2 * parts,): each part's dtype code and number of elements
    table = np.array([(code_of(part), part.size) for part in payload.parts], np.int64).reshape(-1)
    header = MARKER + Payload(payload.codec, payload.n, (table,), payload.meta).tobytes()
    with on_device(payload.parts[0]):
        parts = [as_tensor(part.view("uint8")) for part in payload.parts]
    # Zeros follow each part but the last, so that the next part is aligned.
    padded = [chunk for part in parts for chunk in (part, part.new_zeros(-len(part) % _ALIGNMENT))]
    return np.frombuffer(header, np.uint8), torch.cat(padded[:-1])


def receive_body(transport: Transport, source: int, header: memoryview, device: torch.device) -> Payload:
    """Receive the body that ``header`` announces into the memory of ``device``, and return the payload.

    Raises:
        WireError: If the header is corrupt, or the body is longer than the room of ``header``.
    """
    described = Payload.at_head(header[len(MARKER) :])
    table = np.concatenate(described.parts).reshape(-1, 2).tolist()  # a (dtype code, elements) for each part
    dtypes = [dtype_of(code) for code, _ in table]
    lengths = [dtype.itemsize * size for dtype, (_, size) in zip(dtypes, table, strict=True)]
    if min(lengths) < 0 or sum(lengths) > len(header):
        raise WireError(f"payload announces parts of {lengths} bytes, more than its codec makes")

    # Each part starts at the next multiple of the alignment, as header_and_body has placed it.
    starts = list(accumulate((length + -length % _ALIGNMENT for length in lengths[:-1]), initial=0))
    body = torch.empty(starts[-1] + lengths[-1], dtype=torch.uint8, device=device)
    transport.recv(body, source, BODY_TAG, "no")

    with on_device(body):
        needs_numpy = body.is_cpu or why_no_cupy()
        array = body.cpu().numpy() if needs_numpy else import_cupy().from_dlpack(body)
        places = zip(starts, lengths, dtypes, strict=True)
        parts = tuple(array[start : start + length].view(dtype) for start, length, dtype in places)
    return Payload(described.codec, described.n, parts, described.meta)
