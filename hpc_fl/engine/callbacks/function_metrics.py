"""Records the means of the metrics that a local training function has returned, and warns of lost steps."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import isnan, nan
from typing import Any

from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.transport import Transport
from hpc_fl.data.source import Int64Array
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.exchange import ExchangeResult
from hpc_fl.training.evaluation.nan_metrics import NanMetrics
from hpc_fl.training.mail import Mail
from hpc_fl.training.rounding import FLOAT32_ADVICE, Rounding


@dataclass(eq=False)
class FunctionMetrics(Callback):
    """Adds ``train_metrics`` to each record: means by samples over the parties whose updates counted.

    A party's NaN is left out of a metric's mean.

    Attributes:
        returned: The metrics of each hosted party that has trained in the last round.
        sizes: The number of samples of every party.
        transport: The ranks, or None if nothing of a single party may leave its rank. There is then no
            warning either, because the weights that change depend on a party's samples.
        rounding: What 16-bit weights have kept of the hosted parties' steps.
        warn: Takes the warning that they have kept too little.
        name_of: Returns a party's name.
        mail: Says whether parties have set their weights. Those must not weigh the recorded loss.
    """

    may_run_late = True

    returned: dict[int, dict[str, float]]
    sizes: Int64Array
    transport: Transport | None
    rounding: Rounding
    warn: Callable[[str], None]
    name_of: Callable[[int], str]
    mail: Mail
    _has_warned: bool = False
    _entries: dict[str, Any] = field(default_factory=dict)
    # Gossip may train several rounds before it reports them. Their metrics wait here by round and party.
    _unreported: dict[int, dict[int, dict[str, float]]] = field(default_factory=dict)
    _running: int | None = None  # The round that has begun and has not been reported.

    def __post_init__(self) -> None:
        self._nan_metrics = None if self.transport is None else NanMetrics(self.transport)

    def before_round(self, round_: int) -> None:
        if self._running is not None:  # That round is reported late.
            self._unreported[self._running] = self._take_returned()
        self._running = round_

    def _take_returned(self) -> dict[int, dict[str, float]]:
        returned = self.returned.copy()
        self.returned.clear()
        return returned

    def after_round(self, round_: int, cohort: Sequence[int], result: ExchangeResult) -> None:
        # A function without a loss sends zeros, because a NaN would exclude its party.
        self._entries = {} if result.loss else {"train_loss": nan}
        returned = self._unreported.pop(round_) if round_ in self._unreported else self._take_returned()
        self._running = None
        if self.transport is not None:
            counted = sorted(returned.keys() & result.counted)
            terms = [self._term(party, returned[party]) for party in counted]
            report = _sums(terms), self.rounding.least_share(), self.mail.has_weights
            self.mail.has_weights = False
            rank_sums, shares, has_weights = zip(*allgather_json(self.transport, report), strict=True)
            self._warn_of_rounding(min(shares))
            means = {name: sum_ / size if size else nan for name, (sum_, size) in _sums(rank_sums).items()}
            loss = means.pop("loss", nan)
            if any(has_weights):
                self._entries = {"train_loss": loss}
            if means:
                self._entries["train_metrics"] = means

    def _term(self, party: int, metrics: Mapping[str, float]) -> dict[str, tuple[float, float]]:
        """Return (value times samples, samples) for each of a party's metrics, or zeros for a NaN."""
        assert self._nan_metrics is not None
        size = self.sizes[party]
        term = {}
        for name, value in metrics.items():
            if isnan(value) and name != "loss":
                self._nan_metrics.warn(name, f"party {self.name_of(party)}")
                term[name] = (0.0, 0.0)
            else:
                term[name] = (size * value, size)
        return term

    def _warn_of_rounding(self, share: float) -> None:
        if share < 0.5 and not self._has_warned:
            self._has_warned = True
            self.warn(
                f"training.local: a party's first round changed only {share:.1%} of the weights in the "
                "16-bit matrices that it trained. Unless most weights have no gradient, as with sparse "
                f"inputs, most steps were probably rounded away. {FLOAT32_ADVICE} The function must not cast "
                "the weights either, as TRL does to a QLoRA adapter unless bf16=False."
            )

    def metrics(self) -> Mapping[str, Any]:
        return self._entries


def _sums(terms: Iterable[Mapping[str, Sequence[float]]]) -> dict[str, tuple[float, float]]:
    """Add up the terms' pairs of (value times samples, samples) for each metric's name."""
    total: dict[str, tuple[float, float]] = defaultdict(lambda: (0.0, 0.0))
    for term in terms:
        for name, (sum_, size) in term.items():
            total[name] = total[name][0] + float(sum_), total[name][1] + float(size)
    return total
