"""A tensor's checksum is the CRC-32 of its values in row order, which saved states rely on."""

import struct
import zlib

import pytest
import torch

from hpc_fl.core.slots import checksum

MATRIX = torch.arange(6.0).view(2, 3)


@pytest.mark.parametrize(
    ("tensor", "packed"),
    [
        (MATRIX, struct.pack("<6f", 0, 1, 2, 3, 4, 5)),
        (MATRIX.T, struct.pack("<6f", 0, 3, 1, 4, 2, 5)),
        (torch.nn.Parameter(MATRIX[1]), struct.pack("<3f", 3, 4, 5)),
        (torch.tensor(1.0, dtype=torch.bfloat16), b"\x80\x3f"),
        (torch.tensor([-7]), struct.pack("<q", -7)),
        (torch.empty(0), b""),
    ],
)
def test_checksum_is_the_crc_of_the_values(tensor, packed):
    assert checksum(tensor) == zlib.crc32(packed)


def test_checksum_continues_over_the_parts_of_a_tensor():
    assert checksum(MATRIX[1], checksum(MATRIX[0])) == checksum(MATRIX)
