"""DistributedOptimizer, which wraps any torch optimiser so that it steps on all ranks' gradients."""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Final, cast

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from hpc_fl.errors import few
from hpc_fl.exchange.upgrade import upgrade_guards
from hpc_fl.horovod.checkpoint import COMPRESSION, CORRECTED, METHOD, SavedResiduals, saved_compression
from hpc_fl.horovod.combine import Adasum, Average, Op, ReduceOptions, Sum
from hpc_fl.horovod.compressors import Compensated, Compression, Compressor, Encoding, refuse_name
from hpc_fl.horovod.gossip import ParameterMixer, WithNeighbours, parameters_of, trainable_parameters
from hpc_fl.horovod.gradients import GradientReducer, Groups
from hpc_fl.horovod.places import rank, size
from hpc_fl.horovod.reduce import check_adasum, grouped_allreduce
from hpc_fl.horovod.world import ProcessSet, global_process_set, is_initialized
from hpc_fl.optimizers.buckets.bucket import layout_of
from hpc_fl.optimizers.delay_compensation import is_supported, require_supported
from hpc_fl.optimizers.method import Method
from hpc_fl.optimizers.upgrade import upgrade_method
from hpc_fl.optimizers.use_watch import DROPS_EXCHANGE, UseWatch


class _StepHook:
    """Tells a reducer of each step of an optimiser. A copy of the hook is attached to no reducer."""

    def __init__(self, reducer: GradientReducer | None = None) -> None:
        self._reducer = reducer

    def __call__(self, *_: object) -> None:
        if self._reducer is not None:
            self._reducer.applied()

    def __reduce__(self) -> tuple[Any, ...]:
        return _StepHook, ()


class _Distributed(Optimizer):
    """An optimiser mixin that reduces the gradients over all ranks before the user's optimiser steps."""

    _wrapper_args: tuple[Any, ...]
    """GradientReducer's arguments: (compression, options, passes, groups, sparse_as_dense, overlap)."""
    _given: Optimizer
    """The user's original optimiser, which shares its state with this one."""
    _exchanged: GradientReducer | None = None
    """The reducer, once :attr:`_gradients` has created it."""
    _compensating: RemovableHandle | None = None
    """The handle of the step hook that compensates for the delay of error feedback."""
    _should_synchronize = True

    @property
    def _gradients(self) -> GradientReducer | None:
        """The gradient reducer, created on first use. None if this rank is alone or outside the set."""
        options: ReduceOptions = self._wrapper_args[1]
        if self._exchanged is None and is_initialized() and size() > 1 and options.members.included():
            reducer = self._exchanged = GradientReducer(parameters_of(self), *self._wrapper_args)
            # Scripts also step through the original optimiser, or through one inside it, as with SAM.
            inner = [value for value in vars(self).values() if isinstance(value, Optimizer)]
            reducer.sees_steps = bool(inner)
            for optimizer in (self, *inner):
                if hasattr(optimizer, "_optimizer_step_post_hooks"):  # Some wrappers skip torch's __init__.
                    optimizer.register_step_post_hook(_StepHook(reducer))
            self._attach_compensation(reducer)
        return self._exchanged

    def _attach_compensation(self, reducer: GradientReducer) -> None:
        if self._compensating is not None:
            self._compensating.remove()
        hook = reducer.compensation
        self._compensating = None if hook is None else hook.attach(require_supported(self._given))

    def synchronize(self) -> None:
        """Reduce the gradients over all ranks. Every rank must call this.

        Gradients that the backward pass has reduced are sent again only if ranks have since changed them
        differently.
        """
        self._synchronize(stepping=False)

    def _synchronize(self, *, stepping: bool) -> None:
        if self._gradients is not None:
            self._gradients.buckets.watch(parameters_of(self))
            self._gradients.synchronize(stepping=stepping)

    @contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Return a context in which :meth:`step` does not call :meth:`synchronize`."""
        self._should_synchronize = False
        try:
            yield
        finally:
            self._should_synchronize = True

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Call :meth:`synchronize`, then the wrapped optimiser's step. Every rank must call this.

        A ``closure`` may be called several times (LBFGS). Its gradients and loss are reduced each time.
        """
        if closure is not None:
            return super().step(lambda: self._run_closure(closure))
        if self._should_synchronize:
            self._synchronize(stepping=True)
        self._use_gradients()
        return super().step()

    def _run_closure(self, closure: Callable[[], Any]) -> Any:
        """Call the closure, reduce its gradients, and return its loss reduced over all ranks."""
        loss = closure()
        self._synchronize(stepping=True)
        if self._gradients is not None:
            loss = self._gradients.loss(loss)
        self._use_gradients()
        return loss

    def _reconnect(self) -> None:
        """Attach to the current ranks. Only the global process set outlives a change of ranks."""
        if self._wrapper_args[1].members is global_process_set and self._gradients is not None:
            self._gradients.reconnect()

    def _use_gradients(self) -> None:
        """Record that a step uses the current gradients, so that the next ones belong to a new step."""
        if self._exchanged is not None:
            self._exchanged.buckets.forget()
            self._exchanged.applied()
            self._exchanged.drop_frozen()

    def zero_grad(self, set_to_none: bool = True) -> None:
        if self._gradients is not None:
            self._gradients.discard()
            self._gradients.buckets.watch(parameters_of(self))
        super().zero_grad(set_to_none)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        super().add_param_group(param_group)
        trainable_parameters(self)  # refuses complex ones
        if self._gradients is not None:
            self._gradients.buckets.watch(parameters_of(self))

    def set_backward_passes_per_step(self, passes: int) -> None:
        """Set the number of backward passes that are accumulated before each step."""
        self._wrapper_args = *self._wrapper_args[:2], passes, *self._wrapper_args[3:]
        if self._gradients is not None:
            self._gradients.buckets.passes = passes

    def set_weight(self, weight: float | None) -> None:
        """Set this rank's weight in gradient averages, such as its batch size, before the backward pass.

        None weights all ranks equally. Set a weight on all ranks or on none.
        """
        if self._gradients is not None:
            self._gradients.weight = weight

    def compression_state(self) -> dict[str, Any]:
        """Return a copy of this rank's error-feedback residuals, which an exact resume needs.

        The call does not communicate. Each rank has its own residuals, about 4 bytes per parameter.
        """
        job = self._job()
        compression = self._wrapper_args[0]
        if isinstance(compression, Compensated):
            job[METHOD] = compression.method.saved()
        elif isinstance(compression, Encoding) and compression.corrected:
            job[METHOD] = CORRECTED
        residuals = SavedResiduals(job) if self._gradients is None else self._gradients.save(job)
        return residuals.to_dict()

    def load_compression_state(self, state: Mapping[str, Any]) -> None:
        """Continue from this rank's :meth:`compression_state`. Every rank must call this between steps.

        Under ``Compression.compensated``, the state keeps its own method if that fits the ratio and the
        optimiser. Otherwise the new method takes over its residuals.

        Raises:
            CheckpointError: If the state is of another rank, number of ranks, compression or model, or has
                a missing, misshapen or non-finite entry. Nothing is changed then.
        """
        compression = self._wrapper_args[0]
        job = self._job()
        saved_description = saved_compression(state)
        # Whether and how steps are corrected follows the saved run, and not the defaults of a new one.
        if isinstance(compression, Compensated) and saved_description.startswith(Compensated.__name__):
            method = saved_compression(state, METHOD) or saved_description
            compression = self._resumed(compression, method)
            job[COMPRESSION] = saved_description  # so that from_dict accepts another method's state
        elif isinstance(compression, Encoding):
            was_corrected = compression.compensates and saved_compression(state, METHOD) == CORRECTED
            compression = replace(compression, corrected=was_corrected and is_supported(self._given))

        saved = SavedResiduals.from_dict(state, job, parameters_of(self))
        saved = replace(saved, tensors=upgrade_guards(saved.tensors))
        self._wrapper_args = compression, *self._wrapper_args[1:]
        if self._gradients is not None:
            self._gradients.load(saved, compression)
            self._attach_compensation(self._gradients)

    def _resumed(self, compression: Compensated, saved: str) -> Compensated:
        """Return the compression that continues a state of the compression ``saved``."""
        method = Method.resumed(upgrade_method(saved, compression.ratio), compression.ratio)
        if method.corrects and not is_supported(self._given):
            method = Method.within(compression.ratio)
        return compression.using(method.for_optimizer(self._given))

    def _job(self) -> dict[str, object]:
        """Return the properties that a saved compression state must share with this optimiser."""
        compression = self._wrapper_args[0]
        return {
            "the number of ranks": size(),
            "the rank": rank(),
            COMPRESSION: repr(compression) if isinstance(compression, Encoding) else "no codec",
            # [1:] omits the dtype, and keeps the shape and any unusual strides.
            "the parameters' layout": [list(layout_of(parameter)[1:]) for parameter in parameters_of(self)],
        }

    def load_state_dict(self, state_dict: Any) -> None:
        if self._exchanged is not None:
            self._exchanged.discard()
        super().load_state_dict(state_dict)


class _WithAdasum(Optimizer):
    """An optimiser mixin that lets each rank step locally and combines the updates by Adasum."""

    _wrapper_args: tuple[Any, ...]
    """The compressor of the updates, or nothing for uncompressed ones."""

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Step locally, then replace the update by the Adasum of all ranks'. Every rank must call this."""
        # torch also steps a frozen parameter that still has a gradient.
        parameters = [param for param in parameters_of(self) if param.requires_grad or param.grad is not None]
        old_values = [parameter.detach().clone() for parameter in parameters]
        loss = super().step(closure)

        compression = self._wrapper_args[0] if self._wrapper_args else Compression.none
        with torch.no_grad():
            steps = [
                (parameter - old).contiguous() for parameter, old in zip(parameters, old_values, strict=True)
            ]
            steps = grouped_allreduce(steps, compression=compression, op=Adasum)
            for parameter, old, step in zip(parameters, old_values, steps, strict=True):
                parameter.copy_(old.add_(step))
        return loss

    def synchronize(self) -> None:
        """Do nothing, because Adasum exchanges nothing before the step."""

    def set_backward_passes_per_step(self, passes: int) -> None:
        """Do nothing, because gradients accumulate locally until the step."""

    def skip_synchronize(self) -> None:
        """Raise AssertionError, as Horovod does: Adasum exchanges after the step."""
        raise AssertionError("Skipping synchronization is not supported when using Adasum optimizer.")


def _check_names(optimizer: Optimizer, named: Iterable[tuple[str, Tensor]] | None) -> None:
    """Raise ValueError unless ``named`` is None or gives each of the optimiser's parameters a unique name."""
    if named is None:
        return
    pairs = list(named)
    if any(not isinstance(pair, tuple) for pair in pairs):
        raise ValueError(
            "named_parameters should be a sequence of tuples (name, parameter), usually produced by "
            "model.named_parameters()."
        )
    names = [name for name, _ in pairs]
    if duplicates := sorted({name for name in names if names.count(name) > 1}):
        raise ValueError(
            f"Parameter names in named_parameters must be unique. Found duplicates: {few(duplicates)}"
        )
    named_ids = {id(parameter) for _, parameter in pairs}
    optimized = [param for group in optimizer.param_groups for param in group["params"]]
    if unnamed := [param for param in optimized if id(param) not in named_ids]:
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
    refuse_name(compression, takes_codecs=True)
    if predivide_factor != 1.0 and op != Average:
        raise ValueError("gradient_predivide_factor not supported with op != Average")
    if passes <= 0:
        raise ValueError("backward_passes_per_step must be > 0")
    if isinstance(compression, Encoding) and op not in (Average, Sum):
        raise ValueError(
            f"compression: a codec's gradients are added up, which op={op.name} does not do. Use "
            "Compression.fp16, or op=Average."
        )


class _Wrapper(Optimizer):
    """The part of every wrapper that supports pickling and the original optimiser's LR schedulers."""

    _given: Any
    _mixin: type[Optimizer]
    _wrapper_args: tuple[Any, ...]

    def _describe(self) -> str:
        """Return the options that all ranks must share, as text that is equal in all processes."""

        def text(option: object) -> object:
            if isinstance(option, ReduceOptions):
                return option.op.name
            if isinstance(option, Encoding | str | int):
                return repr(option)
            return getattr(option, "__name__", "")

        options = filter(None, map(text, self._wrapper_args))
        return f"{self._mixin.__name__.lstrip('_')} {type(self).__name__}({', '.join(map(str, options))})"

    def __reduce_ex__(self, _: object) -> tuple[Any, ...]:
        """Pickle or copy as the unwrapped optimiser, with the mixin and arguments to wrap it again."""
        plain = object.__new__(type(self._given))
        plain.__dict__.update({name: value for name, value in vars(self).items() if name not in _NOT_COPIED})
        return _wrapped, (plain, self._mixin, self._wrapper_args, vars(self).get("_neighbours"))

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        # A scheduler of the original optimiser warns unless this flag shows that a step has come first.
        self._given._opt_called = True
        for gradient in (param.grad for param in parameters_of(self) if param.grad is not None):
            vars(gradient)["applied_version"] = gradient._version  # An elastic commit need not copy it.
        return super().step(closure)

    def load_state_dict(self, state_dict: Any) -> None:
        """Load the state, but keep the group dicts, in which schedulers set the learning rates."""
        groups = self.param_groups
        super().load_state_dict(state_dict)
        for group, loaded in zip(groups, self.param_groups, strict=True):
            group.update(loaded)
        self.param_groups = groups
        vars(self._given)["state"] = self.state  # torch has replaced the dictionary that both shared.


_NOT_COPIED: Final = (
    "step",
    "_wrapper_args",
    "_exchanged",
    "_compensating",
    "_neighbours",
    "_should_synchronize",
)


def _wrapped(
    optimizer: Optimizer,
    mixin: type[Optimizer],
    wrapper_args: tuple[Any, ...],
    neighbours: ParameterMixer | None = None,
) -> Any:
    """Return an optimiser of a new class that puts ``mixin`` before the class of ``optimizer``.

    Both share their state and parameter groups, so a learning-rate scheduler of the original controls both.
    """
    bases = mixin, _Wrapper, type(optimizer)
    attributes = {"_given": optimizer, "_mixin": mixin, "_wrapper_args": wrapper_args}
    mixin.step.hooked = True  # type: ignore[attr-defined]  # the user's step already runs torch's hooks
    wrapper_class = type(type(optimizer).__name__, bases, attributes)
    wrapped = cast("Any", object.__new__(wrapper_class))
    # A scheduler replaces `step` on the original instance, and that would bypass ours.
    wrapped.__dict__.update({name: value for name, value in vars(optimizer).items() if name != "step"})
    if neighbours is not None:
        wrapped._neighbours = neighbours
    return wrapped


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
    delay_compensation: bool = True,
) -> Any:
    """Wrap an optimiser so that it steps on the gradients of all ranks. Every rank must call this.

    Gradients are reduced in buckets while the backward pass is still running. After
    ``backward_passes_per_step`` passes, ``p.grad`` holds the reduced gradient, as with DDP. After fewer, or
    without ``overlap``, it holds the rank's own.

    Where Horovod departs from plain PyTorch, this optimiser follows PyTorch:

    - ``zero_grad()`` discards gradients that another model's loss has left, as in a GAN. Horovod raises an
      error.
    - ``step()`` after ``synchronize()`` does not reduce equal gradients again, even without
      ``skip_synchronize()``.
    - A parameter for which no rank has a gradient stays unchanged. Horovod uses zeros, so momentum moves it.
    - Backward passes beyond ``backward_passes_per_step`` accumulate, except with ``op=Sum``. Horovod raises
      an error.

    Call ``synchronize()`` before you change single elements of a gradient through ``.data``. If ranks change
    their reduced gradients differently, ``step()`` reduces them again, and ``op=Sum`` then counts the earlier
    sum once per rank. With ``op=Sum``, also clear the gradients after each step, or they are summed again.

    Args:
        optimizer: Any torch optimiser.
        named_parameters: ``model.named_parameters()``. It is validated as in Horovod, but not needed.
        compression: A member of :class:`Compression`, or a compressor of your own, which gets the gradient of
            each parameter.
        backward_passes_per_step: The number of backward passes whose gradients are accumulated per step.
        op: Average, Sum or Adasum.
        gradient_predivide_factor: Gradients are divided by this before the sum and multiplied after it.
        num_groups: Horovod's older form of an integer ``groups``.
        groups: The number of buckets, or lists of parameters that share one. None makes buckets of about 8
            MB.
        sparse_as_dense: Whether to send sparse gradients as dense tensors.
        process_set: The ranks that take part.
        topology: "exponential", "one_peer_exponential", "ring" or "torus" selects gossip: each rank steps on
            its own gradients, then averages parameters with its neighbours. The options for gradients are
            then ignored. With Adam, add ``Compression.compensated()``, which mixes the gradients too.
        overlap: With False, gradients are sent only at the step, so each rank can clip its own first. None
            means True unless ``HPC_FL_OVERLAP=0``.
        delay_compensation: With False, no step is corrected and no guard damps the residuals, also after a
            state is loaded. Momentum can then diverge under a coarse codec.

    Returns:
        An instance of a subclass of the optimiser's class, which shares its state. Load a saved state
        into this instance, and not into the original.

    Raises:
        ValueError: If the arguments do not fit the parameters or each other.
        ModelError: If the ratio of ``Compression.compensated`` is too low for the optimiser.

    Example:
        ```python
        hvd.init()
        optimizer = hvd.DistributedOptimizer(optimizer, compression=hvd.Compression.compensated())
        hvd.broadcast_parameters(model.state_dict(), root_rank=0)
        ```
    """
    parameters = trainable_parameters(optimizer)
    if groups is None:
        groups = num_groups or None
    _check_names(optimizer, named_parameters)
    _check_groups(groups)
    _check_options(Op(op), compression, gradient_predivide_factor, backward_passes_per_step)
    if isinstance(compression, Compensated) and compression.method.corrects:
        require_supported(optimizer)

    # Under gossip, only a compensated compression encodes gradients.
    if isinstance(compression, Compensated) or (isinstance(compression, Encoding) and topology is None):
        compression = replace(compression, compensates=delay_compensation is not False)
        compression = compression.for_optimizer(optimizer)
        watch = UseWatch("DistributedOptimizer", DROPS_EXCHANGE)
        watch.check_optimizer(optimizer)
        if is_initialized() and size() > 1:
            watch.check_sparsity(
                optimizer, compression.codec, "Compression.qtopk()", "Compression.compensated()"
            )

    if topology is not None:
        mixer_args = topology, compression, op, process_set
        mixer = ParameterMixer(parameters_of(optimizer), *mixer_args)
        return _wrapped(optimizer, WithNeighbours, mixer_args, mixer)
    if op == Adasum and size() > 1:
        check_adasum(parameters, process_set, size())
        adasum_args = () if compression is Compression.none else (compression,)
        return _wrapped(optimizer, _WithAdasum, adasum_args)

    options = ReduceOptions(Op(op), 1 / gradient_predivide_factor, gradient_predivide_factor, process_set)
    if overlap is None:
        overlap = os.environ.get("HPC_FL_OVERLAP", "1") != "0"
    wrapper_args = compression, options, backward_passes_per_step, groups, sparse_as_dense, overlap
    wrapped = _wrapped(optimizer, _Distributed, wrapper_args)
    wrapped._exchanged = wrapped._gradients  # registers the backward hooks now
    return wrapped
