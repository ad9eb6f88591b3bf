"""Keeps inside a party the metrics of torchmetrics that store each row's prediction and label, as AUROC does.

A metric that only adds up counts, as Accuracy does, still spans all ranks, and so stays exact.
"""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from math import nan
from typing import Any, Final

from torch import Tensor, nn
from torch import distributed as dist
from torch.utils._pytree import tree_flatten, tree_unflatten

from hpc_fl.integrations.packages import import_framework
from hpc_fl.integrations.shared_data import mean_by_rows

_TORCHMETRICS: Final = import_framework("torchmetrics")


def confine_metrics(module: nn.Module, party: Callable[[], dist.ProcessGroup | None]) -> ExitStack:
    """Extend ``compute`` of the module's metrics, until the returned stack is closed.

    Args:
        module: The LightningModule.
        party: Returns this party's group, or None while all parties work on the same data set.
    """
    undo = ExitStack()
    metrics: list[Any] = [layer for layer in module.modules() if isinstance(layer, _TORCHMETRICS.Metric)]
    for metric in metrics:
        stores_rows = any(isinstance(default, list) for default in metric._defaults.values())
        if stores_rows and metric.process_group is None:
            undo.callback(vars(metric).update, compute=metric.compute)
            metric.compute = partial(_compute_inside, metric, metric.compute, party)
    return undo


def _compute_inside(metric: Any, compute: Callable[[], Any], party: Callable[[], Any]) -> Any:
    """Compute a metric on the party's rows, and average its scalars over the parties by rows (collective)."""
    group = party()
    # The value of a single batch, and a cached value, involve no other rank.
    if group is None or not metric._to_sync or metric._computed is not None:
        return compute()

    stored = next(state for state in metric.metric_state.values() if isinstance(state, list))
    rows = sum(len(part) if isinstance(part, Tensor) and part.ndim else 1 for part in stored)
    metric.process_group = group
    try:
        leaves, structure = tree_flatten(_without_absent_classes(metric, compute()))
    finally:
        metric.process_group = None

    # A curve is not sent, because its thresholds are predictions.
    indices = {
        f"{type(metric).__name__}[{index}]": index
        for index, leaf in enumerate(leaves)
        if isinstance(leaf, Tensor) and leaf.is_floating_point() and leaf.ndim == 0
    }
    means = mean_by_rows({name: leaves[index].item() for name, index in indices.items()}, rows)
    for name, index in indices.items():
        if name in means:
            leaves[index] = leaves[index].new_tensor(means[name])
    result = tree_unflatten(leaves, structure)
    if metric.compute_with_cache:
        metric._computed = result
    return result


def _without_absent_classes(metric: Any, score: Any) -> Any:
    """Return an AUROC or an average precision over the party's classes, or NaN without any (collective).

    torchmetrics counts a class that it cannot score as 0, and parties often lack a class.
    """
    kinds = _TORCHMETRICS.classification
    is_auroc = isinstance(metric, kinds.BinaryAUROC | kinds.MulticlassAUROC | kinds.MultilabelAUROC)
    is_precision = isinstance(metric, kinds.BinaryAveragePrecision | kinds.MultilabelAveragePrecision)
    average = getattr(metric, "average", "macro")
    if not (is_auroc or is_precision) or average not in ("macro", "weighted"):
        return score
    if not isinstance(score, Tensor):  # A subclass may return several scores.
        return score

    with metric.sync_context():
        targets = _TORCHMETRICS.utilities.dim_zero_cat(metric.target)
    if isinstance(metric, kinds.MulticlassAUROC):
        positives = targets.long().bincount(minlength=metric.num_classes)
        negatives = len(targets) - positives
    else:
        positives = (targets == 1).sum(0)
        negatives = (targets == 0).sum(0)
    is_scored = (positives > 0) & (is_precision | (negatives > 0))
    weights = positives if average == "weighted" else positives.new_ones(positives.shape)
    scored_share = (weights * is_scored).sum() / weights.sum()
    return score / scored_share if is_scored.any() else score.new_tensor(nan)
