"""FEMNIST, Shakespeare and numeric vectors from LEAF's JSON files.

Caldas et al., LEAF: a benchmark for federated settings, 2018. A file has the keys ``users``, ``num_samples``
and ``user_data``, which holds each user's lists ``x`` and ``y``. The lists decide, because ``num_samples``
also counts the test windows of Shakespeare that LEAF drops.

In Shakespeare, a user is a role of a play, and a sample is a window of the role's text with the next
character as its label. A *span* is a window followed by that label.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from math import prod
from pathlib import Path
from string import ascii_lowercase, ascii_uppercase, digits
from typing import Any, Final

import numpy as np

from hpc_fl.core.filesystem import expand_home
from hpc_fl.core.text_input import decode
from hpc_fl.data.builtin.cache import cached_rows, file_versions
from hpc_fl.data.builtin.text import IGNORED
from hpc_fl.data.builtin.windows import is_shuffled, passages_in_order, passages_of_shuffled
from hpc_fl.data.provenance import AS_GIVEN, Provenance, of_inferred_classes
from hpc_fl.data.source import Array, ArraySource, Dataset
from hpc_fl.errors import DataError, MissingDataError, few

ALPHABET: Final = f"\n !\"&'(),-.{digits}:;>?{ascii_uppercase}[]{ascii_lowercase}}}"
"""LEAF's 80 characters in the order of their numbers. The last one also stands for all others."""
_TOKENS: Final = np.array([ALPHABET.find(chr(code)) % len(ALPHABET) for code in range(128)], np.int16)
"""The token of each ASCII code. ``find`` gives -1 for other characters, which becomes the last token."""
_IMAGE: Final = (1, 28, 28)
_IMAGE_CLASSES: Final = 62
_SEARCHED_WINDOWS: Final = 64
"""The number of a shuffled role's test windows that are looked up in its training text."""
_JOINED: Final = Provenance(within_party=("data.sequences keeps a sample by its neighbours (remove it)",))


def leaf(root: str | Path, *, sequences: bool = False) -> Dataset:
    """Load LEAF's FEMNIST, Shakespeare or numeric vectors, with one named group for each user.

    The files are converted once, one at a time, into ``~/.cache/hpc_fl/leaf``, and then memory-mapped.

    Args:
        root: The folder with LEAF's folders ``train`` and ``test``.
        sequences: Predict the next character at every position, and drop the windows that this makes
            redundant, as Reddi et al., 2021, do. LEAF has a window for every character, with one target.

    Returns:
        Float32 images (n, 1, 28, 28) of 62 classes, int64 tokens (n, length) of 80 characters, or float32
        vectors, whose labels are classes if all are integers from 0.

    Raises:
        DataError: If a folder has no samples, or a file cannot be read. The message names the file.
    """
    return _load(expand_home(root), sequences, joins_shuffled=True)


def _load(root: Path, sequences: bool, *, joins_shuffled: bool) -> Dataset:
    """Do as :func:`leaf`. Without ``joins_shuffled``, shuffled windows are joined as in runs of format 8."""
    files = {split: _files(root / split) for split in ("train", "test")}

    def converted(split: str, trained: Mapping[str, Array]) -> tuple[Array, Mapping[str, Array]]:
        """Return a split's cached inputs and metadata. For ``trained``, see :class:`_TextReader`."""
        key = file_versions([*files[split], *(files["train"] if trained else ())])
        convert = partial(_convert, files[split], _TextReader(sequences, joins_shuffled, trained))
        return cached_rows("leaf", key, convert, ((root / split).resolve(), sequences, joins_shuffled))

    # The test windows of a shuffled role are looked up in its training inputs, to detect leakage.
    x, train = converted("train", {})
    by_user = dict(zip(train["users"], np.split(x, np.cumsum(train["sizes"])[:-1]), strict=True))
    x_test, test = converted("test", {user: by_user[user] for user in train["shuffled"]})

    name, classes = _kind(x, np.concatenate([train["y"], test["y"]], axis=None), train["y"].ndim)
    if sequences and name != "shakespeare":
        raise DataError(f"data.sequences is for text, but {root} holds images or vectors. Remove it.")
    names = np.union1d(train["users"], test["users"])
    provenance = _JOINED if sequences else AS_GIVEN
    if name == "leaf" and classes:
        provenance = of_inferred_classes(classes, int(test["y"].max()) + 1, "test on every class")
        provenance = replace(provenance, class_advice="")  # LEAF's labels are always indices.

    def source(rows: Array, split: Mapping[str, Array]) -> ArraySource:
        """Wrap a split's inputs. Each sample's group is its user's index in ``names``."""
        return ArraySource(
            rows.reshape(-1, *_IMAGE) if name == "femnist" and rows[0].size == prod(_IMAGE) else rows,
            split["y"].astype(np.int32) if classes else split["y"],
            np.searchsorted(names, split["users"]).repeat(split["sizes"]),
        )

    has_joined = sequences and joins_shuffled and len(train["shuffled"]) + len(test["shuffled"]) > 0
    return Dataset(
        name,
        source(x, train),
        source(x_test, test),
        classes,
        tuple(_notes(train, test, classes)),
        provenance=provenance,
        group_names=tuple(names.tolist()),
        as_in_format_8=partial(_load, root, sequences, joins_shuffled=False) if has_joined else None,
    )


def _kind(x: Array, labels: Array, label_dimensions: int) -> tuple[str, int | None]:
    """Return the data set's name and its number of classes."""
    if x.dtype == _TOKENS.dtype:
        return "shakespeare", len(ALPHABET)
    if label_dimensions > 1 or labels.min() < 0 or (labels % 1).any():
        return "leaf", None
    if x[0].size == prod(_IMAGE) and labels.max() < _IMAGE_CLASSES:
        return "femnist", _IMAGE_CLASSES
    return "leaf", int(labels.max()) + 1


def _notes(train: Mapping[str, Array], test: Mapping[str, Array], classes: int | None) -> Iterator[str]:
    if only_tested := len(np.setdiff1d(test["users"], train["users"])):
        yield f"{only_tested} users have only test samples: they count in the scores, and are not parties"
    if classes is None:
        yield "the labels are the targets of a regression, because they are not all non-negative integers"
    if len(test["overlapping"]):
        yield (
            f"warning: the windows of {few(test['overlapping'].tolist())} were shuffled before the split, so "
            "the test windows overlap the training text, and the scores are too good. Delete LEAF's folders "
            "sampled_data, rem_user_data, train and test, and run its preprocess.sh with -s niid --sf 1.0."
        )


def characters(texts: Sequence[str]) -> Array:
    """Return int16 tokens (n, length) of :data:`ALPHABET`. Raise ValueError unless the lengths are equal."""
    lengths = set(map(len, texts))
    if len(lengths) > 1 or 0 in lengths:
        raise ValueError(f"the texts have {min(lengths)} to {max(lengths)} characters, expected one length")
    codes = np.frombuffer("".join(texts).encode("utf-32-le"), "<u4")
    # Codes beyond ASCII are clipped to 127, which is not in the alphabet either.
    return _TOKENS.take(codes, mode="clip").reshape(len(texts), -1)


def _files(folder: Path) -> list[Path]:
    # Archives from macOS have a hidden twin of each file.
    files = sorted(path for path in folder.glob("[!.]*") if path.suffix.lower() == ".json")
    if not files:
        raise MissingDataError(
            f"{folder.absolute()} has no .json files. Set data.root to the folder in which LEAF's "
            "preprocess.sh has written train and test, such as leaf/data/femnist/data."
        )
    if broken := [path for path in files if not path.is_file()]:
        raise DataError(f"{broken[0]} is a broken link or a folder. Restore the file, or remove it.")
    return files


@dataclass
class _TextReader:
    """Converts the windows of one split's roles. With ``--sf`` below 1, LEAF shuffles those of the last role.

    Attributes:
        sequences: See :func:`leaf`.
        joins_shuffled: Whether the sequences of a shuffled role are cut from its reassembled text.
        trained: In the test split, the training inputs of the roles that are shuffled there.
        shuffled: The roles that have turned out to be shuffled.
        overlapping: The roles of ``trained`` whose test text has been found in their training inputs.
    """

    sequences: bool
    joins_shuffled: bool
    trained: Mapping[str, Array]
    shuffled: list[str] = field(default_factory=list)
    overlapping: list[str] = field(default_factory=list)

    def __call__(self, role: str, x: list[str], y: list[str]) -> tuple[Array, Array]:
        """Convert a role's windows and labels to tokens, and record whether they are shuffled or overlap."""
        windows = characters(x)
        following = characters(y)
        if following.shape[1] != 1:
            raise ValueError("a label is not one character")
        spans = [window + label for window, label in zip(x, y, strict=True)]
        length = len(x[0])

        # Test text has leaked if half a window of it occurs in the role's training inputs.
        train_text = self.trained[role].tobytes() if role in self.trained else b""
        second_halves = windows[:_SEARCHED_WINDOWS, length // 2 :]
        if overlaps := any(half.tobytes() in train_text for half in second_halves):
            self.overlapping.append(role)
        if shuffled := is_shuffled(spans):
            self.shuffled.append(role)

        if not self.sequences:
            return windows, following[:, 0]
        if overlaps and self.joins_shuffled:
            # Joined, these windows would be the role's whole text. Each stands for one test character.
            return _sequences(spans[::length], length)
        join = passages_of_shuffled if shuffled and self.joins_shuffled else passages_in_order
        return _sequences(join(spans), length)


def _sequences(passages: Sequence[str], length: int) -> tuple[Array, Array]:
    """Return inputs and targets (n, length) that predict each character after a passage's first one once."""
    spans = []
    repeated = []  # (n, 1): how many of each sequence's first targets the one before it has had
    for passage in passages:
        for start in range(0, len(passage) - 1, length):
            # The last sequence starts earlier to be full, and ignores the targets of the one before it.
            first = min(start, len(passage) - 1 - length)
            spans.append(passage[first : first + length + 1])
            repeated.append([start - first])
    tokens = characters(spans)
    return tokens[:, :-1], np.where(np.arange(length) < repeated, IGNORED, tokens[:, 1:])


def _convert(files: Sequence[Path], text: _TextReader, metadata: dict[str, Any]) -> Iterator[Array]:
    """Yield the inputs user by user, and then fill ``metadata``. A user may be in several files."""
    users = []
    targets = []
    first_with_form = dict[str, Path]()
    for path in files:
        for user, x, y in _read(path, text):
            first_with_form.setdefault(f"{x.dtype} {x.shape[1:]} with labels {y.shape[1:]}", path)
            if len(first_with_form) > 1:
                forms = " and ".join(f"{form} in {file}" for form, file in first_with_form.items())
                raise DataError(f"the samples are {forms}. Keep one data set in a folder.")
            users.append(user)
            targets.append(y)
            yield x
    if not users:
        raise DataError(f"the files in {files[0].parent} have no samples. Run LEAF's preprocess.sh again.")
    metadata.update(users=users, sizes=[*map(len, targets)], y=np.concatenate(targets))
    metadata.update(shuffled=text.shuffled, overlapping=text.overlapping)


def _read(path: Path, text: _TextReader) -> Iterator[tuple[str, Array, Array]]:
    """Yield the name, inputs and targets of each of a file's users that has samples."""
    # The error messages below use these, to say at which user and with which samples the reading failed.
    where = ""
    x = []
    y = []
    try:
        content = json.loads(decode(path.read_bytes()))
        users = [*map(str, content["users"])]
        samples = content["user_data"]
        if sorted(users) != sorted(samples):
            raise ValueError("users and user_data do not list the same users")
        for user in users:
            where = f"user {user}: "
            x = list(samples[user]["x"])
            y = list(samples[user]["y"])
            if len(x) != len(y):
                raise ValueError(f"{len(x)} inputs and {len(y)} labels")
            if not x:
                continue
            if isinstance(x[0], str):
                yield user, *text(user, x, y)
            else:
                yield user, *_vectors(x, y)
    except UnicodeError as error:
        raise DataError(f"{path}: {error}") from None
    except MemoryError as error:
        raise DataError(
            f"there is too little memory to read {path}, which takes several times its size. Give the job "
            "more memory, or divide the file's users among several files."
        ) from error
    except (OSError, ValueError, TypeError, KeyError, OverflowError, RecursionError) as error:
        if x and y and (kind := _other_kind(x[0], y[0])):
            raise DataError(
                f"{path} holds {kind}, such as {x[0]!r:.100}. data: leaf reads only numbers, and text whose "
                "label is its next character. Make a data set for each user, and use hpc_fl.from_torch."
            ) from None
        known = {KeyError: f"the key {error} is missing", RecursionError: "its JSON is nested too deeply"}
        raise DataError(
            f"{path} cannot be read as a file of LEAF ({where}{known.get(type(error), error)!s:.200}). "
            "Restore the file, or remove it."
        ) from error


def _other_kind(sample: Any, label: Any) -> str:
    """Describe a sample of one of LEAF's other data sets, or return ""."""
    match sample, label:
        case str(), int() | float():
            return "texts or names of image files with a class each, as LEAF's CelebA does"
        case [str(), *_], _:
            return "records of text, as LEAF's Sent140 does"
        case ([[str(), *_], *_], _) | (_, dict()):
            return "sequences of words, as LEAF's Reddit does"
    return ""


def _vectors(x: list[Any], y: list[Any]) -> tuple[Array, Array]:
    inputs = np.array(x, np.float32)
    labels = np.array(y, np.float32)
    if not (inputs.size and labels.size and np.isfinite(inputs).all() and np.isfinite(labels).all()):
        raise ValueError("a number is missing or not finite")
    return inputs[:, None] if inputs.ndim == 1 else inputs, labels
