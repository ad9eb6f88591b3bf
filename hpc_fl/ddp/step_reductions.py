"""The reductions of a DDP step, in which the host waits twice, however many buckets there are.

::

    begin       the ranks agree on the step, their weights and the discarded gradients     first wait
    exchange    each bucket's phases, which assume that all values are finite
    conclude    the ranks gather their non-finite flags, gradient norms and notes          second wait
    deliver     the results are written, unless the caller rolls back

The first wait is for the other ranks but not for the queued kernels, and the second is for the GPU. A wait
takes three messages if the ranks differ in their unused parameters or discarded gradients.

A *prepared* exchange has its buffers and kernel arguments made once, so that a step only launches it.
Residuals are *disposable* if a rollback may zero them instead of restoring them. *Damping* shrinks the
residuals of a coarse codec, guided by the norms of the gradients and by a *sketch*, a small summary of them.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.collectives.agreement import Agreement, CallSignature, Gather, handshake
from hpc_fl.collectives.prepared import Prepared, Workspace
from hpc_fl.comm.group import GroupTransport
from hpc_fl.comm.phases import Phases
from hpc_fl.compression import OneBit, TopK
from hpc_fl.compression.backends.cupy_launcher import why_no_cupy
from hpc_fl.compression.backends.prepared import Launch
from hpc_fl.optimizers.buckets.bucket import Bucket
from hpc_fl.optimizers.buckets.reductions import BucketReductions, Undelivered
from hpc_fl.optimizers.method import Method
from hpc_fl.optimizers.side_streams import SideStreams


class _ResultNorms(NamedTuple):
    """Any norms of the buckets' results and any sketch, which are on the host once ``copied`` has passed."""

    values: Tensor
    copied: torch.cuda.Event | None


class StepReductions(BucketReductions):
    """Bucket reductions whose results are checked and written once per step, which also saves memory."""

    deferred = True
    _transport: GroupTransport
    _own_norms: NDArray[np.float32]
    """The norms of the local gradients in the last step, as (ranks, buckets)."""
    _result_norms: _ResultNorms | None = None
    _control: SideStreams | None = None

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._workspace: Workspace | None = None
        self._prepared: dict[int, tuple[Tensor, Prepared]] = {}
        """For each bucket's number, its buffer and its exchange. They hold while all weights are 1."""
        self._may_prepare = False
        self._roll_backs: list[Callable[[], None]] = []
        """The savepoints of this step's ordinary calls."""
        self._delivery: list[Launch] = []
        """The launches that complete this step's prepared calls."""

    def begin(self, weight: float, round_: int, discarded: Collection[int] = ()) -> None:
        super().begin(weight, round_, discarded)
        on_gpus = self._call.stays_on_gpus(self._transport) and not why_no_cupy()
        self._may_prepare = on_gpus and set(self._call.weights) == {1.0}
        if not self._may_prepare:
            self.unprepare()

    def _discard(self, number: int) -> None:
        super()._discard(number)
        if not self.disposable:
            self._prepared.pop(number, None)

    def exchange(self, bucket: Bucket) -> Phases[None]:
        """See BucketReductions. From its second exchange on, a bucket on a GPU usually has a prepared one."""
        cached = self._prepared.get(bucket.number)  # (buffer, exchange)
        if self._may_prepare and (cached is None or cached[0] is not bucket.flat):
            cached = self._prepare(bucket)
        if cached is None:  # An ordinary call.
            if not self.disposable:
                self._roll_backs.append(self.of(bucket).savepoint())
            return super().exchange(bucket)

        prepared = cached[1]
        if (norm := self._begin_damping(bucket)) is not None:
            self._undelivered[bucket.number] = Undelivered(norm, small_result=None, failed=False)
        self._delivery += prepared.delivery
        assert self._call.checks is not None
        return prepared.run(self._call.checks)

    def _prepare(self, bucket: Bucket) -> tuple[Tensor, Prepared] | None:
        """Prepare and cache the bucket's exchange. Return (buffer, exchange), or None if it has none."""
        if not self.disposable and type(self.of(bucket).codec) not in (OneBit, TopK):
            return None
        self._workspace = self._workspace or Workspace(bucket.flat.device)
        self._prepared.pop(bucket.number, None)
        if bucket.flat.device != self._workspace.kernels.flag.device:
            return None
        if (prepared := self.of(bucket).prepare(bucket.flat, self._call, self._workspace)) is not None:
            self._prepared[bucket.number] = bucket.flat, prepared
        return self._prepared.get(bucket.number)

    def switch_rounding(self, method: Method) -> None:
        """Continue with a method that differs only in its rounding. Nothing is sent."""
        self.method = method
        self.unprepare()
        for reduction in self._reductions.values():
            reduction.switch_rounding(method.codec)

    def unprepare(self) -> None:
        """Drop the prepared exchanges, and with them their references to the buffers and the residuals."""
        self._prepared.clear()

    def _handshake(
        self,
        facts: CallSignature,
        number: float,
        note: bytes,
        round_: int,
        mark: int = 0,
        gather: Gather | None = None,
    ) -> Agreement:
        """Agree in one allgather of all ranks, because under NCCL each further hop is a wait of the host."""
        agreement = handshake(self._transport, facts, number, note, round_, mark=mark, gather=gather)
        self._charge_headers(agreement.nbytes)
        return agreement

    def _agree(self, weight: float, round_: int, discarded: Collection[int]) -> Agreement:
        # On a stream of its own, the message need not wait for the forward pass that is still queued.
        self._control = self._control or SideStreams()
        with self._control.on(self._transport.device):
            return super()._agree(weight, round_, discarded)

    def require_agreement(self, facts: Mapping[str, object]) -> None:
        """Raise TransportError on all ranks if their ``facts`` differ, or if some call :meth:`begin`."""
        self._handshake(CallSignature(facts), number=0.0, note=b"", round_=0)

    def conclude(self, note: bytes) -> tuple[bytes, ...]:
        """End a step's exchange: set :attr:`overflowed` on all ranks alike, and gather the notes.

        Every rank must call this, on streams that follow all buckets' phases.
        """
        checks = self._call.checks
        assert checks is not None
        device = self._buckets[0].flat.device
        if self._workspace:
            checks.flags += [self._workspace.kernels.flag]
        norms = [self._undelivered[number].own_norm for number in sorted(self._undelivered)]
        measured = torch.stack(
            [value.to(device) for value in (checks.flag(device), *norms) if value is not None]
        )
        # A row for each rank: its non-finite flag, and then the norms of its local gradients, if any.
        table = np.empty((self._transport.size, len(measured)), np.float32)

        def gather(record: NDArray[np.uint8], records: NDArray[np.uint8]) -> None:
            """Allgather the handshake's ``record``, and fill ``table`` from the same message."""
            own_record = torch.from_numpy(record.copy())
            if measured.is_cuda:
                own_record = own_record.pin_memory().to(device, non_blocking=True)
            row = torch.cat([own_record, measured.view(torch.uint8)])
            rows = np.empty((len(table), len(row)), np.uint8)
            self._transport.allgather(row, rows)
            records[:] = rows[:, : len(record)].reshape(-1)
            table.view(np.uint8)[:] = rows[:, len(record) :]

        agreement = self._handshake(self._signature, self.overflowed, note, self._call.number, gather=gather)
        self._charge_headers(measured.nbytes)
        if len(table) == 1:  # A single rank gathers nothing.
            table[0] = measured.tolist()

        self.overflowed = any(agreement.numbers) or bool(table[:, 0].any())
        self._own_norms = table[:, 1:]
        if self.overflowed:
            self._undelivered.clear()
            if self._workspace is not None:
                self._workspace.kernels.flag.zero_()
        return agreement.notes

    def roll_back(self) -> None:
        """Undo an overflowed step's effect on the residuals. Disposable ones are zeroed. Nothing is sent."""
        for roll_back in self._roll_backs:
            roll_back()
        self._roll_backs = []
        self._delivery = []
        if self.disposable:
            for bucket in self._buckets:
                self.of(bucket).clear_residuals()
                bucket.carry = {}

    def deliver(self) -> None:
        """Write the results of a finite step, which can then no longer roll back. Nothing is sent."""
        if self._workspace is not None and self._delivery:
            with torch.cuda.stream(stream := self._workspace.stream):
                for launch in self._delivery:
                    launch()
            torch.cuda.current_stream(stream.device).wait_stream(stream)
        self._roll_backs = []
        self._delivery = []

        # Under damping, _deliver returns (the local gradient's norm, the result's norm). The copy of the
        # results' norms to the host starts here, and settle() reads them before the next step.
        norms = [self._deliver(bucket) for bucket in self._buckets if bucket.number in self._undelivered]
        results = [pair[1].to(self._buckets[0].flat.device) for pair in norms if pair is not None]
        if (values := self._with_sketch(results, self._buckets)) is not None:
            on_host = values.to("cpu", non_blocking=True)
            copied = torch.cuda.current_stream(values.device).record_event() if values.is_cuda else None
            self._result_norms = _ResultNorms(on_host, copied)

    def settle(self) -> None:
        """Damp the last step's residuals before their next use, when the norms have reached the host."""
        norms = self._result_norms
        self._result_norms = None
        if norms is None:
            return
        if norms.copied is not None and not norms.copied.query():  # type: ignore[no-untyped-call]
            norms.copied.synchronize()

        # The values are the norms of the results, if the method damps, and then the sketch.
        num_norms = len(self._buckets) if self._damps else 0
        if num_norms:
            self._compare_norms(self._buckets, self._own_norms, norms.values[:num_norms].tolist())
        self._damp(self._buckets)
        self.guard.sketch = norms.values[num_norms:] if self.guard.is_active else None
        self.guard.settle()
        for bucket in self._buckets:
            if bucket.damping < 1:
                bucket.carry = {param: carry * bucket.damping for param, carry in bucket.carry.items()}

    def close(self) -> None:
        self._result_norms = self._workspace = None
        self._roll_backs = []
        self._delivery = []
        self.unprepare()
        super().close()
