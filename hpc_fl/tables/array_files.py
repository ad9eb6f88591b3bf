"""Arrays in .npz and .npy files, which are read without ever unpickling."""

import glob
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Final
from zipfile import ZIP_STORED, ZipFile, ZipInfo

import numpy as np

from hpc_fl.core.filesystem import IfSupported
from hpc_fl.data.arrays import from_arrays
from hpc_fl.data.source import Array, Dataset
from hpc_fl.errors import DataError, MissingDataError
from hpc_fl.tables.readers import Table
from hpc_fl.tables.readers.names import ALL
from hpc_fl.tables.readers.npz_limits import require_arrays_fit
from hpc_fl.tables.readers.raw import RawColumn

_NEEDED: Final = ("x", "y", "x_test", "y_test")
_NPZ: Final = "write it with np.savez(path, x=, y=, x_test=, y_test=)"
_CHUNK_BYTES: Final = 1 << 20
_HEADERS: Final = {
    (1, 0): np.lib.format.read_array_header_1_0,
    (2, 0): np.lib.format.read_array_header_2_0,
}


def read_npz(path: Path, target: str, features: Sequence[str], subject: str | None) -> Table:
    """Read the array x, of any shape, and the arrays that ``target`` and ``subject`` name."""
    if features and tuple(features) != ALL:
        raise DataError(f"{path}: data.features chooses columns of a table, and an array x has no names")
    names = ["x", target]
    if subject is not None:
        names.append(subject)
    keywords = ", ".join(f"{name}=" for name in names)
    arrays = _read_arrays(path, names, f"write it with np.savez(path, {keywords})")
    if subject is None:
        return Table((), arrays["x"], arrays[target])
    if arrays[subject].shape != arrays["x"].shape[:1]:
        raise DataError(
            f"{path}: {subject!r} (data.subject) has shape {arrays[subject].shape}, expected (n,)"
        )

    # The subjects become a text column: indices into ``words``, with -1 where one is missing.
    distinct, codes = np.unique(arrays[subject], return_inverse=True)
    words = tuple(distinct.astype(str).tolist())
    values = np.where(np.isin(words, ("", "nan"))[codes], -1, codes).astype(np.float64)
    return Table((), arrays["x"], arrays[target], ids=RawColumn(subject, "text", values, words))


def npz(path: str | Path, *, classes: int | None = None) -> Dataset:
    """Load a data set from an .npz file, without ever unpickling.

    Arrays written by ``np.savez`` are memory-mapped, so the ranks of a host share them. Arrays written by
    ``np.savez_compressed`` are loaded into memory. Either kind is read once to verify its checksum.

    Args:
        path: A file with the arrays x, y, x_test and y_test, and optionally groups and groups_test. See
            :func:`from_arrays` for their shapes.
        classes: The number of classes. By default the largest label plus one.

    Returns:
        The data set, named after the file.

    Raises:
        DataError: If the file is missing or damaged, or its arrays are missing or inconsistent.
    """
    path = Path(path)
    arrays = _read_arrays(path, _NEEDED, _NPZ, optional=("groups", "groups_test"))
    x, y, x_test, y_test = (arrays[name] for name in _NEEDED)
    groups = arrays.get("groups")
    groups_test = arrays.get("groups_test")
    return from_arrays(
        path.stem, x, y, x_test, y_test, groups=groups, classes=classes, groups_test=groups_test
    )


def _read_arrays(
    path: Path, needed: Sequence[str], advice: str, *, optional: Sequence[str] = ()
) -> dict[str, Array]:
    """Read the named arrays as :func:`npz` does. ``advice`` says how to write such a file."""
    if not path.is_file():
        raise MissingDataError(f"{path.absolute()} is not there: {advice}")
    try:
        require_arrays_fit(path)
        with ZipFile(path) as archive:
            for info in archive.infolist():  # A damaged name would hide an optional array.
                archive.open(info).close()
            members = {info.filename.removesuffix(".npy"): info for info in archive.infolist()}
            if missing := [name for name in needed if name not in members]:
                raise DataError(f"{path} has no {', '.join(missing)}: {advice}")
            wanted = [*needed, *(name for name in optional if name in members)]
            return {name: _load_member(path, archive, members[name]) for name in wanted}
    except DataError, MemoryError:
        raise
    except Exception as error:  # Damage raises whatever zipfile, a decompressor or NumPy's parser meets.
        raise DataError(f"{path} cannot be read as arrays of numbers ({error}): write it again") from error


def _load_member(path: Path, archive: ZipFile, info: ZipInfo) -> Array:
    """Memory-map one member of an .npz archive if possible, or else read it into memory."""
    with archive.open(info) as file:
        read_header = _HEADERS.get(np.lib.format.read_magic(file))
        if info.compress_type == ZIP_STORED and read_header is not None:
            shape, fortran, dtype = read_header(file)
            if not fortran and not dtype.hasobject and 0 not in shape:
                offset = _content_start(path, info) + file.tell()
                _verify_checksum(file)
                with IfSupported():
                    return np.memmap(path, dtype, "r", offset, shape)
    with archive.open(info) as file:
        content: Array = np.lib.format.read_array(file, allow_pickle=False)
        _verify_checksum(file)  # A damaged shape may have ended the array early.
        return content


def _verify_checksum(member: IO[bytes]) -> None:
    """Read a ZIP member to its end, where zipfile raises BadZipFile for a wrong CRC."""
    while member.read(_CHUNK_BYTES):
        pass


def _content_start(path: Path, info: ZipInfo) -> int:
    """Return the file offset of a ZIP member's content, after its 30-byte header, name and extra field."""
    with path.open("rb") as file:
        file.seek(info.header_offset + 26)  # The header ends with the two lengths.
        name_length, extra_length = struct.unpack("<HH", file.read(4))
    return int(info.header_offset + 30 + name_length + extra_length)


def unlabelled(pattern: str, shape: tuple[int, ...], dtype: np.dtype) -> Array:
    """Load and concatenate unlabelled inputs from .npy and .npz files.

    Args:
        pattern: A glob pattern. An .npz file must contain the array x.
        shape: The required shape of one sample.
        dtype: The dtype of the result.

    Returns:
        An array of shape ``(n, *shape)``.

    Raises:
        DataError: If no file matches, or a file is unreadable, has another shape or has non-finite values.
    """
    paths = [Path(name) for name in sorted(glob.glob(pattern, recursive=True))]  # noqa: PTH207 - absolute, too
    if not paths:
        raise DataError(f"{pattern} matches no file; expected .npy files, or .npz files with x")
    return np.concatenate([_read_x(path, shape).astype(dtype, copy=False) for path in paths])


def _read_x(path: Path, shape: tuple[int, ...]) -> Array:
    expected = "expected a .npy file, or an .npz file with x"
    if path.suffix.lower() == ".npz":
        x = _read_arrays(path, ["x"], expected)["x"]
    else:
        try:
            x = np.load(path, allow_pickle=False)
        except Exception as error:  # A damaged header raises whatever NumPy's parser meets.
            raise DataError(f"{path}: {error}; {expected}") from error
    if x.shape[1:] != shape or not np.isfinite(x).all():
        raise DataError(
            f"{path}: x has shape {x.shape}, expected finite numbers of shape (n, {str(shape)[1:]}"
        )
    return x
