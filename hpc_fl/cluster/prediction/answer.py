"""The output of ``hpc-fl predict``: tables, advice and a plot for a configuration and a machine file."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from rich.table import Table
from yaml import YAMLError

from hpc_fl.cluster.prediction.coverage import uncounted
from hpc_fl.cluster.prediction.display import draw, forecast_table, growth_table, machine_table
from hpc_fl.cluster.prediction.forecast import FLOPS, RoundForecast, nodes_for, rounds
from hpc_fl.cluster.prediction.job import Workload, workload_of
from hpc_fl.cluster.prediction.machine import Machine
from hpc_fl.cluster.prediction.simulate import Scenario, Waits, simulate
from hpc_fl.cluster.prediction.step import step_warning
from hpc_fl.collectives.cost import ONE_BIT_CAUTION, Candidate, choose_codec, one_bit_saving
from hpc_fl.collectives.formulas import WORK
from hpc_fl.compression import QSGD, OneBit
from hpc_fl.compression.four_bits import FOUR_BITS
from hpc_fl.config import Config
from hpc_fl.config.barrier import describe_barrier
from hpc_fl.config.load import make_section
from hpc_fl.config.yaml_loader import read_value
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.telemetry.units import format_seconds
from hpc_fl.errors import ConfigError


def answer(
    config: Config,
    machine: Machine,
    ranks: int,
    nodes: int | None = None,
    *,
    parameters: int | None = None,
    simulated: str | None = None,
    plot: Path | None = None,
    buckets: int = 1,
) -> Iterator[Table | str]:
    """Yield the lines and tables that ``hpc-fl predict`` prints, and write the plot.

    Args:
        config: The run to predict.
        machine: The speeds of the links and kernels.
        ranks: The number of ranks.
        nodes: The number of nodes. By default, enough to give every rank a core.
        parameters: A model size that replaces the configured model.
        simulated: A scenario to simulate, as ``key=value,...``.
        plot: The file for the plot, if any.
        buckets: The number of parts in which the buffer is exchanged.

    Raises:
        ConfigError: If an argument is invalid, or the cost model does not cover the configuration.
    """
    nodes = nodes_for(machine, ranks, nodes)
    scenario = None if simulated is None else scenario_of(simulated)
    job = replace(workload_of(config, parameters), buckets=buckets)
    per_node = ceil_div(ranks, nodes)
    if other_step := step_warning(machine, job.step_of):
        machine = machine.model_copy(update={"step": None})

    # Forecast each power of two below `ranks`, and `ranks` itself, with equally many ranks on a node.
    # At each count, the first forecast is that of the configured round, and the others are alternatives.
    rank_counts = [*(1 << power for power in range(ranks.bit_length()) if 1 << power < ranks), ranks]
    growth = {count: list(rounds(machine, job, count, ceil_div(count, per_node))) for count in rank_counts}
    forecasts = growth[ranks]

    yield (
        f"{job.n:,} parameters; {ranks} ranks on {nodes} nodes; {job.cohort} parties a round, "
        f"{job.steps:g} local steps at the mean size"
    )
    yield forecast_table(forecasts)
    yield f"{job.loads}: the busiest rank takes {job.load(ranks).busiest:,.1f} steps a round"
    if idle := round(job.load(ranks).idle):
        yield _idle_warning(job, ranks, idle)
    if (gossip := job.gossip) is not None:
        yield f"barrier: {describe_barrier(gossip.barrier)}"
    if ignored := uncounted(config, step_is_known=machine.step is not None):
        yield f"not counted, because the cost model lacks them: {', '.join(ignored)}"
    if not job.masked:  # Secure aggregation leaves no choice of codec.
        yield from _advice(machine, job, ranks, nodes, forecasts)
    yield f"\n{forecasts[0].codec}, {forecasts[0].how}, by number of ranks:"
    yield growth_table({count: at_count[0] for count, at_count in growth.items()})
    yield "\nInputs of the prediction:"
    yield machine_table(_without_unused_kernels(machine, forecasts))
    if machine.step is None and job.steps:
        yield f"local step: assumed, as 6 FLOP per parameter and sample at {FLOPS * 1e-9:g} GFLOP/s"
    if other_step:
        yield other_step

    if scenario is not None:
        waits = None if gossip is None else Waits(gossip.messages(ranks, per_node), gossip.meets_every)
        yield from _simulated(scenario, forecasts[0], ranks, job.steps, waits)
    if plot is not None:
        draw(growth, plot)
        yield str(plot)


def _idle_warning(job: Workload, ranks: int, idle: int) -> str:
    """Return the line that says how many ranks train no party in a mean round, and why."""
    assert job.loads is not None
    parties = len(job.loads.sizes)
    if job.cohort < parties:
        cause = f"a round trains {job.cohort:,} of {parties:,} parties. Use fewer ranks or a larger cohort"
    else:
        cause = f"the run has only {parties:,} parties. Use fewer ranks or more parties"
    return f"warning: {idle:,} of the {ranks:,} ranks would be idle, because {cause}."


def _advice(
    machine: Machine, job: Workload, ranks: int, nodes: int, forecasts: Sequence[RoundForecast]
) -> Iterator[str]:
    """Yield the recommended codec, and how 1-bit and the fastest gossip compare with its allreduce."""
    choice = choose_codec(job.on(machine, ranks, nodes), job.n, job.shapes, ruled_out=job.ruled_out)
    yield f"use {choice.why}"
    allreduce = _forecast_of(Candidate(choice.codec), forecasts)
    one_bit = _forecast_of(Candidate(OneBit.name), forecasts)
    if choice.codec == OneBit.name:
        yield ONE_BIT_CAUTION
    elif OneBit.name not in job.ruled_out and (saving := one_bit_saving(allreduce.seconds, one_bit.seconds)):
        yield f"onebit would shorten that round by {saving:.0%}. {ONE_BIT_CAUTION}"

    # The gossip forecasts with a known time to consensus. WORK has the names of the collectives.
    mixing = [
        forecast for forecast in forecasts if forecast.agreed_after is not None and forecast.how not in WORK
    ]
    if mixing and allreduce.seconds:
        best = min(mixing, key=lambda forecast: forecast.seconds)
        yield (
            f"gossip over {best.how} with {best.codec}: a round takes {best.seconds / allreduce.seconds:.2f} "
            f"times as long, and consensus takes {best.agreed_after} rounds"
        )


def _forecast_of(candidate: Candidate, forecasts: Sequence[RoundForecast]) -> RoundForecast:
    """Return the forecast of a candidate under its own collective."""
    # A forecast's `codec` is the codec's name followed by its options.
    return next(
        forecast
        for forecast in forecasts
        if (forecast.codec.split()[0], forecast.how) == (candidate.codec, candidate.collective)
    )


def _without_unused_kernels(machine: Machine, forecasts: list[RoundForecast]) -> Machine:
    """Return ``machine`` with only the kernels of the codecs in ``forecasts``."""
    names = {forecast.codec.split()[0] for forecast in forecasts}
    kernels = dict(machine.kernels)
    if QSGD.name in kernels:  # Without a speed of its own, fourbit has that of its long spelling.
        kernels.setdefault(FOUR_BITS, kernels[QSGD.name])
    return machine.model_copy(update={"kernels": {name: kernels[name] for name in kernels if name in names}})


def scenario_of(text: str) -> Scenario:
    """Parse ``key=value,...`` or "none" into a :class:`Scenario`, or raise :class:`ConfigError`."""
    words = [] if text.strip() in ("", "none") else [word.strip().partition("=") for word in text.split(",")]
    try:
        return make_section(Scenario, {key: read_value(value or "''") for key, _, value in words})
    except (ConfigError, YAMLError) as error:
        raise ConfigError(f"--simulate: {str(error).splitlines()[0]}") from error


def _simulated(
    scenario: Scenario, round_: RoundForecast, ranks: int, steps: float, waits: Waits | None
) -> Iterator[str]:
    """Simulate the scenario, and yield a line that compares its mean round with the forecast."""
    outcome = simulate(scenario, round_, ranks, steps, waits)
    n_rounds = len(outcome.ends)
    if not n_rounds:
        yield "\nsimulated: all ranks are dead before the first round ends"
        return
    mean = outcome.ends[-1] / n_rounds
    slowdown = mean / round_.seconds if round_.seconds else math.nan
    yield (
        f"\nsimulated: {n_rounds} rounds, {format_seconds(mean)} each, {slowdown:.2f} times the formula's; "
        f"ranks wait {outcome.waited:.0%} of the time; {outcome.dead} of {ranks} died"
    )
