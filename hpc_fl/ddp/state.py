"""The state that :func:`hpc_fl.ddp.compress` returns: its byte counts and checkpoints."""

import warnings
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Literal

from torch.optim import Optimizer

from hpc_fl.compression import Codec
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.ddp.checkpoint import Checkpoint
from hpc_fl.ddp.compressed_hook import CompressedHook
from hpc_fl.ddp.distributed_checkpoint import ABSENT, Saved, is_absent, states_being_loaded, template_of
from hpc_fl.ddp.gather import averaged, gathered
from hpc_fl.ddp.hook import Hook
from hpc_fl.ddp.optimizers import CORRECTABLE, CORRECTED, UNCORRECTED, OptimizerLike, resolve_optimizers
from hpc_fl.errors import ConfigError, ModelError
from hpc_fl.exchange.upgrade import upgrade_guards
from hpc_fl.optimizers.dtensors import local_part
from hpc_fl.optimizers.method import Method
from hpc_fl.optimizers.upgrade import upgrade_method


class CompressionState:
    """The error-feedback residuals and byte counts of a model. :func:`compress` creates it.

    Give the state itself to ``torch.distributed.checkpoint``, beside the model and the optimiser.

    Attributes:
        sharded: Whether FSDP2 has sharded the model.
    """

    sharded = False

    def __init__(
        self, hook: Hook, codec: Codec | None, *, optimizer: OptimizerLike = None, ratio: float | None = None
    ) -> None:
        self._hook = hook
        self._codec = codec
        self._optimizer = optimizer
        self._ratio = ratio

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
        """The bytes that DDP's or HSDP's own allreduce would have sent from this rank in the same steps.

        On several nodes of several ranks, they are scaled so that ``dense_bytes / bytes_sent`` is the saving
        on a node's link. DDP's ring puts the bytes of only one of a node's ranks on that link.
        """
        return self._hook.dense_bytes

    @property
    def algorithm(self) -> str:
        """The last exchange's algorithm, such as "two levels of 64 nodes with 8 ranks, sparse by bounded"."""
        return self._hook.describe()

    @property
    def codec(self) -> Codec | None:
        """The codec in use, which a loaded state or the optimiser may have changed. None is uncompressed."""
        return self._codec if self._hook.method is None else self._hook.method.codec

    def use_optimizer(self, optimizer: OptimizerLike) -> None:
        """Replace the ``optimizer`` that :func:`compress` got. Only ratios below 1/15 need this call.

        Raises:
            ModelError: If the method corrects steps, and cannot correct those of ``optimizer``.
        """
        hook = self._hook
        if isinstance(hook, CompressedHook) and hook.method is not None and hook.method.corrects:
            hook.use(hook.method, resolve_optimizers(optimizer, hook.replica.names))
        self._optimizer = optimizer

    def state_dict(
        self, *, gather: bool = False, timeout: float = 60.0, residuals: Literal["all", "mean"] = "all"
    ) -> dict[str, Any]:
        """Return a copy of the state on the host, which ``torch.load`` can read with ``weights_only=True``.

        Each rank has its own residuals, 4 bytes per parameter. An exact resume needs all of them: either
        gather them, or save one file per rank. If only some ranks save theirs, the next step and
        :meth:`load_state_dict` issue a ``RuntimeWarning``.

        Args:
            gather: With False, the call does not communicate and returns this rank's residuals. With True,
                every rank must call it, and the result on the process group's rank 0 holds those of all.
            timeout: The seconds that rank 0 waits for another rank to begin the gather.
            residuals: With "mean", a gather keeps only the mean of the ranks' residuals, which takes one
                model size for any number of ranks. No part of a gradient is lost, but a resumed run is not
                bitwise identical.

        Raises:
            ConfigError: If ``residuals`` is invalid, or is "mean" without ``gather``.
            TransportTimeout: If a rank does not take part in the gather.

        Example:
            ```python
            compression = state.state_dict(gather=True)  # on every rank
            if rank == 0:
                torch.save({"model": model.state_dict(), "compression": compression}, path)
            ```
        """
        if residuals != "all" and not (residuals == "mean" and gather):
            raise ConfigError(f'residuals: got {residuals!r}, expected "all", or "mean" with gather=True')

        # dcp.load calls this method to learn which entries to read. Outside it, ``loading`` is None.
        loading = states_being_loaded()
        if loading == []:
            return {ABSENT: {}}
        if loading and (template := self._template(loading)) is not None:
            return template

        checkpoint = self._hook.save(self._empty(), local=not gather)
        if residuals == "mean":
            checkpoint = averaged(checkpoint, self._hook.transport, timeout)
        return self._to_dict(checkpoint, gather=gather, timeout=timeout)

    def _template(self, loading: list[Saved]) -> dict[str, Any] | None:
        """Return the entries for ``dcp.load`` to fill in, or None for those of the present state."""
        transport = self._hook.transport
        return template_of(loading, self._hook.replica.names.values(), transport.rank, transport.size)

    def _to_dict(self, rank_checkpoint: Checkpoint, *, gather: bool, timeout: float) -> dict[str, Any]:
        return (
            gathered(rank_checkpoint, self._hook.transport, timeout) if gather else rank_checkpoint
        ).to_dict()

    def load_state_dict(self, state_dict: Mapping[str, Any], *others: Mapping[str, Any]) -> None:
        """Continue from a saved state. Every rank must call this before its next backward pass.

        With the same ranks and codec, training continues bitwise identically. With another number of ranks or
        another codec, the mean of the residuals is preserved. A ``RuntimeWarning`` names residuals that are
        missing, or that the codec cannot use. A sharded model's residuals restart from zero on another mesh.

        If a ratio has chosen the codec, the state keeps its own method as long as that fits the ratio and
        the optimiser.

        Args:
            state_dict: A gathered :meth:`state_dict`, or this rank's own.
            *others: Further ranks' states of the same step. Pass all of them if the number of ranks changed.

        Raises:
            CheckpointError: If the state is of another model, is no result of :meth:`state_dict`, or has a
                missing, misshapen or non-finite entry. Nothing is changed then.
        """
        if not is_absent(state_dict):
            self._load_dicts([state_dict, *others])
            return
        warnings.warn(
            "ddp.compress: the checkpoint holds no compression state, so the residuals start from zero.",
            RuntimeWarning,
            stacklevel=2,
        )
        self._load(replace(self._empty(), steps=0))

    def _load_dicts(self, states: list[Mapping[str, Any]]) -> None:
        self._load(Checkpoint.from_dicts(states))

    def _load(self, saved: Checkpoint) -> None:
        """Continue from ``saved``, with its method if that fits. All checks precede the first change."""
        hook = self._hook
        method, optimizers = self._method_for(saved)
        codec = method.codec if method else self.codec
        parameters = {name: local_part(parameter) for parameter, name in hook.replica.names.items()}
        job = replace(self._empty(), codec=repr(codec))
        feedback = codec is not None and codec.needs_feedback
        part = saved.part_for(hook.transport.rank, job, parameters, feedback=feedback)

        if method is not None and isinstance(hook, CompressedHook):
            hook.use(method, optimizers)
        elif self._ratio is None and isinstance(hook, CompressedHook):
            # Under another codec, the state has no method to keep.
            status = (saved.method or UNCORRECTED) if saved.codec == job.codec else CORRECTABLE
            hook.codec_corrections.reset(status if status in (CORRECTED, UNCORRECTED) else CORRECTABLE)
        hook.load(replace(part, shared=upgrade_guards(part.shared)))

    def _method_for(self, saved: Checkpoint) -> tuple[Method | None, list[Optimizer]]:
        """Return the method that continues ``saved`` and the optimisers that it corrects, or no change."""
        if self._ratio is None:
            return None, []
        method = Method.resumed(upgrade_method(saved.method or saved.codec, self._ratio), self._ratio)
        # If the state has this method's codec but with evenly spaced levels, the script named that codec.
        if saved.codec == repr(method.evenly_spaced().codec) != repr(method.codec):
            method = replace(method.evenly_spaced(), follows_optimizer=False)

        if method.corrects and method != self._hook.method:
            try:
                return method, resolve_optimizers(self._optimizer, self._hook.replica.names)
            except ModelError:  # The saved method does not fit the optimiser.
                method = Method.within(self._ratio)

        is_in_use = method.corrects and method == self._hook.method
        if is_in_use:
            return None, []
        return method.for_optimizer(self._optimizer), []

    def _empty(self) -> Checkpoint:
        """Return a checkpoint that describes this job and step, without any tensors."""
        hook = self._hook
        status = hook.codec_corrections.status if isinstance(hook, CompressedHook) else UNCORRECTED
        shapes = hook.replica.shapes()
        method = status if hook.method is None else hook.method.saved()
        return Checkpoint(hook.steps, repr(self.codec), hook.transport.size, shapes, method=method)

    def close(self) -> None:
        """Free the residuals, and remove the hooks from the parameters and the optimiser.

        This is optional. The DDP module cannot run another backward pass afterwards.
        """
        self._hook.close()
