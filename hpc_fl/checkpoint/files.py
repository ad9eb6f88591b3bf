"""Write checkpoint files durably, and record their size and SHA-256 for verification.

Tensors are stored as safetensors (https://huggingface.co/docs/safetensors). The library's own writer copies
every tensor and rejects views of one buffer, such as flat parameters, so this module streams each tensor
itself. The manifest is written last, so a folder without an intact manifest is not a checkpoint.
"""

import hashlib
import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

import torch
from pydantic import TypeAdapter
from torch import Tensor

from hpc_fl.checkpoint import migrations
from hpc_fl.checkpoint.lazy import byte_chunks
from hpc_fl.checkpoint.writing import Chunk, write_files
from hpc_fl.checkpoint.writing import FileRecord as FileRecord  # noqa: PLC0414 - part of the manifest
from hpc_fl.errors import CheckpointError

MANIFEST: Final = "manifest.json"
FORMAT: Final = "hpc_fl checkpoint"
VERSION: Final = 1
DTYPES: Final[Mapping[torch.dtype, str]] = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint64: "U64",
    torch.uint32: "U32",
    torch.uint16: "U16",
    torch.uint8: "U8",
    torch.complex64: "C64",
    torch.bool: "BOOL",
}
RESERVED_NAME: Final = "__metadata__"


class DamagedError(CheckpointError):
    """A file of a checkpoint is missing or is not what was written; the checkpoint must not be used."""


def write_durably(path: Path, chunks: Iterable[Chunk]) -> FileRecord:
    """Write `chunks` to `path`, wait until the disk has them, and return what was written. Raises OSError."""
    return write_files({path: chunks})[path]


def write_tensors(path: Path, tensors: Mapping[str, Tensor]) -> FileRecord:
    """Write `tensors`, which may be lazy or on any device, to `path` in chunks and wait for the disk.

    Raises CheckpointError for a dtype not in DTYPES or the name that the format reserves, and OSError.
    """
    return write_durably(path, tensor_chunks(tensors))


def require_writable(tensors: Mapping[str, Tensor]) -> None:
    """Raise CheckpointError if a tensor has a dtype or a name that a checkpoint cannot store."""
    for name, tensor in tensors.items():
        if name == RESERVED_NAME or tensor.dtype not in DTYPES:
            allowed = ", ".join(str(dtype) for dtype in DTYPES)
            raise CheckpointError(
                f"tensor {name!r} of {tensor.dtype} cannot be written: use another name than "
                f"{RESERVED_NAME!r} and one of {allowed}"
            )


def tensor_chunks(
    tensors: Mapping[str, Tensor], metadata: Mapping[str, str] | None = None
) -> Iterator[Chunk]:
    """Yield a safetensors file in chunks: the header's length, the JSON header, then each tensor's bytes."""
    require_writable(tensors)
    # The library's order: with wider elements first, each tensor is aligned for whoever maps the file.
    names = sorted(tensors, key=lambda name: (-tensors[name].element_size(), name))
    tensors = {name: tensors[name] for name in names}
    entries: dict[str, Mapping[str, object]] = {} if metadata is None else {RESERVED_NAME: metadata}
    offset = 0
    for name, tensor in tensors.items():
        end = offset + tensor.numel() * tensor.element_size()
        entries[name] = {
            "dtype": DTYPES[tensor.dtype],
            "shape": list(tensor.shape),
            "data_offsets": [offset, end],
        }
        offset = end

    header = json.dumps(entries, separators=(",", ":")).encode()
    header += b" " * (-len(header) % 8)  # The data then begin at a multiple of 8 bytes.
    yield len(header).to_bytes(8, "little") + header
    for tensor in tensors.values():
        yield from byte_chunks(tensor)


@dataclass(frozen=True, slots=True)
class Manifest:
    """The index of a checkpoint. On disk it is a JSON object whose first line has the SHA-256 of the rest.

    Attributes:
        round: The snapshot's round.
        meta: The snapshot's metadata.
        files: The record of each file, by name.
        parties: The file that holds each party's state.
        stateless: The ids of the parties without state, as (start, stop, step) ranges.
        run_format: The version of the tensors' format; see :mod:`hpc_fl.checkpoint.migrations`.
        empty: The ids of the parties whose state has no tensor, as such ranges. They need no file.
        model_starts: See :class:`~hpc_fl.checkpoint.store.Snapshot`.
    """

    round: int
    meta: dict[str, Any]
    files: dict[str, FileRecord]
    parties: dict[int, str]
    stateless: list[tuple[int, int, int]] = field(default_factory=list)
    run_format: int = migrations.FORMAT
    empty: list[tuple[int, int, int]] = field(default_factory=list)
    model_starts: dict[str, int] = field(default_factory=dict)

    def encode(self) -> bytes:
        """Return the bytes of the manifest file; CheckpointError when `meta` is not JSON with string keys."""
        _require_string_keys(self.meta, "meta")
        try:
            body = {"format": FORMAT, "version": VERSION, **asdict(self)}
            # The opening brace is dropped here, because the first line has it.
            rest = json.dumps(body, indent=1)[1:].lstrip().encode()
        except (TypeError, ValueError) as error:
            raise CheckpointError(
                f"meta cannot be written as JSON: {error}; use numbers, text, lists"
            ) from error
        return _first_line(rest) + rest

    @classmethod
    def decode(cls, data: bytes, source: Path = Path(MANIFEST)) -> "Manifest":
        """Read what `encode` returned; DamagedError for other bytes, ConfigError for a later release's."""
        rest = data.partition(b"\n")[2]
        if data != _first_line(rest) + rest:
            raise DamagedError(f"{MANIFEST} was altered: its SHA-256 is not the one in its first line")
        try:
            body = json.loads(data)
            if (body["format"], body["version"]) != (FORMAT, VERSION):
                raise DamagedError(
                    f"{MANIFEST} says {body['format']!r} version {body['version']!r}, this hpc_fl reads "
                    f"{FORMAT!r} version {VERSION}: read it with the hpc_fl that wrote it"
                )
            # The first two formats did not record their number. Only the second has "stateless".
            body.setdefault("run_format", 2 if "stateless" in body else 1)
            if type(body["run_format"]) is int:
                migrations.require_known_format(source, body["run_format"])
            return TypeAdapter(cls).validate_python(body)
        except (ValueError, KeyError, TypeError) as error:
            raise DamagedError(f"{MANIFEST} cannot be understood: {' '.join(str(error).split())}") from error


def _first_line(rest: bytes) -> bytes:
    return b'{"sha256": "' + hashlib.sha256(rest).hexdigest().encode() + b'",\n'


def _require_string_keys(value: object, where: str) -> None:
    # JSON would silently turn other keys into strings, and a resumed run would not find them.
    if isinstance(value, dict):
        for key, item in value.items():
            if not isinstance(key, str):
                raise CheckpointError(f"{where} has the key {key!r}: checkpoint keys must be text, use str()")
            _require_string_keys(item, f"{where}[{key!r}]")
    elif isinstance(value, (list, tuple)):
        for index, item in enumerate(value):
            _require_string_keys(item, f"{where}[{index}]")
