"""The entry point :func:`compress`, and the state that it returns."""

from collections.abc import Callable, Mapping
from hashlib import blake2b
from typing import Any

from torch import nn

from hpc_fl.collectives.agreement import handshake
from hpc_fl.collectives.reduction import Route, transport_of
from hpc_fl.compression import Codec
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.ddp.checkpoint import Checkpoint
from hpc_fl.ddp.codecs import CodecLike, resolve_codec
from hpc_fl.ddp.compressed_hook import CompressedHook
from hpc_fl.ddp.hook import DenseHook, Hook, run_hook
from hpc_fl.ddp.loss_scale import current_scale, watch_scalers
from hpc_fl.ddp.optimizers import OptimizerLike, resolve_optimizers
from hpc_fl.ddp.replica import Replica, unwrap
from hpc_fl.errors import CodecError, ModelError, few
from hpc_fl.optimizers.delay_compensation import DEFAULT_RATIO, Method


class CompressionState:
    """The error-feedback residuals and byte counts of a DDP module. :func:`compress` creates it."""

    def __init__(self, hook: Hook, codec: Codec | None) -> None:
        self._hook, self._codec = hook, codec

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
        """The bytes that DDP's own allreduce would have sent from this rank in the same steps."""
        return self._hook.dense_bytes

    @property
    def algorithm(self) -> str:
        """The last exchange's algorithm, such as "two levels of 16 nodes with 8 ranks, sparse by bounded"."""
        return self._hook.describe()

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
        return (checkpoint.gathered(self._hook.transport, timeout) if gather else checkpoint).to_dict()

    def load_state_dict(self, state_dict: Mapping[str, Any], *others: Mapping[str, Any]) -> None:
        """Continue from a saved state. Every rank must call this before its next backward pass.

        With the same ranks and codec, training continues bitwise identically. With another number of ranks or
        another codec, the mean of the residuals is preserved. A ``RuntimeWarning`` names residuals that are
        missing, or that the codec cannot use.

        Args:
            state_dict: A gathered :meth:`state_dict`, or this rank's own.
            *others: Further ranks' states of the same step. Pass all of them if the number of ranks changed.

        Raises:
            CheckpointError: If the state is of another model, is no result of :meth:`state_dict`, or has a
                missing, misshapen or non-finite entry. Nothing is changed then.
        """
        feedback = self._codec is not None and self._codec.needs_feedback
        saved = Checkpoint.from_dicts([state_dict, *others])
        parameters = {name: parameter for parameter, name in self._hook.replica.names.items()}
        self._hook.load(
            saved.part_for(self._hook.transport.rank, self._empty(), parameters, feedback=feedback)
        )

    def _empty(self) -> Checkpoint:
        hook = self._hook
        return Checkpoint(hook.steps, repr(self._codec), hook.transport.size, hook.replica.shapes())

    def close(self) -> None:
        """Free the residuals and the background thread before the process ends. Every rank must call this.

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

    Pass ``optimizer`` to have a method chosen that keeps the loss, or pass a ``codec`` of your own choice.

    Buckets are sent during the backward pass, to the ranks of the module's process group. Lossy codecs get
    error feedback. If a gradient is not finite on some rank, all gradients become NaN on every rank and the
    residuals are rolled back, so that a ``GradScaler`` skips the step everywhere. The scaler's current scale
    is found by wrapping ``GradScaler.scale``.

    Args:
        model: The DDP module, or ``torch.compile`` of it.
        codec: A codec or its specification, a name such as ``"onebit"``, or the keys of ``exchange.codec``
            such as ``{"name": "lowrank", "rank": 2}``. The codec is applied to each bucket: ``shapes`` and
            ``segments`` are replaced by the bucket's, and ``k`` is shared out in proportion to size. None
            without ``optimizer`` sends uncompressed gradients, with DDP's own result.
        optimizer: The SGD, Adam or AdamW that trains the module, or a list of them. It gets a hook that
            compensates the delay of error feedback after each step. Its settings and state are not changed.
        ratio: With ``optimizer``, the largest share of the uncompressed float32 bytes to send, from 0.01 to
            1. The default is 1/20.
        loss_scale: Returns the current loss scale, if the script scales its loss without a ``GradScaler``.
        levels: With 2, only each node's sum is compressed. That is the default with ``optimizer``, 1-bit and
            top-k. With 1, each rank compresses its own gradients.
        scheme: How top-k selections are summed: ``"exact"``, ``"bounded"``, or another scheme of
            :class:`hpc_fl.collectives.SparseSum`. The default is exact while that is cheap.

    Returns:
        The state, for checkpoints and byte counts. Compression continues if it is discarded.

    Raises:
        ModelError: If the model is no DDP module, already has a communication hook, has sparse or complex
            gradients, or uses a DDP option that bypasses hooks, or if the optimiser is not supported.
        CodecError: If an argument is invalid, or both ``codec`` and ``optimizer`` are given.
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
    optimizers = resolve_optimizers(optimizer, replica.names)
    method = _method(codec, ratio, automatic=bool(optimizers))
    chosen = method.codec if method else resolve_codec(codec, sum(one.numel() for one in replica.names))
    if chosen is not None and (names := [name for p, name in replica.names.items() if p.is_complex()]):
        raise ModelError(f"ddp.compress: codecs need real gradients, but {few(names)} is complex. Pass None.")
    route = Route(levels, scheme)
    route.arguments(chosen)
    if chosen is None and levels == 2:
        raise CodecError(
            "ddp.compress: levels=2 needs a codec or optimizer=. Leave it out for DDP's own sum."
        )
    transport = transport_of(replica.group)
    parameters = blake2b(repr(replica.shapes()).encode(), digest_size=4).hexdigest()
    facts = {"ddp.compress codec": method or chosen, "digest of the parameters": parameters}
    handshake(transport, facts | vars(route))
    hook: Hook
    if chosen is None:
        hook = DenseHook(replica, transport)
    else:
        if loss_scale is None:
            watch_scalers()
        hook = CompressedHook(replica, transport, chosen, loss_scale or current_scale, method, route)
        if method and transport.size > 1:  # A single rank's gradients are exact.
            for one in optimizers:
                hook.compensate(one, method.lookahead)
    try:
        ddp.register_comm_hook(hook, run_hook)
    except RuntimeError as error:
        hook.close()
        raise ModelError(
            "ddp.compress: the module already has a communication hook, and DDP allows only one. Remove "
            "register_comm_hook, and DDP's mixed_precision option, which registers one too."
        ) from error
    return CompressionState(hook, chosen)


def _method(codec: CodecLike, ratio: float | None, *, automatic: bool) -> Method | None:
    """Return the method for a call with an optimiser. Raise CodecError if the arguments conflict."""
    if automatic and codec is not None:
        raise CodecError("ddp.compress: optimizer= chooses the codec. Leave the codec out, and set ratio=.")
    if ratio is not None and not automatic:
        raise CodecError("ddp.compress: ratio= needs optimizer=. Pass the optimiser that trains the module.")
    return Method.within(DEFAULT_RATIO if ratio is None else ratio) if automatic else None
