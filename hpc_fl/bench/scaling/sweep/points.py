"""The points of a sweep: the valid combinations of its options, grouped into labelled series."""

import os
from collections.abc import Sequence
from dataclasses import replace
from itertools import product
from typing import Any, Final

import numpy as np

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.scaling.sweep.curves import ranks_in_words
from hpc_fl.bench.scaling.sweep.workload import NONE, Point, SweepWorkload
from hpc_fl.cluster.netlab import namespaces as netns
from hpc_fl.comm.launch.hosts import slurm_tasks
from hpc_fl.comm.runtime import available_cores
from hpc_fl.compression.four_bits import FOUR_BITS, short_name
from hpc_fl.config import Config
from hpc_fl.core.telemetry.track import say
from hpc_fl.engine.features.gossip.choice import make_decentralised
from hpc_fl.engine.features.gossip.topology import graph_edges
from hpc_fl.engine.plan.cohort import make_cohort
from hpc_fl.errors import ConfigError

Series = tuple[str, list[Point]]
"""A label, and the points that differ only in their ascending numbers of ranks."""
_CODECS: Final = {"identity": "dense", FOUR_BITS: FOUR_BITS, "topk": "top-k", "onebit": "1-bit"}
"""The codecs that are compared by default, with their labels."""
_STRONG_PARTIES: Final = 4
"""The built-in run's parties per rank in its largest job. More than one leaves room for a prediction."""


def plan_series(opts: BenchmarkOptions, workload: SweepWorkload) -> tuple[SweepWorkload, list[Series]]:
    """Return the workload with the ranks' threads, and the series to measure. Prints what is skipped.

    Raises:
        ConfigError: If an option is invalid or has no effect, or if no combination can run.
    """
    ranks = _rank_counts(opts, workload.base)
    # With more threads for fewer ranks, every job would use all cores, and none could show a speed-up.
    workload = replace(workload, threads=_given_threads() or max(1, available_cores() // ranks[-1]))
    combinations = _combinations(opts, workload, ranks[-1])
    series = list[Series]()
    for combination in combinations:
        wanted = [replace(combination, ranks=count) for count in ranks]
        if points := _valid_points(workload, wanted, allow_idle="ranks" in opts.given):
            series.append((_label(combination, workload.config(points[-1]), combinations), points))
    if not series:
        raise ConfigError("case=sweep: none of these combinations can run, see above")
    _require_effects(opts, workload, [points[-1] for _, points in series])
    _report_scheme_keys(opts, workload, series)
    _report_most_ranks(workload, [points[-1] for _, points in series])
    return workload, series


def _given_threads() -> int | None:
    """Return the threads of a rank that the environment sets, or else its cores in a Slurm job."""
    cores = os.environ.get("SLURM_CPUS_PER_TASK", "1") if slurm_tasks() else ""
    text = os.environ.get("OMP_NUM_THREADS", cores)
    return int(text) if text.isdecimal() else None


def _rank_counts(opts: BenchmarkOptions, config: Config) -> list[int]:
    """Return the option ``ranks``. By default, they double up to the Slurm job's tasks or the cores."""
    group = config.parallel.party_ranks
    if counts := sorted(set(opts.numbers("ranks"))):
        if odd := [count for count in counts if count % group]:
            raise ConfigError(f"ranks: got {odd[0]}, expected multiples of parallel.party_ranks, {group}")
        return counts
    threads = config.comm.threads or _given_threads() or 1
    # A party needs ``group`` ranks. Use 1, 2, 4, ... such groups, and finally all that fit.
    groups = max(1, (slurm_tasks() or available_cores() // threads) // group)
    return sorted({*(group << power for power in range(groups.bit_length())), group * groups})


def _combinations(opts: BenchmarkOptions, workload: SweepWorkload, most_ranks: int) -> list[Point]:
    """Return every combination of the options, at ``most_ranks``."""
    base = workload.base
    per_rank = opts.numbers("parties")
    total = base.parties
    if workload.is_built_in:
        total = max(total, _STRONG_PARTIES * most_ranks // base.parallel.party_ranks)
    # Strong scaling takes its total of parties from total=, else from parties=, else from the run.
    strong = opts.numbers("total") or (per_rank if "parties" in opts.given else (total,))
    parties = {"strong": strong, "weak": per_rank}
    # The size 0 keeps the configured model.
    sizes = opts.numbers("params") if workload.is_built_in and not workload.sets("model.hidden") else (0,)

    graph = "ring" if base.exchange.topology is None else base.exchange.topology.name
    defaults = {"codec": [*_CODECS, short_name(base.exchange.codec)], "topology": [NONE, graph]}
    topologies, codecs, collectives, links = (
        opts[key].split(",") if opts[key] else defaults.get(key, [])
        for key in ("topology", "codec", "collective", "link")
    )
    for link in links:
        netns.bits_per_second(link)  # Raises for an invalid rate.
        if link != NONE and (reason := netns.unavailable_reason(link)):
            raise ConfigError(f"link: {reason}")

    points = []
    for scaling in opts.names("scaling", parties):
        for count, size, link in product(parties[scaling], sizes, links):
            for topology, codec, collective in product(topologies, codecs, collectives):
                points.append(Point(scaling, most_ranks, count, size, codec, collective, topology, link))
    return list(dict.fromkeys(points))


def _valid_points(workload: SweepWorkload, points: Sequence[Point], *, allow_idle: bool) -> list[Point]:
    """Return the points of a series that can run, and print why the others cannot."""
    valid = []
    skipped = dict[str, list[str]]()
    for point in points:
        try:
            config = workload.config(point)
            if config.parties * config.parallel.party_ranks < point.ranks and not allow_idle:
                raise ConfigError(f"{config.parties} parties would leave ranks idle")
            # A graph may suit only some numbers of parties. One with groups also depends on their ranks.
            if (topology := config.exchange.topology) is not None and "group" not in topology.options():
                next(graph_edges(config, make_decentralised(config), ()), None)
            valid.append(point)
        except ConfigError as error:
            skipped.setdefault(str(error), []).append(str(point.ranks))
    for reason, counts in skipped.items():
        options = (f"{key}={getattr(points[0], key)}" for key in ("scaling", "codec", "topology"))
        say(f"skipped {' '.join(options)} ranks={','.join(counts)}: {reason}")
    return valid


def _report_most_ranks(workload: SweepWorkload, points: Sequence[Point]) -> None:
    """Print on how many ranks the strong scaling of a user's run ends, and how to go further."""
    strong = [point for point in points if point.scaling == "strong"]
    if workload.is_built_in or not strong:
        return
    config = workload.config(max(strong, key=lambda point: point.parties))
    training = make_cohort(config, np.ones(config.parties, np.int64)).expected()
    if training < config.parties:
        advice = "enlarge the cohort, or set cohort=all"
    elif workload.parties.why_not_pooled:
        advice = "let the data function return more parties"
    else:
        advice = f"divide the samples among more parties, as with total={2 * config.parties}"
    ranks = ranks_in_words(training * config.parallel.party_ranks)
    say(f"In strong scaling, a round has work for at most {ranks}. To go further, {advice}.")


def _label(point: Point, config: Config, combinations: Sequence[Point]) -> str:
    """Name a series by its exchange, and by the other options in which the series of its scaling differ."""
    exchange = config.exchange
    codec = _CODECS.get(point.codec, point.codec)
    if ratio := getattr(exchange.codec, "ratio", None):
        codec += f" {100 * ratio:g}%"
    words = ["allreduce" if point.topology == NONE else f"gossip ({point.topology})", codec]
    if exchange.levels == 2:
        words.append("two levels")

    details = {
        "collective": f"by {point.collective}",
        "parties": f"{point.parties} parties{' per rank' if point.scaling == 'weak' else ''}",
        "params": f"{point.params:,} parameters",
        "link": "no virtual link" if point.link == NONE else point.link,
    }
    # Name only the details that tell this series from another one.
    others = [other for other in combinations if other.scaling == point.scaling]
    words += (text for key, text in details.items() if len({getattr(other, key) for other in others}) > 1)
    return ", ".join(words)


def _require_effects(opts: BenchmarkOptions, workload: SweepWorkload, points: Sequence[Point]) -> None:
    """Raise :class:`ConfigError` for an option or a key on the command line that changes no point."""

    def lacks(field: str, value: Any) -> bool:
        """Return whether no point has this value in this field."""
        return all(getattr(point, field) != value for point in points)

    exchange = workload.base.exchange
    graph = NONE if exchange.topology is None else exchange.topology.name
    lacks_codec = lacks("codec", exchange.codec.name) and lacks("codec", short_name(exchange.codec))
    only_weak = lacks("scaling", "strong")
    needs_strong = "without scaling=strong"
    keeps_sites = all(point.scaling == "weak" or point.parties == workload.base.parties for point in points)
    # For each key, whether it has no effect, and why.
    conditions = {
        "total": (only_weak, needs_strong),
        "partition": (only_weak and workload.base.partition.name != "sample", needs_strong),
        "cohort": (only_weak, needs_strong),
        "parties": (lacks("scaling", "weak") and bool(opts["total"]), "on strong scaling, which has total"),
        "params": (not points[0].params, "on a model that you have configured"),
        "exchange.codec": (lacks_codec, "unless the option codec lists it"),
        "exchange.topology": (lacks("topology", graph), "unless the option topology lists it"),
        "exchange.collective": (lacks("collective", "auto"), "beside the option collective"),
        "exchange.levels": (lacks("link", NONE), "with link, whose virtual hosts have one rank each"),
    }
    if workload.parties.are_named:
        conditions["partition"] = (
            keeps_sites,
            "on the parties of from_torch, without another total",
        )
    for key, (is_idle, reason) in conditions.items():
        if is_idle and (key in opts.given or workload.sets(key)):
            raise ConfigError(f"{key}: has no effect {reason}; remove it")


def _report_scheme_keys(opts: BenchmarkOptions, workload: SweepWorkload, series: Sequence[Series]) -> None:
    """Print which series run without a configured key. Raises :class:`ConfigError` if all of them would."""
    rejected = {label: workload.rejected(points[-1]) for label, points in series}
    for key in workload.scheme:
        reasons = {label: keys[key] for label, keys in rejected.items() if key in keys}
        # A key in the file may belong to an exchange that the options leave out.
        is_required = workload.sets(f"exchange.{key}") or not opts.given & {"codec", "topology"}
        if is_required and len(reasons) == len(rejected):
            raise ConfigError(f"no exchange of this sweep can use exchange.{key}. {min(reasons.values())}")
        if reasons:
            say(f"exchange.{key} does not apply to: {'; '.join(reasons)}")
