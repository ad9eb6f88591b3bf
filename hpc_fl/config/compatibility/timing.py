"""Checks of the values that tune late updates, asynchronous modes and streaming."""

from __future__ import annotations

from collections.abc import Iterator

from hpc_fl.config.modes import Mode
from hpc_fl.config.schema import RunSchema


def check_late_updates(config: RunSchema) -> Iterator[str]:
    """Yield an error if ``cohort.late`` is set although no round closes early."""
    cohort = config.cohort
    if cohort.late == "next" and not (cohort.first or cohort.within):
        yield (
            "cohort.late: got 'next', but no update is late while rounds wait for the whole cohort. Set "
            "cohort.first (in virtual time, cohort.within also works), or remove cohort.late."
        )


def check_push_pull(config: RunSchema) -> Iterator[str]:
    """Yield an error if parties cannot train several rounds between two sends or two fetches."""
    push = config.sends_apart["push"]
    pull = config.sends_apart["pull"]
    if max(push, pull) == 1:
        return
    strategy = config.strategy
    training = config.training
    options = config.strategy.options()
    got = f"pace.push, pace.pull: got {push}, {pull} with"
    if not (strategy.spec.family == "averaging" or "buffer" in options) or options.get("compensate"):
        yield (
            f"{got} strategy: {strategy.name}, which needs the one model that an update started from. Use "
            "fedbuff without compensate, or fedavg or fedprox under pace: ssp."
        )
    conflicts = {
        "training.keep_optimizer": config.keeps_optimizer,
        "training.personal": training.personal,
        "training.solver": training.solver,
        "parallel.stages": config.parallel.total > 1,
        "training.executor": training.executor not in ("auto", "loop"),
    }
    for key, is_set in conflicts.items():
        if is_set:
            yield (
                f"{got} {key}, but between two sends a party runs a plain loop that keeps only its model. "
                f"Remove {key}, or set both to 1."
            )


def check_fragments(config: RunSchema) -> Iterator[str]:
    """Yield an error if DiLoCo's fragments, delay or blend do not fit the local steps."""
    options = config.strategy.options()
    steps = config.training.steps
    if config.mode is Mode.STREAMING:
        fragments = options["fragments"]
        delay = options["delay"]
        if steps is None or fragments > steps or delay >= steps:
            yield (
                f"strategy.fragments, strategy.delay: got {fragments}, {delay} with training.steps: "
                f"{steps or 'null'}. Set training.steps to at least {max(fragments, delay + 1)}, so that "
                "each fragment has a step and the delay is shorter than a round."
            )
    elif options.get("blend"):
        yield (
            f"strategy.blend: got {options['blend']:g} with strategy.delay: 0, so there is no local progress "
            "to blend in. Set a delay, or remove strategy.blend."
        )
