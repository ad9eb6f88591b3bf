"""``benchmarks.pretrained``: fine-tuning a language model by ``train``, against a hand-written loop."""

import json
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, replace
from importlib.util import find_spec
from pathlib import Path
from statistics import fmean, median
from typing import Any, Final, NamedTuple

from benchmarks import BenchmarkOptions
from benchmarks.pretrained.job import (
    DENSE,
    FOURBIT,
    LOOP,
    NO_FEEDBACK,
    OVERRIDES,
    TINY,
    Job,
    Measurement,
    model_without_weights,
    token_rows,
)
from benchmarks.time_to_loss.model import model_folder
from hpc_fl.bench.collectives.ranks import SETTINGS
from hpc_fl.bench.processes import TIME_LIMIT, run_program
from hpc_fl.bench.record import Record
from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.comm.launch.python import module_command
from hpc_fl.core.telemetry.track import track
from hpc_fl.errors import ConfigError, DataError, HpcFlError, ModelError

SHARED: Final = "shared"
"""The link of two ranks on one host, which exchange through shared memory."""
ROUND_TARGETS: Final[Mapping[tuple[str, str | float | None], float]] = {
    (DENSE, SHARED): 1.05,
    (FOURBIT, 1e9): 0.95,
    (FOURBIT, 1e8): 0.45,
}
"""The largest ratio of a round to the loop's, by the run and by the link or its bits per second."""
JOB_TARGET: Final = 1.1
"""Likewise for the whole dense job in shared memory, if it has the default number of rounds."""
MEMORY_TARGETS: Final[Mapping[str, float]] = {DENSE: 1.45, FOURBIT: 1.6}
"""The largest ratio of a run's peak memory to the loop's."""
FOLDER_TARGET: Final = 12.0
"""The most bytes for each parameter in the folder of a dense run of the default number of rounds."""
LOSS_TARGET: Final = 1.005
"""The largest ratio of the loss with ``fourbit`` to the dense run's."""
_LOSS_TARGET_ROUNDS: Final = 10
_RANKS: Final = 2
_PROGRAM: Final = Path(__file__).with_name("job.py")
_ROUND: Final = "a round"
_JOB: Final = "the whole job"
_MEMORY: Final = "peak memory"
_LOSS: Final = "held-out loss"


class _Quantity(NamedTuple):
    """A reported number: its unit, its value in one run, and its summary over the seeds."""

    unit: str
    of_run: Callable[[Measurement], float]
    summarise: Callable[[list[float]], float] = median

    def of_runs(self, measurements: Sequence[Measurement]) -> float:
        return self.summarise([self.of_run(measurement) for measurement in measurements])


def typical_round(measured: Measurement) -> float:
    """Return the median of the rounds between the first and the last, or the last if there are none."""
    return median(measured.rounds[1:-1] or measured.rounds[-1:])


_QUANTITIES: Final[Mapping[str, _Quantity]] = {
    "before round 1": _Quantity("s", lambda measured: measured.before),
    _ROUND: _Quantity("s", typical_round),
    "the fastest round": _Quantity("s", lambda measured: min(measured.rounds), min),
    "the slowest round": _Quantity("s", lambda measured: max(measured.rounds), max),
    "after the last round": _Quantity("s", lambda measured: measured.after),
    _JOB: _Quantity("s", lambda measured: measured.before + sum(measured.rounds) + measured.after),
    _MEMORY: _Quantity("MB", lambda measured: measured.peak_bytes / 1e6),
    "run folder": _Quantity("MB", lambda measured: measured.folder_bytes / 1e6),
    _LOSS: _Quantity("nats", lambda measured: measured.loss, fmean),
}


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the records of each link."""
    opts = BenchmarkOptions("pretrained", options)
    runs = tuple(dict.fromkeys(opts.names("runs", dict.fromkeys((LOOP, *OVERRIDES)))))
    seeds = tuple(dict.fromkeys(opts.numbers("seeds", 0)))
    links = tuple(dict.fromkeys(filter(None, opts["links"].split(","))))
    for key, chosen in {"runs": runs, "seeds": seeds, "links": links}.items():
        if not chosen:
            raise ConfigError(f"{key}: got none, expected at least one")
    job = Job(
        model=opts["model"],
        text=opts["text"],
        rounds=opts.number("rounds"),
        steps=opts.number("steps"),
        batch=opts.number("batch"),
        length=opts.number("length", least=2),
        test=opts.number("test", least=_RANKS),
    )
    for link in links:
        _check_link(link)
    local_job = _with_checked_inputs(job)

    # The runs of a link take turns, so that drift in the machine's speed affects them all.
    turns = {
        f"{link}, {name}, seed {seed}": (link, name, seed)
        for link in links
        for seed in seeds
        for name in runs
    }
    measured: dict[str, list[Measurement]] = {}
    for link, name, seed in track(turns):
        measured.setdefault(name, []).append(_measure(name, link, replace(local_job, seed=seed)))
        if (name, seed) == (runs[-1], seeds[-1]):
            yield _records(job, link, measured)
            measured = {}


def _check_link(link: str) -> None:
    if link == SHARED:
        return
    try:
        netns.bits_per_second(link)
    except ConfigError:
        raise ConfigError(f"links: got {link!r}, expected {SHARED} or a rate such as 1gbit") from None
    if reason := netns.unavailable_reason(link):
        raise ConfigError(f"links: no virtual cluster for {link}: {reason}. Or pass links={SHARED}.")


def _with_checked_inputs(job: Job) -> Job:
    """Check the model and the text, and return the job with the model's folder in place of its name.

    This downloads the model if need be, because the ranks have an empty cache, and may have no network.
    """
    if find_spec("transformers") is None:
        raise HpcFlError(
            'The benchmark pretrained needs the package transformers: pip install "transformers>=5"'
        )
    local_job = job
    if job.model != TINY:
        local_job = replace(job, model=str(model_folder(job.model, kind="a causal language model")))

    try:
        config = model_without_weights(local_job).config
    except (OSError, ValueError) as error:
        reason = str(error).partition("\n")[0]
        raise ModelError(
            f"model: {job.model!r} cannot be built as a causal language model: {reason}"
        ) from None
    positions = getattr(config, "max_position_embeddings", None)
    if positions is not None and 0 < positions < job.length:
        raise ConfigError(f"length: got {job.length}, but {job.model} has only {positions} positions")

    try:
        rows = len(token_rows(local_job))
    except (OSError, UnicodeDecodeError) as error:
        raise DataError(f"text: cannot read {job.text!r} as UTF-8 text ({error})") from None
    needed_rows = job.test + _RANKS * job.batch
    if rows < needed_rows:
        raise DataError(
            f"text: it has {rows} rows of {job.length} tokens, but the test set and a batch for each party "
            f"need {needed_rows}. Set text= to a longer file."
        )
    return local_job


def _measure(name: str, link: str, job: Job) -> Measurement:
    """Run the job in fresh processes, with a temporary run folder."""
    timeout = TIME_LIMIT * job.rounds
    variables = {"OMP_NUM_THREADS": "1"}
    if name == LOOP:
        variables |= SETTINGS["ring"]  # Open MPI's default algorithm can be slower for a large buffer.
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()), "run")
        where: int | NetLab = _RANKS
        if link != SHARED:
            where = stack.enter_context(NetLab(_RANKS, link, ttl=2 * timeout))
        # mpi4py's launcher ends all ranks if one of them raises an exception.
        program = [*module_command("mpi4py"), str(_PROGRAM), name, str(folder), json.dumps(asdict(job))]
        return Measurement(**run_program(program, name, where, timeout=timeout, variables=variables))


def _records(job: Job, link: str, measured: Mapping[str, Sequence[Measurement]]) -> list[Record]:
    """Compare each run of ``train`` with the loop, if that has run, and each 4-bit loss with dense."""
    is_default_job = replace(job, rounds=Job.rounds) == Job()
    rate: str | float | None = link if link == SHARED else netns.bits_per_second(link)

    def record(name: str, title: str, baseline: str, target: float | None) -> Record:
        quantity = _QUANTITIES[title]
        case = f"{link}, {name}: {title}"
        value = quantity.of_runs(measured[name])
        fields: dict[str, Any] = {"n": measured[name][0].parameters, "ranks": _RANKS, "unit": quantity.unit}
        if baseline not in measured or baseline == name:
            return _without_baseline(case, value, **fields)
        return Record.of(case, value, baseline, quantity.of_runs(measured[baseline]), target, **fields)

    records = []
    # The loop's values are in the baseline's column, so the loop has records only if it ran alone.
    for name in [name for name in measured if name != LOOP] or [LOOP]:
        targets = {}
        if is_default_job and job.rounds >= Job.rounds:
            targets[_ROUND] = ROUND_TARGETS.get((name, rate))
            targets[_MEMORY] = MEMORY_TARGETS.get(name)
        if job == Job() and (name, link) == (DENSE, SHARED):
            targets[_JOB] = JOB_TARGET
        records += [record(name, title, LOOP, targets.get(title)) for title in _QUANTITIES]
        if job == Job() and name == DENSE:
            size = max(run.folder_bytes / run.parameters for run in measured[name])
            records.append(
                Record.at_most(f"{link}, {name}: run folder, for a parameter", size, FOLDER_TARGET, "B")
            )
    if LOOP in measured:
        records.append(_exchange_record(link, measured[LOOP]))
    if DENSE in measured and NO_FEEDBACK in measured:
        records.append(record(NO_FEEDBACK, _LOSS, DENSE, None))
    if DENSE in measured and FOURBIT in measured:
        has_target = is_default_job and job.rounds >= _LOSS_TARGET_ROUNDS
        records.append(record(FOURBIT, _LOSS, DENSE, LOSS_TARGET if has_target else None))
    return records


def _exchange_record(link: str, loops: Sequence[Measurement]) -> Record:
    """Compare the loop's median allreduce with the time that its bytes need on the link."""
    chosen = " or ".join(sorted({loop.allreduce for loop in loops}))
    case = f"{link}, {LOOP}: an allreduce by {chosen}"
    seconds = median(median(loop.exchanges) for loop in loops)
    parameters = loops[0].parameters
    rate = None if link == SHARED else netns.bits_per_second(link)
    if rate is None:
        return _without_baseline(case, seconds, n=parameters, ranks=_RANKS)
    # In each of a ring's two phases, a rank sends all shards of the float32 model but one.
    bits_sent = 2 * (_RANKS - 1) / _RANKS * 32 * parameters
    return Record.of(case, seconds, "the link", bits_sent / rate, None, n=parameters, ranks=_RANKS)


def _without_baseline(case: str, value: float, **fields: Any) -> Record:
    return Record.of(case, value, "no baseline", 1.0, None, yardstick_seconds=None, ratio=None, **fields)
