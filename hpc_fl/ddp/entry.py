"""The entry point :func:`compress`."""

import warnings
from collections.abc import Callable, Mapping
from functools import partial
from hashlib import blake2b
from typing import Any, Final

from torch import nn
from torch.distributed import ProcessGroup

from hpc_fl.collectives.agreement import handshake
from hpc_fl.collectives.factory import Route
from hpc_fl.comm.group import transport_on
from hpc_fl.compression import Codec
from hpc_fl.ddp.codecs import CodecLike, resolve_codec
from hpc_fl.ddp.compressed_hook import CompressedHook
from hpc_fl.ddp.hook import DenseHook, Hook, Replicated, run_hook
from hpc_fl.ddp.hsdp.replica import Replicas, ShardedReplica
from hpc_fl.ddp.hsdp.state import ShardedCompressionState
from hpc_fl.ddp.hsdp.takeover import Takeover
from hpc_fl.ddp.optimizers import OptimizerLike, resolve_optimizers
from hpc_fl.ddp.replica import Replica, unwrap
from hpc_fl.ddp.setting import check_setting
from hpc_fl.ddp.state import CompressionState
from hpc_fl.errors import CodecError, ModelError, few
from hpc_fl.optimizers.dtensors import fsdp_units
from hpc_fl.optimizers.loss_scale import current_scale, watch_scalers
from hpc_fl.optimizers.method import DEFAULT_RATIO, Method

_NO_CODEC: Final[Any] = object()
"""The default of ``codec``. An explicit None asks for uncompressed gradients, and causes no warning."""


def compress(
    model: nn.Module,
    codec: CodecLike = _NO_CODEC,
    *,
    optimizer: OptimizerLike = None,
    ratio: float | None = None,
    loss_scale: Callable[[], float] | None = None,
    levels: int | None = None,
    scheme: str = "auto",
    replicas: Replicas = None,
    delay_compensation: bool = True,
) -> CompressionState:
    """Make a DDP module, or a model with FSDP2 replicas, compress its gradients. Every rank must call this.

    Pass ``optimizer`` or ``ratio`` to have a method chosen that keeps the loss, or pass a ``codec``. Under a
    coarse codec, such as 1-bit or top-k, torch's SGD with momentum, Adam and AdamW get corrected steps.

    Buckets are sent during the backward pass, by torch's collectives, with the backend, timeout and network
    of the module's process group. Lossy codecs get error feedback. A sharded model keeps FSDP2's
    reduce-scatter, and only the allreduce between its replicas is compressed.

    If a gradient is not finite on some rank, all gradients become NaN on every rank and the
    residuals forget the step, so that a ``GradScaler`` skips it everywhere. Gradients that the script clears
    without a step leave nothing in the residuals either. The scaler's current scale is found by wrapping
    ``GradScaler.scale``, and steps are seen through torch's global optimiser hooks.

    To continue after a failed exchange, wrap the model in a new DDP module. Sharded replicas that have run
    out of memory can all call ``reset_iter_state()`` and repeat the batch. Their exchange overlaps with the
    backward pass only if the model registers its modules in the order of the forward pass, and its buffers
    take 4 bytes per parameter of the shard.

    Args:
        model: The DDP module, a model that ``fully_shard`` has sharded on a mesh of replicas x shards, or
            ``torch.compile`` or Lightning Fabric's wrapper of either.
        codec: A codec or its specification, a name such as ``"onebit"``, or the keys of ``exchange.codec``
            such as ``{"name": "lowrank", "rank": 2}``. The codec is applied to each bucket: ``shapes`` and
            ``segments`` are replaced by the bucket's, and ``k`` is shared out in proportion to size. None
            without ``optimizer`` or ``ratio`` sends uncompressed gradients, with DDP's own result. Only
            ``gradient_as_bucket_view`` with ``zero_grad(set_to_none=False)`` changes its rounding. Unlike in
            ``train``, ``"onebit"`` has one scale and no rotation. ``ratio=0.04`` sends 1-bit in blocks.
        optimizer: The optimiser that trains the module, or a list of them. From a ratio of 1/15, it is left
            alone and may be of any kind, although those that estimate curvature, such as LBFGS, lose
            accuracy. Below that ratio, it must be torch's SGD, Adam or AdamW, and gets a hook that corrects
            the weights after each step. Its settings and state are never changed.
        ratio: The largest share of the bytes of float32 gradients to send, from 0.01 to 1. It selects the
            most accurate method that fits: 8 bits from 0.26, 4 bits from 1/7.5, 2 bits from 1/15, and below
            that 1 bit or a sparse codec. With ``optimizer``, the default is 1/7.5. Headers and padding can
            push a tiny model above its ratio.
        loss_scale: Returns the current loss scale, if the script scales its loss without a ``GradScaler``.
        levels: With 2, only each node's sum is compressed. That is the default with a ratio, 1-bit and
            top-k. With 1, each rank compresses its own gradients.
        scheme: How top-k selections are summed: ``"exact"``, ``"bounded"``, or another scheme of
            :class:`hpc_fl.collectives.SparseSum`. The default is exact while that is cheap.
        replicas: For a model that is sharded on a 1-D mesh, the process group or 1-D mesh of the ranks that
            hold this rank's shard, one in each replica.
        delay_compensation: With False, no step is corrected and no guard damps the residuals, also after a
            state is loaded. Momentum can then diverge under a coarse codec.

    Returns:
        The state, for checkpoints and byte counts. Compression continues if it is discarded.

    Raises:
        ModelError: If the model is no DDP module, already has a communication hook, has sparse or complex
            gradients, or uses a DDP option that bypasses hooks, or if the ratio needs another optimiser. For
            a sharded model, also if it has one replica, or uses FSDP1, tensor parallelism or several meshes.
        CodecError: If an argument is invalid, ``codec`` comes with ``ratio``, or the GPUs lack its kernels.
        TransportError: On every rank, if the ranks pass different codecs or models. ``backward()`` raises it
            if an exchange fails.

    Example:
        ```python
        model = DistributedDataParallel(model)
        optimizer = torch.optim.AdamW(model.parameters())
        state = hpc_fl.ddp.compress(model, optimizer=optimizer)
        ```
    """
    if codec is _NO_CODEC:
        codec = None
        if optimizer is None and ratio is None:
            warnings.warn(
                "ddp.compress: without optimizer=, ratio= or a codec, nothing is compressed. Call "
                "compress(model, optimizer=optimizer), or pass None as the codec for uncompressed gradients.",
                RuntimeWarning,
                stacklevel=2,
            )

    model = getattr(model, "_modules", {}).get("_forward_module", model)  # inside Fabric's wrapper
    ratio = _ratio(codec, optimizer, ratio)
    route = Route(levels, scheme)
    compensates = delay_compensation is not False
    create_hook = partial(_create_hook, codec, optimizer, ratio, loss_scale, route, compensates=compensates)

    # An FSDP2 model gets a reducer of ours in place of its allreduce. DDP takes a communication hook.
    if isinstance(model, nn.Module) and fsdp_units(model):
        shard = ShardedReplica(model, replicas)
        takeover = Takeover(shard)
        position = f"{shard.shards.rank()} of {shard.shards.size()}"
        hook, chosen = create_hook(shard, shard.group, {"shard, which all replicas must share": position})
        return ShardedCompressionState(shard, takeover, hook, chosen, optimizer=optimizer, ratio=ratio)

    ddp = unwrap(model)
    if replicas is not None:
        raise ModelError("ddp.compress: DDP's process group has the replicas already. Leave replicas= out.")
    if any(isinstance(state, Hook) for _, state in ddp._comm_hooks):
        raise ModelError("ddp.compress was already called on this module. Keep the state of the first call.")
    hook, chosen = create_hook(Replica(ddp), ddp.process_group, {})
    try:
        ddp.register_comm_hook(hook, run_hook)
    except RuntimeError as error:
        hook.close()
        raise ModelError(
            "ddp.compress: the module already has a communication hook, and DDP allows only one. Remove "
            "register_comm_hook, and DDP's mixed_precision option, which registers one too."
        ) from error
    return CompressionState(hook, chosen, optimizer=optimizer, ratio=ratio)


def _create_hook(
    codec: CodecLike,
    optimizer: OptimizerLike,
    ratio: float | None,
    loss_scale: Callable[[], float] | None,
    route: Route,
    replica: Replicated,
    group: ProcessGroup,
    common: Mapping[str, object],
    *,
    compensates: bool,
) -> tuple[Hook, Codec | None]:
    """Return the hook and its codec, once the ranks agree on the arguments and on ``common`` (collective)."""
    method = None if ratio is None else Method.within(ratio)
    optimizers = resolve_optimizers(optimizer, replica.names) if method and method.corrects else []
    chosen = method.codec if method else resolve_codec(codec, sum(param.numel() for param in replica.names))
    if chosen is not None:
        names = [name for param, name in replica.names.items() if param.is_complex()]
        if names:
            raise ModelError(
                f"ddp.compress: codecs need real gradients, but {few(names)} is complex. Pass None."
            )
    route.arguments(chosen)  # This only validates the levels and the scheme.
    if chosen is None and route.levels == 2:
        raise CodecError(
            "ddp.compress: levels=2 needs a codec or optimizer=. Leave it out for DDP's own sum."
        )

    transport = transport_on(group, device=next(iter(replica.names)).device)
    shapes_digest = blake2b(repr(replica.shapes()).encode(), digest_size=4).hexdigest()
    arguments = {"ddp.compress codec": method or chosen, "digest of the parameters": shapes_digest}
    handshake(transport, {**arguments, **vars(route), "delay_compensation": compensates, **common})
    if chosen is None:
        return DenseHook(replica, transport), None

    check_setting(transport, chosen, next(iter(replica.names)).device)
    if loss_scale is None:
        watch_scalers()
    read_scale = current_scale if loss_scale is None else lambda _: loss_scale()
    hook = CompressedHook(replica, transport, chosen, read_scale, route, compensates=compensates)
    if method is not None:
        hook.use(method, optimizers)
    hook.follow(optimizer)
    return hook, chosen


def _ratio(codec: CodecLike, optimizer: OptimizerLike, ratio: float | None) -> float | None:
    """Return the ratio that chooses the method, if any. Raise CodecError if the arguments conflict."""
    if ratio is None and (optimizer is None or codec is not None):
        return None
    if codec is not None:
        raise CodecError("ddp.compress: ratio= chooses the codec. Leave out either the codec or the ratio.")
    return DEFAULT_RATIO if ratio is None else ratio
