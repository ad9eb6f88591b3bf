"""Any optimiser of torch, stepping along the gradients of all ranks."""

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, cast

import torch
from torch import Tensor
from torch.optim import Optimizer

from hpc_fl.errors import few
from hpc_fl.horovod.combine import Adasum, Average, Op, ReduceOptions, Sum
from hpc_fl.horovod.compressors import Compression, Compressor, Encoding
from hpc_fl.horovod.gossip import Parameters, WithNeighbours, trained
from hpc_fl.horovod.gradients import Gradients, Groups
from hpc_fl.horovod.places import size
from hpc_fl.horovod.reduce import check_adasum, grouped_allreduce_
from hpc_fl.horovod.world import ProcessSet, global_process_set, is_initialized


class _Distributed(Optimizer):
    """Comes before the user's class, whose step it calls."""

    _how: tuple[Any, ...]
    """Of :class:`Gradients`, what comes after the parameters."""
    _exchanged: Gradients | None = None
    _should_synchronize = True

    @property
    def _gradients(self) -> Gradients | None:
        """None where there is nobody to exchange with. A copy has its own from its first use on."""
        options: ReduceOptions = self._how[1]
        if self._exchanged is None and is_initialized() and size() > 1 and options.members.included():
            self._exchanged = Gradients(trained(self), *self._how)
        return self._exchanged

    def synchronize(self) -> None:
        """Makes the gradients those of all ranks, if they are not yet. Every rank must call it."""
        if self._gradients is not None:
            self._gradients.follow(trained(self))
            self._gradients.exchange()

    @contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Within it a step takes the gradients as they are."""
        self._should_synchronize = False
        try:
            yield
        finally:
            self._should_synchronize = True

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """The optimiser's own step, after :meth:`synchronize`. Every rank must call it.

        A ``closure`` computes the gradients, and may be called more than once (LBFGS): they are exchanged
        each time, and the loss that it returns is that of all ranks.
        """
        if closure is not None:
            return super().step(lambda: self._computed(closure))
        if self._should_synchronize:
            self.synchronize()
        self._begin_anew()
        return super().step()

    def _computed(self, closure: Callable[[], Any]) -> Any:
        loss = closure()
        self.synchronize()
        self._begin_anew()
        return loss if self._gradients is None else self._gradients.loss(loss)

    def _begin_anew(self) -> None:
        """The next gradients are those of another step."""
        if self._exchanged is not None:
            self._exchanged.buckets.forget()

    def zero_grad(self, set_to_none: bool = True) -> None:
        if self._gradients is not None:
            self._gradients.discard()
            self._gradients.follow(trained(self))
        super().zero_grad(set_to_none)

    def set_backward_passes_per_step(self, passes: int) -> None:
        """How many backward passes there are before each step from now on."""
        self._how = *self._how[:2], passes, *self._how[3:]
        if self._gradients is not None:
            self._gradients.buckets.passes = passes

    def set_weight(self, weight: float | None) -> None:
        """This rank's weight in averages, such as the size of its batch; to be set before the backward pass.

        None: all ranks count alike. Must be set on all ranks or on none.
        """
        if self._gradients is not None:
            self._gradients.weight = weight

    def load_state_dict(self, state_dict: Any) -> None:
        self._begin_anew()
        super().load_state_dict(state_dict)


class _WithAdasum(Optimizer):
    """Ranks step by themselves; their steps are combined by Adasum."""

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """The optimiser's own step on each rank, and the adaptive sum of these. Every rank must call it."""
        parameters = trained(self)
        before = [parameter.detach().clone() for parameter in parameters]
        loss = super().step(closure)
        with torch.no_grad():
            steps = [parameter - old for parameter, old in zip(parameters, before, strict=True)]
            grouped_allreduce_(steps, op=Adasum)
            for parameter, old, step in zip(parameters, before, steps, strict=True):
                parameter.copy_(old.add_(step))
        return loss

    def synchronize(self) -> None:
        """Does nothing: there is nothing to be exchanged before the step."""

    def skip_synchronize(self) -> None:
        """Raises AssertionError: the exchange comes after the step."""
        raise AssertionError("Skipping synchronization is not supported when using Adasum optimizer.")


def _check_names(optimizer: Optimizer, named: Iterable[tuple[str, Tensor]] | None) -> None:
    """Raises ValueError where ``named`` does not name each parameter of the optimiser once."""
    if named is None:
        return
    pairs = list(named)
    if any(not isinstance(pair, tuple) for pair in pairs):
        raise ValueError(
            "named_parameters should be a sequence of tuples (name, parameter), usually produced by "
            "model.named_parameters()."
        )
    names = [name for name, _ in pairs]
    if twice := sorted({name for name in names if names.count(name) > 1}):
        raise ValueError(
            f"Parameter names in named_parameters must be unique. Found duplicates: {few(twice)}"
        )
    known = {id(parameter) for _, parameter in pairs}
    if unnamed := [p for group in optimizer.param_groups for p in group["params"] if id(p) not in known]:
        shapes = few([tuple(parameter.shape) for parameter in unnamed])
        raise ValueError(
            "named_parameters was specified, but one or more model parameters were not named: those of "
            f"shapes {shapes}"
        )


def _check_groups(groups: Groups) -> None:
    if groups is None or (isinstance(groups, int) and groups >= 0):
        return
    if isinstance(groups, int) or not all(isinstance(group, Sequence) for group in groups):
        raise ValueError("groups should be a non-negative integer or a list of list of torch.Tensor.")
    members = [parameter for group in groups for parameter in group]
    if not all(isinstance(parameter, Tensor) for parameter in members):
        raise ValueError("groups must consist of torch.Tensor.")
    if len({id(parameter) for parameter in members}) < len(members):
        raise ValueError("A parameter can only appear once in groups.")


def _check_options(
    op: Op, compression: type[Compressor] | Encoding, predivide_factor: float, passes: int
) -> None:
    if predivide_factor != 1.0 and op != Average:
        raise ValueError("gradient_predivide_factor not supported with op != Average")
    if passes <= 0:
        raise ValueError("backward_passes_per_step must be > 0")
    if compression is not Compression.none and op not in (Average, Sum):
        raise ValueError(f"compression: compressed gradients are added up, which op={op.name} does not do")


class _Given(Optimizer):
    """What is left of the given optimiser: schedulers are to see its steps, and copies are made of it."""

    _given: Any
    _face: type[Optimizer]
    _how: tuple[Any, ...]

    def __reduce_ex__(self, _: object) -> tuple[Any, ...]:
        """For pickle and copies: the optimiser as it is without ``_face``, and what that needs."""
        plain = object.__new__(type(self._given))
        plain.__dict__.update({name: value for name, value in vars(self).items() if name not in _NOT_COPIED})
        return _wrapped, (plain, self._face, self._how)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        self._given._opt_called = True
        return super().step(closure)

    def load_state_dict(self, state_dict: Any) -> None:
        """Keeps the groups, in which schedulers set the rates, and changes what is in them."""
        groups = self.param_groups
        super().load_state_dict(state_dict)
        for group, loaded in zip(groups, self.param_groups, strict=True):
            group.update(loaded)
        self.param_groups = groups


_NOT_COPIED: Final = ("step", "_how", "_exchanged", "_neighbours", "_should_synchronize")


def _wrapped(optimizer: Optimizer, face: type[Optimizer], how: tuple[Any, ...]) -> Any:
    """The same optimiser, whose class has ``face`` before its own. ``how``: what ``face`` has to know.

    Not a new one: a learning-rate scheduler that has the old one goes on to set the rates of both.
    """
    bases = face, _Given, type(optimizer)
    kept = {"_given": optimizer, "_face": face, "_how": how}
    face.step.hooked = True  # type: ignore[attr-defined]  # torch's word: the user's own step runs the hooks
    made = cast("Any", object.__new__(type(type(optimizer).__name__, bases, kept)))
    # A scheduler wraps the step of the old one, which would go past ours.
    made.__dict__.update({name: value for name, value in vars(optimizer).items() if name != "step"})
    return made


def DistributedOptimizer(  # noqa: N802 - Horovod's name
    optimizer: Optimizer,
    named_parameters: Iterable[tuple[str, Tensor]] | None = None,
    compression: type[Compressor] | Encoding = Compression.none,
    backward_passes_per_step: int = 1,
    op: int = Average,
    gradient_predivide_factor: float = 1.0,
    num_groups: int = 0,
    groups: Groups = None,
    sparse_as_dense: bool = False,
    process_set: ProcessSet = global_process_set,
    *,
    topology: str | None = None,
    overlap: bool | None = None,
) -> Any:
    """``optimizer``, whose steps go along the gradients of all ranks; every rank must call it.

    Gradients leave while the backward pass still computes. ``named_parameters``: checked, and not needed.
    ``compression``: see :class:`Compression`. ``backward_passes_per_step``: gradients are the sum of so many.
    ``op``: Average, Sum or Adasum. ``gradient_predivide_factor``: divides before the sum, and multiplies
    after it. ``groups``: into how many buckets gradients go, or which ones stay together; None: by size, some
    8 MB each. ``sparse_as_dense``: sparse gradients travel whole. ``topology``: "exponential" or another of
    :data:`TOPOLOGIES`, for steps along this rank's own gradients, after which neighbours mix their
    parameters; options of gradients mean nothing then. ``overlap=False``: gradients leave with the step, so
    that each rank's own can be clipped before it; None: False where HPC_FL_OVERLAP is 0.

    Raises ValueError for arguments that do not fit the parameters or each other.
    """
    parameters, groups = trained(optimizer), num_groups or None if groups is None else groups
    _check_names(optimizer, named_parameters)
    _check_groups(groups)
    _check_options(Op(op), compression, gradient_predivide_factor, backward_passes_per_step)
    if topology is not None:
        mixing = topology, compression, op, process_set
        made = _wrapped(optimizer, WithNeighbours, mixing)
        made._neighbours = Parameters(parameters, *mixing)
        return made
    if op == Adasum and size() > 1:
        check_adasum(parameters, process_set, size())
        return _wrapped(optimizer, _WithAdasum, ())
    options = ReduceOptions(Op(op), 1 / gradient_predivide_factor, gradient_predivide_factor, process_set)
    if overlap is None:
        overlap = os.environ.get("HPC_FL_OVERLAP", "1") != "0"
    how = compression, options, backward_passes_per_step, groups, sparse_as_dense, overlap
    made = _wrapped(optimizer, _Distributed, how)
    made._exchanged = made._gradients  # which watch backward passes from now on
    return made
