"""Handles a ``forward`` that writes to the trainable parameters under DP-SGD, as a max-norm layer does.

Such a write has no noise. Every pass on private samples therefore starts from the same parameters, and what
it writes is undone. If all passes write the same bits as one on a made-up sample, the write is a constraint.
Otherwise it depends on the samples. A constraint need not leave its own result as it is.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Final

import torch
from torch import Tensor

from hpc_fl.core.flat import FlatModel
from hpc_fl.core.slots import as_bytes
from hpc_fl.data.batch import Batch
from hpc_fl.privacy.model_guard import ModelGuard
from hpc_fl.privacy.per_sample import AroundPass
from hpc_fl.privacy.public_batch import run_on_public_batch

_MOST_PASSES: Final = 8
"""Rounding lets a projection change its own result, and a few passes often end that."""


class ForwardWrites:
    """Keeps the samples out of a model's trainable parameters, and applies the model's constraints.

    Args:
        model: The model.
        guard: Is told of the parameters whose new values depend on the samples.
    """

    def __init__(self, model: FlatModel, guard: ModelGuard) -> None:
        self._model = model
        self._guard = guard
        self._is_probed = False
        self._constraint_example: Batch | None = None
        """A sample for its shapes, if ``forward`` assigns to a parameter's ``.data``."""
        self._has_written = False

    def find_constraints(self, example: Callable[[], Batch | None]) -> None:
        """Find out, once, whether ``forward`` assigns to ``.data``. Only the example's shapes are used."""
        if self._is_probed:
            return
        self._is_probed = True
        if (like := example()) is None:
            return
        before = _TrainedValues(self._model)
        addresses = [parameter.data_ptr() for parameter in self._model.parameters]
        self._run_public(before, like)
        if addresses != [parameter.data_ptr() for parameter in self._model.parameters]:
            self._constraint_example = like
            self._has_written = True
        before.restore()

    def apply_constraints(self) -> None:
        """Let a model that assigns to ``.data`` do so on made-up samples, and keep the result.

        The writes of real samples are undone. A constraint that lasts must therefore come from a pass that
        happens before every gradient, whatever the batch holds.
        """
        if self._constraint_example is None:
            return
        after_one_pass = None
        before = _TrainedValues(self._model)
        for _ in range(_MOST_PASSES):
            self._run_public(before, self._constraint_example)
            if not before.changed():
                return
            before = _TrainedValues(self._model)
            after_one_pass = after_one_pass or before
        # The write has no fixed point. It acts once in a step, as it does without DP-SGD.
        assert after_one_pass is not None
        after_one_pass.restore()

    def undone[Result](self, compute: Callable[[AroundPass], Result], example: Callable[[], Batch]) -> Result:
        """Return the result of some passes on private samples, none of which has seen another's writes.

        The parameters keep their values, since a write that lasted would show whether the batch was empty.
        The writes do last if they depend on the samples and the guard lets the run continue without epsilon.

        Args:
            compute: Runs the passes, each within the given context. It may be called again.
            example: Returns one of the samples, of which only the shapes and dtypes are used.

        Raises:
            ModelError: If the guard refuses a write that depends on the samples.
        """
        before = _TrainedValues(self._model)
        first_written: list[str] = []
        if not self._has_written:  # Most models never write, and need one comparison for the whole batch.
            result = compute(nullcontext)
            first_written = before.changed()
            if not first_written:
                return result
            self._has_written = True
            before.restore()

        passes = _ComparedPasses(self._model, before)
        if self._constraint_example is not None:
            # This pass shows a write of what each sample first leaves in an attribute, as a running maximum.
            with passes.compared():
                self._run_public(before, self._constraint_example)
        public_passes = passes.count
        result = compute(passes.compared)
        leaking = set(before.changed())
        if passes.count > public_passes:
            # This pass comes last, so that it also shows a write of what an earlier pass has remembered.
            with passes.compared():
                self._run_public(before, example())
                # A write that is not repeated was an initialisation from the batch.
                leaking |= set(first_written) - set(before.changed())
        leaking |= passes.differing
        if not leaking:
            return result
        self._guard.report(leaking)
        return compute(nullcontext)

    def _run_public(self, start: _TrainedValues, like: Batch) -> None:
        """Run one forward pass on made-up samples, from the parameters ``start``."""

        def run(batch: Batch) -> None:
            start.restore()  # An attempt that has failed may have written too.
            self._model.run(batch.inputs, batch.targets)

        run_on_public_batch(run, like)


class _ComparedPasses:
    """Compares what several passes write to the parameters, and resets those to ``start`` after each.

    Attributes:
        count: The number of passes that have ended.
        differing: The names of the parameters that a later pass has left with other values.
    """

    def __init__(self, model: FlatModel, start: _TrainedValues) -> None:
        self._model = model
        self._start = start
        self._written: _TrainedValues | None = None  # The parameters after the first pass.
        self.count = 0
        self.differing: set[str] = set()

    @contextmanager
    def compared(self) -> Iterator[None]:
        """Enclose one forward pass and its backward pass. One that fails is only undone."""
        try:
            yield
            self.count += 1
            if self._written is None:
                self._written = _TrainedValues(self._model)
            else:
                self.differing.update(self._written.changed())
        finally:
            self._start.restore()


class _TrainedValues:
    """A copy of a model's trainable parameters, which shows whether a forward pass has written to them."""

    def __init__(self, model: FlatModel) -> None:
        self._model = model
        model.require_joined()  # An assignment to a parameter's .data reaches the flat tensor only here.
        # A plain model's parameters are views of one flat tensor, which is copied and compared at once.
        self._tensors: tuple[Tensor, ...] = (model.params,) if model.plain else model.parameters
        self._copies = [tensor.detach().clone() for tensor in self._tensors]

    def changed(self) -> list[str]:
        """Return the names of the parameters whose values differ from the copy."""
        self._model.require_joined()
        if all(map(_bitwise_equal, self._tensors, self._copies)):
            return []
        segments = self._model.segments
        copies = [segment.of(self._copies[0]) for segment in segments] if self._model.plain else self._copies
        compared = zip(segments, self._model.parameters, copies, strict=True)
        return [segment.name for segment, now, before in compared if not _bitwise_equal(now, before)]

    def restore(self) -> None:
        self._model.require_joined()
        for tensor, saved in zip(self._tensors, self._copies, strict=True):
            tensor.data.copy_(saved)


def _bitwise_equal(first: Tensor, second: Tensor) -> bool:
    """Compare values first, which is faster, and then bytes, because NaN differs from itself."""
    return torch.equal(first, second) or torch.equal(as_bytes(first), as_bytes(second))
