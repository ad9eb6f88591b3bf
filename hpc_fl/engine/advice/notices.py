"""A run's notices: what the user may not expect of its settings and its model, and then of its rounds."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from math import ceil, inf, isclose
from typing import Any, Final

import torch

from hpc_fl.comm.control import allgather_bytes, allgather_json
from hpc_fl.comm.gate import declare, gate_of
from hpc_fl.comm.gate.kinds.control import EXCLUSIONS
from hpc_fl.comm.gpu_use import gpu_use, shared_gpus
from hpc_fl.comm.missing_gpus import unused_gpu_warnings, why_gpus_unused
from hpc_fl.comm.mpi.library import hidden_mpi_warning
from hpc_fl.comm.runtime import is_torch
from hpc_fl.comm.transport import Transport
from hpc_fl.compression.four_bits import short_name
from hpc_fl.config import Config
from hpc_fl.config.aggregators import Robust
from hpc_fl.config.schema import CheckpointSection
from hpc_fl.core.packed import packed_keys
from hpc_fl.core.telemetry.events import Notice, PartyLeftOut
from hpc_fl.core.telemetry.units import format_bytes, format_seconds
from hpc_fl.engine.advice.host_copies import host_copy_warnings
from hpc_fl.engine.assemble.context import RunContext
from hpc_fl.engine.assemble.placed_model import PlacedModel
from hpc_fl.engine.plan.algorithm import Algorithm
from hpc_fl.engine.plan.models.devices import why_unsharded
from hpc_fl.engine.plan.stable_rate import rate_notices
from hpc_fl.engine.plan.training.function import keeps_metrics_private
from hpc_fl.engine.plan.training.loss import FIRST_IS_SCORED, output_width, takes_second_softmax
from hpc_fl.engine.trials.forward import TrialResult
from hpc_fl.engine.trials.probabilities import class_dims
from hpc_fl.errors import few
from hpc_fl.exchange import ExchangeResult
from hpc_fl.models.frozen_norms import held_norms
from hpc_fl.parallel.capacity import host_memory_warning
from hpc_fl.strategies import DiLoCo, FedAvg, Strategy
from hpc_fl.training.evaluation.scores import Scores
from hpc_fl.training.executors.batched import VmapExecutor
from hpc_fl.training.objectives.losses import Loss, NegativeLogLikelihood
from hpc_fl.training.optimizer_state import parameter_counts, state_elements_per_parameter
from hpc_fl.training.party_attributes import PartyAttributes
from hpc_fl.training.rounding import FLOAT32_ADVICE, SIXTEEN_BITS

_SLOW_EVALUATION: Final = 0.25
_SLOW_EVALUATIONS: Final = 2.0
"""The seconds of one evaluation and of all so far, below which their cost is not worth a notice."""
_SLOW_CHECKPOINTS: Final = 120.0
_CHECKPOINT_SHARE: Final = 0.1
"""The seconds of all checkpoints, and their share of the time, above which the run says so."""


def run_notices(context: RunContext) -> Iterator[str]:
    """Yield a sentence for each consequence of the configuration that the user may not expect."""
    config = context.config
    parties = context.parties
    yield from parties.notes
    yield from _on_weights(context)
    if held := held_norms(context.model.module):
        yield (
            f"{len(held)} frozen normalisation layers stay in evaluation mode and keep their statistics. To "
            "update the statistics, call train() on these layers in the model function."
        )
    yield from _on_convolutions(context)
    yield from _on_model_parallelism(context)
    yield from _on_optimizer(context)
    yield from _on_exchange(context)
    for feature in context.features:
        yield from feature.notices(context)
    yield from _on_streaming(context.algorithm)
    if config.training.local is not None and keeps_metrics_private(config):
        yield "training.local: only the loss is recorded, because other metrics would describe single parties"
    if config.evaluate.estimate and not config.estimates_mean:
        yield (
            "evaluate.estimate has no effect: the scores are exact without a topology, and with "
            "exchange.gossip.radius, data.local or elastic ranks"
        )
    if config.evaluate.parties and not (parties.judged.whole or parties.judged.on_demand):
        yield (
            f"samples of {config.parties} parties are read when these train, so accuracy is not measured "
            "on each party's own samples (evaluate.parties)"
        )
    idle = sum(not ids for ids in parties.placement) - config.comm.servers  # Servers never host any.
    if idle:
        yield f"{idle} of {context.transport.size} ranks host no party: they only take part in exchanges"


def cluster_notices(context: RunContext) -> list[str]:
    """Return warnings about idle GPUs, and about an MPI that is slower than necessary (collective)."""
    world = context.world
    cause = _why_on_cpu(context)
    if world.size == 1 or gate_of(world) is not None:  # Sites do not describe their machines to each other.
        return [f"warning: {text}" for text in unused_gpu_warnings([cause])]

    rank_report = [gpu_use(context.model.devices), cause, world.local_size]
    uses, causes, node_sizes = zip(*allgather_json(world, rank_report), strict=True)
    # Ranks that share a GPU get a warning only if another GPU stays idle.
    wasted = next((text for text, some_idle in shared_gpus(uses) if some_idle), "")
    hidden = hidden_mpi_warning() if world.rank == 0 and not is_torch(world) else ""
    copies = host_copy_warnings(
        context.config, world, uses, context.model.shared, has_equal_nodes=len(set(node_sizes)) == 1
    )
    return [f"warning: {text}" for text in (*unused_gpu_warnings(causes), wasted, hidden, *copies) if text]


def _why_on_cpu(context: RunContext) -> str:
    """Return why this rank uses none of the GPUs that it was given, or ""."""
    if any(device.type == "cuda" for device in context.model.devices):
        return ""
    if context.config.device == "cpu":
        return why_gpus_unused("device=cpu")
    return why_gpus_unused("parallel.devices" if "cpu" in (context.config.parallel.devices or ()) else "")


def _on_weights(context: RunContext) -> Iterator[str]:
    model = context.model
    dtypes = {segment.dtype for segment in model.segments}
    names = " and ".join(sorted(str(dtype).removeprefix("torch.") for dtype in dtypes))
    if context.config.training.local is None:
        if not model.plain:
            yield (
                f"the model's parameters are {names}: it computes in that precision, and is updated and "
                "exchanged as float32"
            )
    elif dtypes.intersection(SIXTEEN_BITS):
        yield (
            f"the model's parameters are {names}: your function updates them in that precision, where small "
            f"steps are rounded away. Only the exchange is in float32. {FLOAT32_ADVICE}"
        )
    elif not model.plain:
        yield (
            f"the model's parameters are {names}: your function updates them in that precision, and they are "
            "exchanged as float32"
        )
    if packed := packed_keys(model.module):
        yield (
            "the run's files leave out the quantised weights that safetensors cannot hold "
            f"({few(packed, 2)}). Resume with the same model function, and load model.safetensors into its "
            "model with strict=False."
        )


def _on_convolutions(context: RunContext) -> Iterator[str]:
    model = context.model
    executor = context.executor
    if model.layout_warning:
        yield f"warning: {model.layout_warning} vmap ignores that call, so set training.executor=loop."
    elif isinstance(executor, VmapExecutor) and executor.ignores_channels_last:
        yield "warning: vmap ignores channels_last in the model. To keep it, set training.executor=loop."
    if context.config.deterministic and torch.backends.cudnn.benchmark and model.device.type == "cuda":
        yield "cudnn.benchmark is off, so that the run repeats exactly. For speed, set deterministic=false."


def _on_model_parallelism(context: RunContext) -> Iterator[str]:
    config = context.config
    if context.build_fallback is not None:
        yield f"warning: {host_memory_warning(context.build_fallback)}"
    if reason := why_unsharded(config, context.world.local_rank):
        yield f"warning: parallel.shards has no effect, because {reason}"
    if context.stages is not None:
        yield from context.stages.notices(context.model)


def _on_streaming(algorithm: Algorithm) -> Iterator[str]:
    strategy = algorithm.strategy
    if algorithm.streams and type(strategy).hook is not Strategy.hook:
        yield (
            f"warning: streaming does not call the hook of {type(strategy).__name__}, so local steps get no "
            "correction, such as FedProx's term. If they need one, use fragments: 1 and delay: 0."
        )


def _on_optimizer(context: RunContext) -> Iterator[str]:
    model = context.model
    optimizer = context.work.optimizer
    yield from rate_notices(context.work, context.config)
    if optimizer.rest is not None:
        # The counts are pairs of an optimiser and its number of elements. The matrices' comes first.
        hidden = parameter_counts(optimizer, model)[0][1]
        yield (
            f"{optimizer.name} updates {sum(model.hidden)} hidden matrices, "
            f"{hidden / model.trainable:.0%} of the parameters, and {optimizer.rest.name} the rest"
        )
    if context.work.keep_optimizer and state_elements_per_parameter(optimizer):
        # For each optimiser: its float32 numbers per parameter, its name, and the parameters that it updates.
        states = [
            (state_elements_per_parameter(part), part.name, updated)
            for part, updated in parameter_counts(optimizer, model)
        ]
        summary = " and ".join(
            f"{n} {'number' if n == 1 else 'numbers'} per parameter for {name}" for n, name, _ in states
        )
        hosted = len(context.parties.store.party_ids)
        size = 4 * hosted * sum(numbers * updated for numbers, _, updated in states)
        yield f"training.keep_optimizer: {summary}, {format_bytes(size)} for {hosted} parties of a rank"


def _on_exchange(context: RunContext) -> Iterator[str]:
    exchange = context.config.exchange
    strategy = context.config.strategy
    if context.algorithm.is_codec_idle:
        yield (
            f"one rank: nothing is sent, so {short_name(exchange.codec)} encodes nothing and this run is "
            "dense. Start more ranks with -n 2, or encode each party's update with "
            "exchange.collective=allgather."
        )
    yield from accuracy_warnings(context.config, context.algorithm)
    yield from top_k_notices(context.config, context.algorithm)

    updates = context.config.expected_updates
    rule = exchange.aggregator
    if isinstance(rule, Robust) and rule.is_mean(updates):
        yield (
            f"warning: exchange.aggregator: {rule.name} leaves out none of {updates} updates (bucket: "
            f"{rule.bucket}), so it is the plain mean, which a single Byzantine party can corrupt"
        )
    if isinstance(rule, Robust) and not rule.compares_updates and strategy.spec.sums_updates:
        yield (
            f"warning: exchange.aggregator: {rule.name} bounds each round, but {strategy.name} accumulates "
            "a party's updates, so a persistent attacker gains influence. The median does not allow that."
        )


def accuracy_warnings(config: Config, algorithm: Algorithm) -> Iterator[str]:
    """Yield a warning for the kinds of run that lose over 3 points in ``benchmarks.compression``."""
    delay = algorithm.delay
    if not delay.is_long:
        return
    name = config.strategy.name
    if config.exchange.codec.rotates and algorithm.strategy.is_of_family("outer_optimizer"):
        name = DiLoCo.name if algorithm.has_outer_momentum else FedAvg.name  # also for a user's subclass
    for text in delay.accuracy_warnings(
        name,
        local_is_adaptive=algorithm.is_adaptive,
        rounds=config.rounds,
        starts_ahead=algorithm.starts_ahead,
    ):
        yield f"warning: exchange.codec: {text}"


def top_k_notices(config: Config, algorithm: Algorithm) -> Iterator[str]:
    """Yield a notice for top-k under local Adam, with which a few of the panel's drawn runs are ruined.

    It is no warning, because most such runs end well.
    """
    codec = config.exchange.codec.name
    optimizer = config.training.optimizer.name
    steps_with_adam = optimizer in ("Adam", "AdamW") and not config.strategy.spec.gradient_only
    if codec in ("topk", "qtopk") and steps_with_adam and not algorithm.is_codec_idle:
        yield (
            f"{codec} with local {optimizer} can end far worse than a dense run, and nothing shows it. "
            "Compare a short run with exchange.codec=fourbit."
        )


def model_notices(placed: PlacedModel, loss: Loss) -> Iterator[str]:
    """Yield a sentence for each finding about the model that the user may not expect."""
    yield from placed.built.warnings
    if names := placed.built.findings.first_call:  # A run with noise makes up the batch of that call.
        yield (
            f"warning: the model sets {few(sorted(names))} in its first call, which must not see private "
            "rows. Existing tensors keep their initial values, and new ones come from made-up samples. To "
            "initialise them from data, call the model on public data in the function that builds it."
        )
    if frozen := placed.flat.changing_frozen:
        yield f"forward changes the frozen {few(list(frozen))}: each party keeps its own"
    yield from _output_notices(placed.config, placed.built.trial, loss)


def _output_notices(config: Config, trial: TrialResult, loss: Loss) -> Iterator[str]:
    """Yield a sentence if the scored outputs are no logits, or are one of several tensors that could be."""
    if loss.scores_probabilities:
        yield "the loss and the scores take the model's outputs as probabilities, which predict 1 above 0.5"
    elif isinstance(loss, NegativeLogLikelihood):
        yield "the model ends in a softmax, so the loss is -log p(label), without a second softmax"
    elif config.training.loss == "cross_entropy" and takes_second_softmax(trial, loss):
        yield (
            "warning: the model's outputs look like probabilities, and training.loss=cross_entropy applies a "
            "softmax to them again. Return logits."
        )
    if loss.classifies and any(class_dims(output, trial.targets) for output in trial.other_outputs):
        yield f"the scored tensor has {output_width(trial.outputs, loss)} outputs. {FIRST_IS_SCORED}"


def gather_causes(transport: Transport, causes: Mapping[int, str]) -> dict[int, str]:
    """Return why each party of any rank was excluded, given this rank's ``causes`` (collective)."""
    texts = allgather_bytes(declare(transport, EXCLUSIONS), json.dumps(list(causes.items())).encode())
    return {party: why for text in texts for party, why in json.loads(text)}


def round_notices(
    rounds_done: int, cohort: Sequence[int], result: ExchangeResult, causes: Mapping[int, str]
) -> Iterator[Notice | PartyLeftOut]:
    """Yield the events about the last round. ``causes`` is the result of :func:`gather_causes`."""
    if result.replayed:
        yield Notice(f"round {rounds_done} {result.replayed}")
    if result.left_out:
        first = min(causes, default=result.left_out[0])
        reason = causes.get(first, "its update, or the sum of its rank's, is not finite")
        yield PartyLeftOut(rounds_done, result.left_out, f"in party {first} {reason}")
    if not (result.changes or result.is_weightless) and (cohort or result.refused):
        # Excluded parties have been reported above, and need no further reason.
        why = "" if result.left_out else "no party of its cohort has samples, or none came in time"
        why = result.refused or why
        text = f"warning: round {rounds_done} changed nothing, no update counted"
        yield Notice(f"{text}: {why}" if why else text)


def logit_warnings(transport: Transport, scores: Scores, *, is_local: bool) -> Iterator[str]:
    """Warn if a binary task on logits predicts no 0, and no output lies outside [0, 1] (collective)."""
    accuracy = scores.accuracy
    f1 = scores.f1
    # Without true negatives, accuracy = TP / n and F1 = 2 TP / (n + TP), which gives this equality.
    if accuracy and f1 and accuracy < 1 and isclose(f1, 2 * accuracy / (1 + accuracy)):
        # Under data.local, a site keeps the range of its outputs to itself.
        in_range = [scores.in_unit_range] if is_local else allgather_json(transport, scores.in_unit_range)
        if True in in_range and False not in in_range:
            yield (
                "the model's output is above 0 for every test target of 0. If its outputs are "
                "probabilities and no logits, the scores are wrong: return torch.logit(outputs, 1e-6)."
            )


class CheckpointWatch:
    """Says once what to set if checkpoints have taken minutes, and over a tenth of the time."""

    def __init__(self, settings: CheckpointSection) -> None:
        self._settings = settings
        self._writing = 0.0
        self._has_warned = False

    def notices(self, seconds: float, elapsed: float, rounds: int, *, timed: bool) -> Iterator[Notice]:
        """Count a checkpoint of so many ``seconds``, after this job's ``elapsed`` seconds and ``rounds``."""
        if timed and self._settings.seconds == "auto":  # That interval follows the cost by itself.
            return
        self._writing += seconds
        # A resumed job may write its first checkpoint after only a part of the interval.
        is_typical = timed or rounds >= (self._settings.every or inf)
        is_slow = self._writing > max(_SLOW_CHECKPOINTS, _CHECKPOINT_SHARE * elapsed)
        if is_typical and is_slow and not self._has_warned:
            self._has_warned = True
            if timed:
                remedy = "checkpoint.seconds"
            else:
                remedy = "checkpoint.every, or set it to null for timed ones only"
            yield Notice(
                f"warning: checkpoints have taken {format_seconds(self._writing)}, which is "
                f"{self._writing / elapsed:.0%} of the time. Raise {remedy}."
            )


class AttributeWatch:
    """Says once for each attribute that a local function changes that no score sees the change."""

    def __init__(self, attributes: PartyAttributes) -> None:
        self._attributes = attributes
        self._named: set[str] = set()

    def notices(self, _record: Mapping[str, Any]) -> Iterator[Notice]:
        """Yield a notice if the function has changed further attributes in the last round."""
        if names := self._attributes.set_by_function - self._named:
            self._named |= names
            yield Notice(
                f"training.local changes the model's {few(sorted(names))}. The scores, result.model and the "
                "model's file have the value with which the model was built. If predictions need the new "
                "value, use register_buffer, with a rule in training.buffers."
            )


class EvaluationWatch:
    """Says once what to set if evaluation takes longer than training."""

    def __init__(self, config: Config) -> None:
        self._last_round = config.rounds
        self._rounds = 0
        self._evaluations = 0
        self._training = self._evaluating = 0.0
        self._has_warned = False

    def notices(self, record: Mapping[str, Any]) -> Iterator[Notice]:
        """Count a round's record, and yield the notice when it is due."""
        self._rounds += 1
        self._training += record["seconds"]["train"]
        self._evaluating += record["seconds"]["evaluate"]
        if self._has_warned or "loss" not in record or record["round"] == self._last_round:
            return
        self._evaluations += 1
        evaluation_seconds = self._evaluating / self._evaluations
        round_seconds = self._training / self._rounds
        if (
            round_seconds
            and evaluation_seconds >= _SLOW_EVALUATION
            and self._evaluating > max(self._training, _SLOW_EVALUATIONS)
        ):
            self._has_warned = True
            every = ceil(4 * evaluation_seconds / round_seconds)
            yield Notice(
                f"an evaluation takes {format_seconds(evaluation_seconds)}, and a round's training "
                f"{format_seconds(round_seconds)}. With evaluate.every={every} it would cost a "
                "quarter of the training. A smaller test set helps too, and so may evaluate.parties=false."
            )
