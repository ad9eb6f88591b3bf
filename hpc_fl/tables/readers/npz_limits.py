"""The limit on the unpacked size of an .npz file's arrays."""

import math
from collections.abc import Collection
from pathlib import Path
from zipfile import ZIP_STORED, ZipFile

import numpy as np

from hpc_fl.core.memory_limit import require_memory


def require_arrays_fit(path: Path, names: Collection[str] | None = None) -> None:
    """Check, from their headers alone, that the compressed arrays of an .npz file fit into memory.

    Arrays that are not compressed have no limit, because they are memory-mapped.

    Args:
        path: The file.
        names: The arrays that will be read. By default all.

    Raises:
        DataError: If the arrays do not fit.
        ValueError: If a header is invalid, or describes more data than the file has.
    """
    unpacked = 0
    with ZipFile(path) as archive:
        for member in archive.infolist():
            name = member.filename.removesuffix(".npy")
            if name == member.filename or (names is not None and name not in names):
                continue
            with archive.open(member) as file:
                if np.lib.format.read_magic(file) == (1, 0):
                    shape, _, dtype = np.lib.format.read_array_header_1_0(file)
                else:
                    shape, _, dtype = np.lib.format.read_array_header_2_0(file)
            if not dtype.hasobject and math.prod(shape) * dtype.itemsize > member.file_size:
                raise ValueError(f"{name} has less data than its shape {shape} needs")
            if member.compress_type != ZIP_STORED:
                unpacked += member.file_size

    advice = "write it with np.savez, whose arrays are memory-mapped"
    require_memory(f"{path}: its unpacked arrays", 2 * unpacked, advice)
