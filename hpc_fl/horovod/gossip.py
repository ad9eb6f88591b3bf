"""Decentralised training: each rank takes a local step, then averages parameters with its neighbours.

Lian et al.: Can Decentralized Algorithms Outperform Centralized Algorithms?, NeurIPS 2017 (D-PSGD). Ying et
al.: Exponential Graph is Provably Efficient for Decentralized Deep Training, NeurIPS 2021.

If the ranks freeze, unfreeze or add layers at different steps, all ranks raise an error, at the latest in the
next step. Each change costs up to one dense allreduce of the trainable parameters. A frozen layer keeps each
rank's value until it is unfrozen or ``consensus()`` averages it.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from hpc_fl.comm.transport import Transport
from hpc_fl.compression import FP16, Codec
from hpc_fl.core.slots import checksum
from hpc_fl.errors import TransportError
from hpc_fl.gossip.topology import exponential, one_peer_exponential, ring, torus
from hpc_fl.gossip.training import keeps_state
from hpc_fl.horovod.combine import Average
from hpc_fl.horovod.compressors import Compensated, Compression, Compressor, Encoding
from hpc_fl.horovod.engine import Engine
from hpc_fl.horovod.reduce import grouped_allreduce_
from hpc_fl.horovod.request import CollectiveRequest, digest
from hpc_fl.horovod.world import ProcessSet, engine_of
from hpc_fl.optimizers.delay_compensation import DelayCompensation, require_supported
from hpc_fl.optimizers.method import Method

if TYPE_CHECKING:
    from hpc_fl.horovod.neighbourhood import Neighbourhood

TOPOLOGIES: Final = {make.__name__: make for make in (exponential, one_peer_exponential, ring, torus)}
"""The topology constructors by name. Each takes the number of ranks."""


def parameters_of(optimizer: Optimizer) -> list[nn.Parameter]:
    """Return the optimiser's parameters, including frozen ones."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def trainable_parameters(optimizer: Optimizer) -> list[nn.Parameter]:
    """Return the optimiser's parameters that require gradients. Raises ValueError for complex ones."""
    parameters = [parameter for parameter in parameters_of(optimizer) if parameter.requires_grad]
    if any(parameter.is_complex() for parameter in parameters):
        raise ValueError("parameters are complex: keep them as real ones, and use torch.view_as_complex")
    return parameters


def _require_float32(parameters: Sequence[Tensor]) -> None:
    if others := {str(tensor.dtype) for tensor in parameters} - {"torch.float32"}:
        raise ValueError(f"topology: neighbours mix float32, and there are parameters of {min(others)}")


def _gather(engine: Engine, numbers: Iterable[int], *facts: tuple[str, object]) -> list[set[str]]:
    """Check that the ranks have equal ``facts``, and return their values of each number (collective)."""
    name = engine.named("gossip", None)
    local_text = " ".join(map(str, numbers))
    request = CollectiveRequest(name, (("operation", "gossip"), *facts), lambda: None, rank_note=local_text)
    engine.run(request)
    values_by_rank = (text.split() for text in request.rank_notes)
    return [set(values) for values in zip(*values_by_rank, strict=True)]


def _unequal(engine: Engine, parameters: Sequence[Tensor]) -> list[Tensor]:
    """Return the parameters whose checksums differ between the ranks (collective)."""
    gathered = _gather(engine, map(checksum, parameters))
    return [param for param, distinct in zip(parameters, gathered, strict=True) if len(distinct) > 1]


class ParameterMixer:
    """Averages the trainable float32 parameters with this rank's neighbours in a gossip topology.

    It follows parameters that are frozen, unfrozen or added. A frozen one keeps this rank's value until it is
    unfrozen or :meth:`consensus` is called.

    Attributes:
        parameters: The parameters that are mixed.
        method: The method of a compensated compression, whose codec also mixes the gradients, or None.
    """

    def __init__(
        self,
        parameters: Sequence[Tensor],
        topology: str,
        compression: type[Compressor] | Encoding,
        op: int,
        members: ProcessSet,
    ) -> None:
        if op != Average or not members.included():
            raise ValueError(
                "topology: neighbours average: leave op as it is, and call it on ranks of the set only"
            )
        if topology not in TOPOLOGIES:
            raise ValueError(f"topology: got {topology!r}, expected one of {', '.join(TOPOLOGIES)}")
        if compression not in (Compression.none, Compression.fp16) and not isinstance(compression, Encoding):
            raise ValueError("topology: neighbours take compressions of hvd.Compression only")

        if isinstance(compression, Compensated):
            # Gossip's step size falls with the codec's squared error, which geometric levels would enlarge.
            compression = compression.using(compression.method.evenly_spaced())
        self.method = compression.method if isinstance(compression, Compensated) else None
        if self.method is not None and self.method.codec.selects:
            raise ValueError(
                "compression: with a topology, compensated() needs 1 bit per element or more, but its ratio "
                "allows only chunks. Use ratio=0.04 or more."
            )

        self.parameters = tuple(param for param in parameters if param.requires_grad)
        self.members = members
        _require_float32(self.parameters)
        self._topology = topology
        self._compression = compression
        self._stepped = dict.fromkeys(parameters, False)
        """For each parameter so far, in one order on all ranks: whether this rank has trained it."""
        self._engine: Engine | None = None
        self._neighbourhood: Neighbourhood | None = None
        self._held = ExitStack()
        self._in_step = False

    def __getstate__(self) -> dict[str, Any]:
        """Copy everything but the connection to the neighbours."""
        return vars(self) | {"_engine": None, "_neighbourhood": None, "_held": ExitStack(), "_in_step": False}

    def begin(self, parameters: Sequence[Tensor] | None = None, *, has_state: bool = True) -> None:
        """Start a step of the optimiser's ``parameters``, including frozen ones. Every rank must call this.

        ``has_state`` says whether the optimiser has a state such as momentum, which decides the method.

        Raises:
            ValueError: If the ranks train different parameters, or begin with different values.
        """
        engine = self._follow_engine()
        if self._in_step:  # The local step has failed, and the script repeats it.
            return

        if parameters is None:
            parameters = self.parameters
        trainable = self._register(parameters)
        layout = self._layout(trainable)
        if self._neighbourhood is not None:
            # Ranks learn of a disagreement one step later, so that none waits for all the others' step.
            self._require_agreement()
            self._neighbourhood.vote(digest(layout))
            if layout != self._layout(self.parameters):
                self._require_agreement(serve=True)
                self._disconnect()
        if self._neighbourhood is None:
            self._connect(engine, trainable, has_state)
        self._in_step = True

    def _register(self, parameters: Sequence[Tensor]) -> list[Tensor]:
        """Number the parameters that are new, and return the trainable ones."""
        for parameter in parameters:
            self._stepped.setdefault(parameter, False)
        return [parameter for parameter in parameters if parameter.requires_grad]

    def _layout(self, parameters: Sequence[Tensor]) -> tuple[tuple[int, tuple[int, ...]], ...]:
        """Return the parameters' numbers and shapes, which identify them across ranks."""
        numbers = {parameter: number for number, parameter in enumerate(self._stepped)}
        return tuple((numbers[parameter], tuple(parameter.shape)) for parameter in parameters)

    def _follow_engine(self) -> Engine:
        """Return the current engine, and forget the neighbours if the ranks have changed."""
        engine = engine_of(self.members)
        if engine is not self._engine:
            self._engine = engine
            self._neighbourhood = None
            self._in_step = False
            self._held = engine.held.enter_context(ExitStack())
        return engine

    def _require_agreement(self, *, serve: bool = False) -> None:
        try:
            if self._neighbourhood is not None:
                self._neighbourhood.require_agreement(serve=serve)
        except ValueError:
            self._neighbourhood = None  # The next _disconnect frees it, since other ranks may still use it.
            raise

    def _disconnect(self) -> None:
        self._neighbourhood = None
        self._in_step = False
        self._held.close()

    def _stepped_anywhere(self, engine: Engine, *facts: tuple[str, object]) -> set[Tensor]:
        """Check that the ranks have equal ``facts``, and return what any of them has trained (collective)."""
        shapes = tuple(tuple(param.shape) for param in self._stepped)
        flags = _gather(engine, map(int, self._stepped.values()), *facts, ("parameters", shapes))
        return {param for param, rank_flags in zip(self._stepped, flags, strict=True) if "1" in rank_flags}

    def _connect(self, engine: Engine, trainable: Sequence[Tensor], has_state: bool) -> None:
        """Set up the exchange of ``trainable``, from their mean over all ranks (collective)."""
        # This loads the federated training code, which a script without a topology never needs.
        from hpc_fl.horovod.neighbourhood import Neighbourhood

        for param in trainable:  # An earlier optimiser's gossip has left the ranks a little apart.
            self._stepped[param] |= any(mixer._stepped.get(param) for mixer in engine.mixers)
        stepped = self._stepped_anywhere(
            engine,
            ("topology", self._topology),
            ("method that mixes the gradients", repr(self.method)),
            ("numbers of the trainable parameters", tuple(number for number, _ in self._layout(trainable))),
        )
        self._disconnect()

        _require_float32(trainable)
        unequal = _unequal(engine, trainable)
        if not stepped.issuperset(unequal):
            raise ValueError("ranks begin with different parameters; call broadcast_parameters first")
        # A codec sends differences from values that all neighbours know, so the ranks start again from one.
        self._average(unequal)

        transport = engine.transport
        self.parameters = tuple(trainable)
        topology = TOPOLOGIES[self._topology](transport.size)
        gradient_codec = self.method.codec if self.method else None

        def connect() -> None:
            codec = self._codec(transport)
            self._neighbourhood = Neighbourhood(
                transport, trainable, topology, codec, gradient_codec, has_state
            )
            self._held.callback(self._neighbourhood.close)

        engine.run(CollectiveRequest(engine.named("gossip", None), (("operation", "gossip"),), connect))
        engine.mixers.append(self)
        self._held.callback(engine.mixers.remove, self)

    @contextmanager
    def joined(self) -> Iterator[Callable[[], None]]:
        """Vote for a join in place of a step, and yield the function to poll while this rank waits.

        A rank that takes another step is served once, so that all ranks can raise ValueError.
        """
        errors: list[ValueError] = []

        def settle(*, serve: bool = True) -> None:
            try:
                self._require_agreement(serve=serve)
            except ValueError as error:
                errors.append(error)

        settle(serve=False)
        if (neighbours := self._neighbourhood) is not None:
            neighbours.vote(neighbours.JOINING)
        try:
            yield lambda: settle() if neighbours and neighbours.has_votes() else None
            settle()
        finally:
            if errors:
                raise errors[0]

    def restart_if_among(self, tensors: Sequence[Tensor]) -> None:
        """Forget the neighbours' copies if ``tensors``, which all ranks overwrite, has a mixed parameter."""
        # The entries of a state_dict are other objects than the parameters.
        addresses = {(tensor.device, tensor.data_ptr()) for tensor in tensors if tensor.numel()}
        if any((param.device, param.data_ptr()) in addresses for param in self.parameters):
            self._require_agreement()
            self._disconnect()  # A codec would pull the parameters back to these copies.

    def leave(self) -> None:
        """Answer the vote of any rank whose ``join()`` has failed. All ranks call this as they shut down."""
        with suppress(ValueError):  # The ranks that disagreed have had their error.
            self._require_agreement()
            if self._neighbourhood is not None:
                self._neighbourhood.vote(self._neighbourhood.LEAVING)

    def _codec(self, transport: Transport) -> Codec | None:
        if isinstance(self._compression, Encoding) and self.parameters:
            return self._compression.choose(transport, [tuple(param.shape) for param in self.parameters])
        return FP16() if self._compression is Compression.fp16 else None

    @torch.no_grad()
    def _average(self, parameters: Sequence[Tensor]) -> None:
        if parameters:
            grouped_allreduce_(parameters, process_set=self.members)

    def mix_gradients(self) -> None:
        """Mix the gradients with the neighbours', if the compression is compensated. Call it once a step."""
        assert self._neighbourhood is not None
        self._neighbourhood.mix_gradients()

    def mix(self, rate: float = 0.0) -> None:
        """Average with the neighbours after a step at the learning ``rate``. Every rank must call this."""
        assert self._neighbourhood is not None
        for parameter in self._stepped:
            # torch also steps a frozen parameter that still has a gradient.
            self._stepped[parameter] |= parameter.grad is not None
        self._stepped.update(dict.fromkeys(self.parameters, True))
        self._neighbourhood.mix(rate)
        self._in_step = False

    def consensus(self, parameters: Sequence[Tensor]) -> None:
        """Average over all ranks what was trained or is trainable, given the optimiser's ``parameters``."""
        engine = self._follow_engine()
        self._require_agreement()
        self._stepped.update(dict.fromkeys(self._register(parameters), True))
        stepped = self._stepped_anywhere(engine, ("call", "consensus"))
        # The mean of equal values can round to another value, which would move a frozen parameter.
        self._average(_unequal(engine, [param for param in self._stepped if param in stepped]))
        self._disconnect()  # A codec would send the jump to the mean as if it were training.


class WithNeighbours(Optimizer):
    """An optimiser mixin that follows each step of the user's optimiser with gossip averaging."""

    _given: Optimizer
    _wrapper_args: tuple[Any, ...]
    """The arguments of :class:`ParameterMixer` after the parameters."""
    _step_supports_amp_scaling = True
    """Makes a GradScaler call `step` even if this rank's gradients overflowed, since neighbours wait."""

    @cached_property
    def _neighbours(self) -> ParameterMixer:
        return ParameterMixer(parameters_of(self), *self._wrapper_args)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Step on this rank's gradients, then average with the neighbours. Every rank must call this."""
        neighbours = self._neighbours
        step = super().step
        with self._explaining():
            neighbours.begin(parameters_of(self), has_state=keeps_state(self))
            if neighbours.method is not None:
                loss = self._compensated_step(step, closure, neighbours.method)
            elif "_step_supports_amp_scaling" in vars(self):  # a fused optimiser handles the scaler itself
                loss = step(closure)
            else:
                with self._unscaled() as overflowed:
                    loss = None if overflowed else step(closure)
            neighbours.mix(float(self.param_groups[0].get("lr") or 0.0))
        return loss

    def _compensated_step(
        self, step: Callable[[Any], Any], closure: Callable[[], Any] | None, method: Method
    ) -> Any:
        """Step on gradients that are mixed with the neighbours', and correct the step if ``method`` does."""
        with self._unscaled() as overflowed:
            with torch.enable_grad():
                loss = None if closure is None else closure()
            self._neighbours.mix_gradients()
            if not overflowed:
                # LBFGS evaluates the closure again, and then gets this rank's own gradients.
                first_loss = [loss]
                with self._correcting(method):
                    step(None if closure is None else lambda: first_loss.pop() if first_loss else closure())
        return loss

    def _correcting(self, method: Method) -> AbstractContextManager[object]:
        """Return a context in which the optimiser's step is corrected, if ``method`` needs that."""
        if not (method.corrects and self._wrapper_args[1].compensates):
            return nullcontext()
        compensation = DelayCompensation.of(method)
        compensation.due = True
        return compensation.attach(require_supported(self._given))

    @contextmanager
    def _unscaled(self) -> Iterator[bool]:
        """Undo a GradScaler's scale and hide the scaler from the optimiser. Yield whether it overflowed."""
        attributes = vars(self)
        scaler_state: dict[str, Any] = {
            name: attributes.pop(name) for name in ("grad_scale", "found_inf") if name in attributes
        }
        try:
            if (scale := scaler_state.get("grad_scale")) is not None:
                for parameter in parameters_of(self):
                    if parameter.grad is not None:
                        parameter.grad.div_(scale.to(parameter.device))
            yield bool(scaler_state.get("found_inf"))
        finally:
            attributes.update(scaler_state)

    @contextmanager
    def _explaining(self) -> Iterator[None]:
        """Raise a transport's errors as Horovod's, from which an elastic script recovers."""
        try:
            yield
        except TransportError as error:
            raise engine_of(self._neighbours.members).explained(error) from error

    def set_weight(self, weight: float | None) -> None:
        """Raise ValueError: weights apply to gradient averages, and gossip averages parameters."""
        raise ValueError("set_weight: neighbours mix parameters, and weights are for gradients")

    def consensus(self) -> None:
        """Average the parameters over all ranks, as before a checkpoint. Every rank must call this.

        This includes frozen parameters that were trained earlier.
        """
        with self._explaining():
            self._neighbours.consensus(parameters_of(self))

    def synchronize(self) -> None:
        """Do nothing, because gossip exchanges nothing before the step."""

    @contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Return a context that has no effect, because nothing is exchanged before the step."""
        yield
