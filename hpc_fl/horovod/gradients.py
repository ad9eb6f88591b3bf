"""The bucketed gradient allreduce of DistributedOptimizer, overlapped with the backward pass.

An exchange reduces all gradients once. A layout is the assignment of the parameters to buckets. A request's
facts are the metadata that must match on all ranks. A rank has "joined" if it has run out of data and called
``join()``, from where it contributes zeros to the other ranks' exchanges.
"""

import os
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, TypeAlias

import numpy as np
import torch
from torch import Tensor, nn

from hpc_fl.collectives.factory import Route
from hpc_fl.collectives.intranode import SharedBuffers, make_shared_buffers
from hpc_fl.compression import FP16, Codec
from hpc_fl.horovod.checkpoint import SavedResiduals
from hpc_fl.horovod.combine import SMALL, Average, Max, Min, ReduceOptions, Sum, allreduce_into
from hpc_fl.horovod.compressors import Compensated, Compression, Compressor, Encoding, HalfCompressor, Shapes
from hpc_fl.horovod.engine import Engine
from hpc_fl.horovod.feedback import LoadedResiduals, Outcome, RevocableReductions, correction_of, format_of
from hpc_fl.horovod.fingerprint import fingerprint
from hpc_fl.horovod.gather import sparse_allreduce_async
from hpc_fl.horovod.request import CollectiveRequest, Facts
from hpc_fl.horovod.tensors import kinds_of, sendable, shape_facts, zeros_for
from hpc_fl.horovod.world import engine_of
from hpc_fl.optimizers.buckets.bucket import Bucket, layout_of
from hpc_fl.optimizers.buckets.bucketing import (
    BUCKET_BYTES,
    Buckets,
    BucketSizeTuner,
    BucketWait,
    agree_on_order,
    grouped,
    is_nonzero,
    pack_buckets,
)
from hpc_fl.optimizers.side_streams import SideStreams

Groups: TypeAlias = int | Sequence[Sequence[nn.Parameter]] | None

_IDEMPOTENT: Final = (Average, Min, Max)
"""The operations that leave a reduced gradient unchanged if they are applied again."""
_EDITED_TOO_EARLY: Final = (
    "DistributedOptimizer: gradients were changed, as by clipping, after fewer backward passes than "
    "backward_passes_per_step={}. They were still this rank's own. Call optimizer.synchronize() before the "
    "change, so that it applies to the reduced gradients."
)
_SUMMED_TWICE: Final = (
    "DistributedOptimizer: the ranks changed their reduced gradients differently, so op={} reduces them "
    "again as Horovod does, including the part that was already reduced. To reduce once, pass overlap=False "
    "and make the change before synchronize() or step()."
)


class GradientReducer:
    """Reduces parameters' gradients over all ranks, in buckets that are sent during the backward pass.

    The buckets are laid out after the first pass, in the order in which rank 0's gradients became ready.
    Every rank must make the same calls. ``parameters`` include frozen ones, and the other arguments are those
    of :func:`DistributedOptimizer`.

    Attributes:
        weight: This rank's weight in an average, such as its number of samples. With None all ranks count
            equally, including those that have joined, as in Horovod.
        sees_steps: Whether :meth:`applied` is called at each step. Until then, the script may be updating the
            parameters by hand, and a change of their values counts as a step.
        compensation: The hook that the optimiser must run after each step, if the compression has one.
    """

    def __init__(
        self,
        parameters: Sequence[nn.Parameter],
        compression: type[Compressor] | Encoding,
        options: ReduceOptions,
        passes: int = 1,
        groups: Groups = None,
        sparse_as_dense: bool = False,
        overlap: bool = True,
    ) -> None:
        self._options = options
        self._groups = groups
        self._overlap = overlap
        self._sparse_as_dense = sparse_as_dense
        self._streams = SideStreams()
        self._use(compression)
        self.weight: float | None = None
        self.sees_steps = False
        self._synchronized = False
        """Whether :meth:`synchronize` has ended since the last exchange."""
        self._layouts: int = 0
        # Checksums from the last exchange, which reveal later changes.
        self._parameters_at_exchange = 0
        self._gradients_at_exchange = 0
        self.buckets = Buckets(self, passes)
        self.buckets.watch(parameters)
        self._attach(engine_of(options.members))

    def _use(self, compression: type[Compressor] | Encoding, saved: SavedResiduals | None = None) -> None:
        self._compression = compression
        self._method = compression.method if isinstance(compression, Compensated) else None
        self._corrected = isinstance(compression, Encoding) and compression.corrected
        self.compensation, self._guard = correction_of(compression, saved)

    def may_overlap(self) -> bool:
        """Return whether buckets may be sent during the backward pass. They may not after a restart."""
        return self._overlap and engine_of(self._options.members) is self._engine

    def follow(self) -> None:
        """Add the parameters that have been unfrozen or added. Frozen ones may still hold local gradients."""
        known = set(self.buckets.parameters)
        wanted = [param for param in self.buckets.watched if param.requires_grad or param in known]
        if len(wanted) != len(known) or not known.issuperset(wanted):
            self._select(wanted)

    def drop_frozen(self) -> None:
        """Stop sending the parameters that are frozen. Call this after a step."""
        if not all(param.requires_grad for param in self.buckets.parameters):
            self._select([param for param in self.buckets.parameters if param.requires_grad])

    def _select(self, parameters: Sequence[nn.Parameter]) -> None:
        """Reduce these parameters from now on, in a layout that the next exchange makes."""
        self.buckets.parameters = parameters
        self._layouts += 1
        self.buckets.lay_out([])
        self._laid_out = False
        self._sparse: list[nn.Parameter] = []
        self._order: list[nn.Parameter] = []
        tuned = os.environ.get("HOROVOD_AUTOTUNE", "0") != "0" and not (self._groups or self._encoded)
        self._tuning = BucketSizeTuner() if tuned else None

        # A rank that has joined takes part in this layout's collectives through these handlers.
        engine = self._engine
        handlers: dict[str, Callable[[Any], object]] = {
            "layout": lambda _: self._lay_out(),
            "size": lambda _: self._resize(),
            "gradients": self._contribute_zeros,
            "checksum": lambda _: None,
            "loss": lambda _: engine.transport.allreduce(np.zeros(2)),
        }
        for operation, handler in handlers.items():
            engine.for_absent.pop(f"{operation} {self._number}.{self._layouts - 1}", None)
            engine.for_absent[f"{operation} {self._name}"] = handler

    @property
    def _name(self) -> str:
        """The optimiser's id and the number of its layout. A joined rank cannot serve a layout it lacks."""
        return f"{self._number}.{self._layouts}"

    @property
    def _sequence(self) -> str:
        return f"optimizer {self._number}"

    def _attach(self, engine: Engine) -> None:
        """Reset the layout and codec state, and register with ``engine`` under a new optimiser id."""
        self._engine = engine
        self._number = next(engine.optimizers)
        self._layouts = 0
        # The buffers of the buckets that are reduced in shared memory, by bucket number.
        self._common: dict[int, SharedBuffers] = {}
        route = self._compression.route if isinstance(self._compression, Encoding) else Route()
        self._reductions = RevocableReductions(
            engine.transport, self._codec, mean=self._options.op is Average, method=self._method, route=route
        )
        engine.held.callback(self._reductions.close)
        self._select([param for param in self.buckets.watched if param.requires_grad])

    def reconnect(self) -> None:
        """Drop the interrupted step after a change of ranks, so that the next is like a newcomer's first."""
        self._follow_engine()
        self.buckets.lay_out([])
        self.buckets.forget()

    def _follow_engine(self) -> None:
        """Attach to the process set's engine if a restart has replaced it."""
        if (engine := engine_of(self._options.members)) is not self._engine:
            self._attach(engine)

    def _agree_on_layout(self) -> None:
        """Agree on the bucket layout with all ranks, unless that was done since the last restart."""
        options = self._options
        self._follow_engine()
        if not self._laid_out:
            wire_format = format_of(self._compression)
            is_tuned = self._tuning is not None
            settings = options.op.name, wire_format, self._sparse_as_dense, self._overlap, is_tuned
            kinds = tuple([layout_of(parameter) for parameter in self.buckets.parameters])
            loaded = self._reductions.loaded
            loaded_exchanges = loaded.saved.exchanges if loaded else 0
            resumed = "exchanges in the loaded compression state", loaded_exchanges
            self._run_collectively(
                "layout", self._lay_out, ("parameters", kinds), ("options", settings), resumed
            )

    def _run_collectively(
        self, what: str, communicate: Callable[[], None], *facts: tuple[str, object], rank_note: str = ""
    ) -> Sequence[str]:
        """Run ``communicate`` once all ranks have submitted it with equal ``facts``. Return their notes."""
        name = f"{what} {self._name}"
        request = CollectiveRequest(
            f"{name} of an optimizer", (("operation", name), *facts), communicate, rank_note=rank_note
        )
        # The weights of sparse gradients precede the buckets only on a rank that has had no backward pass.
        request.sequence = "" if what == "weights" else self._sequence
        self._engine.run(request)
        return request.rank_notes

    def synchronize(self, *, stepping: bool) -> None:
        """Reduce the gradients, unless that is done and no rank has changed them differently since.

        ``stepping`` says that the caller is the optimiser's step, and not the script.
        """
        buckets = self.buckets
        op = self._options.op
        self._follow_engine()
        self.follow()

        # 1. Reduce the gradients, unless the backward pass or an earlier call has done so.
        was_exchanged = buckets.exchanged
        edited = buckets.edited
        if was_exchanged:
            self._agree_on_layout()
            # The script has cleared the reduced gradients, so error feedback must not count them as applied.
            if edited and not any(is_nonzero(param.grad) for param in buckets.parameters):
                self._reductions.discard()
        else:
            if stepping and edited and self._overlap:
                warnings.warn(_EDITED_TOO_EARLY.format(buckets.passes), RuntimeWarning, stacklevel=4)
            self.exchange()

        # 2. Reduce again if the script has since changed the gradients differently on different ranks.
        # With overlap, a rank that had no backward pass must compare too, as the others do.
        if (was_exchanged or self._overlap) and self._ranks_differ(edited=was_exchanged and edited):
            if op not in _IDEMPOTENT:
                warnings.warn(_SUMMED_TWICE.format(op.name), RuntimeWarning, stacklevel=4)
            buckets.forget()
            # send() refuses to sum gradients that are marked as added. Here, a sum only gets the warning.
            buckets.added = op in _IDEMPOTENT
            self.exchange()
        self._synchronized = True

    def _ranks_differ(self, *, edited: bool) -> bool:
        """Return whether edits have made the reduced gradients differ between the ranks (collective).

        A sample suffices in the usual step, where the script shows no sign of touching the gradients.
        """
        checksum = self._checksum(whole=edited or self._synchronized or self._is_per_tensor)
        # A user's decompress() may give each rank its own result, which is no edit.
        untouched = self._is_per_tensor and checksum == self._gradients_at_exchange
        note = "" if untouched else str(checksum)
        checksums = self._run_collectively("checksum", lambda: None, rank_note=note)
        return len(set(checksums)) > 1

    def _checksum(self, *, whole: bool) -> int:
        dense = [gradient for bucket in self.buckets.laid_out for gradient in bucket.gradients()]
        return fingerprint([*dense, *(parameter.grad for parameter in self._sparse)], whole=whole)

    def exchange(self) -> None:
        """Reduce all gradients over the ranks."""
        self._agree_on_layout()
        waits = self._start_sparse()
        self.buckets.exchange()
        for parameter, wait in zip(self._sparse, waits, strict=True):
            reduced = wait()
            parameter.grad = reduced if reduced._nnz() else None
        self.buckets.settle()
        self._reductions.end()
        self._synchronized = False

        # Tell the step hook whether to correct the coming step, and how far the guard has reduced that.
        if self.compensation is not None:
            self.compensation.due = self._method is not None or self._corrected
            self.compensation.halvings = self._guard.halvings
        if self._is_per_tensor:
            self._gradients_at_exchange = self._checksum(whole=True)
        if self._encoded and not self.sees_steps:
            self._parameters_at_exchange = fingerprint(self.buckets.parameters, whole=True)
        if self._tuning is not None and self._tuning.stepped():
            self._run_collectively("size", self._resize)

    def _start_sparse(self) -> list[Callable[[], Tensor]]:
        """Start the allreduces of the sparse gradients, and return functions that wait for each."""
        options = self._options
        waits = []
        share = 1.0
        if self._sparse and self.weight is not None:
            total = np.array([self.weight], np.float64)
            self._run_collectively("weights", partial(self._engine.transport.allreduce, total))
            # This rank's weight over the mean weight, which turns the plain average into a weighted one.
            share = self.weight * self._engine.transport.size / float(total[0]) if total[0] else 0.0

        for number, parameter in enumerate(self._sparse):
            gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
            sparse = gradient if gradient.is_sparse else gradient.to_sparse(1)
            name = f"optimizer {self._number}, sparse gradient {number}"
            waits.append(sparse_allreduce_async(sparse * share, name, options.op, options.members))
        return waits

    def loss(self, local_loss: Any) -> Any:
        """Reduce a closure's scalar loss over the ranks. Every rank must call this.

        Optimisers that branch on the loss (LBFGS) then act alike everywhere. A non-scalar is returned
        unchanged.
        """
        if not isinstance(local_loss, Tensor | float | int) or (
            isinstance(local_loss, Tensor) and local_loss.numel() != 1
        ):
            return local_loss
        weight = 1.0 if self.weight is None else self.weight
        sums = np.array([weight * float(torch.as_tensor(local_loss).detach()), weight])
        self._run_collectively("loss", partial(self._engine.transport.allreduce, sums))

        loss_sum = sums[0]
        total_weight = sums[1]
        reduced = float(loss_sum if self._options.op is Sum or not total_weight else loss_sum / total_weight)
        return torch.full_like(local_loss.detach(), reduced) if isinstance(local_loss, Tensor) else reduced

    def applied(self) -> None:
        """Record that an optimiser steps on the current gradients."""
        self.sees_steps = True
        self._reductions.apply()

    def discard(self) -> None:
        """Reset the buckets because the gradients are cleared. Residuals forget any that no step has used."""
        self.buckets.forget()
        # If no optimiser reports its steps, changed parameters show that the script has stepped by hand.
        by_hand = self._reductions.outcome is Outcome.PENDING and not self.sees_steps
        if by_hand and fingerprint(self.buckets.parameters, whole=True) != self._parameters_at_exchange:
            self._reductions.apply()
        self._reductions.discard()

    def save(self, job: Mapping[str, object]) -> SavedResiduals:
        """Return a copy of this rank's error-feedback residuals."""
        return self._reductions.save(job, self.buckets.watched, sees_steps=self.sees_steps)

    def load(self, saved: SavedResiduals, compression: type[Compressor] | Encoding) -> None:
        """Continue from saved residuals with ``compression``. Every rank must load its own.

        This replaces :attr:`compensation`.
        """
        self.buckets.forget()
        self._use(compression, saved)
        self._reductions.method = self._method
        self.buckets.lay_out([])
        self._laid_out = False
        self._reductions.loaded = LoadedResiduals(saved, self.buckets.watched) if self._encoded else None

    def _resize(self) -> None:
        """Rebuild the buckets with the autotuner's next size (collective)."""
        assert self._tuning is not None
        self._tuning.go_on(self._engine.transport)
        self._install_buckets(self._make_buckets(self._order))

    def _lay_out(self) -> None:
        """Agree on the buckets (collective). A gradient that is sparse on any rank is sent separately."""
        parameters = self.buckets.parameters
        order = agree_on_order(self._engine.transport, self.buckets.arrived, len(parameters))

        # A worker that joins an elastic run must not correct its steps if the others' loaded state does not.
        # The maximum is a logical OR over the ranks: of "does not correct", and of "is sparse" per parameter.
        is_sparse = (param.grad is not None and param.grad.is_sparse for param in parameters)
        flags = np.array([not self._corrected, *is_sparse], np.uint8)
        self._engine.transport.allreduce(flags, "max")
        self._corrected = not flags[0]
        sparse_on_any_rank = flags[1:]
        self._guard.is_wanted &= self._corrected or self._method is not None

        unbucketed = () if self._sparse_as_dense else np.flatnonzero(sparse_on_any_rank).tolist()
        self._sparse = [parameters[number] for number in unbucketed]
        self._laid_out = True
        self._order = [parameters[number] for number in order if number not in unbucketed]
        # A resumed run takes the saved order if it can, so that the saved codec states fit the buckets.
        if (loaded := self._reductions.loaded) is not None:
            saved, numbered_parameters = loaded
            saved_order = [param for bucket in saved.layout(numbered_parameters) for param in bucket]
            if set(saved_order) == set(self._order):
                self._order = saved_order
        self._install_buckets(self._make_buckets(self._order))

    def _install_buckets(self, buckets: Sequence[Bucket]) -> None:
        """Switch to these buckets (collective). Large ones are reduced in shared memory on one machine."""
        self._common.clear()
        for bucket in buckets:
            if isinstance(self._compression, Encoding):
                # Each rank carries over this share of what a codec decodes for a parameter without any
                # gradient. The next mean or sum over the ranks then restores the whole value.
                bucket.share = 1.0 if self._options.op is Average else 1 / self._engine.transport.size
            flat = bucket.flat
            if self._is_plain_sum and flat.is_cpu and flat.dtype == torch.float32 and len(flat) > SMALL:
                shared = make_shared_buffers(self._engine.transport, len(flat))
                if shared is not None:
                    bucket.collect_in(torch.from_numpy(shared.own_row))
                    self._common[bucket.number] = shared
        if self._encoded:
            self._reductions.lay_out(buckets)
        self.buckets.lay_out(buckets)

    def _make_buckets(self, parameters: Sequence[nn.Parameter]) -> list[Bucket]:
        """Group parameters into buckets by size, or by the user's ``groups``."""
        dtype = torch.float32 if self._encoded else None
        options = self._options
        factor = options.factor(self._engine.transport.size) if self._is_plain_sum else 1.0
        if isinstance(self._groups, Sequence):
            # With a size limit of 0, no two groups share a bucket.
            return pack_buckets(grouped(parameters, self._groups), 0, dtype, factor)

        bucket_bytes = int(os.environ.get("HOROVOD_FUSION_THRESHOLD", BUCKET_BYTES))
        if self._tuning is not None:
            bucket_bytes = self._tuning.size
        if self._groups:  # the number of buckets
            bucket_bytes = sum(p.numel() * p.element_size() for p in parameters) // self._groups
        return pack_buckets([[parameter] for parameter in parameters], bucket_bytes, dtype, factor)

    @property
    def _is_plain_sum(self) -> bool:
        """Whether gradients are summed or averaged without compression."""
        return self._compression is Compression.none and self._options.op in (Average, Sum)

    @property
    def _encoded(self) -> bool:
        """Whether a codec compresses whole buckets."""
        is_fp16_sum = self._compression is HalfCompressor and self._options.op in (Average, Sum)
        return is_fp16_sum or isinstance(self._compression, Encoding)

    @property
    def _is_per_tensor(self) -> bool:
        """Whether a compressor class gets each parameter's gradient, as in Horovod."""
        return not self._encoded and self._compression is not Compression.none

    def send(self, bucket: Bucket) -> BucketWait:
        """Submit a bucket's reduction, and return a function that waits for it."""
        operation = f"gradients {self._name}"
        if self.buckets.added:  # Local gradients were accumulated on top of reduced ones.
            if self._options.op not in _IDEMPOTENT:
                raise AssertionError(
                    f"Gradients were computed more than {self.buckets.passes} times before step() or "
                    "synchronize(), and those of all ranks would be summed again: give DistributedOptimizer "
                    "backward_passes_per_step, or op=Average"
                )
            # The suffix makes the request fail if only some ranks are in this situation.
            operation += ", added to exchanged ones,"
        facts: Facts = (
            ("operation", operation),
            ("bucket", bucket.number),
            ("elements", bucket.flat.numel()),
            ("weights (set on all ranks, or on none)", self.weight is not None),
        )
        if self._is_per_tensor:
            return self._send_compressed_tensors(bucket, facts)

        # The first bucket starts an exchange, in which the ranks agree on the outcome of the previous one.
        previous = Outcome.APPLIED
        if self._encoded and bucket.number == 0:
            previous = self._reductions.begin()
        return self._submit(bucket, facts, partial(self._reduce_bucket, bucket, self.weight, previous))

    def _submit(self, bucket: Bucket, facts: Facts, communicate: Callable[[], None]) -> BucketWait:
        """Submit the bucket's reduction. Without a background thread, it runs only when it is awaited.

        The returned function waits, and returns each rank's ``bucket.kinds``: a text that says for each
        parameter whether its gradient is sparse, dense or missing.
        """
        engine = self._engine
        name = f"gradients {self._name}, bucket {bucket.number}"
        request = CollectiveRequest(name, facts, communicate, rank_note=bucket.kinds, sequence=self._sequence)
        wait = engine.run
        if engine.transport.concurrent:
            # On the stream of the backward pass, the remaining layers would wait for this collective.
            with self._streams.after_current(bucket.flat.device):
                request = engine.start(request)
                wait = engine.wait

        def kinds() -> Sequence[str]:
            try:
                wait(request)
            finally:
                self._streams.join()
            return request.rank_notes

        return kinds

    def _send_compressed_tensors(self, bucket: Bucket, facts: Facts) -> BucketWait:
        """Compress each gradient of a bucket, and submit the reduction of the results.

        The compressor runs outside the engine's thread, because it may call collectives itself.
        """
        compressor = self._compression
        gradients = bucket.inputs()
        assert not isinstance(compressor, Encoding)
        compressed = [compressor.compress(gradient.detach()) for gradient in gradients]
        tensors = [tensor.detach().contiguous() for tensor, _ in compressed]
        for tensor in tensors:
            sendable(tensor)  # raises ValueError for an unsupported tensor
        communicate = partial(self._reduce_tensors, tensors, self.weight)
        wait = self._submit(bucket, (*facts, *shape_facts(kinds_of(tensors))), communicate)

        def decompress() -> Iterable[str]:
            kinds = wait()
            for gradient, tensor, (_, context) in zip(gradients, tensors, compressed, strict=True):
                gradient.copy_(compressor.decompress(tensor, context).detach().reshape(gradient.shape))
            return kinds

        return decompress

    def _contribute_zeros(self, facts: Sequence[Sequence[Any]]) -> None:
        """Take part in the other ranks' reduction of a bucket with zeros, after this rank has joined."""
        (_, bucket_number), _, (_, is_weighted) = facts[1:4]  # in the order of the facts in send()
        bucket = self.buckets.laid_out[bucket_number]
        weight = 0.0 if is_weighted else None
        if self._is_per_tensor:
            self._reduce_tensors([zeros.to(bucket.flat.device) for zeros in zeros_for(facts)], weight)
        else:
            last_gradients = bucket.result.clone()  # the gradients of this rank's last step
            bucket.flat.zero_()
            self._reductions.outcome = Outcome.APPLIED  # The active ranks report what they did.
            self._reduce_bucket(bucket, weight, Outcome.APPLIED)
            bucket.result.copy_(last_gradients)
        if self._tuning is not None and bucket is self.buckets.laid_out[-1]:
            self._tuning.stepped()

    def _reduce_bucket(self, bucket: Bucket, weight: float | None, previous: Outcome) -> None:
        """Overwrite the bucket's result with the ranks' weighted sum or mean of ``flat`` (collective)."""
        if self._encoded:
            if bucket.number == 0:
                weight = 1.0 if weight is None else weight
                self._reductions.conclude(previous, weight, self._guard)
            self._reductions.reduce(bucket)
            return

        flat = bucket.flat
        if weight is not None:
            flat.mul_(self._share(weight))
        if bucket.number in self._common:
            self._common[bucket.number].allreduce(bucket.result.numpy())
            return
        if bucket.factor == 1.0:
            options = self._options
        else:  # The bucket's factor includes all scaling.
            options = ReduceOptions(Sum, before=1.0, after=1.0, members=self._options.members)
        allreduce_into(self._engine, [flat], [flat], options)

    def _reduce_tensors(self, tensors: Sequence[Tensor], weight: float | None) -> None:
        """Reduce a compressor's outputs in place (collective)."""
        share = 1.0 if weight is None else self._share(weight)
        for dtype in dict.fromkeys(tensor.dtype for tensor in tensors):
            targets = [tensor for tensor in tensors if tensor.dtype == dtype]
            if weight is None:
                allreduce_into(self._engine, targets, targets, self._options)
                continue
            # Integers are truncated once, after the sum.
            weighted = [target.to(torch.promote_types(dtype, torch.float32)) * share for target in targets]
            allreduce_into(self._engine, weighted, weighted, self._options)
            for target, result in zip(targets, weighted, strict=True):
                target.copy_(result)

    def _share(self, weight: float) -> float:
        """Return ``weight`` divided by the mean of all ranks' weights (collective)."""
        total = np.array([weight], np.float64)
        self._engine.transport.allreduce(total)
        return weight * self._engine.transport.size / float(total[0]) if total[0] else 0.0

    def _codec(self, shapes: Shapes) -> Codec:
        """Return the codec for a bucket of tensors with these shapes (collective)."""
        compression = self._compression
        if isinstance(compression, Encoding):
            return compression.choose(self._engine.transport, shapes)
        return FP16()
