"""The times to the target, which combine loss curves with step times, as records and as a table."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Final

from benchmarks.time_to_loss.experiment import Timing
from benchmarks.time_to_loss.methods import BF16, FREE, HOROVOD_FP32, METHODS, OUR_DEFAULT, POWERSGD
from benchmarks.time_to_loss.protocol import RANKS, Outcome, best_loss, crossing
from hpc_fl.bench.record import Record

_LOCAL_SGD: Final = "torch local SGD"
_PEERS_AT_100: Final = {_LOCAL_SGD: 0.75, POWERSGD: 0.75}
_PEERS_AT_1000: Final = {_LOCAL_SGD: 1.1, POWERSGD: 1.1}
_TARGETS: Final[Mapping[tuple[str, str], Mapping[str, float]]] = {
    ("minilm", "100mbit"): {**_PEERS_AT_100, FREE: 1.35, HOROVOD_FP32: 1 / 8},
    ("decoder", "100mbit"): {**_PEERS_AT_100, FREE: 1.7},
    ("minilm", "1gbit"): _PEERS_AT_1000,
    ("decoder", "1gbit"): _PEERS_AT_1000,
}
"""The most time of hpc_fl's fastest method relative to another's, by task and link. Other peers have 1."""
_DEFAULT_AHEAD_AT: Final = "1gbit"
"""The link on which the default of ``ddp.compress`` must be ahead of DDP's hooks."""


@dataclass(frozen=True)
class Link:
    """A workload's results on one link: each curve's outcome, and each installed method's timing."""

    workload: str
    rate: str
    outcomes: Mapping[str, Outcome]
    timings: Mapping[str, Timing]
    methods: Sequence[str] = tuple(METHODS)

    @property
    def baseline(self) -> str:
        """The method with which all times are compared."""
        return self.methods[0]

    def outcome(self, method: str) -> Outcome:
        """Return the outcome of the method's curve."""
        return self.outcomes[METHODS[method].curve]

    def seconds(self, method: str) -> float | None:
        """Return the mean time to the target, or None if the method is not installed or a seed missed it."""
        reached = self.outcome(method).steps is not None and method in self.timings
        return self.least_seconds(method) if reached else None

    def least_seconds(self, method: str) -> float:
        """Return a lower bound on the mean time, in which a seed that missed counts with its last step."""
        outcome = self.outcome(method)
        ends = (crossing(curve, outcome.target) or curve[-1] for curve in outcome.curves)
        return fmean(self.timings[method].until(point.step) for point in ends)

    def fastest(self) -> tuple[str, float] | None:
        """Return the method of hpc_fl that reaches the target first, and its time, or None if none does."""
        ours = {
            name: seconds for name in self.timings if METHODS[name].ours and (seconds := self.seconds(name))
        }
        return min(ours.items(), key=lambda pair: pair[1], default=None)

    def records(self) -> list[Record]:
        """Return each method's time to the target, and the comparisons of hpc_fl's fastest with the peers."""
        records = [
            self._record(f"{name}, time to target", self.seconds(name), name, self.baseline, None)
            for name in self.timings
            if self.outcome(name).steps
        ]
        records += self._default_records()
        # Horovod is among the methods only in the full search. case=default ends here.
        if (fastest := self.fastest()) is None or HOROVOD_FP32 not in self.methods:
            return records
        best, seconds = fastest
        targets = {name: None if name == FREE else 1.0 for name, method in METHODS.items() if not method.ours}
        targets |= _TARGETS.get((self.workload, self.rate), {})
        case = f"fastest of hpc_fl ({best})"
        return records + [self._record(case, seconds, best, peer, target) for peer, target in targets.items()]

    def _default_records(self) -> list[Record]:
        """Compare the default of ``ddp.compress`` with DDP's hooks. It fails if a seed missed the loss."""
        ahead = 1.0 if self.rate == _DEFAULT_AHEAD_AT else None
        records = [
            self._record(OUR_DEFAULT, self.least_seconds(OUR_DEFAULT), OUR_DEFAULT, peer, target)
            for peer, target in ((BF16, ahead), (POWERSGD, ahead), (FREE, None))
        ]
        if self.seconds(OUR_DEFAULT):
            return records
        return [replace(record, case=f"{record.case} (not reached)", holds=False) for record in records]

    def _record(
        self, case: str, seconds: float | None, method: str, peer: str, target: float | None
    ) -> Record:
        """Return the record of ``method``'s time against ``peer``'s, which may be only a lower bound."""
        assert seconds is not None
        case = f"{self.rate}, {case}"
        timing = self.timings[method]
        n = timing.parameters
        sent = timing.step_bytes
        if peer not in self.timings:
            return Record(
                case,
                n=n,
                ranks=RANKS,
                threads=1,
                seconds=seconds,
                yardstick=f"{peer} (not installed)",
                yardstick_seconds=None,
                ratio=None,
                bytes=sent,
                bar=target,
                holds=None,
            )
        name = peer if self.seconds(peer) else f"{peer} (not reached; a lower bound)"
        return Record.of(case, seconds, name, self.least_seconds(peer), target, n=n, ranks=RANKS, bytes=sent)


def curve_record(name: str, outcome: Outcome) -> Record:
    """Return a record of a curve's lowest held-out loss, which holds if every seed reached the target."""
    crossings = [crossing(curve, outcome.target) for curve in outcome.curves]
    reached = [point.step if point else "not reached" for point in crossings]
    case = f"{name} ({outcome.setting}), best loss; steps to target: {', '.join(map(str, reached))}"
    loss = fmean(map(best_loss, outcome.curves))
    return Record.at_most(case, loss, outcome.target, "nats", ranks=RANKS, holds=outcome.steps is not None)


def trial_lines(name: str, outcome: Outcome) -> list[str]:
    """Describe each tuning trial of a curve."""
    return [
        f"  tuning {name} ({setting}): loss {curve[-1].loss:.4f} after {curve[-1].step} steps"
        + (", chosen" if setting == outcome.setting else "")
        for setting, curve in outcome.trials
    ]


def table(links: Sequence[Link]) -> str:
    """Format each method's setting, steps, bytes and time to the target as a Markdown table."""
    rows = [
        ["method", "setting", "steps to target", "sent per step", *(f"time at {link.rate}" for link in links)]
    ]
    for name in links[-1].methods:
        outcome = links[-1].outcome(name)
        timing = links[-1].timings.get(name)
        if outcome.steps:
            steps = f"{fmean(outcome.steps):.0f} ({min(outcome.steps)} to {max(outcome.steps)})"
        else:
            missed = sum(crossing(curve, outcome.target) is None for curve in outcome.curves)
            loss = fmean(map(best_loss, outcome.curves))
            steps = f"{missed} of {len(outcome.curves)} seeds missed; best loss {loss:.3f}"
        sent = "" if timing is None else f"{timing.step_bytes / 1e6:.2f} MB"
        rows.append([name, str(outcome.setting), steps, sent, *(_time(link, name) for link in links)])

    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    rows.insert(1, ["-" * width for width in widths])
    lines = (" | ".join(map(str.ljust, row, widths)) for row in rows)
    return "\n".join(f"| {line} |" for line in lines)


def _time(link: Link, method: str) -> str:
    if method not in link.timings:
        return "not installed"
    seconds = link.seconds(method)
    baseline = link.seconds(link.baseline)
    if seconds is None:
        return f"not reached in {link.least_seconds(method):.1f} s"
    if baseline is None:
        return f"{seconds:.1f} s"
    return f"{seconds:.1f} s ({baseline / seconds:.1f}x)"
