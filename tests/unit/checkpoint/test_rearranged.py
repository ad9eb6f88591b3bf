"""A recorded rearrangement gives what the conversion itself gives."""

import json

import pytest
import torch

from hpc_fl.checkpoint import lazy
from hpc_fl.checkpoint.rearranged import layouts_of, rearrange
from hpc_fl.errors import CheckpointError

STATE = {"a": torch.arange(90.0).view(3, 6, 5), "b": -torch.arange(90.0).view(5, 6, 3).permute(2, 1, 0)}
CONVERSIONS = {
    "renamed": lambda a, b: [b, a],
    "experts": lambda a, _: [row for half in a.chunk(2, 1) for row in half.contiguous().unbind()],
    "transposed": lambda a, b: [a.transpose(0, 2), b[1].T.contiguous()],
    "rotary": lambda a, _: [a.view(3, 2, 3, 5).transpose(1, 2).reshape(18, 5)[3:]],
    "fused": lambda a, b: [torch.cat([a, b[:, :1]], -2), torch.stack([a[0], b[2]], -1).flatten()[1::2]],
}


@pytest.mark.parametrize("name", CONVERSIONS)
def test_the_layouts_give_the_converted_tensors(name, monkeypatch):
    def convert(state):
        return {str(number): tensor for number, tensor in enumerate(CONVERSIONS[name](*state.values()))}

    monkeypatch.setattr(lazy, "CHUNK", 7)
    layouts = json.loads(json.dumps(layouts_of(convert, STATE)))
    made = {key: lazy.materialize(rearrange(layout, STATE)) for key, layout in layouts.items()}
    torch.testing.assert_close(made, convert(STATE), rtol=0, atol=0)


@pytest.mark.parametrize(
    "change", [lambda a: a - 1, torch.Tensor.half, lambda a: a.clone().mul_(2), lambda a: a.view(torch.int32)]
)
def test_a_conversion_that_computes_is_refused(change):
    with pytest.raises(CheckpointError, match="is computed"):
        layouts_of(lambda state: {"c": change(state["a"])}, STATE)
