"""The entry point for pipeline parallelism and tensor parallelism: :func:`split` and its result."""

import itertools
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from hpc_fl.comm.threads.transport import solo
from hpc_fl.comm.transport import Transport
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.forward import Arguments
from hpc_fl.core.multidevice.forward import DeviceDispatcher
from hpc_fl.core.slots import Slot, named_tensors
from hpc_fl.core.telemetry.run_warnings import recorded
from hpc_fl.errors import ModelError, TraceError
from hpc_fl.models.compiled import disable_compilation
from hpc_fl.models.deferred import build_deferred, drop_residents, keep_resident
from hpc_fl.models.hub_kernels import disable_hub_kernels
from hpc_fl.parallel.capacity import host_memory_warning, planning_device
from hpc_fl.parallel.options import BatchDim, Checkpointing, PipelineOptions
from hpc_fl.parallel.peer_copies import require_peer_copies
from hpc_fl.parallel.residents import retried_without_residents, room_for_residents
from hpc_fl.parallel.traced.batch_sizes import trace_for_batch
from hpc_fl.parallel.traced.buffer_updates import buffer_warning
from hpc_fl.parallel.traced.capture import Capture
from hpc_fl.parallel.traced.cut import Layer, StageGraph, compile_stages
from hpc_fl.parallel.traced.loss_weights import BatchLoss
from hpc_fl.parallel.traced.microbatches import (
    microbatches_of,
    with_default_microbatches,
    with_room_for_batchnorm,
)
from hpc_fl.parallel.traced.operations import DEFERRED_BATCHNORM, DEFERRED_WEIGHT_GRADIENTS
from hpc_fl.parallel.traced.pipeline import Pipeline
from hpc_fl.parallel.traced.placement import place_tensors
from hpc_fl.parallel.traced.plan import Plan
from hpc_fl.parallel.traced.planner import make_plan
from hpc_fl.parallel.traced.randomness import seeded
from hpc_fl.parallel.traced.remote import RankDispatcher
from hpc_fl.parallel.traced.retrace import checksum, layers_of_stages, outdated, require_one_path, trace_again
from hpc_fl.parallel.traced.samples import find_target_dim
from hpc_fl.parallel.traced.stage import Stage
from hpc_fl.parallel.traced.tensor_parallel import shardable, sharded
from hpc_fl.parallel.workers import Workers

_KEPT_TRACES: Final = 8
"""A script that alternates between this many modes is traced once for each."""
_INEXACT: Final = (
    "the loss's normalisation cannot be inferred, so the micro-batches' loss or gradient may differ from "
    "that of the whole batch. The loss is no sum or weighted mean over samples, or the module computes the "
    "loss or its weights. Set microbatches (parallel.microbatches in a configuration) to 1 for exact values."
)


class Split:
    """A module that is trained in pipeline stages; :func:`split` makes one.

    Parameter names and ``state_dict()`` do not depend on the stages. Until :meth:`place` is called, the
    parameters stay where they are, and stages on other devices copy them in each step.

    The stages replay a trace of the module. A step traces the module again if the mode of a layer, or another
    Python value that the forward pass reads, has changed, or if the trace does not hold for its batch size.

    Args:
        module: The module to train.
        plan: The layers of each stage.
        workers: This rank's devices.
        party: The ranks that share the stages. Each gets gradients for the parameters that it :meth:`holds`.
    """

    def __init__(
        self, module: nn.Module, plan: Plan, workers: Workers, party: Transport | None = None
    ) -> None:
        self.module = module
        self.plan = plan
        self.party = party
        self._workers = workers
        self._placed = False
        self._by_rows = frozenset[str]()
        self.pipeline = self._compile(plan.capture, [cost.layer for cost in plan.costs], plan.ends)
        self._first = self.pipeline
        self._traces = [plan.capture]  # the most recently used comes first
        self._pipelines = WeakKeyDictionary({plan.capture: self.pipeline})
        self._retraced = 0

    def _compile(
        self, trace: Capture, layers: Sequence[Layer], ends: Sequence[int], first: Pipeline | None = None
    ) -> Pipeline:
        """Return the pipeline of a trace. A later one leaves each tensor where the ``first`` has it."""
        module = self.module
        workers = self._workers
        options = self.plan.options
        replacements: dict[Any, Callable[..., Any]] = {
            **(DEFERRED_WEIGHT_GRADIENTS if options.schedule == "zero_bubble" else {}),
            **(DEFERRED_BATCHNORM if options.deferred_batchnorm else {}),
        }
        parts = compile_stages(
            trace,
            layers,
            ends,
            lambda nodes: {**seeded(nodes), **replacements, **(sharded(nodes) if workers.shards > 1 else {})},
        )

        trained = {name for name, _ in module.named_parameters()}
        shared = frozenset(name for name in trained if sum(name in part.named for part in parts) > 1)
        self._require_one_copy(trace.written & shared, parts)
        if first:
            shared |= first.stages[0].shared
        stages = [
            Stage(part, lambda name: Slot(module, name).tensor, devices, shared)
            for part, devices in zip(parts, itertools.cycle(workers.groups), strict=False)
        ]
        if first:
            for stage, earlier in zip(stages, first.stages, strict=False):
                stage.placed = earlier.placed

        return Pipeline(
            module,
            stages,
            workers,
            trace.returned,
            schedule=options.schedule,
            checkpointing=options.checkpointing,
            party=self.party,
            ownership=first.ownership if first else None,
            checksum=checksum(trace),
        )

    def _require_one_copy(self, written: set[str], parts: Sequence[StageGraph]) -> None:
        """Raise TraceError if a parameter that the forward pass changes is on several devices or ranks."""
        groups = self._workers.groups
        for name in sorted(written):
            stages = [number for number, part in enumerate(parts) if name in part.named]
            places = {
                (number // len(groups) % self.ranks, groups[number % len(groups)][0]) for number in stages
            }
            if len(places) > 1:
                raise TraceError(
                    f"its forward pass writes to the parameter {name}, of which several stages have a copy",
                    "Set parallel.cuts so that one stage has all of its uses.",
                )

    def _select_trace(self, batches: Sequence[Arguments]) -> Capture:
        """Return a trace that holds for the module as it is now, and for the shapes of the samples."""
        traces = self._traces
        arguments = batches[0]
        selected = next((trace for trace in traces if not outdated(trace, arguments)), None)
        if selected is None:
            self._retraced += 1
            if self._retraced == _KEPT_TRACES:
                warnings.warn(
                    f"the split model has been traced {_KEPT_TRACES} more times, last because of "
                    f"{outdated(traces[0], arguments)[0]}. Tracing is slow: keep a number that changes in "
                    "every step in a buffer (register_buffer), and update that in place.",
                    RuntimeWarning,
                    stacklevel=2,
                )
            selected = trace_again(
                self.module,
                self.plan.capture,
                arguments,
                self.plan.options,
                placed=self._placed,
                divided=self.plan.options.microbatches > 1 or self.plan.enlarged is not None,
            )
            if advancing := selected.advancing.difference(*(trace.advancing for trace in traces)):
                warnings.warn(recorded(buffer_warning(advancing)), RuntimeWarning, stacklevel=2)

        self._traces = [selected, *(trace for trace in traces if trace is not selected)][:_KEPT_TRACES]
        require_one_path(selected, batches)
        return selected

    def _pipeline_of(self, trace: Capture) -> Pipeline:
        """Return the pipeline of a trace, and compile it at its first use."""
        if trace in self._pipelines:
            return self._pipelines[trace]
        layers = layers_of_stages(trace, [stage.part.named for stage in self._first.stages])
        pipeline = self._compile(trace, layers, range(1, len(layers) + 1), self._first)
        used = {name for stage in pipeline.stages for name in stage.part.named}
        if whole := (self._by_rows & used) - shardable(trace, self.module, self._workers.shards):
            raise ModelError(
                f"the model has changed since it was split, and now needs all of {min(whole)} on one device, "
                "which parallel.shards has divided: make that change before the model is split"
            )
        self._pipelines[trace] = pipeline
        return pipeline

    def place(self, values: Iterable[tuple[str, Tensor]] | None = None) -> None:
        """Move each parameter to the device of its stage or shard, and drop those of other ranks.

        Sharded parameters become new objects, so create the optimiser afterwards. From then on, call this
        object instead of the module.

        Args:
            values: The name and initial value of every parameter and buffer; by default the module's own.
        """
        workers = self._workers
        self.pipeline = self._first
        self._traces = [self.plan.capture]
        self._pipelines = WeakKeyDictionary({self.plan.capture: self._first})
        if workers.sharded:
            self._by_rows = shardable(self.plan.capture, self.module, workers.shards)
        values = named_tensors(self.module).items() if values is None else values
        place_tensors(self.module, self.pipeline, values, self._by_rows)
        disable_compilation(self.module)  # Compiled code expects all weights on one device.
        self._placed = True

    @property
    def loss_device(self) -> torch.device:
        """The device of the last stage, on which the loss is computed."""
        return self.pipeline.stages[-1].device

    def backward(self, x: Any, y: Any, loss: Callable[[Any, Any], Tensor]) -> Tensor:
        """Run the forward and backward passes of one batch, and accumulate the parameters' gradients.

        Every rank of the party must call this with the same batch.

        Args:
            x: The module's input: a tensor (b, ...) or a tuple of arguments.
            y: The targets (b, ...), or a tuple or dict of them. See :func:`split` for other layouts.
            loss: A function of outputs and targets, which is called a few extra times. A sum or a weighted
                mean has the whole batch's gradient. Any other loss warns in a step in which it does not.

        Returns:
            The scalar loss of the batch.
        """
        arguments = _arguments(x)
        sizes, batches = self.plan.capture.divide(arguments, microbatches_of(self.plan, arguments))
        return self.backward_divided(batches, sizes, y, loss)

    def backward_divided(
        self, batches: Sequence[Arguments], sizes: Sequence[int], y: Any, loss: Callable[[Any, Any], Tensor]
    ) -> Tensor:
        """Like :meth:`backward`, given the module's arguments for each micro-batch.

        Args:
            batches: The arguments of each micro-batch.
            sizes: The number of samples in each micro-batch.
            y: The targets of the whole batch.
            loss: A function of outputs and targets.

        Returns:
            The scalar loss of the batch.
        """
        trace = self._select_trace(batches)
        y = pytree.tree_map_only(Tensor, lambda target: target.to(self.loss_device), y)
        # A single micro-batch is the whole batch, so its loss needs no weight.
        if len(sizes) == 1:
            return self._step(trace, batches, lambda outputs, _: loss(outputs, y))

        weighted = BatchLoss(loss, y, sizes, trace.output_dims, self._target_dims(trace, y, sum(sizes)))
        total = self._step(trace, batches, weighted)
        # The check calls the loss again, so the loss's GPU must be current. The index -1 changes nothing.
        with torch.cuda.device(self.loss_device if self.loss_device.type == "cuda" else -1):
            inexact = torch.tensor([float(not weighted.check())], dtype=torch.float32, device="cpu")
        if self.together(inexact):  # Only the last stage's rank has seen the loss.
            warnings.warn(recorded(_INEXACT), stacklevel=3)
        return total

    def _target_dims(self, trace: Capture, y: Any, samples: int) -> list[int]:
        """Return the batch dimension of each leaf of the targets ``y``."""
        output_dim = next((dim for dim in trace.output_dims if dim is not None), max(trace.dims))
        target_dim = self.plan.options.target_dim
        # If inputs and outputs share a later batch dimension, as in (time, batch), so do the targets.
        if target_dim is None and output_dim and output_dim in trace.input_dims:
            target_dim = output_dim
        return [find_target_dim(leaf, samples, output_dim, target_dim) for leaf in pytree.tree_leaves(y)]

    def accumulate(self, x: Any, microbatches: int, loss: Callable[[Any, int], Tensor]) -> Tensor:
        """Like :meth:`backward`, for a batch loss that is the plain sum of per-micro-batch losses.

        Args:
            x: The module's input: a tensor (b, ...) or a tuple of arguments.
            microbatches: The number of micro-batches.
            loss: A function of one micro-batch's outputs and its index.

        Returns:
            The sum of the losses.
        """
        _, batches = self.plan.capture.divide(_arguments(x), microbatches)
        return self.step(batches, loss)

    def step(self, batches: Sequence[tuple[Any, ...]], loss: Callable[[Any, int], Tensor]) -> Tensor:
        """Like :meth:`accumulate`, given the module's arguments for each micro-batch.

        Args:
            batches: The arguments of each micro-batch.
            loss: A function of one micro-batch's outputs and its index.

        Returns:
            The sum of the losses.
        """
        return self._step(self._select_trace(batches), batches, loss)

    def _step(
        self, capture: Capture, batches: Sequence[Arguments], loss: Callable[[Any, int], Tensor]
    ) -> Tensor:
        """Run the micro-batches. Those that need different traces for their sizes take turns."""
        traces = [
            trace_for_batch(capture, self.module, batch, "all batch sizes", placed=self._placed)
            for batch in batches
        ]
        losses = []
        for trace in dict.fromkeys(traces):
            numbers = [number for number, needed in enumerate(traces) if needed is trace]
            losses.append(self._run(trace, {number: batches[number] for number in numbers}, loss))
        return sum(losses[1:], start=losses[0])

    def _run(
        self, trace: Capture, batches: Mapping[int, Arguments], loss: Callable[[Any, int], Tensor]
    ) -> Tensor:
        """Run micro-batches, given by their numbers, through the pipeline of one trace."""
        numbers = list(batches)
        self.pipeline = self._pipeline_of(trace)
        return self.pipeline.step(
            [dict(trace.named(batch)) for batch in batches.values()],
            lambda values, place: loss(trace.outputs_of(values), numbers[place]),
            trace.differentiable(self.module),
        )

    def parameters(self) -> Iterator[nn.Parameter]:
        """Return the module's parameters, without those that :meth:`place` left to other ranks."""
        return (parameter for parameter in self.module.parameters() if not parameter.is_meta)

    def state_dict(self) -> Mapping[str, Tensor]:
        """Return the module's ``state_dict()``."""
        return self.module.state_dict()

    def forward(self, *arguments: Any, **keywords: Any) -> Any:
        """Return the module's outputs, computing each layer where its parameters are.

        Once a module is placed over several ranks, all of them must call this with the same arguments, and
        the outputs have no gradients.
        """
        if not self._placed:
            return self.module(*arguments, **keywords)
        if self.party is not None and self.party.size > 1:
            return RankDispatcher(self.module, self.party, self.pipeline.ownership)(*arguments, **keywords)
        return DeviceDispatcher(self.module)(*arguments, **keywords)

    __call__ = forward

    @property
    def ranks(self) -> int:
        """The number of ranks that share the stages."""
        return 1 if self.party is None else self.party.size

    def holds(self, name: str) -> bool:
        """Return whether this rank trains the named parameter or buffer; exactly one rank does."""
        return self.party is None or self.pipeline.owner.get(name, 0) == self.party.rank

    def together(self, x: Tensor) -> Tensor:
        """Return the sum of ``x`` over the party's ranks. Every rank of the party must call this."""
        if self.party is not None:
            x = x.clone()
            self.party.allreduce(x)
        return x

    def gather(self) -> None:
        """Update this rank's copies of what other ranks train; every rank of the party must call it.

        A placed module has such copies only of small or shared buffers and of tied weights.
        """
        ownership = self.pipeline.ownership
        absent = ownership.exclusive if self._placed else frozenset()
        ownership.broadcast(name for name, _ in self.module.named_buffers() if name not in absent)
        if self._placed:
            ownership.send_tied_weights()
        else:
            ownership.broadcast(name for name, param in self.module.named_parameters() if param.requires_grad)


def _for_training(module: nn.Module) -> nn.Module:
    """Put ``module`` in training mode, except for the layers that were singled out for evaluation mode."""
    evaluating = [layer for layer in module.modules() if not layer.training]
    if len(evaluating) == len(list(module.modules())):  # as after from_pretrained, or after an evaluation
        return module.train()
    module.train()
    for layer in evaluating:
        layer.training = False
    return module


def _arguments(x: Any) -> tuple[Any, ...]:
    return x if isinstance(x, tuple) else (x,)


def _given_gpus(module: object, arguments: Arguments) -> list[torch.device]:
    """Return the GPU of each of the module's parameters and the example's tensors that is on one."""
    tensors = [
        *(module.parameters() if isinstance(module, nn.Module) else ()),
        *pytree.tree_leaves(arguments),
    ]
    return [leaf.device for leaf in tensors if isinstance(leaf, Tensor) and leaf.is_cuda]


def _default_devices(given_gpus: Sequence[torch.device], count: int) -> list[torch.device]:
    """Return ``count`` devices: the GPUs in turn, from the first that the module or the example is on."""
    if not given_gpus:
        return [torch.device("cpu")] * count
    first = given_gpus[0].index
    return [torch.device("cuda", (first + place) % torch.cuda.device_count()) for place in range(count)]


def split(
    module: nn.Module | Callable[[], nn.Module],
    example: Any,
    *,
    stages: int = 2,
    devices: Sequence[str | torch.device] | None = None,
    shards: int = 1,
    microbatches: int | None = None,
    schedule: str = "1f1b",
    checkpointing: Checkpointing = "never",
    balance: str = "time",
    cuts: Sequence[str] = (),
    deferred_batchnorm: bool = True,
    samples: Sequence[str] = (),
    batch_dim: BatchDim = 0,
    target_dim: int | None = None,
    party: Transport | None = None,
    peers: Transport | None = None,
) -> Split:
    """Split a model into pipeline stages, and put it in training mode.

    If only some layers are in evaluation mode, such as frozen BatchNorm layers, they stay in it. Calls of
    ``train()`` and ``eval()`` after this one take effect in the next step.

    Args:
        module: A function that builds the model: it is built layer by layer and each parameter is stored only
            on the device of its stage, so the model need not fit anywhere whole. Or the module itself, whose
            parameters stay where they are until :meth:`Split.place` is called.
        example: A typical batch: a tensor (b, ...) or a tuple of arguments.
        stages: The number of stages.
        devices: This rank's devices, which may repeat. If the module or the example is on a GPU, the default
            is the GPUs from that one on, and otherwise one CPU thread per stage.
        shards: The number of consecutive devices that share each layer (tensor parallelism).
        microbatches: The number of micro-batches per batch. By default there are at least 4, and enough that
            the devices wait for at most 25% of a step, as far as the example's size allows. There are fewer
            if a BatchNorm layer would see under 32 values of a channel, and the memory allows it.
        schedule: ``fill_drain``, ``1f1b`` or ``zero_bubble``.
        checkpointing: The micro-batches whose activations are recomputed in the backward pass.
        balance: The quantity to divide evenly: ``time``, ``parameters``, ``memory`` or ``layers``.
        cuts: The names of the modules that begin the stages after the first, instead of ``balance``.
        deferred_batchnorm: Update running statistics once per batch instead of once per micro-batch.
        samples: The names of the arguments that have a batch dimension, if tracing cannot tell.
        batch_dim: The dimension of the samples: 1 for torch's (time, batch, features). A tuple has one for
            each argument, with None for an argument that is not divided, and then replaces ``samples``.
        target_dim: The dimension of the samples in the targets; by default that of the outputs. Targets that
            lack it, such as one class for each sequence, have the samples first.
        party: The ranks that share the stages. Each must call this with equal arguments and seed.
        peers: The ranks of other parties that must get the same stages as this one; each must call this too.

    Returns:
        The split model. Its ``backward(x, y, loss)`` replaces the forward pass and ``loss.backward()``.

    Raises:
        TraceError: If the model cannot be traced. The message names the cause.
        ModelError: If the model does not fit, or if micro-batches of the example give other outputs than the
            whole, apart from BatchNorm and random layers.
        ConfigError: If the options contradict each other.
        HpcFlError: If a copy between the GPUs of any rank delivers wrong values.

    Example:
        >>> module = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 2))
        >>> x, y = torch.randn(32, 8), torch.randint(2, (32,))
        >>> model = split(module, x, stages=2)
        >>> loss = model.backward(x, y, nn.functional.cross_entropy)

        For parties of two ranks each, take ``world = hpc_fl.comm.runtime.start()``, and pass
        ``party=world.split(world.rank // 2)`` and ``peers=world.split(world.rank % 2)``.
    """
    if target_dim is not None and (type(target_dim) is not int or target_dim < 0):
        raise ModelError(f"target_dim: got {target_dim!r}, expected a dimension from 0, or None")

    ranks = 1 if party is None else party.size
    arguments = _arguments(example)
    given_gpus = _given_gpus(module, arguments)
    # By default a rank gets ``shards`` devices for each of its stages.
    local_devices = devices or _default_devices(given_gpus, ceil_div(stages, ranks) * shards)
    workers = Workers.on(map(torch.device, local_devices), shards)
    groups = [group for group in (peers, party) if group is not None]
    require_peer_copies(itertools.chain(*workers.groups, given_gpus), groups)
    options = PipelineOptions(
        stages,
        workers.devices * ranks,
        PipelineOptions.microbatches if microbatches is None else microbatches,
        schedule,
        checkpointing,
        balance,
        tuple(cuts),
        deferred_batchnorm,
        tuple(samples),
        batch_dim=batch_dim,
        target_dim=target_dim,
    )
    plan_split = partial(
        _plan_split,
        options=options,
        workers=workers,
        party=party,
        groups=groups,
        choose_microbatches=microbatches is None,
    )

    if isinstance(module, nn.Module):
        if {param.device.type for param in module.parameters()} == {"cpu"}:  # It is traced where it is.
            arguments = pytree.tree_map_only(Tensor, Tensor.cpu, arguments)
        return plan_split(module, arguments)

    built, why_allocated = build_deferred(module, workers.devices[0])
    if why_allocated is not None:
        warnings.warn(host_memory_warning(why_allocated), RuntimeWarning, stacklevel=2)
    return _plan_and_place(built, arguments, workers, plan_split)


def _plan_split(
    module: nn.Module,
    arguments: Arguments,
    *,
    options: PipelineOptions,
    workers: Workers,
    party: Transport | None,
    groups: Sequence[Transport],
    choose_microbatches: bool,
) -> Split:
    """Put the module in training mode, trace it, and cut it into stages. No parameter moves yet."""
    disable_hub_kernels(module)  # A change of mode would fetch them.
    _for_training(module)
    if choose_microbatches:
        options = with_default_microbatches(options, module, arguments)
    plan = make_plan(module, arguments, options, workers, groups)
    if choose_microbatches:
        plan = with_room_for_batchnorm(plan, module, arguments, groups)
    is_first_rank = all(group.rank == 0 for group in groups)
    if plan.capture.advancing and plan.options.microbatches > 1 and is_first_rank:
        warnings.warn(recorded(buffer_warning(plan.capture.advancing)), RuntimeWarning, stacklevel=3)
    return Split(module, plan, workers, party)


def _plan_and_place(
    built: nn.Module,
    arguments: Arguments,
    workers: Workers,
    plan_split: Callable[[nn.Module, Arguments], Split],
) -> Split:
    """Split a module that a factory has built, and store each parameter on the device of its stage."""
    device = planning_device(built, workers.devices[0], workers.sharded)
    arguments = pytree.tree_map_only(Tensor, lambda tensor: tensor.to(device), arguments)
    keep_resident(built.to(device), room_for_residents(workers, solo()))
    model = retried_without_residents(built, lambda: plan_split(built, arguments))
    drop_residents(built)
    model.place()
    return model
