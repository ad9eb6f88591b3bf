"""Text data for language modelling: windows of tokens, whose targets are the next tokens.

A document is a file, or a topic of Python's documentation. All documents are tokenised once into a file in
the user's cache folder, which the ranks of a machine memory-map.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from hashlib import blake2b
from itertools import compress
from pathlib import Path
from typing import IO, Any, Final, Literal

import numpy as np
import numpy.typing as npt

from hpc_fl.data.builtin.cache import Origin, cached_bytes
from hpc_fl.data.builtin.json_text import text_of
from hpc_fl.data.paths import matching_files
from hpc_fl.data.provenance import PUBLIC, Provenance
from hpc_fl.data.source import Array, Dataset, Int64Array, check_indices, repeatable
from hpc_fl.data.splits.split import SplitRule, held_out_count
from hpc_fl.data.text_files import read_text
from hpc_fl.errors import DataError, few

_HOLDOUT: Final = 0.1
IGNORED: Final = -100
"""The label of padding positions, which is the default ``ignore_index`` of torch's cross-entropy."""

Documents = Mapping[str, Callable[[], str]]
"""A function that reads each document's text, by the document's name."""


@dataclass(frozen=True)
class Tokenizer:
    """A tokenizer: ``encode`` maps text to ids below ``classes``, and ``vocabulary`` is its unique name."""

    encode: Callable[[str], npt.ArrayLike]
    classes: int
    vocabulary: str


@dataclass(frozen=True)
class Corpus:
    """The concatenated ``tokens`` of all documents, with each one's token count and its UTF-8 byte length."""

    tokens: Array
    sizes: Int64Array
    lengths: Int64Array


class TextSource:
    """A source of token windows, with the next tokens as targets. Both are int64 arrays (n, length).

    A window starts every ``stride`` tokens of each of ``documents``, which are indices into the corpus and
    serve as groups. A document's last window is padded with ignored labels. The attributes ``tokens`` and
    ``text_bytes`` are the total size of these documents. ``overlap_bytes`` is the size of all samples if
    windows overlap, and otherwise 0.
    """

    labels: Int64Array | None = None

    def __init__(
        self, corpus: Corpus, documents: Int64Array, length: int, stride: int, vocabulary: str
    ) -> None:
        sizes = corpus.sizes[documents]
        # A document has size - 1 targets, so it needs 1 + ceil((size - 1 - length) / stride) windows.
        later_windows = -(-np.maximum(sizes - 1 - length, 0) // stride)
        counts = np.where(sizes > 1, 1 + later_windows, 0)
        index_in_document = np.arange(counts.sum()) - np.repeat(np.cumsum(counts) - counts, counts)
        # For each window: its document, where that ends in the corpus, and where the window starts.
        self.groups: Int64Array | None = np.repeat(documents, counts)
        self._tokens = corpus.tokens
        self._ends = np.cumsum(corpus.sizes)[self.groups]
        self._starts = self._ends - corpus.sizes[self.groups] + stride * index_in_document

        self.shape: tuple[int, ...] = (length,)
        self.vocabulary = vocabulary
        self.tokens = int(sizes.sum())
        self.text_bytes = int(corpus.lengths[documents].sum())
        self.overlap_bytes = 2 * len(self) * length * np.dtype(np.int64).itemsize if stride < length else 0

    def __len__(self) -> int:
        return len(self._starts)

    @repeatable
    def rows(self, indices: Int64Array) -> tuple[Array, Array]:
        indices = check_indices(indices, len(self))
        # (n, length + 1), for the inputs and the targets. Positions past the document repeat its last token.
        positions = self._starts[indices, None] + np.arange(self.shape[0] + 1)
        ends = self._ends[indices, None]
        tokens = self._tokens[np.minimum(positions, ends - 1)].astype(np.int64)
        return tokens[:, :-1].copy(), np.where(positions[:, 1:] < ends, tokens[:, 1:], IGNORED)


def text(
    train: str | None = None,
    *,
    test: str | None = None,
    tokenizer: str = "bytes",
    holdout: float | None = None,
    length: int = 128,
    stride: int | None = None,
    field: str | Literal[False] | None = None,
    encoding: str | None = None,
    site: str | None = None,
    grows: bool = False,
    split: SplitRule = "stratified",
    numeric_answers: bool = True,
    mixed_encodings: bool = False,
) -> Dataset:
    """Load text files as a data set for next-token prediction. Each document is a group.

    Args:
        train: A glob pattern of files. None uses the topics of Python's documentation.
        test: A pattern of test files, only with ``train``. Without it, whole documents are held out, the same
            ones in every run. Of a single file, the end is held out.
        tokenizer: ``bytes``, or the name or folder of a Hugging Face tokenizer.
        holdout: The approximate fraction of the text to hold out. By default a tenth.
        length: The number of tokens per sample.
        stride: The number of tokens between the starts of training samples. By default, and at most,
            ``length``.
        field: The key of the text in the records of JSON or JSON Lines files. None takes ``text``, or the
            only key with text, or all parts of fine-tuning records. False takes such files as they are.
        encoding: The encoding of the files that are not UTF-8, such as "cp1252" or "utf-16".
        site: The data set's name.
        grows: Documents may be added later, and none may then move between training and test data.
        split: Any rule but "stratified" chooses the test files by their names alone, not by their lengths.
        numeric_answers: False reads only the questions if all answers are numbers, as runs of format 7 do.
        mixed_encodings: Use ``encoding`` even for a file that is mostly UTF-8, as runs of format 15 do.

    Returns:
        The data set, with notes on what was assumed to read the files.

    Raises:
        DataError: If a file or the tokenizer cannot be read, or no text is left for training or testing.
    """
    unused_fields: set[str] = set()
    read_file = partial(
        _read,
        encoding=encoding,
        mixed_encodings=mixed_encodings,
        field=field,
        numeric_answers=numeric_answers,
        unused=unused_fields,
    )
    train_documents, test_documents = _documents(train, test, read_file)
    names = [*train_documents, *test_documents]
    encoder = _tokenizer(tokenizer)
    origin = (Path(train).absolute(), test, tokenizer, field, numeric_answers) if train else ()
    corpus = _encoded({**train_documents, **test_documents}, encoder, origin)

    # The test data are the end of a single document, a choice of whole documents, or the test files.
    held_out = np.arange(len(names)) >= len(train_documents)
    by_length = not test_documents and not grows and (train is None or split == "stratified")
    share = _HOLDOUT if holdout is None else holdout
    held_out_files: tuple[str, ...] = ()
    if len(names) == 1 and not grows:
        corpus = _cut(corpus, share)
        names = names * 2  # Both parts of the document keep its name.
        held_out = np.array([False, True])
        by_length = True
    elif not test_documents:
        held_out = _held_out(names, corpus.sizes if by_length else None, share, grows)
        if train is not None:
            held_out_files = tuple(compress(names, held_out))

    train_stride = stride or length
    test_stride = length
    train_source = TextSource(corpus, np.flatnonzero(~held_out), length, train_stride, encoder.vocabulary)
    test_source = TextSource(corpus, np.flatnonzero(held_out), length, test_stride, encoder.vocabulary)
    if not len(train_source) or not len(test_source):
        lacking = "test on" if len(train_source) else "learn from"
        raise DataError(
            f"{few(names, 4)}: no document with text is left to {lacking}, as each is held out whole or "
            "not at all; give more files, or others in data.test"
        )

    notes = []
    if unused_fields:
        notes.append(f"these fields of the records are not used: {few(sorted(unused_fields), 20)}")
    if empty := [Path(name).name for name, size in zip(names, corpus.sizes, strict=True) if size < 2]:
        notes.append(f"{few(empty, 4)}: too short to learn from")
    if short := np.count_nonzero((corpus.sizes > 1) & (corpus.sizes <= length)):
        notes.append(f"{short} of {len(names)} documents are shorter than data.length, {length} tokens")

    provenance = PUBLIC if train is None else _provenance(by_length, overlap=train_stride < length)
    title = site or "text"
    titled_notes = tuple(f"{title}: {note}" for note in notes)
    dataset = Dataset(title, train_source, test_source, encoder.classes, titled_notes, provenance=provenance)
    stems = tuple(Path(name).stem for name in names)
    return replace(dataset, group_names=stems, held_out_files=held_out_files)


def _cut(corpus: Corpus, share: float) -> Corpus:
    """Make the last ``share`` of a single document a second one. The bytes are divided like the tokens."""
    (token_count,) = corpus.sizes
    (byte_count,) = corpus.lengths
    sizes = np.diff([0, int((1 - share) * token_count), token_count])
    lengths = np.diff([0, int((1 - share) * byte_count), byte_count])
    return Corpus(corpus.tokens, sizes, lengths)


def _provenance(by_length: bool, *, overlap: bool) -> Provenance:
    steps = []
    if by_length:
        steps.append(
            "the held-out documents are chosen by their lengths (give data.test, or start a new run)"
        )
    if overlap:
        steps.append("samples of text overlap, so each passage is in several of them (remove data.stride)")
    return Provenance(within_party=tuple(steps))


def _documents(
    train: str | None, test: str | None, read_file: Callable[[str], str]
) -> tuple[Documents, Documents]:
    """Return the training documents and the test documents."""
    if train is None:
        from pydoc_data.topics import topics

        return {name: partial(str, topic) for name, topic in topics.items()}, {}

    train_paths, test_paths = matching_files(train, test)
    train_documents = {name: partial(read_file, name) for name in map(str, train_paths)}
    test_documents = {name: partial(read_file, name) for name in map(str, test_paths)}
    return train_documents, test_documents


def _read(
    file: str,
    *,
    encoding: str | None,
    mixed_encodings: bool,
    field: str | Literal[False] | None,
    numeric_answers: bool,
    unused: set[str],
) -> str:
    content = read_text(Path(file), encoding, mixed_encodings=mixed_encodings)
    if field is False:
        return content
    return text_of(content, file, field, numeric_answers=numeric_answers, unused=unused)


def _held_out(
    names: Sequence[str], sizes: Int64Array | None, share: float, grows: bool
) -> npt.NDArray[np.bool_]:
    """Choose the test documents by a hash of their names.

    They make up ``share`` of all tokens, or of the documents if ``sizes`` is None, and are at least one. With
    ``grows``, each document's own hash decides.
    """
    hashes = np.array([int.from_bytes(blake2b(name.encode(), digest_size=4).digest()) for name in names])
    if grows:
        return hashes < share * 2**32  # The hashes are uniform in [0, 2**32).
    if sizes is None:
        # Sorting twice gives each hash's position in ascending order.
        return np.argsort(np.argsort(hashes)) < max(1, held_out_count(len(names), share))

    # In the order of the hashes, take each document that has a target and still fits into the share.
    held = np.zeros(len(names), bool)
    tokens_left = share * sizes.sum()
    for document in np.argsort(hashes):
        held[document] = 1 < sizes[document] <= tokens_left
        if held[document]:
            tokens_left -= sizes[document]
    if not held.any():  # No document fits, so take the shortest one that has a target.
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
    if not tokenizers.__version__.startswith("0."):
        raise DataError(
            f"data.tokenizer: {name} needs tokenizers below 1.0, but {tokenizers.__version__} is installed: "
            "run `pip install 'tokenizers<1'`"
        )
    try:
        if Path(name).is_dir():
            loaded = tokenizers.Tokenizer.from_file(str(Path(name) / "tokenizer.json"))
        else:
            loaded = tokenizers.Tokenizer.from_pretrained(name)
    except Exception as error:  # tokenizers raises plain Exception
        raise DataError(
            f"data.tokenizer: {name} cannot be loaded ({str(error).partition(chr(10))[0]}); "
            "expected bytes, or the name or the folder of a Hugging Face tokenizer with a tokenizer.json"
        ) from error

    loaded.no_truncation()
    loaded.no_padding()
    classes = 1 + max(loaded.get_vocab().values())
    digest = blake2b(loaded.to_str().encode(), digest_size=4).hexdigest()
    vocabulary = f"{classes} tokens ({digest})"
    return Tokenizer(lambda text: loaded.encode(text, add_special_tokens=False).ids, classes, vocabulary)


def _encoded(documents: Documents, tokenizer: Tokenizer, origin: Origin) -> Corpus:
    """Tokenise the documents, or map the result from a cache file named by a hash of their content."""
    content = blake2b(tokenizer.vocabulary.encode(), digest_size=16)
    lengths = []
    for read in documents.values():
        utf8 = read().encode()
        content.update(blake2b(utf8).digest())
        lengths.append(len(utf8))

    mapped = cached_bytes(
        "text", content.hexdigest(), lambda file: _write(file, documents, tokenizer), origin
    )
    # The file begins with one int64 for each document; see _write.
    sizes, tokens = np.split(np.asarray(mapped), [8 * len(documents)])
    return Corpus(tokens.view(_dtype(tokenizer)), sizes.view(np.int64), np.array(lengths))


def _write(file: IO[bytes], documents: Documents, tokenizer: Tokenizer) -> None:
    """Write each document's token count as int64, followed by the tokens of all documents."""
    file.seek(8 * len(documents))
    sizes = []
    for read in documents.values():
        tokens = np.asarray(tokenizer.encode(read()), _dtype(tokenizer))
        file.write(tokens.data)
        sizes.append(len(tokens))
    file.seek(0)
    file.write(np.array(sizes, np.int64).data)


def _dtype(tokenizer: Tokenizer) -> np.dtype[Any]:
    """Return the smallest integer dtype that holds every token id."""
    return np.min_scalar_type(tokenizer.classes - 1)
