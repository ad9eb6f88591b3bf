"""FEMNIST and Shakespeare from LEAF's JSON files.

Caldas et al., LEAF: a benchmark for federated settings, 2018. A file has the keys ``users``, ``num_samples``
and ``user_data``, which holds each user's lists ``x`` and ``y``.
"""

import json
from collections.abc import Iterator, Sequence
from functools import partial
from math import prod
from pathlib import Path
from string import ascii_lowercase, ascii_uppercase, digits
from typing import Any, Final

import numpy as np

from hpc_fl.data.builtin.cache import cached_rows, file_versions
from hpc_fl.data.builtin.text import IGNORED
from hpc_fl.data.provenance import AS_GIVEN, Provenance
from hpc_fl.data.source import Array, ArraySource, Dataset
from hpc_fl.errors import DataError

ALPHABET: Final = f"\n !\"&'(),-.{digits}:;>?{ascii_uppercase}[]{ascii_lowercase}}}"
"""LEAF's 80 characters in the order of their numbers. The last one also stands for all others."""
_TOKENS: Final = np.array([ALPHABET.find(chr(code)) % len(ALPHABET) for code in range(128)], np.int16)
_IMAGE: Final = (1, 28, 28)
_IMAGE_CLASSES: Final = 62
_JOINED: Final = Provenance(within_party=("data.sequences keeps a sample by its neighbours (remove it)",))


def leaf(root: str | Path, *, sequences: bool = False) -> Dataset:
    """Load LEAF's FEMNIST or Shakespeare, with one named group for each user.

    The files are converted once, one at a time, into ``~/.cache/hpc_fl/leaf``, and then memory-mapped.

    Args:
        root: The folder with LEAF's folders ``train`` and ``test``.
        sequences: Predict the next character at every position, and drop the windows that this makes
            redundant, as Reddi et al., 2021, do. LEAF has a window for every character, with one target.

    Returns:
        Float32 images (n, 1, 28, 28) of 62 classes, or int64 tokens (n, length) of 80 characters.

    Raises:
        DataError: If a folder has no samples, or a file is damaged. The message names the file.
    """
    root = Path(root).expanduser()
    splits = [_files(root / split) for split in ("train", "test")]
    parts = [
        cached_rows("leaf", (file_versions(files), sequences), partial(_convert, files, sequences))
        for files in splits
    ]
    trained, tested = (metadata["users"] for _, metadata in parts)
    names = np.union1d(trained, tested)
    train, test = (
        ArraySource(x, metadata["y"], np.searchsorted(names, metadata["users"]).repeat(metadata["sizes"]))
        for x, metadata in parts
    )
    is_image, only_tested = train.shape == _IMAGE, len(np.setdiff1d(tested, trained))
    if sequences and is_image:
        raise DataError(f"data.sequences is for text, but {root} holds images. Remove it.")
    note = f"{only_tested} users have only test samples: they count in the test scores, and are not parties"
    return Dataset(
        "femnist" if is_image else "shakespeare",
        train,
        test,
        _IMAGE_CLASSES if is_image else len(ALPHABET),
        (note,) if only_tested else (),
        provenance=_JOINED if sequences else AS_GIVEN,
        group_names=tuple(names.tolist()),
    )


def characters(texts: Sequence[str]) -> Array:
    """Return int16 tokens (n, length) of :data:`ALPHABET`. Raise ValueError unless the lengths are equal."""
    lengths = set(map(len, texts))
    if len(lengths) > 1 or 0 in lengths:
        raise ValueError(f"the texts have {min(lengths)} to {max(lengths)} characters, expected one length")
    codes = np.frombuffer("".join(texts).encode("utf-32-le"), "<u4")
    return _TOKENS.take(codes, mode="clip").reshape(len(texts), -1)


def _files(folder: Path) -> list[Path]:
    files = sorted(folder.glob("[!.]*.json"))  # Archives from macOS have a hidden twin of each file.
    if not files:
        raise DataError(
            f"{folder.absolute()} has no .json files. Set data.root to the folder in which LEAF's "
            "preprocess.sh has written train and test, such as leaf/data/femnist/data."
        )
    if broken := [path for path in files if not path.is_file()]:
        raise DataError(f"{broken[0]} is a broken link or a folder. Restore the file, or remove it.")
    return files


def _convert(files: Sequence[Path], sequences: bool, metadata: dict[str, Any]) -> Iterator[Array]:
    """Yield the inputs user by user, and then fill ``metadata``. A user may be in several files."""
    users, targets, first_with_shape = [], [], dict[tuple[int, ...], Path]()
    for path in files:
        for user, x, y in _read(path, sequences):
            first_with_shape.setdefault(x.shape[1:], path)
            if len(first_with_shape) > 1:
                found = " and ".join(f"{shape} in {file}" for shape, file in first_with_shape.items())
                raise DataError(f"the samples have the shapes {found}. Keep one data set in a folder.")
            users.append(user)
            targets.append(y)
            yield x
    if not users:
        raise DataError(f"the files in {files[0].parent} have no samples. Run LEAF's preprocess.sh again.")
    metadata.update(users=users, sizes=[*map(len, targets)], y=np.concatenate(targets))


def _read(path: Path, sequences: bool) -> Iterator[tuple[str, Array, Array]]:
    """Yield the name, inputs and targets of each of a file's users that has samples."""
    where = ""
    try:
        content = json.loads(path.read_text("utf-8-sig"))
        users, sizes, samples = [*map(str, content["users"])], content["num_samples"], content["user_data"]
        if sorted(users) != sorted(samples) or len(sizes) != len(users):
            raise ValueError("users, num_samples and user_data do not list the same users")
        for user, size in zip(users, sizes, strict=True):
            where = f"user {user}: "
            x, y = samples[user]["x"], samples[user]["y"]
            if not len(x) == len(y) == size:
                raise ValueError(f"{len(x)} inputs and {len(y)} labels, where num_samples has {size}")
            if size:
                yield user, *(_text(x, y, sequences) if isinstance(x[0], str) else _images(x, y))
    except (OSError, ValueError, TypeError, KeyError, OverflowError) as error:
        problem = f"the key {error} is missing" if isinstance(error, KeyError) else f"{error!s:.200}"
        raise DataError(
            f"{path} cannot be read as LEAF's FEMNIST or Shakespeare ({where}{problem}). Restore the file, "
            "or remove it."
        ) from error


def _images(x: list[Any], y: list[Any]) -> tuple[Array, Array]:
    pixels, labels = np.array(x, np.float32), np.array(y, np.float64)
    if pixels[0].size != prod(_IMAGE) or not np.isfinite(pixels).all():
        raise ValueError(f"an image is not {prod(_IMAGE)} finite numbers")
    if labels.ndim != 1 or not np.isin(labels, range(_IMAGE_CLASSES)).all():
        raise ValueError(f"a label is not an integer from 0 to {_IMAGE_CLASSES - 1}")
    return pixels.reshape(-1, *_IMAGE), labels.astype(np.int16)


def _text(x: list[str], y: list[str], sequences: bool) -> tuple[Array, Array]:
    windows, following = characters(x), characters(y)
    if following.shape[1] != 1:
        raise ValueError("a label is not one character")
    if not sequences:
        return windows, following[:, 0]
    targets, length = np.hstack([windows[:, 1:], following]), windows.shape[1]
    # Within a passage, each window is the previous one moved by a character.
    rows, starts = np.arange(len(x)), np.append(True, (windows[1:] != targets[:-1]).any(axis=1))
    overlap = (np.maximum.accumulate(rows * starts) - rows) % length
    kept = (overlap == 0) | np.append(starts[1:], True)
    # A passage's last window predicts only the characters that the kept window before it does not.
    return windows[kept], np.where(np.arange(length) < overlap[kept, None], IGNORED, targets[kept])
