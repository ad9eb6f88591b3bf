"""Packed messages are freed at once, because they may be as large as the model."""

import gc
import weakref

import pytest
import torch

from hpc_fl.training.function_state import pack_state, unpack_state, updated

CPU = [torch.device("cpu")]


@pytest.mark.parametrize(
    "use", [len, lambda packed: unpack_state(packed, CPU), lambda packed: updated({}, packed)]
)
def test_a_packed_tensor_is_freed_without_a_garbage_collection(use):
    gc.disable()
    try:
        packed = pack_state({"layers": [torch.ones(3)]}, CPU)
        tensor = weakref.ref(packed["0"])
        use(packed)
        del packed
        assert tensor() is None
    finally:
        gc.enable()
