"""A frozen weight that wraps integers and a scale, and implements as little as torchao's weights do."""

import torch
from torch import nn

aten = torch.ops.aten


class PackedWeight(torch.Tensor):
    def __new__(cls, integers, scale):
        return cls._make_wrapper_subclass(cls, integers.shape, dtype=scale.dtype, device=scale.device)

    def __init__(self, integers, scale):
        self.integers = integers
        self.scale = scale

    def __tensor_flatten__(self):
        return ["integers", "scale"], None

    @staticmethod
    def __tensor_unflatten__(tensors, *_):
        return PackedWeight(tensors["integers"], tensors["scale"])

    def __repr__(self):
        return "PackedWeight"

    @classmethod
    def __torch_function__(cls, function, _types, args=(), kwargs=None):
        if function is nn.functional.linear and isinstance(args[1], cls):
            return function(args[0], args[1].integers * args[1].scale, *args[2:])
        with torch._C.DisableTorchFunctionSubclass():
            return function(*args, **(kwargs or {}))

    @classmethod
    def __torch_dispatch__(cls, function, _types, args=(), kwargs=None):
        weight = args[0]
        if function in (aten.detach.default, aten.alias.default):
            return cls(weight.integers, weight.scale)
        if function in (aten.clone.default, aten._to_copy.default):
            device = (kwargs or {}).get("device", weight.device)
            return cls(weight.integers.to(device, copy=True), weight.scale.to(device, copy=True))
        raise NotImplementedError(f"PackedWeight does not implement {function}")


def network(*, packed=True, seed=1, inputs=6, classes=2):
    """Return a frozen layer and two trained ones. Without `packed`, the same weights are floats."""
    integers = torch.randint(-127, 128, (9, inputs), generator=torch.Generator().manual_seed(seed))
    weight = PackedWeight(integers.to(torch.int8), torch.tensor(0.004))
    base = nn.Linear(inputs, 9).requires_grad_(False)
    base.weight = nn.Parameter(weight if packed else weight.integers * weight.scale, requires_grad=False)
    return nn.Sequential(base, nn.Tanh(), nn.Linear(9, 5), nn.Linear(5, classes))
