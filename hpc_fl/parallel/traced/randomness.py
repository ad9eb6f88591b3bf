"""Give each random operation of a trace a seed of its own.

A draw then depends only on the step, the micro-batch and the operation. It is repeated when activations are
recomputed, and does not depend on the cuts or on the order in which the stages' threads run.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import cache
from operator import attrgetter
from threading import RLock
from typing import Any, Final

import torch
from torch import fx
from torch._ops import HigherOrderOperator, OpOverload
from torch.utils._python_dispatch import TorchDispatchMode, _pop_mode, _push_mode

from hpc_fl.core.multidevice.forward import tensors_in
from hpc_fl.parallel.traced.operations import RANDOM, PassContext

_DEFAULT_GENERATORS: Final = RLock()
"""Held while an operation borrows a default generator, which all stages share."""
_SWITCHES: Final = ("train", "training", "dropout", "dropout_p")
"""Arguments that turn the randomness of an operator off if they are false or zero."""


def seeded(operations: Sequence[fx.Node]) -> Mapping[Any, Callable[..., Any]]:
    """Return replacements for those of a stage's ``operations`` that may draw random numbers."""
    others = (node for node in operations if node.target not in RANDOM and _may_draw(node))
    return {**RANDOM, **{node: _with_own_seed(node.target) for node in others}}


def is_random(operator: object) -> bool:
    """Return whether ``operator`` is one of torch's operators that can draw random numbers."""
    return torch.Tag.nondeterministic_seeded in getattr(operator, "tags", ())


def _may_draw(node: fx.Node) -> bool:
    """Return whether the operation may draw random numbers. An operation that is unknown may."""
    if node.op not in ("call_function", "call_method"):
        return False
    if isinstance(node.target, HigherOrderOperator):  # such as an autocast or no_grad block
        root = node.graph.owning_module
        assert root is not None
        bodies = (attrgetter(str(arg.target))(root) for arg in node.all_input_nodes if arg.op == "get_attr")
        return any(
            _may_draw(inner)
            for body in bodies
            if isinstance(body, fx.GraphModule)
            for inner in body.graph.nodes
        )
    if not isinstance(node.target, OpOverload):
        return "val" not in node.meta  # torch.fx records Python functions, which may do anything.
    if node.target.namespace != "aten":
        return True
    names = (argument.name for argument in node.target._schema.arguments)
    given = dict(zip(names, node.args, strict=False)) | node.kwargs
    return is_random(node.target) and all(given.get(name) != 0 for name in _SWITCHES)


@cache
def _with_own_seed(target: Callable[..., Any] | str) -> Callable[..., Any]:
    """Wrap a function, or the method of its first argument that has the name ``target``."""

    def draw(context: PassContext, number: int, /, *args: Any, **kwargs: Any) -> Any:
        seed = context.seed_of(number)
        device = context.devices[0]
        # A GPU's fused dropout, attention and recurrent kernels take no generator.
        with _default_seeded(device, seed) if device.type == "cuda" else nullcontext(), _HostDraws(seed):
            if isinstance(target, str):
                return getattr(args[0], target)(*args[1:], **kwargs)
            return target(*args, **kwargs)

    return draw


@contextmanager
def _default_seeded(device: torch.device, seed: int) -> Iterator[None]:
    """Seed the default generator of ``device`` within the block."""
    if device.type == "cuda":
        generator = torch.cuda.default_generators[device.index]
    else:
        generator = torch.default_generator
    with _DEFAULT_GENERATORS:
        state = generator.get_state()
        generator.manual_seed(seed)
        try:
            yield
        finally:
            generator.set_state(state)


class _HostDraws(TorchDispatchMode):
    """Makes this thread's random operators on the CPU draw from a private generator.

    Seeding the default generator would not do, because the loss or a data loader may use it meanwhile.
    """

    supports_higher_order_operators = True

    def __init__(self, seed: int) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._generator = torch.Generator().manual_seed(seed)

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False

    # The base class also saves and restores flags of the process, which concurrent stages would corrupt.
    def __enter__(self) -> None:
        _push_mode(self)

    def __exit__(self, *_: object) -> None:
        _pop_mode()

    def __torch_dispatch__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        opaque = func.namespace != "aten"
        if not opaque and not is_random(func):
            return func(*args, **kwargs)

        host = torch.device("cpu")
        device = kwargs.get("device") or next((tensor.device for tensor in tensors_in(args)), host)
        if device != host:
            return func(*args, **kwargs)

        # Pass the private generator if the operator can take one. Otherwise seed the default one from it.
        if not opaque and (overload := _overload_with_generator(func)) is not None:
            names = (argument.name for argument in func._schema.arguments)
            return overload(**dict(zip(names, args, strict=False)) | kwargs | {"generator": self._generator})
        with _default_seeded(host, int(torch.randint(1 << 62, (), generator=self._generator))):
            return func(*args, **kwargs)


class ConstantDraws(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Turns dropout off, and gives other random operators fixed results that suit any batch size."""

    supports_higher_order_operators = True

    def __torch_dispatch__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if not is_random(func):
            return func(*args, **(kwargs or {}))
        names = [argument.name for argument in func._schema.arguments]
        given = dict(zip(names, args, strict=False)) | (kwargs or {})
        if any(name in names for name in _SWITCHES):
            off = {name: 0.0 if "dropout" in name else False for name in _SWITCHES if name in given}
            return func(**given | off)

        # The real call gives the result its shape and dtype. Its values are then replaced.
        drawn = func(**given)
        if func.overloadpacket is torch.ops.aten.randperm:
            return drawn.sort(descending=True).values
        if not isinstance(drawn, torch.Tensor):
            return drawn
        if drawn.is_floating_point():
            return drawn.fill_(0.5)
        lowest: Any = given.get("low", given.get("from", 0))
        return drawn.fill_(1 if "bernoulli" in func.__name__ else lowest)


@cache
def _overload_with_generator(operator: Any) -> Any:
    """Return the overload that takes a generator besides the arguments of ``operator``, or None."""

    def others(overload: Any) -> list[tuple[str, str]]:
        return [(arg.name, str(arg.type)) for arg in overload._schema.arguments if arg.name != "generator"]

    packet = operator.overloadpacket
    for overload in (getattr(packet, name) for name in packet.overloads()):
        if others(overload) == others(operator) and len(others(overload)) < len(overload._schema.arguments):
            return overload
    return None
