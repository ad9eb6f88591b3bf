"""Writing a file for ``torch.load`` chunk by chunk.

``torch.save`` lays out the zip archive and leaves gaps for the tensors' data. The gaps are then filled in,
together with the checksums that the zip format keeps of them.
"""

import struct
from collections.abc import Mapping
from pathlib import Path
from typing import BinaryIO, Final
from zipfile import ZipFile, ZipInfo
from zlib import crc32

import torch
from torch import Tensor

from hpc_fl.checkpoint.lazy import byte_chunks

# The fixed parts of zip headers, unpacked to the lengths of the variable parts that follow them.
_LOCAL_HEADER: Final = struct.Struct("<26xHH")
_DIRECTORY_HEADER: Final = struct.Struct("<28xHHH12x")
# The position of the checksum in each structure.
_LOCAL_CRC = 14
_DIRECTORY_CRC = 16
_DESCRIPTOR_CRC = 4
_HAS_DESCRIPTOR: Final = 0x8


def write_torch_file(path: Path, tensors: Mapping[str, Tensor]) -> None:
    """Write ``tensors``, which may be lazy or on any device, as a dictionary of CPU tensors."""
    # These are never touched, so they occupy no memory. torch numbers storages in the order it meets them.
    blanks = {
        name: torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu") for name, tensor in tensors.items()
    }
    records = {f"data/{number}": tensor for number, tensor in enumerate(tensors.values())}
    with path.open("w+b") as file:
        with torch.serialization.skip_data():
            torch.save(blanks, file)
        with ZipFile(file) as archive:
            members = archive.infolist()
            position = archive.start_dir
        # ``position`` follows the members' entries in the central directory, which repeat the checksums. A
        # member is named ARCHIVE/data/NUMBER if it holds a tensor.
        for member in members:
            if (tensor := records.pop(member.filename.partition("/")[2], None)) is not None:
                checksum = _fill(file, member, tensor)
                file.seek(position + _DIRECTORY_CRC)
                file.write(checksum)
            position = _skip_header(file, position, _DIRECTORY_HEADER)
    if records:
        raise RuntimeError(f"torch {torch.__version__} wrote no record {min(records)}")


def _fill(file: BinaryIO, member: ZipInfo, tensor: Tensor) -> bytes:
    """Write a member's data and local checksum, and return the checksum."""
    if member.file_size != tensor.numel() * tensor.element_size():
        raise RuntimeError(f"torch {torch.__version__} left a gap of another size for {member.filename}")
    _skip_header(file, member.header_offset, _LOCAL_HEADER)
    crc = 0
    for chunk in byte_chunks(tensor):
        file.write(chunk)
        crc = crc32(chunk, crc)

    if member.flag_bits & _HAS_DESCRIPTOR:  # A descriptor follows the data, and holds the checksum.
        file.seek(file.tell() + _DESCRIPTOR_CRC)
    else:
        file.seek(member.header_offset + _LOCAL_CRC)
    checksum = crc.to_bytes(4, "little")
    file.write(checksum)
    return checksum


def _skip_header(file: BinaryIO, position: int, header: struct.Struct) -> int:
    """Seek to the end of the header at ``position``, and return the new position."""
    file.seek(position)
    return file.seek(position + header.size + sum(header.unpack(file.read(header.size))))
