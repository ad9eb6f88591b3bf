"""The entry point :func:`compress`, and the state that it returns."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from hashlib import blake2b
from typing import Any

from torch import nn
from torch.optim import Optimizer

from hpc_fl.collectives.agreement import handshake
from hpc_fl.collectives.reduction import Route
from hpc_fl.comm.group import transport_on
from hpc_fl.compression import Codec
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.ddp.checkpoint import Checkpoint
from hpc_fl.ddp.codecs import CodecLike, resolve_codec
from hpc_fl.ddp.compressed_hook import CompressedHook
from hpc_fl.ddp.gather import gathered
from hpc_fl.ddp.hook import DenseHook, Hook, run_hook
from hpc_fl.ddp.loss_scale import current_scale, watch_scalers
from hpc_fl.ddp.optimizers import OptimizerLike, resolve_optimizers
from hpc_fl.ddp.replica import Replica, unwrap
from hpc_fl.errors import CodecError, ModelError, few
from hpc_fl.optimizers.method import DEFAULT_RATIO, Method


class CompressionState:
    """The error-feedback residuals and byte counts of a DDP module. :func:`compress` creates it."""

    def __init__(
        self, hook: Hook, codec: Codec | None, *, optimizer: OptimizerLike = None, ratio: float | None = None
    ) -> None:
        self._hook, self._codec, self._optimizer, self._ratio = hook, codec, optimizer, ratio

    @property
    def steps(self) -> int:
        """The number of gradient exchanges, including those before a resume but not those rolled back."""
        return self._hook.steps

    @property
    def ledger(self) -> Ledger:
        """The bytes that this rank has sent for gradients since :func:`compress`, by kind of traffic.

        With two levels, these are the bytes that have left its node.
        """
        return self._hook.ledger

    @property
    def bytes_sent(self) -> int:
        """The total of :attr:`ledger`, including headers."""
        return self.ledger.total

    @property
    def dense_bytes(self) -> int:
        """The bytes that DDP's own allreduce would have sent from this rank in the same steps.

        On several nodes of several ranks, they are scaled so that ``dense_bytes / bytes_sent`` is the saving
        on a node's link. DDP's ring puts the bytes of only one of a node's ranks on that link.
        """
        return self._hook.dense_bytes

    @property
    def algorithm(self) -> str:
        """The last exchange's algorithm, such as "two levels of 16 nodes with 8 ranks, sparse by bounded"."""
        return self._hook.describe()

    @property
    def codec(self) -> Codec | None:
        """The codec in use, which a loaded state may have changed. None means uncompressed gradients."""
        return self._codec

    def state_dict(self, *, gather: bool = False, timeout: float = 60.0) -> dict[str, Any]:
        """Return a copy of the state on the host, which ``torch.load`` can read with ``weights_only=True``.

        Each rank has its own residuals, 4 bytes per parameter. An exact resume needs all of them: either
        gather them, or save one file per rank. If only some ranks save theirs, the next step and
        :meth:`load_state_dict` issue a ``RuntimeWarning``.

        Args:
            gather: With False, the call does not communicate and returns this rank's residuals. With True,
                every rank must call it, and the result on the process group's rank 0 holds those of all.
            timeout: The seconds that rank 0 waits for another rank to begin the gather.

        Raises:
            TransportTimeout: If a rank does not take part in the gather.

        Example:
            ```python
            compression = state.state_dict(gather=True)  # on every rank
            if rank == 0:
                torch.save({"model": model.state_dict(), "compression": compression}, path)
            ```
        """
        checkpoint = self._hook.save(self._empty(), local=not gather)
        return (gathered(checkpoint, self._hook.transport, timeout) if gather else checkpoint).to_dict()

    def load_state_dict(self, state_dict: Mapping[str, Any], *others: Mapping[str, Any]) -> None:
        """Continue from a saved state. Every rank must call this before its next backward pass.

        With the same ranks and codec, training continues bitwise identically. With another number of ranks or
        another codec, the mean of the residuals is preserved. A ``RuntimeWarning`` names residuals that are
        missing, or that the codec cannot use.

        If a ratio has chosen the codec, the state keeps its own method as long as that fits the ratio and
        the optimiser.

        Args:
            state_dict: A gathered :meth:`state_dict`, or this rank's own.
            *others: Further ranks' states of the same step. Pass all of them if the number of ranks changed.

        Raises:
            CheckpointError: If the state is of another model, is no result of :meth:`state_dict`, or has a
                missing, misshapen or non-finite entry. Nothing is changed then.
        """
        hook, saved = self._hook, Checkpoint.from_dicts([state_dict, *others])
        method, optimizers = self._method_for(saved)
        codec = method.codec if method else self._codec
        parameters = {name: parameter for parameter, name in hook.replica.names.items()}
        job, feedback = replace(self._empty(), codec=repr(codec)), codec is not None and codec.needs_feedback
        part = saved.part_for(hook.transport.rank, job, parameters, feedback=feedback)
        if method is not None and isinstance(hook, CompressedHook):
            hook.use(method, optimizers)
        hook.load(part)
        self._codec = codec

    def _method_for(self, saved: Checkpoint) -> tuple[Method | None, list[Optimizer]]:
        """Return the method that continues ``saved`` and the optimisers that it corrects, or no change."""
        if self._ratio is None:
            return None, []
        method = Method.resumed(saved.method or saved.codec, self._ratio)
        if method.corrects and method != self._hook.method:
            try:
                return method, resolve_optimizers(self._optimizer, self._hook.replica.names)
            except ModelError:  # The saved method does not fit the optimiser.
                method = Method.within(self._ratio)
        return None if method == self._hook.method else method, []

    def _empty(self) -> Checkpoint:
        hook = self._hook
        shapes, method = hook.replica.shapes(), repr(hook.method)
        return Checkpoint(hook.steps, repr(self._codec), hook.transport.size, shapes, method=method)

    def close(self) -> None:
        """Free the residuals, and remove the hooks from the parameters and the optimiser.

        This is optional. The DDP module cannot run another backward pass afterwards.
        """
        self._hook.close()


def compress(
    model: nn.Module,
    codec: CodecLike = None,
    *,
    optimizer: OptimizerLike = None,
    ratio: float | None = None,
    loss_scale: Callable[[], float] | None = None,
    levels: int | None = None,
    scheme: str = "auto",
) -> CompressionState:
    """Make a DistributedDataParallel module compress its gradients. Every rank must call this.

    Pass ``optimizer`` or ``ratio`` to have a method chosen that keeps the loss, or pass a ``codec``.

    Buckets are sent during the backward pass, by the collectives of the module's process group, whose timeout
    and network apply. Lossy codecs get error feedback.

    If a gradient is not finite on some rank, all gradients become NaN on every rank and the
    residuals forget the step, so that a ``GradScaler`` skips it everywhere. Gradients that the script clears
    without a step leave nothing in the residuals either. The scaler's current scale is found by wrapping
    ``GradScaler.scale``, and steps are seen through torch's global optimiser hooks.

    Args:
        model: The DDP module, or ``torch.compile`` of it.
        codec: A codec or its specification, a name such as ``"onebit"``, or the keys of ``exchange.codec``
            such as ``{"name": "lowrank", "rank": 2}``. The codec is applied to each bucket: ``shapes`` and
            ``segments`` are replaced by the bucket's, and ``k`` is shared out in proportion to size. None
            without ``optimizer`` or ``ratio`` sends uncompressed gradients, with DDP's own result.
        optimizer: The optimiser that trains the module, or a list of them. From a ratio of 1/15, it may be
            of any kind and is left alone. Below that, it must be torch's SGD, Adam or AdamW, and gets a hook
            that corrects the weights after each step. Its settings and state are never changed.
        ratio: The largest share of the bytes of float32 gradients to send, from 0.01 to 1. It selects the
            most accurate method that fits: 8 bits from 0.26, 4 bits from 1/7.5, 2 bits from 1/15, and below
            that 1 bit or a sparse codec. With ``optimizer``, the default is 1/7.5.
        loss_scale: Returns the current loss scale, if the script scales its loss without a ``GradScaler``.
        levels: With 2, only each node's sum is compressed. That is the default with a ratio, 1-bit and
            top-k. With 1, each rank compresses its own gradients.
        scheme: How top-k selections are summed: ``"exact"``, ``"bounded"``, or another scheme of
            :class:`hpc_fl.collectives.SparseSum`. The default is exact while that is cheap.

    Returns:
        The state, for checkpoints and byte counts. Compression continues if it is discarded.

    Raises:
        ModelError: If the model is no DDP module, already has a communication hook, has sparse or complex
            gradients, or uses a DDP option that bypasses hooks, or if the ratio needs another optimiser.
        CodecError: If an argument is invalid, or ``codec`` is given with ``optimizer`` or ``ratio``.
        TransportError: On every rank, if the ranks pass different codecs or models. ``backward()`` raises it
            if an exchange fails.

    Example:
        ```python
        model = DistributedDataParallel(model)
        optimizer = torch.optim.AdamW(model.parameters())
        state = hpc_fl.ddp.compress(model, optimizer=optimizer)
        ```
    """
    ddp = unwrap(model)
    if any(isinstance(state, Hook) for _, state in ddp._comm_hooks):
        raise ModelError("ddp.compress was already called on this module. Keep the state of the first call.")
    replica = Replica(ddp)
    ratio = _ratio(codec, optimizer, ratio)
    method = None if ratio is None else Method.within(ratio)
    optimizers = resolve_optimizers(optimizer, replica.names) if method and method.corrects else []
    chosen = method.codec if method else resolve_codec(codec, sum(one.numel() for one in replica.names))
    if chosen is not None and (names := [name for p, name in replica.names.items() if p.is_complex()]):
        raise ModelError(f"ddp.compress: codecs need real gradients, but {few(names)} is complex. Pass None.")
    route = Route(levels, scheme)
    route.arguments(chosen)
    if chosen is None and levels == 2:
        raise CodecError(
            "ddp.compress: levels=2 needs a codec or optimizer=. Leave it out for DDP's own sum."
        )
    transport = transport_on(ddp.process_group, device=next(iter(replica.names)).device)
    parameters = blake2b(repr(replica.shapes()).encode(), digest_size=4).hexdigest()
    facts = {"ddp.compress codec": method or chosen, "digest of the parameters": parameters}
    handshake(transport, facts | vars(route))
    hook: Hook
    if chosen is None:
        hook = DenseHook(replica, transport)
    else:
        if loss_scale is None:
            watch_scalers()
        read_scale = current_scale if loss_scale is None else lambda _: loss_scale()
        hook = CompressedHook(replica, transport, chosen, read_scale, route)
        if method is not None:
            hook.use(method, optimizers)
    try:
        ddp.register_comm_hook(hook, run_hook)
    except RuntimeError as error:
        hook.close()
        raise ModelError(
            "ddp.compress: the module already has a communication hook, and DDP allows only one. Remove "
            "register_comm_hook, and DDP's mixed_precision option, which registers one too."
        ) from error
    return CompressionState(hook, chosen, optimizer=optimizer, ratio=ratio)


def _ratio(codec: CodecLike, optimizer: OptimizerLike, ratio: float | None) -> float | None:
    """Return the ratio that chooses the method, if any. Raise CodecError if the arguments conflict."""
    if optimizer is None and ratio is None:
        return None
    if codec is not None:
        raise CodecError(
            "ddp.compress: optimizer= and ratio= choose the codec. Leave the codec out, or both of them."
        )
    return DEFAULT_RATIO if ratio is None else ratio
