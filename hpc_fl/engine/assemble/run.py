"""Builds the objects that a run needs on one rank, apart from its rounds.

:mod:`hpc_fl.engine.plan.resolve` lists the steps that lead from the configuration ``asked`` to the final one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import ceil

import torch
from torch import nn

from hpc_fl import data
from hpc_fl.checkpoint.agreement import all_problems
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import FAILURE, SPLIT_MODEL
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.accept import ROUNDED_DATA, SHARED_ATTRIBUTES, how_to_accept
from hpc_fl.config.ambiguous import require_clear_settings
from hpc_fl.config.compatibility.methods import why_no_weight
from hpc_fl.config.modes import Mode
from hpc_fl.config.section import Custom
from hpc_fl.config.training import ScheduleSection
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.core.telemetry.spans import Spans
from hpc_fl.data.arrays import as_run_data
from hpc_fl.data.precision import find_blurred, with_float64
from hpc_fl.data.pytorch.kinds import unwrapped_advice
from hpc_fl.data.source import Int64Array
from hpc_fl.engine.assemble.context import ExecutorContext, RunContext, SetUpHooks, as_trial, first_not_none
from hpc_fl.engine.assemble.data.online import Online
from hpc_fl.engine.assemble.data.party_data import make_parties
from hpc_fl.engine.assemble.data.reading import read_data
from hpc_fl.engine.assemble.exchanges.aggregation import make_local_buffers
from hpc_fl.engine.assemble.models.kept_module import KeptModule
from hpc_fl.engine.assemble.models.splits.party_ranks import divide_ranks
from hpc_fl.engine.assemble.placed_model import PlacedModel, module_for_parties, place_model
from hpc_fl.engine.assemble.scheduler import in_virtual_time
from hpc_fl.engine.assemble.training.executor import choose_executor, make_executor
from hpc_fl.engine.assemble.training.work import (
    make_work,
    measure_speeds,
    require_usable_groups,
    steps_per_party,
)
from hpc_fl.engine.callbacks.base import Callback, PartyPlacement
from hpc_fl.engine.parties.parties import Parties
from hpc_fl.engine.plan.cohort import make_cohort
from hpc_fl.engine.plan.components import Components, has_parameter, make_components
from hpc_fl.engine.plan.data.classes import with_classes
from hpc_fl.engine.plan.data.data_privacy import VERTICAL_NO_BOUND, require_guarantee
from hpc_fl.engine.plan.data.moving import place_training
from hpc_fl.engine.plan.data.refusals import require_usable_data
from hpc_fl.engine.plan.data.resume_info import NEW_RUN, ResumeInfo
from hpc_fl.engine.plan.data.site_division import require_no_other_division, with_sites_as_parties
from hpc_fl.engine.plan.models.devices import main_device
from hpc_fl.engine.plan.resolve import with_collective, with_training
from hpc_fl.engine.plan.stable_rate import with_stable_rate
from hpc_fl.engine.plan.training.ambiguity import require_one_reading
from hpc_fl.engine.plan.training.function import (
    evaluation_function,
    local_function,
    server_function,
)
from hpc_fl.engine.plan.training.group_memory import with_group_size
from hpc_fl.engine.trials.attributes import attribute_rules, find_state
from hpc_fl.engine.trials.module import BuiltModule, takes_float64
from hpc_fl.engine.trials.separable_loss import require_separable_loss
from hpc_fl.engine.trials.users_loss import with_users_loss
from hpc_fl.errors import ConfigError, DataError
from hpc_fl.privacy.record import PrivacyRecord
from hpc_fl.training.cohort import Cohort
from hpc_fl.training.determinism import deterministic_cudnn
from hpc_fl.training.evaluation.function import EvaluationFunction, IsolatedFunction, PartyAccess
from hpc_fl.training.evaluation.function_scores import FunctionScorer
from hpc_fl.training.executor import LocalWork
from hpc_fl.training.executors import auto
from hpc_fl.training.executors.function import LocalFunction
from hpc_fl.training.objectives.losses import LossFunction
from hpc_fl.training.server_function import ServerFunction

_Opened = data.Dataset | data.LocalData


@dataclass(frozen=True, kw_only=True)
class UserInputs:
    """What the user has passed to this rank, besides the configuration that all ranks have agreed on.

    Attributes:
        model: A model factory to use instead of the configured model.
        dataset: A data set, or a function that returns one, to use instead of the configured data.
        local: The local training function.
        evaluate: The evaluation function.
        loss: The loss function.
        server: The server function.
        callbacks: The user's callbacks, which may keep parties on their home ranks.
        schedule: The learning-rate schedule as this rank was given it, with any functions from Python.
        unset: Which of ``partition`` and ``parties`` the user has left open, so that the data may set them.
    """

    model: Callable[[], nn.Module] | None = None
    dataset: data.DataLike | None = None
    local: LocalFunction | None = None
    evaluate: EvaluationFunction | None = None
    loss: LossFunction | None = None
    server: ServerFunction | None = None
    callbacks: Sequence[Callback] = ()
    schedule: ScheduleSection | None = None
    unset: Sequence[str] = ()


@dataclass(frozen=True, kw_only=True)
class SessionInputs:
    """What a session has settled before anything is built. The defaults are those of a new, ordinary run.

    Attributes:
        before: The preprocessing, parties and split with which a resumed run began.
        placement: Each rank's party ids. None balances the ranks by the parties' numbers of samples.
        kept: Has the module of an earlier session, which is used again unless the model is split.
        on_built: May change the module's values, before all ranks get those of rank 0.
        open_data: Calls the function that reads this rank's data, within the limits of the sites' policies.
        min_sites: The fewest contributing ranks that a site's policy demands.
    """

    before: ResumeInfo = NEW_RUN
    placement: PartyPlacement | None = None
    kept: KeptModule | None = None
    on_built: Callable[[BuiltModule], None] = lambda _: None
    open_data: Callable[[Callable[[], _Opened]], _Opened] = lambda read: read()
    min_sites: int = 0


def assemble_run(
    asked: Config,
    world: Transport,
    spans: Spans,
    features: Sequence[SetUpHooks],
    given: UserInputs,
    settled: SessionInputs,
) -> tuple[RunContext, PlacedModel]:
    """Build the data, the model and the executor of a run on this rank. Every rank must call this.

    ``asked`` is the configuration as the user wrote it. It must be equal on all ranks of ``world``, except
    for ``data`` under ``data.local``.

    Returns:
        The context, and the placed model. The latter holds the trial's outputs, so a run should not keep it.

    Raises:
        ConfigError: If the configuration does not suit the data or the ranks, for example if a cohort is
            larger than the number of parties, or the data's preparation leaves noise without an epsilon.
    """
    # 1. Decide what needs neither the data nor the model.
    before = settled.before
    asked, components = _plan_without_data(asked, features, world.size, resumed=before.resumed)
    transport, party = divide_ranks(asked, world)
    party = None if party is None else declare(party, SPLIT_MODEL)
    own_model = given.model is not None or isinstance(asked.model, Custom)
    read = _RoundReader(
        asked, data_reader(asked, given.dataset, before), settled.open_data, before, own_model
    )
    given = _with_named_functions(asked, given)

    # 2. Open the data, and divide them among the parties.
    device = main_device(asked, world.local_rank)
    opened = read(0)
    if not before.resumed:
        asked = _plan_partition(asked, opened, world, given, own_model=own_model)
    build_parties = partial(
        make_parties, asked, unset=given.unset, own_model=own_model, components=components
    )
    parties = build_parties(opened, transport, device, settled.placement, before)
    try:
        if not before.resumed:
            require_guarantee(asked, parties.unbounded)

        # 3. Build the module.
        built = module_for_parties(asked, components, given.model, parties, world, settled.kept, before)
        settled.on_built(built)
        built = with_users_loss(asked, built, parties.dataset, given.loss, resumed=before.resumed)

        # 4. Load the samples again if the model takes float64, which is known only now, because a model needs
        # the data's shapes. Tables are standardised, which float32 holds well.
        float64 = takes_float64(built.module) and parties.recipe is None and parties.linked is None
        if float64:
            parties.close()
            read = replace(read, target_dtype=built.dtype)
            parties = build_parties(read.in_precision(opened), transport, device, settled.placement, before)
        if not before.resumed and built.dtype == torch.float32:
            _require_precision(asked, opened.name, parties, world, float64=float64)
        del opened  # The parties hold what they need, so the rest of the data can be freed.

        # 5. Put the model on its devices, and build the local training.
        with deterministic_cudnn([device], enabled=asked.deterministic):  # Executors are timed here.
            placed = place_model(
                asked, components, built, parties, world, transport, party, before, given.callbacks, features
            )
            context = _make_run_context(placed, read, world, transport, party, spans, features, given)
        if given.evaluate is not None:
            context = replace(context, scorer=_make_scorer(context, given.evaluate))
        context.parties.start()
    except BaseException:
        parties.close()
        raise
    return replace(context, min_sites=settled.min_sites, before=before), placed


def _plan_without_data(
    asked: Config, features: Sequence[SetUpHooks], ranks: int, *, resumed: bool
) -> tuple[Config, Components]:
    if resumed:  # Such a run keeps its collective, whose residuals are in the checkpoint.
        return asked, make_components(asked, features)
    require_clear_settings(asked)
    components = make_components(asked, features)
    asked = with_collective(asked, components, ranks)
    if asked.mode is Mode.VERTICAL:  # The sites would first compare their ids.
        require_guarantee(asked, [VERTICAL_NO_BOUND])
    return asked, components


def _with_named_functions(asked: Config, given: UserInputs) -> UserInputs:
    """Add the functions that the configuration names."""
    return replace(
        given,
        local=local_function(asked, given.local),
        server=server_function(asked, given.server),
        evaluate=evaluation_function(asked, given.evaluate),
    )


def _plan_partition(
    asked: Config, opened: _Opened, world: Transport, given: UserInputs, *, own_model: bool
) -> Config:
    """Check the data of a new run, and let their sites be its parties if they have any (collective)."""
    require_usable_data(asked, opened, own_model=own_model)
    if asked.data.local:
        return asked
    unset = allgather_json(world, given.unset)[0]  # Rank 0's settings count.
    if given.dataset is None:
        require_no_other_division(asked, opened, unset)
    return with_sites_as_parties(asked, opened, unset)


def _require_precision(
    config: Config, name: str, parties: Parties, world: Transport, *, float64: bool
) -> None:
    """Raise DataError on all ranks if float32 erases differences in the data of any (collective)."""
    if parties.private or ROUNDED_DATA in config.accept:  # The check reads the samples without noise.
        return
    only_as_loader = parties.stores is not None and not parties.stores.converts
    blurred = parties.blurred or find_blurred([parties.dataset.train], only_as_loader=only_as_loader)
    problem = " ".join(blurred.problems(name, float64=float64))
    if problem:
        problem += f" {how_to_accept(ROUNDED_DATA, config.accept)}"
    if problems := all_problems(declare(world, FAILURE), problem, f"rank {world.rank} cannot use its data"):
        raise DataError(problems)


def _make_scorer(context: RunContext, evaluate: EvaluationFunction) -> FunctionScorer:
    config = context.config
    if context.stages is not None:
        evaluate = context.stages.around(evaluate)
    parties = PartyAccess(
        context.model, context.buffers, context.parties.store, context.work, config.training.batches
    )
    return FunctionScorer(
        function=IsolatedFunction(
            evaluate, context.model, config.seed, parties, seeds_numpy=context.work.seeds_numpy
        ),
        test=context.parties.test,
        store=context.parties.judged,
        device=context.model.input_device,
        batch_size=config.evaluate.batch_size or config.training.batch_size,
        as_loader=config.training.batches == "loader",
        cast_for=context.model.module if config.training.batches is None else None,
        scores_parties=config.evaluate.parties,
        has_made_no_call=not config.calls_model,
        transport=context.transport,
        ledger=context.ledger,
    )


@dataclass(frozen=True)
class _RoundReader:
    """Opens the data as they are before a round.

    Attributes:
        target_dtype: The precision of the targets if the model takes float64 inputs, and otherwise None.
    """

    config: Config
    reader: Callable[[int], _Opened]
    open_data: Callable[[Callable[[], _Opened]], _Opened]
    before: ResumeInfo
    own_model: bool
    target_dtype: torch.dtype | None = None

    def __call__(self, round_: int) -> _Opened:
        return self.in_precision(self.open_data(partial(self._read, round_)))

    def in_precision(self, opened: _Opened) -> _Opened:
        return opened if self.target_dtype is None else with_float64(opened, self.target_dtype)

    def _read(self, round_: int) -> _Opened:
        opened = self.reader(round_)
        if self.before.earlier_windows and isinstance(opened, data.Dataset) and opened.as_in_format_8:
            opened = opened.as_in_format_8()  # These are the samples that the run began with.
        return with_classes(self.config, opened, own_model=self.own_model)


def data_reader(
    config: Config, dataset: data.DataLike | None, before: ResumeInfo
) -> Callable[[int], _Opened]:
    """Return the function that opens the run's data as they are before a round."""
    if dataset is None:
        return lambda round_: read_data(config, round_, before=before)
    if callable(dataset) and not unwrapped_advice(dataset):
        takes_round = has_parameter(dataset, "round_")
        return lambda round_: data.function(dataset, {"round_": round_} if takes_round else {})
    given = as_run_data(dataset, "dataset")
    if config.data.online and (isinstance(given, data.Dataset) or given.named is not None):
        raise ConfigError(
            "data.online: got a data set, which cannot be read again. Pass a function that returns one."
        )
    return lambda _: given


def _make_run_context(
    placed: PlacedModel,
    read: Callable[[int], _Opened],
    world: Transport,
    transport: Transport,
    party: Transport | None,
    spans: Spans,
    features: Sequence[SetUpHooks],
    given: UserInputs,
) -> RunContext:
    """Add the cohort, the local work and the executor to a placed model."""
    parties = placed.parties
    flat = placed.flat
    algorithm = placed.algorithm
    record = PrivacyRecord()
    ledger = Ledger()
    buffers = make_local_buffers(placed.config, flat, ledger, shares_nothing=placed.built.shares_nothing)
    buffers.mail.why_no_weight = why_no_weight(placed.config)
    for feature in features:
        feature.after_model_placed(placed, world, transport, record)

    # The rule that draws each round's parties.
    feature_cohort = first_not_none(feature.cohort for feature in features)
    drawn = feature_cohort or make_cohort(placed.config, parties.sizes)
    cohort = in_virtual_time(placed.config, drawn, parties.sizes, transport)

    # The local training.
    accepted = placed.before.accepted.union(placed.config.accept)
    state_costs_privacy = any(feature.needs_stateless_parties for feature in features)
    with as_trial(flat, features, weights=False):  # Few runs call the model here. Those copy its weights.
        found = find_state(
            placed.config,
            placed.built,
            flat,
            parties,
            placed.before,
            accepted,
            state_costs_privacy=state_costs_privacy,
        )
        config, work, choice = _plan_training(placed, cohort, transport, features, given)
    may_have_state = bool(found.names) or SHARED_ATTRIBUTES in config.accept
    training_placement, store = place_training(
        config, algorithm.strategy, parties, flat, work, given.callbacks, transport, found.names
    )
    attributes = attribute_rules(
        placed.config,
        parties,
        placed.before,
        transport,
        accepted,
        found,
        visits=config.rounds * cohort.expected(),
        moves=training_placement.division is not None,
        is_stateless=state_costs_privacy and not may_have_state,
        has_callbacks=bool(given.callbacks),
    )
    executors = ExecutorContext(
        config=config,
        store=store,
        sizes=parties.sizes,
        stages=placed.stages,
        transport=transport,
        ledger=ledger,
        record=record,
        features=features,
        function=given.local,
        party_names=parties.names,
        accepted=accepted,
        attributes=attributes,
        resumed=placed.before.resumed,
    )

    def after_reload(sizes: Int64Array) -> Cohort:
        """Renew the privacy forecast, and return the cohort rule for the parties' new ``sizes``."""
        executors.forecast(work)
        return feature_cohort or make_cohort(config, sizes)

    nodes = ceil(world.size / world.local_size)
    return RunContext(
        config=config,
        algorithm=algorithm,
        world=world,
        transport=transport,
        party=party,
        parties=parties,
        model=flat,
        buffers=buffers,
        cohort=cohort,
        work=work,
        executor=make_executor(executors, flat, work, buffers),
        executors=executors,
        identity=placed.identity,
        drawn=drawn,
        executor_choice=choice,
        own_model=given.model is not None,
        training_placement=training_placement,
        own_hooks=placed.buffers.own_hooks,
        own_callbacks=bool(given.callbacks),
        server=given.server,
        checkpoint_bytes=placed.buffers.checkpoint_bytes(nodes),
        ledger=ledger,
        online=Online(config, read, parties, transport, flat.device, after_reload, record),
        stages=placed.stages,
        spans=spans,
        build_fallback=placed.built.fallback,
    )


def _plan_training(
    placed: PlacedModel,
    cohort: Cohort,
    transport: Transport,
    features: Sequence[SetUpHooks],
    given: UserInputs,
) -> tuple[Config, LocalWork, auto.ExecutorChoice]:
    """Resolve the local work, its noise and its executor, and return the configuration that names them."""
    config = placed.config
    parties = placed.parties
    flat = placed.flat
    built = placed.built
    stages = placed.stages

    work = make_work(config, placed.algorithm.strategy, built, parties, transport, given.schedule)
    require_one_reading(config, built, work.loss, parties, transport, placed.before)
    work = work if given.model is not None else with_stable_rate(work, config, parties.store, transport)
    work = with_group_size(work, placed.buffers, parties.store, transport.local_size)
    require_usable_groups(work.optimizer, flat)
    speeds = config.training.speeds
    if config.training.steps_by is not None and speeds is None:
        speeds = measure_speeds(flat, parties, work, transport)
        work = replace(work, steps=replace(work.steps, each=steps_per_party(config.training.steps, speeds)))
    require_separable_loss(config, flat, work.loss, parties.dataset)

    for feature in features:
        config = feature.calibrate_noise(config, work, parties.sizes, cohort, transport)
    choice = choose_executor(
        config,
        flat,
        parties.store,
        work,
        transport,
        sizes=parties.sizes,
        expected=cohort.expected(),
        split=stages is not None,
        own_callbacks=bool(given.callbacks),
    )
    return with_training(config, speeds, choice), work, choice
