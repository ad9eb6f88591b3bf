"""Builds a run's evaluator and its users' metrics, and says what the scores leave out."""

from __future__ import annotations

import logging
import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Final, cast

from hpc_fl.comm.gate.kinds.scores import METRIC_STATES
from hpc_fl.comm.threads.transport import solo
from hpc_fl.config import Config
from hpc_fl.config.functions import import_function
from hpc_fl.config.modes import Mode
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.forward import ModelCall
from hpc_fl.core.signatures import signature
from hpc_fl.core.telemetry.run_warnings import recorded
from hpc_fl.core.telemetry.units import format_bytes
from hpc_fl.data.source import has_soft_labels
from hpc_fl.engine.addons.run_hooks import run_hooks
from hpc_fl.engine.assemble.context import RunContext
from hpc_fl.engine.assemble.training.masked_sums import masked_sum, masks_scores
from hpc_fl.engine.assemble.training.own_models import choose_own_test
from hpc_fl.engine.assemble.training.score_sample import full_score_cost, plan_party_scoring
from hpc_fl.engine.assemble.training.work import targets_of
from hpc_fl.engine.rounds.monitor import OWN
from hpc_fl.errors import ConfigError, few
from hpc_fl.strategies import Ensemble, Strategy
from hpc_fl.training.evaluation.ensemble import EnsembleEvaluator
from hpc_fl.training.evaluation.evaluate import Evaluator, Scores
from hpc_fl.training.evaluation.pooling import ScoreMasking
from hpc_fl.training.evaluation.targets import Target
from hpc_fl.training.evaluation.user_metrics import Metric, UserMetrics, is_stateful
from hpc_fl.training.executor import LocalBuffers
from hpc_fl.training.objectives.losses import CrossEntropy, CustomLoss, Loss
from hpc_fl.training.objectives.objective import OwnLoss, reads_batches, standard_loss

_log = logging.getLogger(__name__)
_FULL_BATCH_PART: Final = 256
"""The size of an evaluation batch that is read on demand, if training has no batch size."""


def make_metrics(context: RunContext, given: Mapping[str, Metric] | None) -> UserMetrics | None:
    """Return the metrics of ``evaluate.metrics`` and the ``given`` ones, or None if there are none.

    Raises:
        ConfigError: If a metric cannot be loaded or used, or would send predictions that must stay private.
    """
    config = context.config
    named = context.config.evaluate.metrics
    if not isinstance(given, Mapping | None) or not all(isinstance(name, str) for name in given or ()):
        raise ConfigError(f"metrics: got {given!r:.60}; expected a dictionary such as {{'f1': function}}")
    if given and context.scorer is not None:
        raise ConfigError(
            "metrics: given with evaluate.function, which computes all scores. Return the metrics from it."
        )

    by_name = {name: _load_metric(name, path) for name, path in named.items()} | dict(given or {})
    if config.mode is Mode.VERTICAL:
        _require_auroc(config, by_name, targets_of(context.parties.recipe, context.work.loss))
    if not by_name:
        return None
    if config.mode is Mode.VERTICAL:  # The label owner has all predictions, and computes the scores alone.
        return UserMetrics(by_name, solo(), context.ledger)

    # A metric whose state is no sum needs all predictions in one place. If they must stay on their ranks,
    # every rank computes it on the whole shared test set instead.
    masked = masked_sum(context.transport, context.ledger, METRIC_STATES) if masks_scores(config) else None
    metrics = UserMetrics(by_name, context.transport, context.ledger, masked)
    if config.data.local and context.parties.test is None:
        store = context.parties.store
        metrics.site = f"site {few([store.name_of(party) for party in store.party_ids])}"
    privacy_key: str | None = None
    if config.data.local:
        privacy_key = "data.local"
    elif config.exchange.secure:
        privacy_key = "exchange.secure"
    if privacy_key and metrics.unsummable and context.transport.size > 1:
        if context.parties.test is None:
            raise ConfigError(
                f"metrics {few(metrics.unsummable)}: under {privacy_key} no prediction or label may leave "
                "its rank, but these metrics need all of them in one place. Use metrics whose state is a "
                "sum, such as torchmetrics' F1Score or AUROC(thresholds=...), or give all ranks a shared "
                "test set."
            )
        metrics.replicated = True
    return metrics


def _load_metric(name: str, path: str) -> Metric:
    """Import a metric. A class, or a function without required arguments, is called to make it."""
    imported = import_function(path, f"evaluate.metrics.{name}")
    if is_stateful(imported):
        return imported
    try:
        signature(imported).bind()  # This fails if the function requires arguments.
    except TypeError, ValueError:
        return imported
    return imported()


def evaluation_loss(loss: Loss) -> Loss:
    """Return the loss that scores report, which is not weighted by class frequency."""
    return getattr(loss, "plain", loss)


def evaluation_batch(context: RunContext) -> int:
    """Return a batch size that is known to fit into memory."""
    batched = any(
        reads_batches(context.model, store) for store in (context.parties.store, context.parties.judged)
    )
    return context.config.training.batch_size or (_FULL_BATCH_PART if batched else 1)


def make_evaluator[E: Evaluator](
    kind: type[E], context: RunContext, metrics: UserMetrics | None, **options: Any
) -> E:
    """Build an evaluator, and try it on the initial model. Every rank must call this.

    Raises:
        ConfigError: If the run watches a score that it does not have.
        HpcFlError: If a metric fails.
    """
    parties = context.parties
    scoring = plan_party_scoring(context)
    has_metrics = metrics is not None or context.scorer is not None
    spread = scoring.enabled
    sampled = None if scoring.test_sample is None else scoring.test_sample.size
    own_test = choose_own_test(context, has_metrics=has_metrics, scores_parties=spread, sampled=sampled)
    if own_test is None and context.shares_nothing:
        raise ConfigError(
            "training.personal: it matches every parameter, but there are no test samples on which the "
            "parties' own models can be scored. Give the data a shared test set."
        )
    # A model that sets attributes may carry state from batch to batch. And the comparison of a joined batch
    # rewinds the generators, from which a background thread draws its dropout masks.
    rules = context.executors.attributes
    joins = not ((rules and rules.set_by_forward) or context.config.mode.trains_in_background)
    evaluator = kind(
        context.model,
        evaluation_loss(context.work.loss),
        parties.test,
        parties.judged,
        context.buffers,
        context.transport,
        context.ledger,
        spread=spread,
        fits=evaluation_batch(context),
        batch_size=context.config.evaluate.batch_size,
        joins=joins,
        metrics=metrics,
        people=parties.people,
        local=context.config.data.local,
        masking=_masking(context),
        own_test=own_test,
        sample=scoring.sample,
        test_sample=scoring.test_sample,
        full_cost=full_score_cost(context, scoring, own_test),
        function=context.scorer,
        validation=context.validation,
        **options,
    )

    if context.scorer is None:
        _require_auroc(context.config, () if metrics is None else metrics.names, evaluator.targets)
    if evaluator.pooling.withheld is not None:
        _require_watched_score(context.config, evaluator)
        if context.world.rank == 0:
            _log.warning(recorded(f"warning: the run withholds {evaluator.pooling.withheld}"))

    _warn_of_misread_soft_labels(context)  # Such a model may fail on the test set's classes below.
    if _knows_watched_scores(context):
        return evaluator

    # Sites send nothing about their own test samples before the first round, whose sum their rules record.
    is_confidential = parties.test is None and (context.config.data.local or evaluator.masking is not None)
    if context.continues or is_confidential:
        evaluator.try_metrics()
    else:
        evaluator.score_initial()
    if context.scorer is not None:  # Only a call tells the names of its scores.
        _require_auroc(context.config, context.scorer.names, ())
    return evaluator


def _warn_of_misread_soft_labels(context: RunContext) -> None:
    task = context.model.call.task
    is_other_task = isinstance(context.work.loss, OwnLoss) and task in ("bce", "mse")
    if is_other_task and has_soft_labels(context.parties.dataset.train) and context.world.rank == 0:
        text = (
            f"warning: the targets are soft class labels, but the model's own loss for them is {task}. For a "
            "classifier, set training.loss=cross_entropy."
        )
        _log.warning(recorded(text))


def _knows_watched_scores(context: RunContext) -> bool:
    """Return whether a resumed run's function has already returned the scores that the run watches.

    If it has not, the function may have been changed to return them, which only a call can tell.
    """
    scorer = context.scorer
    if scorer is None or not scorer.is_resumed:
        return False
    known = {"loss", *scorer.names}
    if scorer.has_accuracy:
        known.add("accuracy")
    elif context.config.stop is not None and context.config.stop.accuracy is not None:
        return False
    monitor = context.config.evaluate.monitor
    return monitor is None or monitor in known or monitor.removeprefix(OWN) in known


def _masking(context: RunContext) -> ScoreMasking | None:
    return run_hooks().make_masking(context) if masks_scores(context.config) else None


def _require_auroc(config: Config, metrics: Collection[str], targets: Sequence[Target]) -> None:
    """Raise :class:`ConfigError` if ``evaluate.monitor`` names the built-in AUROC and the run has none."""
    binary = len(targets) == 1 and targets[0].positive
    if config.evaluate.monitor == "auroc" and "auroc" not in metrics and not binary:
        raise ConfigError(
            "evaluate.monitor: got 'auroc', which is built in only for one global model on a preprocessed "
            "table (data.prepare=auto) with one target of two classes. Add it to evaluate.metrics, or "
            "monitor the loss."
        )


def _require_watched_score(config: Config, evaluator: Evaluator) -> None:
    """Raise :class:`ConfigError` if early stopping or the monitor depends on a score that is withheld."""
    monitor = config.evaluate.monitor
    user_metrics = () if evaluator.metrics is None else evaluator.metrics.names
    is_basic_score = monitor in (None, "accuracy", "loss", "own_accuracy", "own_loss")
    by_class = monitor in user_metrics or not is_basic_score
    if by_class or (evaluator.pooling.withholds_all and (monitor or config.stop)):
        raise ConfigError(
            f"{'evaluate.monitor' if monitor else 'stop'}: it needs a score that the run does not have. "
            f"Secure aggregation withholds {evaluator.pooling.withheld}. Hold out more rows "
            "(data.holdout), or remove the setting."
        )


def score_model(context: RunContext, model: FlatModel, loss: Loss) -> Scores:
    """Score another model, such as a student, on the run's test samples. Every rank must call this."""
    parties = context.parties
    return Evaluator(
        model,
        loss,
        parties.test,
        parties.judged,
        LocalBuffers(model),
        context.transport,
        context.ledger,
        spread=False,
        fits=evaluation_batch(context),
        batch_size=context.config.evaluate.batch_size,
        people=parties.people,
        masking=_masking(context),
    )()


def make_global_evaluator(context: RunContext, strategy: Strategy, metrics: UserMetrics | None) -> Evaluator:
    """Build the evaluator of a global model, or of an ensemble. Every rank must call this."""
    call = context.model.call
    targets: Sequence[Target] = ()
    if call.plain or (call.logits_apart and call.task is not None):  # These scores call the model on x alone.
        recipe = context.parties.recipe
        if not (context.config.data.local and recipe and recipe.plain):  # Sites send no score unasked.
            targets = targets_of(recipe, standard_loss(context.work.loss))
    if context.shares_nothing:  # These are scores of one model.
        targets = ()
    if not strategy.is_of_family("ensemble"):
        return make_evaluator(Evaluator, context, metrics, targets=targets)
    if context.parties.test is None:
        raise ConfigError(
            "strategy: ensemble is measured on held-out samples that all ranks have: set data.test"
        )
    loss = standard_loss(evaluation_loss(context.work.loss))
    combine = cast(Ensemble, strategy).combine
    if combine == "vote" and type(loss) is not CrossEntropy:
        raise ConfigError(
            "strategy.combine: got 'vote', which needs cross-entropy over classes in the logits' last "
            "dimension; expected mean"
        )

    ranks = context.world.local_size
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    needed = 4 * context.model.n * context.config.parties * ranks
    if needed > memory:
        raise ConfigError(
            f"strategy: ensemble has {context.config.parties} models on each rank, {format_bytes(needed)} "
            f"for {ranks} ranks on a machine with {format_bytes(memory)}: take fewer parties, or strategy: "
            "distil"
        )
    options = {"placement": context.parties.placement, "combine": combine}
    return make_evaluator(EnsembleEvaluator, context, metrics, **options)


def evaluation_notices(context: RunContext) -> Iterator[str]:
    """Yield a sentence for each way of calling or scoring the model that the user may not expect.

    Every rank must exhaust the iterator.
    """
    config = context.config
    call = context.model.call
    loss = context.work.loss
    if not config.calls_model:
        return
    if (rules := context.executors.attributes) is not None and rules.read_in_evaluation:
        yield (
            f"warning: the model's predictions read {few(rules.read_in_evaluation)}, which each party "
            "changes in training. The scores, result.model and the model's file have the value with which "
            "the model was built. To average and save a tensor, use register_buffer."
        )
    if call.dropped:
        yield f"the model does not take the batch entries {few(sorted(call.dropped))}, which are left out"
    if call.unused_loss and config.training.local is None:
        yield (
            "warning: the model returns a loss that does not depend on the targets. Training ignores that "
            "loss. To use it, give forward() an argument 'labels', and return the whole loss."
        )
    if isinstance(loss, CustomLoss) and loss.notice:
        yield loss.notice
    if loss.reduces and config.training.accumulate > 1:
        yield "training.loss returns a batch's scalar, so training.accumulate takes the mean of these scalars"
    if call.own_loss and config.training.balance_classes:
        yield "warning: training.balance_classes replaces the model's own loss by a weighted cross-entropy"
    if isinstance(loss, OwnLoss):
        yield from _own_loss_notices(call, loss, is_scored=context.scorer is None)
    elif call.shifted:
        yield "the model shifts its labels, so training.loss gets logits and labels that are already aligned"
    yield from _party_score_notices(context)


def metric_notices(metrics: UserMetrics | None) -> Iterator[str]:
    """Yield a sentence if the metrics, which have been tried, do not see where a sample ends."""
    if metrics is not None and metrics.has_flattened:
        yield (
            "metrics get flattened tokens: logits (tokens, classes) and labels (tokens,), without ignored "
            "labels. For a score of whole sequences, such as exact match, pass a function as evaluate=."
        )


def _party_score_notices(context: RunContext) -> Iterator[str]:
    config = context.config
    judged = context.parties.judged
    scoring = plan_party_scoring(context)
    # Unnamed parties of a regression have no score, unless they have models of their own.
    has_scores = context.work.loss.classifies or judged.names or config.mode is Mode.GOSSIP
    limits = scoring.describe_limits()
    if config.evaluate.parties and judged.on_demand and not scoring.enabled:
        yield "parties are not scored on their training samples (evaluate.parties): rounds read few"
    elif limits and has_scores:
        last_round = ""
        if full_score_cost(context, scoring, None) is not None:
            last_round = "The last round takes all samples, if that adds at most a tenth to the run. "
        yield (
            f"the parties' scores come from a fixed sample: {limits}. {last_round}"
            "evaluate.samples sets another number, or all."
        )


def _own_loss_notices(call: ModelCall, loss: OwnLoss, *, is_scored: bool) -> Iterator[str]:
    shift = ", in which each position predicts the next label" if call.shifted else ""
    yield f"training uses the model's own loss{shift}"
    if not is_scored:
        return
    if call.trains_for_loss:
        yield (
            "the model returns its loss only in training mode, so evaluation uses that mode too, except "
            "in single layers such as BatchNorm and dropout"
        )
    if not call.additive:
        yield (
            "warning: the model's loss is not a plain mean over samples or labels, so the reported loss "
            "and training.accumulate weight its batch means, and depend a little on the batches"
        )
    if loss.standard is None and not loss.classifies:
        yield "no accuracy is measured, because the model's logits are not class scores for its targets"
