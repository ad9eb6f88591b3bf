"""The interface of exchanges, which turn the updates of all parties into one aggregate on every rank."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.collectives.collective import Handle
from hpc_fl.comm.phases import Phases, complete
from hpc_fl.comm.transport import Transport
from hpc_fl.core.multidevice import DeviceLayout, place_like
from hpc_fl.core.state import PartyStates, State
from hpc_fl.core.telemetry.spans import Spans
from hpc_fl.exchange.delivery import Delivery, DeliveryTracker
from hpc_fl.exchange.exact_rows import EXACT_ROWS, ExactRows
from hpc_fl.exchange.oscillation import OscillationGuard
from hpc_fl.exchange.transform import Transforms
from hpc_fl.training.context import Round, copy_with


@dataclass(frozen=True)
class Updates:
    """The contributions of B parties that this rank hosts.

    Attributes:
        party_ids: The parties.
        buffers: The float32 rows (B, length) by buffer name. Transforms may overwrite them.
        weights: The parties' weights (B,) in the mean.
        losses: The parties' float32 training losses (B,).
    """

    party_ids: Sequence[int]
    buffers: Mapping[str, Tensor]
    weights: NDArray[np.float32]
    losses: Tensor


@dataclass(frozen=True, kw_only=True)
class ExchangeResult:
    """The result of an exchange. Apart from ``deliveries``, it is bitwise identical on every rank.

    Attributes:
        buffers: The aggregate (length,) of each buffer, valid until the next exchange. It is zero if no party
            contributed.
        indices: For each sparse aggregate, the ascending int32 indices (k,) of its non-zero elements. Its
            entry in ``buffers`` then holds only these elements (k,).
        weight: The sum of the contributing parties' weights, rounded to float32.
        loss: The weighted mean training loss, or NaN if no party contributed.
        parties: The number of contributing parties.
        left_out: The parties that were excluded because their update or loss was not finite.
        stop: Whether some rank asked to stop.
        payload_bytes: The encoded size of the contributions without headers, or 0 if it is not known. If
            the ranks encode their sums, each party counts with the size of one sum.
        plain_bytes: The size of the same contributions as float32.
        dense_bytes: The bytes that a rank would send in a dense exchange of these buffers.
        counted: The parties whose update is in the result. It is empty without :meth:`Exchange.serve`.
        refused: Why nothing was summed although updates arrived, or an empty string.
        replayed: If the buffers are the kept result of an earlier attempt at this round, a clause that says
            so and can follow the round's number. Otherwise an empty string.
        superseded: The parties of the cohort whose updates are not in that kept result.
        noise_only: Whether no party contributed and the buffers hold only the noise that hides this.
        is_weightless: Whether parties have trained and counted, but have all given themselves the weight 0.
        deliveries: For each counted party of this rank, what was applied of the tracked buffers.
    """

    buffers: Mapping[str, Tensor]
    indices: Mapping[str, Tensor] = field(default_factory=dict)
    weight: float
    loss: float
    parties: int
    left_out: tuple[int, ...]
    stop: bool = False
    payload_bytes: int = 0
    plain_bytes: int = 0
    dense_bytes: int
    counted: tuple[int, ...] = ()
    refused: str = ""
    replayed: str = ""
    superseded: tuple[int, ...] = ()
    noise_only: bool = False
    is_weightless: bool = False
    deliveries: Mapping[int, Delivery] = field(default_factory=dict)

    @property
    def changes(self) -> bool:
        """Whether there is something to apply."""
        return self.weight > 0 or self.noise_only


@dataclass(frozen=True)
class PendingExchange:
    """An exchange in flight."""

    _handles: Sequence[Handle]
    _finish: Callable[[], ExchangeResult]

    def wait(self) -> ExchangeResult:
        """Wait for the result.

        Raises:
            WireError: If a message cannot be read. The error names the rank and the party.
            TransportError: If a rank was lost.
        """
        for handle in self._handles:
            handle.wait()
        return self._finish()


@dataclass(eq=False)
class Exchange(ABC):
    """Aggregates named float32 buffers over all parties. Every rank must make the same calls.

    Args:
        transport: The ranks that take part.
        lengths: The length of each buffer.
        device: The device of the buffers that have no entry in ``layouts``.
        layouts: The devices of each buffer's elements. Updates, residuals and results all have this layout.
        transforms: The transforms of the updates and of the aggregate.
        spans: The timers.
        tracked: The buffers for which the result says what was applied of each party's update.
        damping: By buffer, a factor by which updates are scaled before they are encoded.
        failing: The parties with ids below this number report a NaN loss. This is the ``nan`` attack on a run
            that shares no parameters.
        sparse: Whether the codec sends only some elements of an update.
        lookahead: The rounds by which a server step with momentum should extrapolate the aggregate.
        undelayed: The ascending ranges of the aggregate that arrive without delay, and need no extrapolation.
        guard: Decides when the residuals are damped, so that they do not make momentum oscillate.
        exact_rows: The elements that bypass the codec, in a buffer of their own among ``layouts``.

    Attributes:
        left_out: The parties of this rank that the current call has excluded so far. The producer of the
            updates still holds an excluded update when it is asked for the next one, so it can report why.
    """

    transport: Transport
    _: KW_ONLY
    lengths: Mapping[str, int]
    device: torch.device
    layouts: Mapping[str, DeviceLayout] = field(default_factory=dict)
    transforms: Transforms = field(default_factory=Transforms)
    spans: Spans = field(default_factory=Spans)
    tracked: Collection[str] = ()
    damping: Mapping[str, float] = field(default_factory=dict)
    failing: int = 0
    sparse: bool = False
    lookahead: float = 0.0
    undelayed: Sequence[slice] = ()
    guard: OscillationGuard | None = None
    exact_rows: ExactRows = field(default_factory=ExactRows)
    left_out: list[int] = field(default_factory=list, init=False)
    _ended: Callable[[Sequence[int]], Round] = field(default_factory=lambda: lambda _: Round(), init=False)

    def __post_init__(self) -> None:
        unsplit = {name: DeviceLayout.of([(n, self.device)]) for name, n in self.lengths.items()}
        self.layouts = {**unsplit, **self.layouts}
        self._tracker = DeliveryTracker(self.tracked)
        self._state_before: PartyStates = {}
        self._asks_stop = False

    @property
    def robust(self) -> bool:
        """Whether a robust rule aggregates the updates."""
        return False

    @property
    def _dense_length(self) -> int:
        """The number of elements that a dense exchange would send, which has no second copy of exact ones."""
        return sum(layout.n for name, layout in self.layouts.items() if name != EXACT_ROWS)

    def serve(self, round_: Round, ended: Callable[[Sequence[int]], Round]) -> None:
        """Tell the transforms and the aggregator which round the next call belongs to.

        Args:
            round_: The round before it begins.
            ended: Returns the finished round, given the parties that the exchange has excluded.
        """
        self.transforms.serve(round_)
        self._ended = ended

    def workspace(self, name: str) -> Tensor:
        """Return memory (length,) for a buffer's update in a call with one party on this rank.

        An exchange may lend its own memory, so writing to it invalidates the last result. No exchange may be
        in flight.
        """
        return self.layouts[name].zeros()

    def __call__(
        self, updates: Iterable[Updates], round_: int = 0, *, total: float, stop: bool = False
    ) -> ExchangeResult:
        """Exchange the hosted parties' updates and wait for the result.

        A party with a NaN or an infinity in a buffer or in its loss is excluded and reported, and its
        error-feedback residuals stay unchanged.

        Args:
            updates: The updates, which are consumed one at a time as they are produced.
            round_: The round's number.
            total: The sum of the weights of the parties that are expected on all ranks. If fewer contribute,
                the result is the mean of those that did.
            stop: Whether this rank asks all ranks to stop.

        Returns:
            The aggregate.
        """
        self._asks_stop = stop
        self._gather(updates, round_, total)
        with self.spans("communicate"):
            self._communicate()
        return self._finish()

    def start(
        self, updates: Iterable[Updates], round_: int = 0, *, total: float, stop: bool = False
    ) -> PendingExchange:
        """Start an exchange without waiting. The arguments are those of :meth:`__call__`.

        Raises:
            TransportError: If MPI was initialised without MPI_THREAD_MULTIPLE.
        """
        self._asks_stop = stop
        self._gather(updates, round_, total)
        with self.spans("communicate"):
            return PendingExchange(self._start(), self._finish)

    def phases(
        self, updates: Iterable[Updates], round_: int = 0, *, total: float, stop: bool = False
    ) -> Phases[ExchangeResult]:
        """Consume the updates now, and return the communication as phases, which need no thread.

        The arguments are those of :meth:`__call__`. Nothing is sent before the first phase runs.
        """
        self._asks_stop = stop
        self._gather(updates, round_, total)

        def communicate() -> Phases[ExchangeResult]:
            yield from self._phases()
            return self._finish()

        return communicate()

    def _gather(self, updates: Iterable[Updates], round_: int, total: float) -> None:
        """Open the round, then transform each local update and add it to the outgoing message."""
        self.left_out = []
        self._open(round_, total)
        earlier_feedback = self._feedback_state() if self.tracked else {}
        for update in updates:
            with self.spans("encode"):
                self._note_reported(update, earlier_feedback)
                update = self._choose(self._prepared(update))  # noqa: PLW2901 - frees the dense update
                self.transforms.per_party(update.buffers, update.party_ids, round_)
                for name in self.tracked:
                    for party, row in zip(update.party_ids, update.buffers[name], strict=True):
                        self._tracker.record(name, party, self._at_full_length(name, row))
                if self.exact_rows.ranges:
                    self._add(replace(update, buffers=self.exact_rows.added_to(update.buffers)))
                else:
                    self._add(update)
            del update  # This frees its memory before the next parties train.

    def _note_reported(self, updates: Updates, feedback: PartyStates) -> None:
        """Copy the tracked rows and their residuals before the exchange changes either."""
        self._tracker.report(updates.party_ids, updates.buffers)
        if feedback:
            for party in updates.party_ids:
                residuals = self._residuals(feedback.get(party, {}))
                self._state_before[party] = {name: residual.clone() for name, residual in residuals.items()}

    def _prepared(self, updates: Updates) -> Updates:
        """Apply ``damping`` to the updates in place, and give the ``failing`` parties a NaN loss."""
        for name, factor in self.damping.items():
            updates.buffers[name].mul_(factor)
        if not self.failing:
            return updates
        fails = torch.tensor([party < self.failing for party in updates.party_ids])
        return replace(updates, losses=updates.losses.masked_fill(fails.to(updates.losses.device), torch.nan))

    def _finish(self) -> ExchangeResult:
        """Decode the aggregate, pass it through the guard and the transforms, and return the result."""
        with self.spans("decode"):
            result = self._result()
            if self.exact_rows.ranges:
                result = copy_with(result, buffers=self.exact_rows.written_back(result.buffers))

            # Now that the exclusions are known, the round can say which parties have counted.
            ended = self._ended([*result.left_out, *result.superseded])
            noise_only = not result.weight > 0 and not result.refused and self.transforms.always
            result = copy_with(result, counted=() if result.refused else ended.counted, noise_only=noise_only)
            self._guard_against_oscillation(result, ended.local_lr)

            # The tracked buffers are copied, to learn what the transforms change in them.
            untransformed = {name: result.buffers[name].clone() for name in self.tracked}
            if result.changes:
                self.transforms.serve(ended)
                self.transforms.aggregate(result.buffers)
            if self.tracked:
                result = copy_with(result, deliveries=self._deliveries(result, untransformed))
        return result

    def _deliveries(self, result: ExchangeResult, untransformed: Mapping[str, Tensor]) -> dict[int, Delivery]:
        """Complete the applied rows by the transforms of the aggregate and by what residuals will deliver."""
        for name, aggregate in untransformed.items():
            self._tracker.adjust(name, result.counted, result.buffers[name] - aggregate)
        deliveries = self._tracker.take(result.counted)

        # What a party's residual has gained in this round will be applied later, so it counts as applied.
        feedback = self._feedback_state()
        before = self._state_before
        self._state_before = {}
        for party, delivery in deliveries.items():
            for name, residual in self._residuals(feedback.get(party, {})).items():
                applied = delivery.applied[name]
                applied.add_(place_like(residual, applied))
                if name in before.get(party, {}):
                    applied.sub_(place_like(before[party][name], applied))
        return deliveries

    def _guard_against_oscillation(self, result: ExchangeResult, local_lr: float) -> None:
        if self.guard is not None and result.weight > 0:
            self.guard.observe(result.buffers["update"], local_lr)
            if self.guard.detected:
                self._scale_residuals(self.guard.damping, result)

    def _scale_residuals(self, factor: float, result: ExchangeResult) -> None:  # noqa: B027 - it may have none
        """Multiply the residuals of the updates that have counted in ``result`` by ``factor``."""

    def _residuals(self, state: State) -> dict[str, Tensor]:
        return {name: state[key] for name in self.tracked if (key := f"{name}.residual") in state}

    def _feedback_state(self) -> PartyStates:
        """Return the state that holds each party's own residuals, named BUFFER.residual."""
        return self.state()

    @abstractmethod
    def _open(self, round_: int, total: float) -> None:
        """Start a round. This overwrites the buffers of the last result."""

    def _choose(self, updates: Updates) -> Updates:
        """Return the part of the updates that is transformed and sent."""
        return updates

    def _at_full_length(self, name: str, row: Tensor) -> Tensor:
        """Return a row that :meth:`_choose` has shortened at the length of its buffer."""
        return row

    @abstractmethod
    def _add(self, updates: Updates) -> None:
        """Add these parties to the outgoing message, or list them in ``left_out``."""

    def _communicate(self) -> None:
        """Communicate and wait."""
        complete(self._phases())

    def _phases(self) -> Phases[None]:
        """Communicate, and yield while messages are in flight."""
        handles = self._start()
        yield None
        for handle in handles:
            handle.wait()

    @abstractmethod
    def _start(self) -> Sequence[Handle]:
        """Communicate without waiting."""

    @abstractmethod
    def _result(self) -> ExchangeResult:
        """Return the aggregate of what has arrived."""

    def state(self) -> PartyStates:
        """Return the state of the hosted parties that have any. It is valid until the next round."""
        return {}

    def restore(self, state: PartyStates) -> None:  # noqa: B027 - an exact sum is stateless
        """Load a result of :meth:`state`, with the parties that this rank hosts now."""

    def shared_state(self) -> dict[str, Tensor]:
        """Return the host tensors that are identical on every rank, for a checkpoint."""
        return {}

    def restore_shared(self, state: State) -> None:  # noqa: B027 - most exchanges have no such state
        """Load a result of :meth:`shared_state`."""


@dataclass(frozen=True, kw_only=True)
class ProtectedResult(ExchangeResult):
    """The result of an exchange, with the form in which this rank's updates left it.

    Attributes:
        form: "masked", "encrypted" or "in the clear".
        noisy: Whether this rank added noise to its updates before it sent them.
    """

    form: str = "in the clear"
    noisy: bool = False
