"""Texts from which a language model learns: samples of tokens, and the same moved by one.

A document is a file, or a topic of Python's documentation. All are encoded once, one after the other, into a
file in the user's cache folder, which the ranks of a machine map into memory.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from fcntl import LOCK_EX, flock
from functools import partial
from hashlib import blake2b
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import IO, Any, Final

import numpy as np
import numpy.typing as npt

from hpc_fl.data.files import matching
from hpc_fl.data.provenance import PUBLIC, Provenance
from hpc_fl.data.source import Array, Dataset, Int64Array, check_indices
from hpc_fl.data.split import SplitRule, held_out_count
from hpc_fl.data.tables.text import Text, read_text
from hpc_fl.errors import DataError, few

_HOLDOUT: Final = 0.1
_IGNORED: Final = -100
"""The label of a position that does not count, as in torch."""

Documents = Mapping[str, Callable[[], str]]
"""What reads the text of each, by name."""


@dataclass(frozen=True)
class Tokenizer:
    """``encode``: text -> tokens below ``classes``; ``vocabulary``: a short name that no other one has."""

    encode: Callable[[str], npt.ArrayLike]
    classes: int
    vocabulary: str


@dataclass(frozen=True)
class Corpus:
    """``tokens`` of all documents, one after the other; of each document ``sizes``, in tokens, and
    ``lengths``, in bytes of UTF-8.
    """

    tokens: Array
    sizes: Int64Array
    lengths: Int64Array


class TextSource:
    """Samples of ``length`` tokens, a new one every ``stride`` tokens of each of these ``documents`` (their
    places in the corpus, which are the groups); what the last sample of a document lacks does not count.

    x, y: int64 (n, length). vocabulary: see :class:`Tokenizer`. tokens, text_bytes: of these documents.
    """

    labels: Int64Array | None = None

    def __init__(
        self, corpus: Corpus, documents: Int64Array, length: int, stride: int, vocabulary: str
    ) -> None:
        sizes = corpus.sizes[documents]
        counts = np.where(sizes > 1, 1 + -(-np.maximum(sizes - 1 - length, 0) // stride), 0)
        number = np.arange(counts.sum()) - np.repeat(np.cumsum(counts) - counts, counts)
        self.groups: Int64Array | None = np.repeat(documents, counts)
        self._tokens, self._ends = corpus.tokens, np.cumsum(corpus.sizes)[self.groups]
        self._starts = self._ends - corpus.sizes[self.groups] + stride * number
        self.shape: tuple[int, ...] = (length,)
        self.vocabulary = vocabulary
        self.tokens, self.text_bytes = int(sizes.sum()), int(corpus.lengths[documents].sum())

    def __len__(self) -> int:
        return len(self._starts)

    def rows(self, indices: Int64Array) -> tuple[Array, Array]:
        indices = check_indices(indices, len(self))
        places, ends = self._starts[indices, None] + np.arange(self.shape[0] + 1), self._ends[indices, None]
        tokens = self._tokens[np.minimum(places, ends - 1)].astype(np.int64)
        return tokens[:, :-1].copy(), np.where(places[:, 1:] < ends, tokens[:, 1:], _IGNORED)


def text(
    train: str | None = None,
    *,
    test: str | None = None,
    tokenizer: str = "bytes",
    holdout: float | None = None,
    length: int = 128,
    stride: int | None = None,
    site: str | None = None,
    grows: bool = False,
    split: SplitRule = "stratified",
) -> Dataset:
    """The files that match ``train``, or else the topics of Python's documentation, as samples of ``length``
    tokens, a new one every ``stride`` tokens (None: ``length``; not more); each document is a group.

    Held out are the files that match ``test`` (given with ``train`` only), or whole documents, always the
    same, with about the share ``holdout`` of the text (None: a tenth). tokenizer: ``bytes``, or the name or
    folder of a Hugging Face tokenizer. site: the name of the data set. grows: documents may be added later,
    and none changes sides. split: any rule but "stratified" chooses the held-out files by their names alone,
    not by their lengths. Notes say what was assumed. Raises DataError, naming the file or the key, for what
    cannot be used.
    """
    own, shared, notes = _documents(train, test)
    names, known = [*own, *shared], _tokenizer(tokenizer)
    corpus = _encoded({**own, **shared}, known)
    held_out = np.arange(len(names)) >= len(own)
    by_length = not shared and not grows and (train is None or split == "stratified")
    if not shared:
        share = _HOLDOUT if holdout is None else holdout
        held_out = _held_out(names, corpus.sizes if by_length else None, share, grows)
    learned, judged = (
        TextSource(corpus, np.flatnonzero(which), length, step, known.vocabulary)
        for which, step in ((~held_out, stride or length), (held_out, length))
    )
    if not len(learned) or not len(judged):
        lacking = "test on" if len(learned) else "learn from"
        raise DataError(
            f"{few(names, 4)}: no document with text is left to {lacking}, as each is held out whole or "
            "not at all; give more files, or others in data.test"
        )
    if empty := [Path(name).name for name, size in zip(names, corpus.sizes, strict=True) if size < 2]:
        notes.append(f"{few(empty, 4)}: too short to learn from")
    if short := np.count_nonzero((corpus.sizes > 1) & (corpus.sizes <= length)):
        notes.append(f"{short} of {len(names)} documents are shorter than data.length, {length} tokens")
    provenance = PUBLIC if train is None else _provenance(by_length, overlap=(stride or length) < length)
    named = tuple(f"{site or 'text'}: {note}" for note in notes)
    return Dataset(site or "text", learned, judged, known.classes, named, provenance=provenance)


def _provenance(by_length: bool, *, overlap: bool) -> Provenance:
    steps = []
    if by_length:
        steps.append(
            "the held-out documents are chosen by their lengths (give data.test, or start a new run)"
        )
    if overlap:
        steps.append("samples of text overlap, so each passage is in several of them (remove data.stride)")
    return Provenance(within_party=tuple(steps))


def _documents(train: str | None, test: str | None) -> tuple[Documents, Documents, list[str]]:
    """Those of ``train`` and of ``test``, and what was assumed to read them."""
    if train is None:
        from pydoc_data.topics import topics

        return {name: partial(str, topic) for name, topic in topics.items()}, {}, []
    own, shared = ({str(path): read_text(path, "") for path in paths} for paths in matching(train, test))
    assumed: dict[str, list[str]] = {}
    for name, found in {**own, **shared}.items():
        assumed.setdefault(found.remark, []).append(Path(name).name)
    notes = [f"{few(names, 4)}: {remark}" for remark, names in assumed.items() if remark]
    read, held = ({name: partial(_read, one) for name, one in part.items()} for part in (own, shared))
    return read, held, notes


def _read(text: Text) -> str:
    with text.open() as file:
        return file.read()


def _held_out(
    names: Sequence[str], sizes: Int64Array | None, share: float, grows: bool
) -> npt.NDArray[np.bool_]:
    """Choose the test documents by a hash of their names.

    They make up ``share`` of all tokens, or of the documents if ``sizes`` is None, and are at least one. With
    ``grows``, each document's own hash decides.
    """
    hashes = np.array([int.from_bytes(blake2b(name.encode(), digest_size=4).digest()) for name in names])
    if grows:
        return hashes < share * 2**32
    if sizes is None:
        return np.argsort(np.argsort(hashes)) < max(1, held_out_count(len(names), share))
    held, room = np.zeros(len(names), bool), share * sizes.sum()
    for document in np.argsort(hashes):
        held[document] = 1 < sizes[document] <= room
        room -= held[document] * sizes[document]
    if not held.any():
        held[np.where(sizes > 1, sizes, sizes.max() + 1).argmin()] = True
    return held


def _tokenizer(name: str) -> Tokenizer:
    if name == "bytes":
        return Tokenizer(lambda text: np.frombuffer(text.encode(), np.uint8), 256, name)
    try:
        import tokenizers
    except ImportError as error:
        raise DataError(
            f"data.tokenizer: {name} needs the package tokenizers: run `pip install 'hpc_fl[text]'`"
        ) from error
    try:
        if Path(name).is_dir():
            found = tokenizers.Tokenizer.from_file(str(Path(name) / "tokenizer.json"))
        else:
            found = tokenizers.Tokenizer.from_pretrained(name)
    except Exception as error:  # tokenizers has none of its own
        raise DataError(
            f"data.tokenizer: {name} cannot be had ({str(error).partition(chr(10))[0]}); expected bytes, or "
            "the name or the folder of a Hugging Face tokenizer with a tokenizer.json"
        ) from error
    found.no_truncation()
    found.no_padding()
    classes = 1 + max(found.get_vocab().values())
    digest = blake2b(found.to_str().encode(), digest_size=4).hexdigest()
    return Tokenizer(
        lambda text: found.encode(text, add_special_tokens=False).ids, classes, f"{classes} tokens ({digest})"
    )


def _encoded(documents: Documents, tokenizer: Tokenizer) -> Corpus:
    """From the cache folder, by a name made of their content; where it is missing, one rank of a machine
    makes it while the others wait. Where nothing can be kept, each rank has its own.
    """
    content, lengths = blake2b(tokenizer.vocabulary.encode(), digest_size=16), []
    for read in documents.values():
        said = read().encode()
        content.update(blake2b(said).digest())
        lengths.append(len(said))
    folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "hpc_fl" / "text"
    kept = folder / content.hexdigest()
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with (folder / "lock").open("a") as lock, TemporaryDirectory(dir=folder) as new:
            flock(lock, LOCK_EX)
            if not kept.exists():
                with (Path(new) / "tokens").open("wb") as file:
                    _write(file, documents, tokenizer)
                (Path(new) / "tokens").replace(kept)
        whole = np.memmap(kept, np.uint8, "r")
    except OSError:
        with TemporaryFile() as file:
            _write(file, documents, tokenizer)
            whole = np.memmap(file, np.uint8, "r")
    sizes, tokens = np.split(np.asarray(whole), [8 * len(documents)])
    return Corpus(tokens.view(_dtype(tokenizer)), sizes.view(np.int64), np.array(lengths))


def _write(file: IO[bytes], documents: Documents, tokenizer: Tokenizer) -> None:
    """How many tokens each document has, int64, and then all tokens."""
    file.seek(8 * len(documents))
    sizes = []
    for read in documents.values():
        tokens = np.asarray(tokenizer.encode(read()), _dtype(tokenizer))
        file.write(tokens.data)
        sizes.append(len(tokens))
    file.seek(0)
    file.write(np.array(sizes, np.int64).data)
    file.flush()


def _dtype(tokenizer: Tokenizer) -> np.dtype[Any]:
    """The smallest that holds every token."""
    return np.min_scalar_type(tokenizer.classes - 1)
