"""What noise and secure aggregation add to a session, in the order of its set-up."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Any

from hpc_fl.comm.control import broadcast_bytes
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import SHARED_SETTINGS
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.core.flat import FlatModel
from hpc_fl.data.source import Int64Array
from hpc_fl.engine.assemble.context import ExchangeContext, ExecutorContext, RunContext
from hpc_fl.engine.assemble.placed_model import PlacedModel
from hpc_fl.engine.callbacks.group import CallbackGroup
from hpc_fl.engine.features.privacy.dp_sgd import dp_sgd_of, forecast_local_work, noise_multiplier
from hpc_fl.engine.features.privacy.exchange import make_private_exchange
from hpc_fl.engine.features.privacy.model_checks import ModelChecks
from hpc_fl.engine.features.privacy.opened import make_opened_sums
from hpc_fl.engine.features.privacy.opened_rounds import OpenedRounds
from hpc_fl.engine.features.privacy.opening import accepts_no_guarantee, open_accountant
from hpc_fl.engine.features.privacy.transforms import make_private_transforms
from hpc_fl.engine.plan.data.data_privacy import guarantee_advice, guards_model, is_private
from hpc_fl.engine.plan.data.resume_info import ResumeInfo
from hpc_fl.engine.plan.models.footprint import RunBuffers
from hpc_fl.engine.plan.resolve import with_multiplier
from hpc_fl.engine.plan.training.function import why_no_epsilon
from hpc_fl.engine.rounds.rounds import Rounds
from hpc_fl.engine.session.feature import Feature, SessionStart
from hpc_fl.engine.trials.module import BuiltModule
from hpc_fl.errors import ConfigError
from hpc_fl.exchange import Exchange, Transforms
from hpc_fl.privacy.dp_sgd import PrivateExecutor
from hpc_fl.privacy.model_guard import ModelGuard, OnLeak
from hpc_fl.privacy.opened import OpenedSums
from hpc_fl.privacy.packages import require_packages
from hpc_fl.privacy.per_sample import samples_at_once
from hpc_fl.privacy.record import PrivacyRecord
from hpc_fl.privacy.sampling import SecretCohort
from hpc_fl.training.cohort import Cohort
from hpc_fl.training.executor import LocalBuffers, LocalWork


class Privacy(Feature):
    """The feature of a run with ``training.dp``, with noise on its updates, or with ``exchange.secure``.

    Epsilon comes from the calls that the mechanism records, and not from these hooks.
    """

    _record: PrivacyRecord
    _guard: ModelGuard | None = None
    _opened: OpenedSums | None = None

    def count_buffers(self, buffers: RunBuffers) -> RunBuffers:
        """Add the gradients that DP-SGD computes together, and their clipped sum."""
        training = buffers.config.training
        if training.dp is None:
            return buffers
        samples_per_pass = samples_at_once(buffers.copy_bytes // 4)
        return replace(
            buffers, per_sample_gradients=1 + min(samples_per_pass, training.batch_size or samples_per_pass)
        )

    def after_model_placed(
        self, placed: PlacedModel, world: Transport, transport: Transport, record: PrivacyRecord
    ) -> None:
        """Record why no epsilon holds, if so, and build the secret cohorts and the model's guard."""
        config = placed.config
        self._record = record
        for reason in filter(
            None, (*placed.parties.unbounded, why_no_epsilon(config, placed.parties.placement))
        ):
            record.no_bound(reason)
        secret = self.cohort = _make_secret_cohort(config, world)
        # A secret cohort of fixed size amplifies the guarantee only if no party carries state.
        self.needs_stateless_parties = secret is not None and secret.rate is None
        self._guard = _make_model_guard(config, placed.built, placed.flat, record, placed.before)

    def around_trial(self) -> AbstractContextManager[None]:
        return nullcontext() if self._guard is None else self._guard.trial()

    def calibrate_noise(
        self, config: Config, work: LocalWork, sizes: Int64Array, cohort: Cohort, transport: Transport
    ) -> Config:
        if config.training.dp is None:
            return config
        return with_multiplier(config, noise_multiplier(config, work, sizes, cohort, self._record, transport))

    def declare_round_cost(self, context: ExecutorContext, work: LocalWork) -> None:
        forecast_local_work(context.config, work, context.sizes, context.store.party_ids, context.record)

    def make_executor(
        self, context: ExecutorContext, model: FlatModel, work: LocalWork, buffers: LocalBuffers
    ) -> PrivateExecutor | None:
        if context.config.training.dp is None:
            return None
        require_packages()
        settings = dp_sgd_of(context.config, context.sizes)
        guard = None if self._guard is None else self._guard.for_model(model)
        return PrivateExecutor(model, context.store, work, buffers, settings, context.record, guard)

    def make_opened_sums(self, context: RunContext) -> OpenedSums | None:
        if context.config.exchange.secure is None or not context.config.data.local:
            return None
        opened = make_opened_sums(context)
        self._opened = self._opened or opened  # The rounds get the first. A student gets its own.
        return opened

    def make_exchange(
        self, context: ExchangeContext, options: dict[str, Any], plain: Callable[[dict[str, Any]], Exchange]
    ) -> Exchange | None:
        if context.config.exchange.secure is None and context.config.exchange.noise is None:
            return None
        return make_private_exchange(context, options, plain)

    def make_transforms(self, context: ExchangeContext) -> Transforms | None:
        return None if context.config.exchange.noise is None else make_private_transforms(context)

    def extend_rounds(self, context: RunContext, rounds: Rounds) -> None:
        """Tell the record which state the parties carry, and put the checks before all other callbacks."""
        config = context.config
        if self.needs_stateless_parties:
            attributes = context.executors.attributes
            if attributes is not None and attributes.keeps != "nothing":
                rounds.registry.expect_party_state("attributes")
            context.record.party_state = rounds.registry.party_components
        if self._opened is not None:
            every = config.checkpoint.every
            horizon = None if every is None else every * config.checkpoint.keep
            opened = OpenedRounds(self._opened, context.present_parties, horizon)
            rounds.callbacks = CallbackGroup([opened, *rounds.callbacks.members])
        if self._guard is not None:
            rounds.is_private = True
            checks = ModelChecks(
                self._guard, checks_updates=config.training.dp is None, reset_params=rounds.reset_params
            )
            rounds.callbacks = CallbackGroup([checks, *rounds.callbacks.members])

    def load_stored_state(self, start: SessionStart) -> None:
        if is_private(start.context.config):
            self.accountant = open_accountant(start)


def _make_secret_cohort(config: Config, transport: Transport) -> SecretCohort | None:
    """Return a secret rule for cohorts if the run samples parties under noise. Every rank must call this.

    Raises:
        ConfigError: If the cohort is larger than the number of parties.
    """
    name = config.cohort.name
    options = config.cohort.options()
    if config.exchange.noise is None or name not in ("poisson", "uniform"):
        return None
    if name == "uniform" and options["size"] > config.parties:
        raise ConfigError(f"cohort.size: got {options['size']}, but there are only {config.parties} parties")
    # A cohort of all parties has nothing to keep secret.
    if options.get("size") == config.parties or options.get("rate") == 1:
        return None
    # All ranks draw from rank 0's random key, and not from the run's public seed.
    key = broadcast_bytes(declare(transport, SHARED_SETTINGS), secrets.token_bytes(32))
    return SecretCohort(key, config.parties, options.get("rate"), options.get("size", 0))


def _make_model_guard(
    config: Config, built: BuiltModule, model: FlatModel, record: PrivacyRecord, before: ResumeInfo
) -> ModelGuard | None:
    """Build the guard of a run with noise, and give it the findings of the trial passes.

    Args:
        config: The resolved configuration.
        built: The module and its findings.
        model: The flat model of that module.
        record: This rank's record.
        before: What a resumed run keeps. One that began in a release without a guard always resumes.

    Raises:
        ModelError: If the model writes private rows into itself, and the run may not continue with that.
    """
    if not guards_model(config):
        return None
    strict = config.training.dp is not None or config.privacy.epsilon is not None
    # If the model stores private rows, the guard either raises an error or withdraws the guarantee.
    on_leak: OnLeak
    if before.unguarded:
        on_leak = "withdraw_earlier"
    elif strict or not accepts_no_guarantee(config, before):
        on_leak = "raise"
    else:
        on_leak = "withdraw"

    advice = guarantee_advice(config) if config.training.dp is None else ""  # DP-SGD rejects such a model.
    guard = ModelGuard(model, record, on_leak, built.findings.constants, advice)
    built.findings.constants = guard.constants
    guard.report(built.findings.leaking)
    return guard
