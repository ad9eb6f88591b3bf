"""What happens to an optimiser's gradients between the backward pass and its step."""

import os
from collections.abc import Callable, Sequence
from functools import partial
from operator import is_
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import Tensor, nn

from hpc_fl.collectives import reduction
from hpc_fl.collectives.compressed import Compressed
from hpc_fl.collectives.intranode import Common, make_common
from hpc_fl.compression import FP16, Codec
from hpc_fl.horovod.combine import SMALL, Average, ReduceOptions, Sum, sum_up
from hpc_fl.horovod.compressors import Compression, Compressor, Encoding, HalfCompressor
from hpc_fl.horovod.engine import Engine
from hpc_fl.horovod.gather import sparse_allreduce_async
from hpc_fl.horovod.request import CollectiveRequest
from hpc_fl.horovod.world import engine_of
from hpc_fl.optimizers.bucket import Bucket, layout_of
from hpc_fl.optimizers.buckets import BUCKET_BYTES, Buckets, Leaving, Tuning, cut, grouped

Groups: TypeAlias = int | Sequence[Sequence[nn.Parameter]] | None


class Gradients:
    """Makes the gradients of ``parameters`` those of all ranks, in buckets that leave during the backward
    pass.

    Buckets are laid out after the first pass, in the order in which it had rank 0's gradients. ``groups``: as
    of :func:`DistributedOptimizer`. ``weight``: of this rank in an average, such as the number of its
    samples; None: all ranks count alike, also those that have joined, as in Horovod. ``overlap``: whether
    buckets leave before :meth:`exchange`. Every rank must make the same calls.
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
        self._compression, self._options, self._groups = compression, options, groups
        self._overlap, self._sparse_as_dense = overlap, sparse_as_dense
        self.weight: float | None = None
        self._spoilt = False
        self.buckets = Buckets(parameters, self._send, passes, self._early, self.exchange)
        self._take_over(engine_of(options.members))

    def _early(self) -> bool:
        """Whether buckets may leave during the backward pass: not after a restart, when nobody knows them."""
        return self._overlap and engine_of(self._options.members) is self._engine

    def follow(self, parameters: Sequence[nn.Parameter]) -> None:
        """Takes up parameters that are trained since the last step, and lets go of those that are not."""
        known = self.buckets
        if len(parameters) == len(known.parameters) and all(map(is_, parameters, known.parameters)):
            return
        if known.exchanged:  # by the backward pass, which knew the former ones
            for frozen in set(known.parameters).difference(parameters):
                frozen.grad = None
            added = set(parameters).difference(known.parameters)
            self._watch([parameter for parameter in parameters if parameter in added])
            self.exchange()
        self._watch(parameters)
        if known.exchanged:
            self.buckets.settle()

    def _watch(self, parameters: Sequence[nn.Parameter]) -> None:
        """Exchanges the gradients of these from now on."""
        self.buckets.close()
        self.buckets = Buckets(parameters, self._send, self.buckets.passes, self._early, self.exchange)
        self._take_over(self._engine)

    def _take_over(self, engine: Engine) -> None:
        """Begins anew with this engine, of which nobody knows the buckets yet."""
        self._engine, self._number = engine, next(engine.optimizers)
        self._laid_out, self._reductions, self._common = False, dict[int, Compressed](), dict[int, Common]()
        self._sparse: list[nn.Parameter] = []
        self._order: list[nn.Parameter] = []
        tuned = os.environ.get("HOROVOD_AUTOTUNE", "0") != "0" and not (self._groups or self._encoded)
        self._tuning = Tuning() if tuned else None
        self.buckets.lay_out([])
        engine.for_absent[f"layout {self._number}"] = lambda _: self._lay_out()
        engine.for_absent[f"discard {self._number}"] = lambda _: self._send_later()
        engine.for_absent[f"size {self._number}"] = lambda _: self._resize()
        engine.for_absent[f"gradients {self._number}"] = self._give_zeros
        engine.for_absent[f"loss {self._number}"] = lambda _: engine.transport.allreduce(np.zeros(2))

    def _agree_on_layout(self) -> None:
        """Lays out the buckets, on all ranks alike, where that has not been done since the last restart."""
        options = self._options
        engine = engine_of(options.members)
        if engine is not self._engine:
            self._take_over(engine)
        if not self._laid_out:
            chosen = self._compression
            how = str(chosen) if isinstance(chosen, Encoding) else chosen.__name__
            settings = options.op.name, how, self._sparse_as_dense, self._overlap, self._tuning is not None
            kinds = tuple([layout_of(parameter) for parameter in self.buckets.parameters])
            self._together("layout", self._lay_out, ("parameters", kinds), ("options", settings))

    def _together(self, what: str, carry: Callable[[], None], *facts: tuple[str, object]) -> None:
        """Calls ``carry`` when all ranks have come to it, with the same ``facts``."""
        name = f"{what} {self._number}"
        self._engine.run(CollectiveRequest(f"{name} of an optimizer", (("operation", name), *facts), carry))

    def exchange(self) -> None:
        """Makes every parameter's gradient the ranks' one, unless the backward pass has done so."""
        if self.buckets.exchanged:
            return
        self._spoilt = False
        self._agree_on_layout()
        waits = self._start_sparse()
        self.buckets.exchange()
        for parameter, wait in zip(self._sparse, waits, strict=True):
            found = wait()
            parameter.grad = found if found._nnz() else None
        self.buckets.settle()
        if self._tuning is not None and self._tuning.stepped():
            self._together("size", self._resize)

    def _start_sparse(self) -> list[Callable[[], Tensor]]:
        """Starts to add up what travels as sparse tensors."""
        options, waits, share = self._options, [], 1.0
        if self._sparse and self.weight is not None:
            total = np.array([self.weight], np.float64)
            self._together("weights", partial(self._engine.transport.allreduce, total))
            share = self.weight * self._engine.transport.size / float(total[0]) if total[0] else 0.0
        for number, parameter in enumerate(self._sparse):
            gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
            sparse = gradient if gradient.is_sparse else gradient.to_sparse(1)
            name = f"optimizer {self._number}, sparse gradient {number}"
            waits.append(sparse_allreduce_async(sparse * share, name, options.op, options.members))
        return waits

    def loss(self, mine: Any) -> Any:
        """Of a closure's loss, a number or a scalar tensor, that of all ranks: optimisers that decide by it
        (LBFGS) must decide alike. What is neither is given back. Every rank must call it.
        """
        if not isinstance(mine, Tensor | float | int) or (isinstance(mine, Tensor) and mine.numel() != 1):
            return mine
        weight = 1.0 if self.weight is None else self.weight
        sums = np.array([weight * float(torch.as_tensor(mine).detach()), weight])
        self._together("loss", partial(self._engine.transport.allreduce, sums))
        found = float(sums[0] if self._options.op is Sum or not sums[1] else sums[0] / sums[1])
        return torch.full_like(mine.detach(), found) if isinstance(mine, Tensor) else found

    def discard(self) -> None:
        """Before gradients are forgotten along which no step was made: those of another model's loss, as in a
        GAN, or ones that a GradScaler has found too large.

        What encodings have kept back of the former is forgotten too, and nothing leaves early from now on.
        """
        encoded = isinstance(self._compression, Encoding)
        if encoded and self.buckets.exchanged and self._early() and not self._spoilt:
            self._together("discard", self._send_later)
        self.buckets.forget()

    def _send_later(self) -> None:
        self._overlap, self._reductions = False, {}

    def _resize(self) -> None:
        """Cuts the buckets anew (collective)."""
        assert self._tuning is not None
        self._tuning.go_on(self._engine.transport)
        self._use(self._cut(self._order))

    def _lay_out(self) -> None:
        """Agrees on the buckets (collective). What is sparse on some rank travels by itself."""
        parameters, arrived = self.buckets.parameters, dict.fromkeys(self.buckets.arrived)
        rest = (number for number in reversed(range(len(parameters))) if number not in arrived)
        order = np.array([*arrived, *rest], np.int64)
        sparse = np.array([p.grad is not None and p.grad.is_sparse for p in parameters], np.uint8)
        self._engine.transport.broadcast(order)
        self._engine.transport.allreduce(sparse, "max")
        alone = () if self._sparse_as_dense else np.flatnonzero(sparse).tolist()
        self._sparse, self._laid_out = [parameters[number] for number in alone], True
        self._order = [parameters[number] for number in order.tolist() if number not in alone]
        self._use(self._cut(self._order))

    def _use(self, buckets: Sequence[Bucket]) -> None:
        """Uses these from now on, on all ranks alike. Ranks of one machine read each other's large ones."""
        self._common.clear()
        for bucket in buckets:
            if isinstance(self._compression, Encoding):
                bucket.share = 1.0 if self._options.op is Average else 1 / self._engine.transport.size
            flat = bucket.flat
            if self._adds and flat.is_cpu and flat.dtype == torch.float32 and len(flat) > SMALL:
                common = make_common(self._engine.transport, len(flat))
                if common is not None:
                    bucket.collect_in(torch.from_numpy(common.mine))
                    self._common[bucket.number] = common
        self.buckets.lay_out(buckets)

    def _cut(self, parameters: Sequence[nn.Parameter]) -> list[Bucket]:
        """Buckets by size, or as the user groups them."""
        dtype, options = torch.float32 if self._encoded else None, self._options
        factor = options.factor(self._engine.transport.size) if self._adds else 1.0
        if isinstance(self._groups, Sequence):
            return cut(grouped(parameters, self._groups), 0, dtype, factor)
        most = int(os.environ.get("HOROVOD_FUSION_THRESHOLD", BUCKET_BYTES))
        if self._tuning is not None:
            most = self._tuning.size
        if self._groups:
            most = sum(p.numel() * p.element_size() for p in parameters) // self._groups
        return cut([[parameter] for parameter in parameters], most, dtype, factor)

    @property
    def _adds(self) -> bool:
        """Whether gradients are added up as they are."""
        return self._compression is Compression.none and self._options.op in (Average, Sum)

    @property
    def _encoded(self) -> bool:
        return isinstance(self._compression, Encoding) or self._compression is HalfCompressor

    def _send(self, bucket: Bucket) -> Leaving:
        engine, weight, operation = self._engine, self.weight, f"gradients {self._number}"
        if self.buckets.added:  # the former mean is the same on all ranks, and stays so in another mean
            if self._options.op is not Average:
                raise AssertionError(
                    f"Gradients were computed more than {self.buckets.passes} times before step() or "
                    "synchronize(), and those of all ranks would be summed again: give DistributedOptimizer "
                    "backward_passes_per_step, or op=Average"
                )
            operation += ", added to exchanged ones,"
        facts = (
            ("operation", operation),
            ("bucket", bucket.number),
            ("elements", bucket.flat.numel()),
            ("weights (set on all ranks, or on none)", weight is not None),
        )
        carry = partial(self._combine, bucket, bucket.flat, 1.0 if weight is None else weight)
        request = CollectiveRequest(
            f"gradients {self._number}.{bucket.number}", facts, carry, own=bucket.kinds
        )
        wait = engine.run
        if engine.transport.concurrent:
            request, wait = engine.start(request), engine.wait

        def kinds() -> Sequence[str]:
            wait(request)
            return request.everyone

        return kinds

    def _give_zeros(self, facts: Sequence[Sequence[Any]]) -> None:
        """What this rank does for the others' gradients when it has joined."""
        (_, number), _, (_, weighted) = facts[1:]
        bucket = self.buckets.laid_out[number]
        last = bucket.result.clone()  # the gradients of this rank's last step
        self._combine(bucket, bucket.flat.zero_(), 0.0 if weighted else 1.0)
        bucket.result.copy_(last)
        if self._tuning is not None and bucket is self.buckets.laid_out[-1]:
            self._tuning.stepped()

    def _combine(self, bucket: Bucket, flat: Tensor, weight: float) -> None:
        """Overwrites the bucket's result by the ranks' sum or mean of ``flat`` (collective)."""
        if self._encoded or isinstance(self._compression, Encoding):
            reduced = self._reduction(bucket).allreduce(flat, weight)
            if reduced.left_out:
                flat.fill_(torch.nan)  # a GradScaler has to see it on all ranks
                self._spoilt = True
            return
        total = np.array([weight])
        if weight != 1.0 or self.weight is not None:
            self._engine.transport.allreduce(total)
            flat.mul_(weight * self._engine.transport.size / float(total[0]) if total[0] else 0.0)
        if bucket.number in self._common:
            self._common[bucket.number].allreduce(bucket.result.numpy())
            return
        short, how = self._compression.compress(flat)
        options = self._options
        if bucket.factor != 1.0:
            options = ReduceOptions(Sum, 1.0, 1.0, options.members)
        sum_up(self._engine, [short], [short], options)
        flat.copy_(self._compression.decompress(short, how))

    def _reduction(self, bucket: Bucket) -> Compressed:
        """What encodes this bucket, with what it has left out of it so far."""
        if bucket.number not in self._reductions:
            chosen = self._compression
            codec: Codec = FP16()
            if isinstance(chosen, Encoding):
                codec = chosen.choose(self._engine.transport, bucket.shapes)
            mean = self._options.op is Average
            self._reductions[bucket.number] = made = reduction(self._engine.transport, codec, mean=mean)
            self._engine.held.callback(made.close)
        return self._reductions[bucket.number]
