"""Count the model-sized float32 buffers that a configuration needs in each phase of a round.

Strategies and optimisers are asked for their state on a tiny model, so that users' own are covered too.
Temporaries follow from the implementations; tests/gpu/test_memory_plan.py compares them with measured peaks.

All counts are in copies, of 4 bytes for each trainable parameter. In the sums, a condition counts as 1 or 0.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from math import ceil, prod
from typing import ClassVar, Final, NamedTuple, Protocol

import torch

from hpc_fl.compression import Codec
from hpc_fl.compression.specs import SPECS
from hpc_fl.config import Config
from hpc_fl.core.flat.segments import real_numel
from hpc_fl.engine.plan.algorithm import Algorithm
from hpc_fl.engine.plan.collective import uses_feedback
from hpc_fl.engine.plan.components import codec_classes
from hpc_fl.engine.plan.models import lean
from hpc_fl.engine.trials.module import BuiltModule
from hpc_fl.errors import CodecError
from hpc_fl.parallel.memory import Footprint
from hpc_fl.training.fusion import is_fused_by_default
from hpc_fl.training.optim import OptimizerSpec
from hpc_fl.training.optimizer_state import state_elements_per_parameter

BEST_ROUND_ROOM: Final = 4
"""The copies of a best round that the host must be able to spare, to hold one in memory.

One copy may be written while the next is held. The other half is left for state that grows meanwhile.
"""
PROBE: Final = 8
"""The number of parameters of the model on which a strategy's buffers are counted."""

_RESIDUALS: Final = "error-feedback residuals"

_COHORT_TEMPORARIES: Final = {"norm": (2, 1), "ornstein_uhlenbeck": (2, 1)}
_AGGREGATOR_TEMPORARIES: Final = {
    "median": (0, 4),
    "trimmed_mean": (0, 4),
    "multi_krum": (0, 2),
    "krum": (0, 2),
}
"""Copies per rank and per update. Sorting returns the values and their int64 indices."""


class Need(NamedTuple):
    """A number of model-sized float32 buffers for each ``rank``, and for each ``party`` that a rank hosts."""

    what: str
    rank: float = 0
    party: float = 0


@dataclass(frozen=True)
class RunBuffers:
    """The buffers of one rank, in float32 copies of the trainable parameters.

    Attributes:
        config: The run's configuration.
        built: The module, which may be deferred.
        device: The rank's main device. Messages are in host memory, so they count only on the CPU.
        hosted: The number of parties that the rank hosts.
        ranks: The number of ranks that exchange updates.
        algorithm: The decisions about the strategy and the compression.
        own_hooks: Whether one of the user's callbacks on this rank sees local training.
        through_host: Whether the transport copies a GPU's updates to host memory.
        per_sample_gradients: The copies that local training holds for single samples, as DP-SGD does.
    """

    config: Config
    built: BuiltModule
    device: torch.device
    hosted: int
    ranks: int
    algorithm: Algorithm
    own_hooks: bool = False
    through_host: bool = False
    per_sample_gradients: float = 0

    _shared_model: ClassVar[str] = "global model"

    def needs(self) -> list[Need]:
        """Return the buffers that exist during local training, without temporaries."""
        state = self._optimizer_state
        # An optimiser that is kept belongs to its party. Otherwise the rank has only one at a time.
        state_per_rank_and_party = (0, state) if self._keeps_optimizer else (state, 0)
        exchanged = self._exchange_needs()
        return [
            Need("working model and gradients", 2 + self._flat_gradient),
            Need("local optimiser state", *state_per_rank_and_party),
            Need(self._shared_model, 1),
            Need("personal parameters", 1 - self._shared, 1 - self._shared),
            *(Need(what, rank * self._shared, party * self._shared) for what, rank, party in exchanged),
        ]

    def footprint(self) -> Footprint:
        """Return the copies in each phase, from which the peak of any device follows."""
        needs = self.needs()
        per_rank = sum(need.rank for need in needs) - 2  # without the working model and its gradients
        per_party = sum(need.party for need in needs)
        resident = per_rank + self._hosted_with_state * per_party + self._feature_state()
        # Between two parties' training, an optimiser that is not kept has been freed.
        idle = resident - (0 if self._keeps_optimizer else self._optimizer_state)
        late = self._late_state
        step, scratch = self._step_temporaries()
        return Footprint(
            training=resident - late + self._rollback() + self.per_sample_gradients,
            between=idle + max(1, self._rollback() + self._round_temporaries(), self._checkpoint()),
            least=self._least(needs),
            step=late + step,
            scratch=scratch,
            gathers=self._flat_gradient,
            master_weights=True,
            on_host=self.on_host(),
            staged=self._staged(),
        )

    def on_host(self) -> float:
        """Count the copies that a GPU's rank keeps in host memory, to roll its party's optimiser back."""
        is_kept = self._keeps_optimizer and lean.is_alone_on_gpu(self.device, self.hosted)
        return self._optimizer_state if is_kept and self.config.rounds > 1 else 0

    def _staged(self) -> float:
        """Count the pinned copies in host memory through which a GPU's rank exchanges dense updates."""
        if self._on_cpu or self.ranks == 1 or not self.through_host:
            return 0
        return self._shared * self._staged_buffers()

    def _staged_buffers(self) -> int:
        exchange = self.config.exchange
        # Our own allreduce algorithms copy only a chunk at a time.
        is_whole = exchange.carrier == "dense" and exchange.dense.algorithm in ("auto", "mpi")
        return len(self.algorithm.strategy.travels) if is_whole else 0

    def checkpoint_bytes(self, nodes: int) -> tuple[int, int]:
        """Estimate a checkpoint without frozen weights: its shared files, and the files of all ranks."""
        config = self.config
        rank_copies = self._stored_parties * sum(need.party for need in self.needs())
        # The module's file, and the global model's values that it lacks: see checkpoint.model_ranges.
        in_float32 = sum(param.numel() for param in self._trained.values() if param.dtype == torch.float32)
        shared = 2 - self._shared * in_float32 / self._elements
        if config.strategy.spec.family == "ensemble":  # Its file has the parties' models instead.
            shared = 2
        shared += self._shared * (self._server_state + config.streams)  # Streaming stores updates in flight.
        rank_copies += self._shared * self._stored_residuals(nodes)
        return round(4 * self._elements * shared), round(4 * self._elements * rank_copies)

    def residual_bytes(self, nodes: int) -> int:
        """Estimate the error-feedback residuals among :meth:`checkpoint_bytes`."""
        of_party = sum(need.party for need in self.needs() if need.what == _RESIDUALS)
        copies = self._stored_parties * of_party + self._shared * self._stored_residuals(nodes)
        return round(4 * self._elements * copies)

    def party_model_bytes(self) -> int:
        """Estimate the parties' own models or personal layers, which the best round keeps."""
        has_own_model = self.config.streams or self.config.strategy.name == "ditto"
        copies = 1 if has_own_model else 1 - self._shared
        return round(self._stored_parties * copies * self.copy_bytes)

    @property
    def copy_bytes(self) -> int:
        """The bytes of one float32 copy of the trainable parameters."""
        return 4 * self._elements

    @property
    def _has_feedback(self) -> bool:
        return uses_feedback(self.config.exchange, self.algorithm.declared)

    @property
    def _stored_parties(self) -> int:
        """The number of parties that have state by the end of the run."""
        config = self.config
        return min(config.parties, config.expected_updates * config.rounds)

    @property
    def _hosted_with_state(self) -> int:
        """The number of hosted parties that ever train. Only they get state of their own."""
        return min(self.hosted, self._active * self.config.rounds)

    @property
    def _certain_parties(self) -> int:
        """The number of hosted parties whose state every run writes."""
        return self.hosted if self._active == self.hosted and self.config.cohort.name == "all" else 1

    def _stored_residuals(self, nodes: int) -> int:
        """Count the residuals that belong to ranks or nodes, and not to parties."""
        exchange = self.config.exchange
        if exchange.carrier in ("dense", "halves", "allgather"):
            return 0
        strategy = self.algorithm.strategy
        buffers = len(strategy.travels)
        if not self._has_feedback:  # A paired buffer has a residual even so.
            buffers = len(self.algorithm.paired) if self.ranks > 1 else 0
        # A single node has one level.
        senders = nodes if exchange.levels == 2 and nodes > 1 else min(self.ranks, self.config.parties)
        # A sharded reduction encodes the sums again. The residuals of all shards make up one more copy.
        of_sums = exchange.carrier == "sharded" and self.ranks > 1
        return buffers * (senders + of_sums)

    def batched_copies(self) -> float:
        """Count the copies for each party of a vmap group, besides the gradients of its backward pass."""
        state = self._optimizer_state
        temporaries = sum(self._step_temporaries())
        return 2 + state + temporaries  # The two are the values, and the update or the flat gradient.

    def _step_temporaries(self) -> tuple[float, float]:
        """Count an optimiser step's temporary copies of all parameters, and those of the largest one."""
        training = self.config.training
        options = self.config.training.optimizer.options()
        name = training.optimizer.name
        # Only the built-in loop fuses by default. A local training function gets torch's default step.
        if options.get("fused") or (training.local is None and is_fused_by_default(name, options)):
            return 0, 0
        decay = bool(options.get("weight_decay")) and name != "AdamW"
        adaptive = name not in ("SGD", "ASGD", "Adafactor")
        # On a GPU, torch's optimisers work on all tensors at once, and so do their temporaries.
        if self._on_cpu or options.get("foreach") is False or training.rest is not None:
            return 0, decay + 3 * adaptive
        # Adam and Adagrad reuse the copy that weight decay makes.
        copies = {"Adam": 1, "Adagrad": 2, "Adadelta": 2 + decay}
        return copies.get(name, decay + adaptive), 0

    def _least(self, needs: list[Need]) -> float:
        """Count only the buffers that every run of this configuration allocates and writes."""
        config = self.config
        if not self.hosted or config.partition.name == "vertical" or config.training.solver is not None:
            return 0
        if (
            config.rounds == 1
            or config.streams
            or config.exchange.warmup
            or config.strategy.spec.family == "ensemble"
        ):
            return 1 + self._shared  # In these runs, most of the listed buffers may never be written.
        copies = sum(need.rank + self._certain_parties * need.party for need in needs)
        return copies - 2 - self._late_state * self._flat_gradient  # The 2 are the model and its gradients.

    def _exchange_needs(self) -> list[Need]:
        config = self.config
        exchange = self.config.exchange
        strategy = self.algorithm.strategy
        sums = len(strategy.travels)  # The number of buffers that are sent.
        feedback = 0 if exchange.carrier in ("dense", "halves") or not self._has_feedback else sums
        per_party = feedback * (1 + bool(exchange.error_feedback.momentum))
        own_model = config.streams or bool(exchange.own_elements)
        # Copies per rank and per party. Under allgather each party has a residual. A reduction keeps two for
        # the rank, and only one on the lean path.
        residuals = (per_party, per_party) if exchange.carrier == "allgather" else (2 * feedback, 0)
        if self._is_lean and exchange.carrier in ("sharded", "sparse"):
            residuals = (feedback, 0)
        return [
            Need("server state", self._server_state),
            Need("strategy state", party=config.strategy.spec.keeps + own_model),
            Need("exchange buffers", 0 if self._is_lean else sums),
            Need("tensors that bypass the codec", sums * self._exact),
            Need(_RESIDUALS, *residuals),
        ]

    def _feature_state(self) -> float:
        """Count further buffers that last from round to round, whose number or use is not certain."""
        config = self.config
        exchange = self.config.exchange
        copies = self._exchange_state()
        if self.algorithm.starts_ahead and self._is_lean:
            copies += config.training.executor not in ("auto", "loop")  # The others need a stored start.
        elif self.algorithm.starts_ahead:
            # Without running statistics or personal parameters, the start fits into the idle residual buffer,
            # unless that lacks a part: the own shard of a split model, or the other slices of a node.
            names = (name for name, _ in self.built.module.named_buffers())
            is_partial = exchange.levels == 2 or (config.parallel.splits and exchange.carrier == "sharded")
            copies += is_partial or self._shared < 1 or any(name.endswith("running_mean") for name in names)

        if config.keeps_pace != "synchronous" or exchange.overlap or config.cohort.late == "next":
            copies += min(3, config.parties)  # The global models that parties have started from.
        if exchange.overlap:
            copies += 2 * self._active  # The updates that are being sent, and those of the next round.
        if max(config.sends_apart.values()) > 1:
            copies += 1 + self.hosted  # Each party continues from its own model.
        if self._secure_sparse:
            copies += self.hosted  # Residuals are kept per party.
        if config.cohort.name in ("lazy", "ornstein_uhlenbeck"):
            copies += 1 + self.hosted
        if config.strategy.options().get("option") == 1:  # SCAFFOLD with a full gradient for each party.
            copies += self._active
        if config.training.prune is not None:
            # The uint8 mask, and the initial values to which the lottery rewinds.
            copies += 0.25 + (config.training.prune.name == "lottery")
        return copies

    def _exchange_state(self) -> float:
        """Count the sums of the own shard, which a sharded reduction keeps between rounds."""
        exchange = self.config.exchange
        # On several GPUs, they take the place of that shard's residual.
        if exchange.carrier not in ("sharded", "vote") or self.ranks == 1 or self._has_several_gpus:
            return 0
        if self._on_cpu:
            return 1 / self.ranks
        if self._is_lean and exchange.carrier == "sharded" and not self._has_feedback:
            return 0  # Without a residual, a GPU frees the sums after the exchange.
        return 2 / self.ranks

    def _rollback(self) -> float:
        """Count the earlier party state that is kept until the round's updates have been accepted."""
        config = self.config
        if config.rounds == 1 or config.strategy.spec.family == "ensemble":
            return 0
        # The kept optimiser state, and the personal parameters, which are 1 - shared of the model.
        optimizer = self._optimizer_state * self._keeps_optimizer + 1 - self._shared
        if config.training.executor != "vmap":  # That executor itself holds the earlier state.
            optimizer -= self.on_host()
        return self._unaccepted_state(optimizer)

    def _unaccepted_state(self, of_training: float) -> float:
        """Count the earlier state of all parties that wait to be accepted, given that of one's training."""
        return self._active * (of_training + self.config.strategy.spec.keeps)

    def _round_temporaries(self) -> float:
        """Count the most copies that the strategy, pruning or the exchange needs for a moment in a round."""
        config = self.config
        exchange = self.config.exchange
        prune = config.training.prune
        pruning = 4 if prune is not None and prune.name != "structured" else 0
        updates = config.expected_updates
        exchanging = 0.0
        if self._secure_sparse:
            exchanging = self._active  # New residuals wait until the sum has succeeded.
        elif exchange.own_elements:
            exchanging = 3.25 * updates  # The decoded updates, their masks, and the weighted products.
        elif exchange.aggregator.name != "mean":
            per_rank, per_update = _AGGREGATOR_TEMPORARIES.get(exchange.aggregator.name, (5, 1))
            exchanging = per_rank + updates * per_update
        if exchange.carrier == "allgather" and self._on_cpu:
            exchanging = self._payload * updates + max(exchanging, self._payload * self._active)
        if exchange.noise is not None and exchange.noise.where != "local":
            exchanging += 3  # The int64 sum, and its noisy float32 result.
        # The reported and the applied row of each party are held until its state has been reconciled.
        tracked = 2 * self._active * self._shared * len(self.algorithm.tracked)
        return max(self._local_temporaries(), pruning, exchanging) + tracked

    def _local_temporaries(self) -> float:
        # The strategy and the cohort rule each give their copies per rank and per active party.
        pairs = (
            self.config.strategy.spec.temporaries,
            _COHORT_TEMPORARIES.get(self.config.cohort.name, (0, 0)),
        )
        return sum(per_rank + self._active * per_party for per_rank, per_party in pairs)

    def _checkpoint(self) -> float:
        """Count what a checkpoint computes on the host."""
        return 0

    @property
    def _keeps_optimizer(self) -> bool:
        """Whether the run keeps optimiser state. A local training function makes its own optimiser."""
        return self.config.keeps_optimizer and self.config.training.local is None

    @property
    def _late_state(self) -> float:
        """The optimiser state that no backward pass sees, because each optimiser takes a single step."""
        training = self.config.training
        single = training.steps == 1 and not self._keeps_optimizer
        return self._optimizer_state if single and training.optimizer.name != "Adagrad" else 0

    @property
    def _flat_gradient(self) -> bool:
        """Whether the gradients are moved into a flat buffer before each optimiser step."""
        spec = self.config.strategy.spec
        return (
            self.config.training.clip_norm is not None
            or any(
                (spec.corrects, spec.gradient_only, spec.adds_local_momentum, spec.family == "distillation")
            )
            or any(param.dtype != torch.float32 for param in self._trained.values())
        )

    @cached_property
    def _server_state(self) -> int:
        return count_copies(self.algorithm.strategy.init(PROBE, torch.device("cpu")).values())

    @cached_property
    def _is_lean(self) -> bool:
        return lean.is_lean(
            self.config, self.device, self._elements, self.hosted, self.ranks, own_hooks=self.own_hooks
        )

    @property
    def _secure_sparse(self) -> bool:
        return self.config.exchange.secure is not None and self.config.exchange.compresses

    @property
    def _on_cpu(self) -> bool:
        return self.device.type == "cpu"

    @property
    def _has_several_gpus(self) -> bool:
        parallel = self.config.parallel
        return not self._on_cpu and (parallel.total > parallel.party_ranks or parallel.shards > 1)

    @property
    def _active(self) -> int:
        """The number of hosted parties that train in a typical round."""
        config = self.config
        if config.keeps_pace != "synchronous":
            return min(1, self.hosted)
        if config.cohort.name in _COHORT_TEMPORARIES:  # All candidates train before some are chosen.
            candidates: int = config.cohort.options().get("candidates") or config.parties
            return ceil(self.hosted * candidates / config.parties)
        return ceil(self.hosted * config.expected_updates / config.parties)

    @cached_property
    def _trained(self) -> dict[str, torch.Tensor]:
        return {name: param for name, param in self.built.module.named_parameters() if param.requires_grad}

    @cached_property
    def _elements(self) -> int:
        return max(1, sum(map(real_numel, self._trained.values())))

    @cached_property
    def _shared(self) -> float:
        """The fraction of the trainable parameters that parties exchange."""
        return sum(map(prod, self.built.shared_shapes)) / self._elements

    @cached_property
    def _exact(self) -> float:
        """The fraction of the shared parameters that bypass the codec."""
        exact = sum(real_numel(self._trained[name]) for name in self.algorithm.exact)
        return exact / max(1, sum(map(prod, self.built.shared_shapes)))

    @cached_property
    def _optimizer_state(self) -> float:
        training = self.config.training
        hidden = sum(self._trained[name].numel() for name in self.built.matrices) / self._elements
        shares = [(training.optimizer, 1.0)]
        if training.rest is not None:
            shares = [(training.optimizer, hidden), (training.rest, 1 - hidden)]
        cycles = training.schedule and training.schedule.cycles_momentum and not self.config.forbids_momentum
        total = 0.0
        for section, share in shares:
            # Any momentum that a schedule sets gives these two optimisers a buffer.
            momentum = {"momentum": 0.9} if cycles and section.name in ("SGD", "RMSprop") else {}
            total += share * _state_per_parameter(OptimizerSpec(section.name, section.options() | momentum))
        return total

    @cached_property
    def _codec(self) -> Codec | None:
        """The built-in codec, or None for a user's own and for one that does not fit the model."""
        section = self.algorithm.codec
        shapes = self.built.shared_shapes
        if section.name not in SPECS:
            return None
        lengths = tuple(map(prod, shapes))
        try:
            codec: Codec = section.make(codec_classes(section), lengths, seed=0, shapes=shapes)
            codec.nbytes(sum(lengths))
        except CodecError:  # Building the exchange reports this with the configuration key.
            return None
        return codec

    @cached_property
    def _payload(self) -> float:
        """The size of one payload, or 0 if the configuration does not determine it."""
        if self._codec is None or not self._codec.has_known_size:
            return 0
        return self._codec.nbytes(sum(map(prod, self.built.shared_shapes))) / (4 * self._elements)


class CountsBuffers(Protocol):
    """The hook by which a feature changes the buffers of a run."""

    def count_buffers(self, buffers: RunBuffers) -> RunBuffers: ...


def with_features(buffers: RunBuffers, features: Iterable[CountsBuffers]) -> RunBuffers:
    """Return the buffers of a run that has these features."""
    for feature in features:
        buffers = feature.count_buffers(buffers)
    return buffers


def _state_per_parameter(optimizer: OptimizerSpec) -> int:
    if optimizer.name == "SparseAdam":  # It rejects the dense gradient of a trial step.
        return 2
    return 0 if optimizer.searches else state_elements_per_parameter(optimizer)


def count_copies(tensors: Iterable[torch.Tensor]) -> int:
    """Count the model-sized copies in the probe's tensors. Those of other sizes, such as scalars, count 0."""
    return sum(tensor.numel() // PROBE for tensor in tensors if tensor.numel() % PROBE == 0)
