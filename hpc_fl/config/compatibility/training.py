"""Checks of local training: steps, schedule, executor, optimiser, solver, pruning and model parallelism."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from hpc_fl.config.schema import RunSchema
from hpc_fl.config.section import Custom
from hpc_fl.config.split_choice import choose_split
from hpc_fl.config.torch_names import MATRIX_WISE, WARMUP_COSINE, check_options
from hpc_fl.config.training import ResNet18, Training

_TOLERATED_BY_COCOA: Final = {"epochs", "batch_size", "optimizer", "loss", "executor"}
"""Keys of ``training`` that the digits example sets, and that therefore cannot be errors."""


def check_steps(config: RunSchema) -> Iterator[str]:
    """Yield an error if gradient accumulation or steps by speed lack a value that they build on."""
    training = config.training
    speeds = config.training.speeds
    if training.accumulate > 1 and training.batch_size is None:
        yield (
            f"training.batch_size: got null with training.accumulate: {training.accumulate}, but a full "
            "batch leaves nothing to accumulate. Set a batch size."
        )
    if training.steps_by and training.steps is None:
        yield "training.steps: got null with training.steps_by: speed. Set it to the fastest party's steps."
    if speeds is not None and not (training.steps_by and len(speeds) == config.parties):
        yield (
            f"training.speeds: got {len(speeds)} values; expected one for each of the {config.parties} "
            "parties, together with training.steps_by: speed"
        )


def check_schedule(config: RunSchema) -> Iterator[str]:
    """Yield an error if a per-step schedule lacks the number of steps, or the warm-up outlasts the run."""
    training = config.training
    schedule = config.training.schedule
    if schedule is None:
        return
    if schedule.per == "step" and training.steps is None:
        yield "training.schedule.per: got 'step' with training.steps: null. Set the steps of a round."
    warmup = schedule.options().get("warmup", 0)
    length = config.rounds * training.rates  # The schedule advances `rates` times in a round.
    if schedule.name == WARMUP_COSINE and not (isinstance(warmup, int) and 0 <= warmup < length):
        yield (
            f"training.schedule.warmup: got {warmup!r}, expected 0 to {length - 1}, as the run has {length} "
            f"{schedule.per}s"
        )


def check_executor(config: RunSchema) -> Iterator[str]:
    """Yield an error if ``vmap`` or ``hogwild`` cannot train this model with these settings."""
    executor = config.training.executor
    find_obstacles = {"vmap": _vmap_obstacles, "hogwild": _hogwild_obstacles}.get(executor)
    if find_obstacles:
        for obstacle in find_obstacles(config):
            yield f"training.executor: got {executor!r}, which cannot be used: {obstacle}. Use loop or auto."


def _vmap_obstacles(config: RunSchema) -> Iterator[str]:
    """Yield the reasons why several parties cannot be trained as one batched model."""
    training = config.training
    model = config.model
    own_state = {
        "personal": training.personal,
        "keep_optimizer": config.keeps_optimizer,
        "solver": training.solver,
    }
    for key, is_set in own_state.items():
        if is_set:
            yield f"training.{key} gives each party its own state"
    if isinstance(model, ResNet18) and model.norm == "batch":
        yield "model.norm: batch updates its statistics during training (model.norm: group does not)"
    if training.optimizer.name in MATRIX_WISE:
        yield f"training.optimizer.name: {training.optimizer.name} needs each party's matrices separately"
    if training.autocast:
        yield "training.autocast is set, and it computes only in float32"
    yield from _whole_float32_step_obstacles(config)


def _hogwild_obstacles(config: RunSchema) -> Iterator[str]:
    """Yield the reasons why a step is more than one addition of its own gradient."""
    optimizer = config.training.optimizer
    strategy = config.strategy
    options = {key: value for key, value in optimizer.options().items() if key != "lr" and value}
    if optimizer.name != "SGD" or options or config.keeps_optimizer:
        yield f"it needs plain SGD, and training.optimizer is {optimizer.name} with {options or 'its state'}"
    if strategy.spec.corrects or strategy.spec.gradient_only or isinstance(strategy, Custom):
        yield f"strategy {strategy.name} changes the local steps"
    if config.training.solver is not None:
        yield "training.solver replaces the local steps"
    yield from _whole_float32_step_obstacles(config)


def _whole_float32_step_obstacles(config: RunSchema) -> Iterator[str]:
    """Yield the obstacles that vmap and hogwild share. In each text, "it" is the executor."""
    training = config.training
    if training.optimizer_groups:
        yield "training.optimizer_groups is set, and it steps all parameters alike"
    if training.dtype not in (None, "float32"):
        yield f"training.dtype is {training.dtype}, and it computes only in float32"
    if training.accumulate > 1:
        yield f"training.accumulate is {training.accumulate}, and it steps after every batch"
    if config.parallel.total > 1:
        yield f"parallel.stages is {config.parallel.total}, and it needs the model on one device"


def check_optimizer(config: RunSchema) -> Iterator[str]:
    """Yield an error if an optimiser has nothing to update, or cannot train the parameters that it gets."""
    training = config.training
    if config.student and training.optimizer.name == "LBFGS":
        yield (
            "training.optimizer.name: got 'LBFGS' with student, whose distillation changes the batch in "
            "every step. Use SGD or Adam, or remove student."
        )
    if training.local is not None and training.rates > 1:
        yield "training.schedule.per: got 'step' with training.local, which takes its own steps. Use round."
    if training.optimizer_groups:
        yield from (f"training.optimizer_groups: {problem}" for problem in _group_problems(config))
    if training.optimizer_rest and training.rest is None:
        yield (
            f"training.optimizer_rest: got {training.optimizer_rest.name!r}, but training.optimizer: "
            f"{training.optimizer.name} updates all parameters. Remove it, or use training.optimizer: Muon."
        )
    if training.rest and training.rest.name in ("Muon", "LBFGS"):
        yield (
            f"training.optimizer_rest.name: got {training.rest.name!r}, which cannot update the parameters "
            "that Muon leaves. Use another, such as AdamW."
        )


def _group_problems(config: RunSchema) -> Iterator[str]:
    name = config.training.optimizer.name
    strategy = config.strategy.name
    spec = config.strategy.spec
    if name in ("Muon", "LBFGS") or spec.gradient_only:
        yield f"{strategy if spec.gradient_only else name} has no parameter groups. Remove one of them."
    for options in config.training.optimizer_groups.values():
        try:
            check_options("torch.optim", name, options)
        except ValueError as error:
            yield str(error)
        if options.keys() - {"weight_decay"} and not (spec.any_local_steps or spec.family == "averaging"):
            yield (
                f"got {options} with strategy: {strategy}, which assumes one step size for all parameters. "
                "Set only weight_decay, or use another strategy."
            )


def check_solver(config: RunSchema) -> Iterator[str]:
    """Yield an error if a local solver for linear models cannot run with these settings."""
    training = config.training
    strategy = config.strategy
    if training.solver is None:
        return
    got = f"training.solver: got {training.solver.name!r} with"
    if config.model.name != "logistic" and not isinstance(config.model, Custom):
        yield f"{got} model: {config.model.name}, which is not linear. Remove it, or use model: logistic."
    conflicts = {
        f"parallel.stages: {config.parallel.total}": config.parallel.total > 1,
        "training.optimizer: LBFGS": training.optimizer.name == "LBFGS",
        f"strategy: {strategy.name}": strategy.spec.gradient_only,
    }
    for setting, is_set in conflicts.items():
        if is_set:
            yield f"{got} {setting}, but both decide how local steps are taken. Remove one of them."
    if training.solver.name == "cocoa":
        yield from (f"{got} {conflict}." for conflict in _cocoa_conflicts(config))


def _cocoa_conflicts(config: RunSchema) -> Iterator[str]:
    """Yield the settings under which the model would not stay the sum that the dual variables describe."""
    training = config.training
    exchange = config.exchange
    if config.data.online:
        yield "data.online, but its dual variables belong to fixed samples. Remove one of them"
    if config.cohort.reweights:
        yield f"cohort: {config.cohort.name}, which reweights its exact steps. Use cohort all or uniform"
    if exchange.secure is not None and exchange.secure.bits < 32:
        yield f"exchange.secure.bits: {exchange.secure.bits}, which rounds its exact steps. Use 32"
    # The section as it would be if only the solver and the tolerated keys were set.
    plain = Training(solver=training.solver, **training.model_dump(include=_TOLERATED_BY_COCOA))
    is_mean = config.strategy.is_plain_mean and exchange.carrier == "dense" and not exchange.transforms
    if not is_mean or training != plain:
        yield (
            "settings that change its exact solutions, which must be added up as they are. Use strategy: "
            "fedavg with its defaults, no codec, no transforms and no other keys of training"
        )


def check_pruning(config: RunSchema) -> Iterator[str]:
    """Yield an error if a lottery ticket would be rewound without a round left to retrain it."""
    prune = config.training.prune
    rounds = config.rounds
    if prune is not None and prune.name == "lottery" and prune.rounds >= rounds:
        yield (
            f"training.prune.rounds: got {prune.rounds} of {rounds} rounds, so the lottery ticket would end "
            f"at its initial values. Use at most {rounds - 1}, and leave some rounds for retraining."
        )


def check_pipeline(config: RunSchema) -> Iterator[str]:
    """Yield an error for settings that a model in several stages cannot have together."""
    training = config.training
    if config.parallel.total == 1:
        return
    if training.steps_by and training.speeds is None:
        yield (
            "training.speeds: got null with parallel.stages above 1, where speeds are not measured. Give one "
            "speed per party."
        )
    split = choose_split(config)
    if split.conflict is not None:
        instead = ""
        if training.accumulate > 1:
            instead = " With a trace, use a larger training.batch_size and more parallel.microbatches."
        yield (
            f"{split.setting} with {split.conflict}, but the first works only in a split without a "
            f"trace, and the second needs one. Remove one of them.{instead}"
        )


def check_party_ranks(config: RunSchema) -> Iterator[str]:
    """Yield an error for each setting that needs a party's whole model or update on one rank."""
    ranks = config.parallel.party_ranks
    training = config.training
    strategy = config.strategy
    if ranks == 1:
        return
    conflicts = {
        "training.optimizer: LBFGS": training.optimizer.name == "LBFGS",
        f"strategy: {strategy.name}": strategy.spec.whole_models or strategy.spec.pairwise,
        "exchange.transforms": config.exchange.transforms,
        config.exchange.own_elements: config.exchange.own_elements,
        "training.personal": training.personal,
        "training.prune": training.prune,
        "student": config.student,
        "data.online": config.data.online,
        "data.augment": config.data.augment,
        "comm.servers": config.comm.servers,
        "comm.balance": config.comm.balance,
    }
    for setting, is_set in conflicts.items():
        if is_set:
            yield (
                f"{setting} cannot be used with parallel.party_ranks: {ranks}, because it needs each party "
                "on a single rank. Remove it, or set parallel.party_ranks to 1."
            )
