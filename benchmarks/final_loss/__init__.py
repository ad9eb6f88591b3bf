"""``benchmarks.final_loss``: the held-out loss of ``ddp.compress`` against plain DDP, at equal steps.

A saving is the factor by which compression shrinks the bytes. The saving None stands for plain DDP.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from statistics import fmean, stdev
from typing import Final

from benchmarks import BenchmarkOptions
from benchmarks.final_loss.job import Result, Run
from benchmarks.final_loss.ranks import train_each
from benchmarks.final_loss.simulation import SECONDS_PER_RUN, simulate_compression
from benchmarks.final_loss.stored import StoredRuns
from benchmarks.final_loss.tasks import CODECS, TASKS
from hpc_fl.bench.processes import run_worker
from hpc_fl.bench.record import Record
from hpc_fl.core.telemetry.track import say, track
from hpc_fl.errors import ConfigError
from hpc_fl.optimizers.method import LEAST_RATIO

TARGETS: Final = {3.8: 1.005, 7.5: 1.01, 15: 1.025, 20: 1.015, 50: 1.03}
"""The largest mean loss relative to DDP's, by the factor by which the bytes shrink."""
_MOST_FOR_ANY_OPTIMIZER: Final = 15
"""Larger savings correct the optimiser's steps, and have targets only for the two large tasks."""
_LARGE_TASKS: Final = ("decoder", "minilm")
_OTHER_RATE_TARGET: Final = 1.05
"""The largest loss of any seed relative to DDP's, at another learning rate than the tuned one."""
_TIE: Final = 0.99
"""Another learning rate beats the tuned one if DDP's loss is below this multiple."""
_WHERE: Final = ("ddp", "simulation")
_SIMULATED_RANKS: Final = dict.fromkeys(("2", "4", "8", "16"))
"""These divide the global batch of every small task."""


@dataclass(frozen=True)
class Case:
    """A task's runs that share their DDP baseline.

    Attributes:
        task: A key of ``TASKS``.
        percent: The learning rate, in per cent of the tuned one.
        savings: The factors by which the compressed runs shrink the bytes.
        nodes: The number of nodes that the ranks play.
        is_simulated: Whether the ranks are simulated in this process, instead of processes under DDP.
        more_ranks: The number of ranks, if it is not the task's own.
    """

    task: str
    percent: int
    savings: Sequence[float]
    nodes: int = 1
    is_simulated: bool = False
    more_ranks: int | None = None

    @property
    def ranks(self) -> int:
        """The number of ranks."""
        return self.more_ranks or (TASKS[self.task].ranks if self.nodes == 1 else 2 * self.nodes)

    def __str__(self) -> str:
        nodes = f", {self.nodes} nodes" if self.nodes > 1 else ""
        simulated = f", {self.ranks} simulated ranks" if self.is_simulated else ""
        return f"{self.task}, {self.percent}% of the learning rate{nodes}{simulated}"


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the loss and the bytes of each case and saving, or without savings DDP's loss by rate."""
    opts = BenchmarkOptions("final_loss", options)
    if not (seeds := opts.numbers("seeds", 0)):
        raise ConfigError("seeds: got none, expected numbers such as 0,1,2")
    savings = _savings(opts["saving"])
    rivals = opts.names("against", CODECS)
    if rivals and (len(seeds) < 2 or not savings):
        raise ConfigError("against: a paired comparison needs a saving and two or more seeds")
    cases = [case for task in opts.names("task", TASKS) for case in _cases(task, savings, opts)]
    sources = {task: TASKS[task].locate(opts) for task in dict.fromkeys(case.task for case in cases)}

    def plain_runs(case: Case) -> list[Run]:
        steps = opts.number("steps") if opts["steps"] else TASKS[case.task].steps
        source = sources[case.task]
        factor = case.percent / 100
        return [Run(case.task, source, steps, factor, seed, None, nodes=case.nodes) for seed in seeds]

    def results_of(case: Case) -> dict[float | None, list[Result]]:
        runs = [
            replace(plain, saving=saving) for saving in (None, *case.savings) for plain in plain_runs(case)
        ]
        results: dict[float | None, list[Result]] = {}
        for training_run, result in zip(runs, _stored_or_trained(case, runs, opts["results"]), strict=True):
            results.setdefault(training_run.saving, []).append(result)
        return results

    for case in track({str(case): case for case in cases}):
        results = results_of(case)
        for saving in case.savings:
            yield records(case, saving, seeds, results)
        for codec in rivals:
            runs = [replace(plain, codec=codec) for plain in plain_runs(case)]
            yield paired_records(case, codec, _stored_or_trained(case, runs, opts["results"]), results)
        if not savings:
            yield [_rate_record(case, results[None], results_of(replace(case, percent=100))[None])]


def _savings(text: str) -> list[float]:
    try:
        savings = [float(word) for word in text.split(",") if word]
    except ValueError:
        savings = [0.0]
    if not all(1 <= saving <= 1 / LEAST_RATIO for saving in savings):
        raise ConfigError(f"saving: got {text}, expected numbers from 1 to {1 / LEAST_RATIO:g}")
    return savings


def _cases(task: str, savings: Sequence[float], opts: BenchmarkOptions) -> list[Case]:
    """Return all savings at the tuned rate, and the first saving at other rates, nodes and ranks."""
    nodes, *more_nodes = opts.numbers("nodes") or (1,)
    more_ranks = [int(count) for count in opts.names("simulated", _SIMULATED_RANKS)]
    if opts["where"] not in _WHERE:
        raise ConfigError(f"where: got {opts['where']!r}, expected one of {', '.join(_WHERE)}")
    base = Case(task, 100, (), nodes, is_simulated=opts["where"] == "simulation")
    # These savings work with any optimiser. Larger ones change its steps, which a simulation cannot do.
    general = [saving for saving in savings if saving <= _MOST_FOR_ANY_OPTIMIZER]
    if base.is_simulated and not (TASKS[task].runs_under_vmap and general == savings):
        raise ConfigError(
            f"where: a simulation cannot run decoder, minilm or savings above {_MOST_FOR_ANY_OPTIMIZER}. "
            "Leave them out of task and saving, or pass where=ddp."
        )

    if not savings:
        return [replace(base, percent=percent) for percent in opts.numbers("lr")]
    if task == "muon" and general != savings:
        say(f"muon: savings above {_MOST_FOR_ANY_OPTIMIZER} do not support this optimiser, and are skipped")
        savings = general

    first_saving = replace(base, savings=savings[:1])
    cases = [
        replace(base, savings=savings) if percent == 100 else replace(first_saving, percent=percent)
        for percent in opts.numbers("lr")
    ]
    cases += [replace(first_saving, nodes=count) for count in more_nodes]
    if TASKS[task].has_global_batch:
        cases += [Case(task, 100, general[:1], is_simulated=True, more_ranks=count) for count in more_ranks]
    return [case for case in cases if case.savings]


def _stored_or_trained(case: Case, runs: Sequence[Run], folder: str) -> list[Result]:
    """Return the result of each run, after training and storing those that the folder lacks."""
    stored = StoredRuns(folder, case.ranks, simulated=case.is_simulated)
    known = [stored.get(run) for run in runs]
    missing = [run for run, result in zip(runs, known, strict=True) if result is None]

    trained: list[Result] = []
    if case.is_simulated:
        for training_run in missing:
            trained.append(simulate_compression(training_run, case.ranks))
            stored.put(training_run, trained[-1])
    elif missing:
        # The workers store each run too, but under another key if the code has changed meanwhile.
        described = [asdict(run) for run in missing]
        timeout = SECONDS_PER_RUN * len(missing)
        answers = run_worker(train_each, described, folder, where=case.ranks, timeout=timeout)
        trained = [Result(*fields) for fields in answers]
    # ``trained`` has the results of the missing runs in their order, so it fills the gaps.
    return [result or trained.pop(0) for result in known]


def target_of(task: str, saving: float) -> float | None:
    """Return the largest mean loss relative to DDP's at the tuned learning rate, or None if there is none."""
    if saving not in TARGETS or (saving > _MOST_FOR_ANY_OPTIMIZER and task not in _LARGE_TASKS):
        return None
    return max(TARGETS[saving], TASKS[task].tolerance)


def records(
    case: Case, saving: float, seeds: Sequence[int], results: Mapping[float | None, Sequence[Result]]
) -> list[Record]:
    """Return the records of each seed's loss, the mean loss and the bytes. None indexes DDP's results."""
    compressed = results[saving]
    dense = results[None]
    task = TASKS[case.task]
    seed_target = None
    mean_target = target_of(case.task, saving)
    # Away from the tuned learning rate, each seed has a loose target, and the mean has none.
    if mean_target and case.percent != 100 and task.tolerance < _OTHER_RATE_TARGET:
        seed_target = _OTHER_RATE_TARGET
        mean_target = None
    losses = [
        (f"seed {seed}", result.loss, baseline.loss, seed_target)
        for seed, result, baseline in zip(seeds, compressed, dense, strict=True)
    ]
    losses.append(("mean", _mean_loss(compressed), _mean_loss(dense), mean_target))

    title = f"{case}, 1/{saving:g}"
    sent = max(result.sent for result in compressed)
    float32 = compressed[0].dense
    # A ratio leaves no room for the headers of the other tasks' messages, which have a few kilobytes.
    share = 1 / saving if case.task in _LARGE_TASKS else None
    return [
        *(
            Record.of(f"{title}: {name}", loss, "DDP", dense_loss, target, unit=task.unit, ranks=case.ranks)
            for name, loss, dense_loss, target in losses
        ),
        Record.of(f"{title}: bytes", sent, "DDP", float32, share, unit="B", ranks=case.ranks),
        Record.of(f"{title}: bytes", sent, "DDP in bf16", float32 / 2, None, unit="B", ranks=case.ranks),
    ]


def paired_records(
    case: Case, codec: str, theirs: Sequence[Result], results: Mapping[float | None, Sequence[Result]]
) -> list[Record]:
    """Return a codec's mean loss against DDP's, and that of the case's first saving against the codec's.

    The second record fails if the saving's loss is higher by more than two paired standard errors.
    """
    ours = results[case.savings[0]]
    loss = _mean_loss(theirs)
    differences = [result.loss - rival.loss for result, rival in zip(ours, theirs, strict=True)]
    # 1 + 2 (standard error of the differences) / (the codec's loss)
    target = 1 + 2 * stdev(differences) / len(differences) ** 0.5 / loss
    fields = {"unit": TASKS[case.task].unit, "ranks": case.ranks}
    return [
        Record.of(f"{case}, {codec}: mean", loss, "DDP", _mean_loss(results[None]), None, **fields),
        Record.of(f"{case}, 1/{case.savings[0]:g}: mean", _mean_loss(ours), codec, loss, target, **fields),
    ]


def _rate_record(case: Case, dense: Sequence[Result], tuned: Sequence[Result]) -> Record:
    """Return a record of DDP's loss at a learning rate, which fails if it beats the tuned rate's."""
    task = TASKS[case.task]
    loss = _mean_loss(dense)
    least = _mean_loss(tuned)
    title = f"{case} ({task.lr * case.percent / 100:.3g}): DDP"
    fields = {"unit": task.unit, "ranks": case.ranks, "better": "higher", "holds": not loss < _TIE * least}
    return Record.of(title, loss, "the tuned rate", least, _TIE, **fields)


def _mean_loss(results: Sequence[Result]) -> float:
    return fmean(result.loss for result in results)
