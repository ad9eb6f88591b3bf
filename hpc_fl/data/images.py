"""Published sets of images, in the files that their authors publish: MNIST and CIFAR-10."""

import gzip
import hashlib
import tarfile
import zlib
from pathlib import Path

import numpy as np
import numpy.typing as npt

from hpc_fl.data.provenance import Provenance
from hpc_fl.data.source import Array, ArraySource, ConcatSource, Dataset, Float32Array
from hpc_fl.errors import DataError

Bytes = npt.NDArray[np.uint8]

_FROM = "https://ossci-datasets.s3.amazonaws.com/mnist/"
_FOLDER = "cifar-10-batches-bin"
_ARCHIVE = "cifar-10-binary.tar.gz"
_MD5 = {
    "train-images-idx3-ubyte": "6bbc9ace898e44ae57da46a324031adb",
    "train-labels-idx1-ubyte": "a25bea736e30d166cdddb491f175f624",
    "t10k-images-idx3-ubyte": "2646ac647ad5339dbf082846283269ea",
    "t10k-labels-idx1-ubyte": "27ae3e4e09519cfbb04c329615203637",
    "train-images-idx3-ubyte.gz": "f68b3c2dcbeaaa9fbdd348bbdeb94873",
    "train-labels-idx1-ubyte.gz": "d53e105ee54ea40749a09fcbcd1e9432",
    "t10k-images-idx3-ubyte.gz": "9fb629c4189551a2d022fa330f9573f3",
    "t10k-labels-idx1-ubyte.gz": "ec29112dd5afa0611ce80d1b7f02629c",
    "data_batch_1.bin": "5dd7e06a14cb22eb9f671a540d1b7c25",
    "data_batch_2.bin": "5ea93a67294ea407fff1d09f752e9692",
    "data_batch_3.bin": "942cd6a4bcdd0dd3c604fbe906cb4421",
    "data_batch_4.bin": "ae636b3ba5c66a11e91e8cb52e771fcb",
    "data_batch_5.bin": "53f37980c15c3d472c316c40844f3f0d",
    "test_batch.bin": "803d5f7f4d78ea53de84dbe85f74fb6d",
    _ARCHIVE: "c32a1d4ab5d03f1284b67883e8d87530",
}
"""Published sums, by file."""
_TRAIN = tuple(f"data_batch_{number}.bin" for number in range(1, 6))
_TEST = "test_batch.bin"
_RECORD = 1 + 3 * 32 * 32
_MEAN = np.array([0.4914, 0.4822, 0.4465], np.float32)[:, None, None]
_DEVIATION = np.array([0.2470, 0.2435, 0.2616], np.float32)[:, None, None]


def mnist(root: str | Path, *, verify: bool = True) -> Dataset:
    """MNIST: 60,000 and 10,000 grey images (LeCun, Cortes, Burges 1998). x: (n, 1, 28, 28) float32 in [0, 1];
    y: 10 classes.

    root: the folder of the four published files, each as it is (then memory-mapped: ranks of a host share it,
    and only the rows asked for are read) or gzipped (then held in memory unpacked, 55 MB a rank). verify:
    check MD5 sums; set it to False for other data in the same format. Raises DataError naming the file where
    one is missing, damaged or truncated.
    """
    root = Path(root)
    train, test = _part(root, "train", verify), _part(root, "t10k", verify)
    return Dataset("mnist", train, test, classes=10, provenance=Provenance(public=verify))


def _part(root: Path, prefix: str, verify: bool) -> ArraySource:
    images = _idx(root, f"{prefix}-images-idx3-ubyte", 3, verify)
    labels = _idx(root, f"{prefix}-labels-idx1-ubyte", 1, verify)
    return ArraySource(images[:, None], labels, transform=_pixels)


def _idx(root: Path, name: str, dimensions: int, verify: bool) -> Bytes:
    """An IDX file of unsigned bytes: 0, 0, 8, dimensions, each size as a big-endian int32, then the data."""
    path = _find_file(root, (name, f"{name}.gz"), _FROM, verify)
    content = _gunzip(path) if path.suffix == ".gz" else _map_bytes(path)
    start = 4 + 4 * dimensions
    if content[:4].tolist() != [0, 0, 8, dimensions] or len(content) < start:
        raise DataError(
            f"{path} is not an IDX file of unsigned bytes in {dimensions} dimensions: get it anew"
        )
    shape = tuple(int(size) for size in np.frombuffer(content[4:start].tobytes(), ">i4"))
    expected = start + int(np.prod(shape, dtype=np.int64))
    if len(content) != expected:
        raise DataError(f"{path} has {len(content)} bytes where its header says {expected}: get it anew")
    return content[start:].reshape(shape)


def _gunzip(path: Path) -> Bytes:
    try:
        return np.frombuffer(gzip.decompress(path.read_bytes()), np.uint8)
    except (EOFError, gzip.BadGzipFile, zlib.error) as error:
        raise DataError(f"{path} cannot be unpacked ({error}): get it anew") from error


def cifar10(root: str | Path, *, verify: bool = True) -> Dataset:
    """CIFAR-10, binary version: 50,000 and 10,000 colour images (Krizhevsky 2009). x: (n, 3, 32, 32) float32,
    each channel of mean 0 and deviation 1 over the training part; y: 10 classes.

    root: the folder that holds cifar-10-batches-bin/ (data_batch_1.bin ... test_batch.bin: memory-mapped,
    ranks of a host share them, and only the rows asked for are read) or cifar-10-binary.tar.gz (held in
    memory unpacked, 184 MB a rank). verify: check MD5 sums. Raises DataError naming the file where one is
    missing, damaged or truncated.
    """
    root = Path(root)
    if (root / _FOLDER).is_dir():
        source = f"{_ARCHIVE} of https://www.cs.toronto.edu/~kriz/cifar.html"
        names = (*_TRAIN, _TEST)
        contents = {one: _map_bytes(_find_file(root / _FOLDER, (one,), source, verify)) for one in names}
    else:
        contents = _unpacked(root, verify)
    parts = {name: _records(name, content) for name, content in contents.items()}
    train = ConcatSource([parts[name] for name in _TRAIN])
    return Dataset("cifar10", train, parts[_TEST], classes=10, provenance=Provenance(public=verify))


def _unpacked(root: Path, verify: bool) -> dict[str, Bytes]:
    wanted = (f"{_FOLDER}/{_TRAIN[0]}", _ARCHIVE)
    path = _find_file(root, wanted, "https://www.cs.toronto.edu/~kriz/cifar.html (binary version)", verify)
    contents = {}
    try:
        with tarfile.open(path, "r:gz") as archive:
            for member in archive:
                file = archive.extractfile(member)
                if file is not None:
                    contents[Path(member.name).name] = np.frombuffer(file.read(), np.uint8)
    except (tarfile.TarError, EOFError, OSError, zlib.error) as error:
        raise DataError(f"{path} cannot be unpacked ({error}): get it anew") from error
    missing = {*_TRAIN, _TEST} - contents.keys()
    if missing:
        raise DataError(f"{path} has no {', '.join(sorted(missing))}: get the binary version of CIFAR-10")
    return {name: contents[name] for name in (*_TRAIN, _TEST)}


def _records(name: str, content: Bytes) -> ArraySource:
    """Records of one label byte and 3,072 pixel bytes (red, green, blue planes)."""
    if len(content) == 0 or len(content) % _RECORD:
        raise DataError(
            f"{name} has {len(content)} bytes, no multiple of {_RECORD} (label and pixels): get it anew"
        )
    records = content.reshape(-1, _RECORD)
    return ArraySource(records[:, 1:].reshape(-1, 3, 32, 32), records[:, 0], transform=_standardised)


def _standardised(images: Array) -> Float32Array:
    x = _pixels(images)
    x -= _MEAN
    x /= _DEVIATION
    return x


def _find_file(root: Path, names: tuple[str, ...], source: str, verify: bool) -> Path:
    """The first of `names` that is a file under `root`; `verify`: it must be the published one. Raises a
    DataError that says what to put where.
    """
    for path in (root / name for name in names):
        if path.is_file():
            if verify:
                check_md5(path, _MD5[path.name])
            return path
    wanted = " or ".join(names)
    raise DataError(f"{wanted} is not in {root.absolute()}: get it from {source} and put it there")


def check_md5(path: Path, published: str) -> None:
    """DataError where the MD5 sum of the file is not the published one."""
    with path.open("rb") as file:
        found = hashlib.file_digest(file, "md5").hexdigest()
    if found != published:
        raise DataError(
            f"{path} is damaged or is another file: MD5 {found}, published {published}; "
            "get it anew, or set verify=false if it is meant to differ"
        )


def _map_bytes(path: Path) -> Bytes:
    """The file as a read-only memory map of its bytes; DataError where it is empty, thus unmappable."""
    if path.stat().st_size == 0:
        raise DataError(f"{path} is empty: get it anew")
    return np.memmap(path, np.uint8, "r")


def _pixels(images: Array) -> Float32Array:
    """Pixels 0..255 as float32 in [0, 1]."""
    scaled: Float32Array = images.astype(np.float32)
    scaled /= 255.0
    return scaled
