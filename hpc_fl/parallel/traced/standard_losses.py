"""Prove from its operations that a loss adds up over micro-batches, which needs no wait for a GPU.

A loss is *standard* if it is a linear combination of *terms*. A term is a sum, a mean or one of torch's
losses, over values that each depend on one sample. The proof follows the samples' dimension through the
trace of the whole batch, as here for a language model::

    logits (B, T, V) -- [:, :-1] -- reshape(-1, V) --+-- cross_entropy -- / 4
    labels (B, T) ----- [:, 1:] --- reshape(-1) -----'

A micro-batch must have an equal trace, which rules out numbers such as ``len(outputs)``. The proof is
repeated in every step, because the function or the values that it captures may change.
"""

from collections.abc import Mapping, Sequence
from math import prod
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils import _pytree as pytree

from hpc_fl.parallel.traced.loss_trace import (
    CASTS,
    CLASS_LOSSES,
    LOSSES,
    PERMUTATIONS,
    POINTWISE,
    REDUCTIONS,
    RESHAPES,
    SOFTMAXES,
    LossTrace,
    Operation,
    Ref,
    UnprovenError,
    dims_of,
    loss_arguments,
    require,
)


class Term(NamedTuple):
    """A call that reduces the samples to a scalar.

    Attributes:
        name: The function's name.
        is_mean: Whether the call divides by a multiple of the number of samples.
        labels: For a mean over class indices, the weight of the batch's labels, which stays on the device.
    """

    name: str
    is_mean: bool = False
    labels: Tensor | None = None


class _Axis(NamedTuple):
    """Dimension ``dim`` runs through the samples ``repeats`` times: T times if it flattens (T, B)."""

    dim: int
    repeats: int = 1


class StandardLoss:
    """The proof that a loss is standard, and its ``terms`` in the order of their calls.

    Args:
        trace: The trace of the whole batch.
        dims: The batch dimension of each tensor of the outputs and the targets, or None if it has none.
        samples: The batch size, at least 2.

    Raises:
        UnprovenError: If the loss is not standard.
    """

    def __init__(self, trace: LossTrace, dims: Sequence[int | None], samples: int) -> None:
        self.terms: list[Term] = []
        self._trace = trace
        self._samples = samples
        self._axes = {Ref(index): _Axis(dim) for index, dim in enumerate(dims) if dim is not None}
        self._sums: set[Ref] = set()  # the linear combinations of terms
        unbatched = {Ref(index) for index, dim in enumerate(dims) if dim is None}

        # Each call combines terms, works on constants alone, reduces the samples to a new term, or passes
        # the samples on to its result.
        for call in trace.operations:
            used = [
                leaf for leaf in pytree.tree_leaves((call.arguments, call.keywords)) if isinstance(leaf, Ref)
            ]
            if call.name in CASTS or call.name in RESHAPES:
                used = used[:1]
            require(unbatched.isdisjoint(used))
            if self._sums.intersection(used):
                require(self._is_linear(call))
                self._sums.add(call.result)
            elif not self._axes.keys() & used:
                require(call.name not in LOSSES | REDUCTIONS)  # TermShares would take the call for a term.
            elif isinstance(outcome := self._follow(call, used), Term):
                require(not self._shape(call.result))
                self.terms.append(outcome)
                self._sums.add(call.result)
            else:
                self._axes[call.result] = outcome
        require(trace.result in self._sums)

    def require_equal(self, part: LossTrace, samples: int) -> None:
        """Raise UnprovenError unless a micro-batch's trace differs only in its number of ``samples``."""
        require(_without_sizes(part) == _without_sizes(self._trace))
        for index, tensor in enumerate(part.tensors):
            shape = list(self._shape(Ref(index)))
            if axis := self._axes.get(Ref(index)):
                shape[axis.dim] = shape[axis.dim] // self._samples * samples
            require(list(tensor.shape) == shape)

    def _shape(self, ref: Ref) -> torch.Size:
        return self._trace.tensors[ref.index].shape

    def _is_linear(self, call: Operation) -> bool:
        """Return whether the call gives a scalar that is again a linear combination of terms."""
        if call.keywords or self._shape(call.result):
            return False
        sums = [argument in self._sums for argument in call.arguments]
        if call.name in ("add", "sub"):  # Python's sum() starts from 0.
            return all(argument in self._sums or argument == 0 for argument in call.arguments)
        if call.name == "mul":
            return sum(sums) == 1
        if call.name == "div":
            return sums == [True, False]
        return call.name in ("neg", "float", "double")

    def _follow(self, call: Operation, used: Sequence[Ref]) -> _Axis | Term:
        """Return where the call's result has its samples, or the term that the call computes."""
        name = call.name
        result = self._shape(call.result)
        if name in LOSSES:
            require(call.keywords.get("size_average") is None and call.keywords.get("reduce") is None)
            return self._class_loss(call) if name in CLASS_LOSSES else self._pointwise_loss(call, used)
        if name in POINTWISE or name in CASTS:
            return self._broadcast(used, result)
        require(used == [call.arguments[0]])
        if name in REDUCTIONS and not result:
            return Term(name, is_mean=name == "mean")
        return self._moved(call, self._axes[used[0]], self._shape(used[0]))

    def _moved(self, call: Operation, axis: _Axis, shape: Sequence[int]) -> _Axis:
        """Return the axis after a call on one tensor of this ``shape``, which must keep the samples apart."""
        name = call.name
        result = self._shape(call.result)
        if name in RESHAPES:
            require(prod(shape) == prod(result))  # unlike view(dtype)
            return _reshaped(prod(shape[: axis.dim]) * axis.repeats, self._samples, result)
        if name in PERMUTATIONS:
            # Permute an empty tensor whose only dimension of size 0 is that of the samples.
            marked = torch.empty(
                [int(dim != axis.dim) for dim in range(len(shape))], dtype=torch.float32, device="cpu"
            )
            moved = getattr(marked, name)(*call.arguments[1:], **call.keywords)
            return axis._replace(dim=moved.shape.index(0))
        if name == "__getitem__":
            return axis._replace(dim=_indexed(axis.dim, len(shape), call.arguments[1]))
        if name == "pad":  # The widths come in pairs, from the last dimension on.
            require(not any(call.arguments[1][2 * (len(shape) - 1 - axis.dim) :][:2]))
            return axis
        require(name in REDUCTIONS | SOFTMAXES)
        dims = dims_of(len(shape), call.arguments, call.keywords)
        require(axis.dim not in dims)
        dropped = sum(dim < axis.dim for dim in dims) if len(result) < len(shape) else 0
        return axis._replace(dim=axis.dim - dropped)

    def _broadcast(self, used: Sequence[Ref], result: Sequence[int]) -> _Axis:
        """Return the axis of a pointwise result, in which each sample must meet only itself and constants."""
        # Broadcasting aligns the last dimensions, so an operand with fewer has its axis shifted.
        axes = {
            axis._replace(dim=axis.dim + len(result) - len(self._shape(ref)))
            for ref in used
            if (axis := self._axes.get(ref))
        }
        require(len(axes) == 1)
        result_axis = axes.pop()
        from_end = len(result) - result_axis.dim
        constants = [self._shape(ref) for ref in used if ref not in self._axes]
        require(all(len(shape) < from_end or shape[-from_end] == 1 for shape in constants))
        return result_axis

    def _pointwise_loss(self, call: Operation, used: Sequence[Ref]) -> _Axis | Term:
        given = call.keywords
        shape = self._shape(call.keywords["input"])
        require(shape == self._shape(given["target"]))
        # With weights, these two divide by the sum of the weights.
        require(call.name not in ("l1_loss", "mse_loss") or given.get("weight") is None)
        axis = self._broadcast(used, shape)
        reduction = given["reduction"]
        # "batchmean" divides by the size of dimension 0, which is a mean only if the samples are there.
        is_mean = axis.dim == 0 if reduction == "batchmean" else reduction != "sum"
        return axis if reduction == "none" else Term(call.name, is_mean)

    def _class_loss(self, call: Operation) -> _Axis | Term:
        given = call.keywords
        tensors = self._trace.tensors
        require({key for key, value in given.items() if value in self._axes} == {"input", "target"})
        scores = self._axes[given["input"]]
        target = tensors[given["target"].index]
        axis = scores._replace(dim=max(0, scores.dim - 1))  # The classes are in dimension 1.
        require(scores.dim != 1 and len(self._shape(given["input"])) > 1)
        # Class probabilities have the shape of the scores. Class indices lack the classes' dimension.
        require(self._axes[given["target"]] == (scores if target.is_floating_point() else axis))

        if given["reduction"] == "none":
            return axis
        if given["reduction"] == "sum" or target.is_floating_point():
            return Term(call.name, is_mean=given["reduction"] != "sum")

        # A mean over class indices divides by the number, or the total weight, of the labels not ignored.
        require(given["target"] not in self._trace.placeholders)
        counted = target != given["ignore_index"]
        if given["weight"] is None:
            return Term(call.name, labels=counted.sum())
        # An ignored label looks up class 0, and its weight is then set to zero.
        weights = tensors[given["weight"].index][target.long() * counted] * counted
        return Term(call.name, labels=weights.sum(dtype=torch.float64))


def _without_sizes(trace: LossTrace) -> object:
    """Return what must not depend on the batch size."""
    calls = [(call.name, call.arguments[0]) if call.name in RESHAPES else call for call in trace.operations]
    return calls, trace.captured, trace.result


def _reshaped(runs: int, samples: int, shape: Sequence[int]) -> _Axis:
    """Return the axis in ``shape`` of elements that, in row-major order, pass the samples ``runs`` times."""
    for dim, size in enumerate(shape):
        repeats, rest = divmod(runs, prod(shape[:dim]))
        if not rest and size % (repeats * samples) == 0:
            return _Axis(dim, repeats)
    raise UnprovenError


def _indexed(dim: int, ndim: int, index: Any) -> int:
    """Return the place of dimension ``dim`` after indexing, which must keep all of that dimension."""
    items = list(index) if isinstance(index, tuple) else [index]
    require(all(item is None or item is ... or type(item) in (int, slice) for item in items))
    bounds = [(item.start, item.stop, item.step) for item in items if isinstance(item, slice)]
    require(not any(isinstance(bound, Tensor) for bound in pytree.tree_leaves(bounds)))

    # Write out the full slices that an ellipsis, or the end of the index, stands for.
    ellipsis_at = items.index(...) if ... in items else len(items)
    indexed_dims = sum(type(item) in (int, slice) for item in items)
    items[ellipsis_at : ellipsis_at + 1] = [slice(None)] * (ndim - indexed_dims)

    # None adds a dimension without consuming one, and an integer consumes one without leaving one.
    place = [place for place, item in enumerate(items) if item is not None][dim]
    require(items[place] == slice(None))
    return sum(not isinstance(item, int) for item in items[:place])


class TermShares(TorchFunctionMode):
    """Makes each of a standard loss's ``terms`` return a micro-batch's part of the whole batch's term.

    Args:
        terms: The terms of the whole batch.
        share: The micro-batch's fraction of the samples.
    """

    def __init__(self, terms: Sequence[Term], share: float) -> None:
        super().__init__()
        self._terms = terms
        self._share = share
        self._called = list[str]()

    @property
    def as_traced(self) -> bool:
        """Whether the function has computed the terms of its trace. One with a state may not."""
        return self._called == [term.name for term in self._terms]

    def __torch_function__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        name = func.__name__
        kwargs = kwargs or {}
        if name not in LOSSES and name not in REDUCTIONS:
            return func(*args, **kwargs)
        # The next term that is expected. The index wraps around if the function computes more than it traced.
        term = self._terms[len(self._called) % len(self._terms)]
        if term.labels is not None and name == term.name:
            given = loss_arguments(name, args, kwargs)
            if given["reduction"] != "none":
                self._called.append(name)
                losses = func(**given | {"reduction": "none"})
                # A sum of many 16-bit losses could overflow.
                total = losses.sum(dtype=torch.promote_types(losses.dtype, torch.float32))
                return (total / term.labels).to(losses.dtype)
        # Only a scalar is a term.
        if (result := func(*args, **kwargs)).dim():
            return result
        self._called.append(name)
        return result * self._share if term.is_mean else result
