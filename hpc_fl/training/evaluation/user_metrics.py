"""Users' evaluation metrics, computed exactly over the test samples of all ranks.

A metric whose state is a sum is updated on every rank, and the states are added. For any other metric the
predictions are gathered, and rank 0 computes it once.
"""

from __future__ import annotations

import logging
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from io import BytesIO
from math import nan, prod
from typing import Any, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from hpc_fl.comm.control import allgather_bytes, allgather_json
from hpc_fl.comm.gate import declare, gate_of
from hpc_fl.comm.gate.kinds.scores import METRIC_RESULTS, METRIC_STATES
from hpc_fl.comm.threads.transport import solo
from hpc_fl.comm.transport import Transport
from hpc_fl.core.signatures import signature
from hpc_fl.core.telemetry.ledger import Ledger, ring_bytes
from hpc_fl.errors import ConfigError, EvaluationError
from hpc_fl.training.evaluation.measure import Sum
from hpc_fl.training.evaluation.nan_metrics import NanMetrics
from hpc_fl.training.objectives.losses import IGNORED
from hpc_fl.training.objectives.target_shapes import is_column, metric_target_shape

_log = logging.getLogger(__name__)

Metric: TypeAlias = Any
"""A function of (outputs, targets), or an object with ``update(outputs, targets)`` and ``compute()``."""


def by_position(outputs: Tensor, targets: Tensor, classes_first: bool = False) -> tuple[Tensor, Tensor]:
    """Flatten class predictions to logits (n, C) and labels (n,), and drop those that are ignored.

    Logits with ``classes_first`` keep their shape, which metrics of segmentation expect.
    """
    if classes_first or targets.is_floating_point() or outputs.shape[:-1] != targets.shape:
        return outputs, targets
    counted = targets != IGNORED
    return outputs[counted], targets[counted]


def is_stateful(metric: object) -> bool:
    """Return whether ``metric`` is an object that is updated batch by batch."""
    methods = getattr(metric, "update", None), getattr(metric, "compute", None)
    return not isinstance(metric, type) and all(map(callable, methods))


def _summable_names(metric: object) -> Sequence[str]:
    """Return the attributes that hold the metric's whole state as sums, or nothing if it has other state."""
    if not is_stateful(metric):
        return ()
    if (declared := getattr(metric, "summable", None)) is not None:
        return tuple(declared)
    reductions: Mapping[str, object] = getattr(metric, "_reductions", {})  # as torchmetrics records them
    all_are_sums = all(
        getattr(reduce, "__name__", "") == "dim_zero_sum" and isinstance(getattr(metric, name), Tensor)
        for name, reduce in reductions.items()
    )
    has_nested_metrics = isinstance(metric, nn.Module) and any(map(is_stateful, metric.children()))
    return tuple(reductions) if all_are_sums and not has_nested_metrics else ()


def _takes_targets_first(function: Metric) -> bool:
    """Return whether a function has scikit-learn's order of arguments, which would be silently swapped."""
    try:
        return next(iter(signature(function).parameters), None) == "y_true"
    except TypeError, ValueError:  # A compiled function may have no signature.
        return False


def _pristine(name: str, metric: Metric) -> Metric:
    """Return a function as it is, and an empty copy of an object that does not communicate by itself."""
    if not is_stateful(metric):
        if not callable(metric) or isinstance(metric, type):
            raise ConfigError(
                f"metric {name!r}: got a {type(metric).__name__}; expected a function of (outputs, targets), "
                "or an object with update(outputs, targets) and compute()"
            )
        if _takes_targets_first(metric):
            raise ConfigError(
                f"metric {name!r}: its first argument is y_true, but a metric gets (outputs, targets). Wrap "
                "it: lambda outputs, targets: score(targets, outputs), with outputs.argmax(-1) for classes."
            )
        return metric
    metric = deepcopy(metric)
    if hasattr(metric, "reset"):
        metric.reset()
    if isinstance(metric, nn.Module):
        for part in metric.cpu().modules():
            if hasattr(part, "sync_on_compute"):  # torchmetrics would use torch.distributed's default group.
                vars(part).update(sync_on_compute=False, _to_sync=False)
    return metric


def _computed(metric: Metric, outputs: Tensor, targets: Tensor) -> Any:
    """Return a metric's result for these predictions alone. An object with a state is not changed."""
    if not is_stateful(metric):
        return metric(outputs, targets)
    metric = deepcopy(metric)
    metric.update(outputs, targets)
    return metric.compute()


class UserMetrics:
    """Computes named metrics from the batches that the ranks observe.

    Args:
        metrics: The metrics by name.
        transport: The ranks that evaluate together.
        ledger: Counts the bytes that are sent.
        secure_sum: Adds the states under masks. None adds them as they are.

    Attributes:
        unsummable: The names of the metrics that need all predictions in one place.
        replicated: Set this if every rank observes all test samples, so that nothing has to be sent.
        site: Set this to the rank's name if its test samples are one site's own. A state with a NaN is then
            left out of the sum.
        classes_first: Set this if the logits are (b, C, ...).
        has_flattened: Whether this rank has observed samples with several labels each, such as tokens.
        names: The names of the scores. A metric that returns a mapping has ``metric/key`` for each entry.

    Raises:
        ConfigError: If a metric is neither a function nor an object with ``update`` and ``compute``.
    """

    def __init__(
        self,
        metrics: Mapping[str, Metric],
        transport: Transport,
        ledger: Ledger,
        secure_sum: Sum | None = None,
    ) -> None:
        self._metrics = {name: _pristine(name, metric) for name, metric in metrics.items()}
        self._sums = {
            name: states for name, metric in self._metrics.items() if (states := _summable_names(metric))
        }
        self._transport = declare(transport, METRIC_RESULTS)
        self._ledger = ledger
        self._add = secure_sum or self._plain_sum
        self.unsummable = [name for name in metrics if name not in self._sums]
        self.replicated = self.classes_first = False
        self.site: str | None = None
        self._nan_metrics = NanMetrics(transport)
        self.has_flattened = False
        self._flat: dict[str, bool] = {}  # By metric, whether it takes targets (n, 1) as (n,).
        self.names = tuple(metrics)
        self._reset()

    def _reset(self) -> None:
        self._running = {name: deepcopy(self._metrics[name]) for name in self._sums}
        self._kept: list[tuple[Tensor, Tensor]] = []
        self._observed = False
        self._without_state = set[str]()  # The metrics whose state is NaN at every site.
        self._failure: tuple[str, Exception] | None = None

    def alone(self) -> UserMetrics:
        """Return these metrics for predictions that this rank scores by itself, without any message."""
        local = UserMetrics(self._metrics, solo(), Ledger())
        local.classes_first = self.classes_first
        local._flat = self._flat
        return local

    def higher_is_better(self, name: str) -> bool | None:
        """Return what the metric of a score says about its direction, or None if it says nothing."""
        direction = getattr(self._metrics.get(name), "higher_is_better", None)
        return direction if isinstance(direction, bool) else None

    def observe(self, outputs: Tensor, targets: Tensor) -> None:
        """Add a batch of this rank. A metric's failure is raised by :meth:`compute`, on all ranks."""
        labels_per_sample = prod(targets.shape[1:])
        outputs, targets = (part.cpu() for part in by_position(outputs, targets, self.classes_first))
        self.has_flattened |= labels_per_sample > 1 and targets.dim() == 1
        if not len(targets):
            return
        self._observed = True
        if self.unsummable:
            self._kept.append((outputs, targets))
        for name, metric in self._running.items():
            with self._guard(name):
                metric.update(outputs.clone(), self._targets_for(name, outputs, targets))

    def _targets_for(self, name: str, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return a copy of the targets, as (n,) instead of (n, 1) if the metric was written for that."""
        if is_column(targets) and name not in self._flat:
            metric = partial(_computed, self._metrics[name])
            self._flat[name], notice = metric_target_shape(name, metric, outputs, targets)
            if notice:
                _log.info(notice)
        return (targets.squeeze(1) if self._flat.get(name) else targets).clone()

    def compute(self) -> dict[str, float]:
        """Return the scores of all batches since the last call. Every rank must call this, and gets the same.

        Raises:
            EvaluationError: On every rank, if a metric fails or returns something other than numbers.
        """
        try:
            if self._transport.size > 1 and not self.replicated:
                self._add_states()
                self._gather_predictions()
            # Rank 0 computes the scores, and every rank takes them from its reply.
            scores: dict[str, float] = self._agree(self._scores() if self._transport.rank == 0 else {})[0]
        finally:
            self._reset()
        self.names = tuple(scores)
        return scores

    def try_locally(self, most: int) -> None:
        """Check the metrics on this rank's batches, and send only the scores' names (collective).

        Warns of a metric whose state has more than ``most`` numbers, since its total can show single rows.

        Raises:
            HpcFlError: On every rank, if a metric fails on a batch, or cannot be computed on any rank.
        """
        try:
            self._agree(None)  # This raises a failure that any rank had while it observed its batches.
            self._warn_of_detail(most)
            names = list(self._scores()) if self._observed else []
            # A metric can be undefined for one site's samples, such as a recall without positives.
            failure = self._failure
            self._failure = None
            names_by_rank = [
                rank_names for rank_names in self._agree(None if failure else names) if rank_names
            ]
            if not names_by_rank:  # No rank could compute the metrics, so the failure is raised after all.
                self._failure = failure
                self._agree(None)
        finally:
            self._reset()
        self.names = tuple(dict.fromkeys(name for rank_names in names_by_rank for name in rank_names))

    def _warn_of_detail(self, most: int) -> None:
        if not self._observed:
            return
        for name, states in self._sums.items():
            size = max(torch.as_tensor(getattr(self._running[name], state)).numel() for state in states)
            if size > most:
                _log.warning(
                    f"warning: the state of metric {name!r} has {size} numbers. Each site's share is masked, "
                    "but the totals of many rounds can reveal single held-out rows. Use fewer thresholds, or "
                    "the built-in score (evaluate.monitor: auroc)."
                )

    def _scores(self) -> dict[str, float]:
        scores: dict[str, float] = {}
        for name in self._metrics:
            with self._guard(name):
                if name in self._without_state:
                    scores |= dict.fromkeys(self._score_names(name), nan)
                else:
                    scores |= _as_scores(name, self._value(name))
        return scores

    def _score_names(self, name: str) -> list[str]:
        """Return the names of the scores that a metric has had so far."""
        return [score for score in self.names if score == name or score.startswith(f"{name}/")]

    @contextmanager
    def _guard(self, name: str) -> Iterator[None]:
        """Catch an error of the metric ``name``, and keep the first such error for :meth:`_agree`."""
        try:
            yield
        except Exception as error:  # The other ranks wait for this one, so it must continue.
            self._failure = self._failure or (name, error)

    def _agree(self, value: Any) -> list[Any]:
        """Return every rank's ``value``, or raise the first failure of any rank (collective)."""
        name, error = self._failure or ("", None)
        reason = f"{type(error).__name__}: {str(error).strip().partition(chr(10))[0]}"
        # A site keeps the error's text, which may quote its samples.
        if gate_of(self._transport) is not None:
            sent_reason = f"{type(error).__name__} on rank {self._transport.rank}, which prints it"
        else:
            sent_reason = reason
        replies = allgather_json(self._transport, (value, name, sent_reason))

        # This rank's own failure comes first, with its full text. An empty name means no failure.
        failures = [(name, reason), *((name, reason) for _, name, reason in replies)]
        for name, reason in failures:
            if name:
                raise EvaluationError(
                    f"metric {name!r} failed ({reason}). A metric gets CPU tensors (outputs, targets), for "
                    "classes logits (n, C) and labels (n,), and returns a number or a mapping of numbers. If "
                    "collate_fn mixes the labels, as MixUp does, give from_torch a plain test_collate_fn."
                ) from error
        return [value for value, _, _ in replies]

    def _add_states(self) -> None:
        """Replace each summable state by its initial value plus the changes of all ranks (collective)."""
        places = [(name, state) for name, states in self._sums.items() for state in states]
        changes = []
        for name, state in places:
            with self._guard(name):
                current, initial = (
                    getattr(metrics[name], state) for metrics in (self._running, self._metrics)
                )
                changes.append(torch.as_tensor(current, dtype=torch.float64) - torch.as_tensor(initial))

        if self.site is not None and self._sums and self._failure is None:
            changes.append(self._leave_out_nan([name for name, _ in places], changes, self.site))

        # A state may take its shape from the first batch, which a rank without samples has not seen.
        shapes = self._agree([list(change.shape) for change in changes])
        changes = [
            change.expand(max(rank_shapes, key=lambda shape: (prod(shape), len(shape))))
            for change, *rank_shapes in zip(changes, *shapes, strict=True)
        ]
        if not changes:
            return

        # Sum all changes in one message, and write the totals back.
        joined = self._add(torch.cat([change.flatten() for change in changes]).numpy())
        parts = np.split(joined, np.cumsum([change.numel() for change in changes])[:-1])
        if self.site is not None:
            changes.pop()
            marks = zip(self._sums, parts.pop(), strict=True)
            self._without_state = {name for name, mark in marks if mark == 0}
        for (name, state), change, summed in zip(places, changes, parts, strict=True):
            total = torch.from_numpy(summed).reshape(change.shape)
            current, initial = (getattr(metrics[name], state) for metrics in (self._running, self._metrics))
            setattr(self._running[name], state, _like(current, total + torch.as_tensor(initial)))

    def _leave_out_nan(self, names: Sequence[str], changes: Sequence[Tensor], site: str) -> Tensor:
        """Zero all ``changes`` of each metric that has a NaN in one. ``names`` has each change's metric.

        Returns:
            A mark for each summable metric: NaN if this site has a state to add, and otherwise 0. The sum of
            the marks shows whether any site has one, but not how many.
        """
        undefined = {name for name, change in zip(names, changes, strict=True) if change.isnan().any()}
        for name, change in zip(names, changes, strict=True):
            if name in undefined:
                change.zero_()
                self._nan_metrics.warn(name, site)
        marks = [nan if self._observed and name not in undefined else 0.0 for name in self._sums]
        return torch.tensor(marks, dtype=torch.float64)

    def _plain_sum(self, values: NDArray[Any]) -> NDArray[Any]:
        declare(self._transport, METRIC_STATES).allreduce(values)
        self._ledger.add("control", ring_bytes(values.nbytes, self._transport.size))
        return values

    def _gather_predictions(self) -> None:
        """Give rank 0 the outputs and targets of all ranks, in the order of the ranks (collective)."""
        if not self.unsummable:
            return
        message = BytesIO()
        with self._guard(self.unsummable[0]):
            for part in zip(*self._kept, strict=True):
                np.save(message, torch.cat(part).numpy(), allow_pickle=False)
        self._agree(None)

        self._ledger.add("measuring", (self._transport.size - 1) * message.tell())
        files = [
            BytesIO(payload) for payload in allgather_bytes(self._transport, message.getvalue()) if payload
        ]
        files_to_read = files if self._transport.rank == 0 else []
        # Each rank's file holds two arrays in a row: its outputs, and then its targets.
        self._kept = [
            (torch.from_numpy(np.load(file)), torch.from_numpy(np.load(file))) for file in files_to_read
        ]

    def _value(self, name: str) -> Any:
        if name in self._running:
            with warnings.catch_warnings():  # This rank may have had no batch of its own.
                warnings.filterwarnings("ignore", ".*was called before the ``update`` method")
                return self._running[name].compute()
        if not self._kept:
            raise ValueError("no test sample has a label that is not ignored")
        outputs, targets = (torch.cat(part) for part in zip(*self._kept, strict=True))
        return _computed(self._metrics[name], outputs, self._targets_for(name, outputs, targets))


def _like(state: Any, total: Tensor) -> Any:
    """Return the float64 ``total`` in the type of a metric's ``state``, unless that would round it."""
    is_integral = bool((total == total.round()).all())
    if isinstance(state, Tensor):
        return total.to(state.dtype) if is_integral or state.is_floating_point() else total
    return total.numpy() if isinstance(state, np.ndarray) or total.dim() else total.item()


def _as_scores(name: str, value: Any) -> dict[str, float]:
    if isinstance(value, Mapping):
        parts = (_as_scores(f"{name}/{key}", entry) for key, entry in value.items())
        return {key: score for part in parts for key, score in part.items()}
    number = torch.as_tensor(value, dtype=torch.float64)
    if number.numel() != 1:
        raise ValueError(f"it returned {number.numel()} numbers: average them, or name each in a dictionary")
    return {name: number.item()}
