"""Builds a run's privacy accountant, its model's guard, and the secret cohorts that amplification needs."""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING

from hpc_fl.checkpoint.agreement import on_root
from hpc_fl.comm.control import broadcast_bytes
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import PRIVACY_ACCOUNT, SHARED_SETTINGS
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.accept import NOISE_WITHOUT_GUARANTEE
from hpc_fl.core.flat import FlatModel
from hpc_fl.engine.addons import privacy_addon
from hpc_fl.engine.plan.data.data_privacy import guarantee_advice, guards_model
from hpc_fl.engine.plan.data.resume_info import NEW_RUN, ResumeInfo
from hpc_fl.engine.rundir import RunDir
from hpc_fl.engine.trials.module import BuiltModule
from hpc_fl.errors import CheckpointError, ConfigError
from hpc_fl.models.state.undo import trial
from hpc_fl.privacy.record import Calls, PrivacyRecord

if TYPE_CHECKING:
    from hpc_fl.checkpoint import Snapshot


def make_secret_cohort(config: Config, transport: Transport) -> privacy_addon.SecretCohort | None:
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
    return privacy_addon.SecretCohort(key, config.parties, options.get("rate"), options.get("size", 0))


def make_model_guard(
    config: Config, built: BuiltModule, model: FlatModel, record: PrivacyRecord, before: ResumeInfo
) -> privacy_addon.ModelGuard | None:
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
    on_leak: privacy_addon.OnLeak
    if before.unguarded:
        on_leak = "withdraw_earlier"
    elif strict or not _accepts_no_guarantee(config, before):
        on_leak = "raise"
    else:
        on_leak = "withdraw"

    advice = guarantee_advice(config) if config.training.dp is None else ""  # DP-SGD rejects such a model.
    guard = privacy_addon.ModelGuard(model, record, on_leak, built.findings.constants, advice)
    built.findings.constants = guard.constants
    guard.report(built.findings.leaking)
    return guard


def _accepts_no_guarantee(config: Config, before: ResumeInfo) -> bool:
    return NOISE_WITHOUT_GUARANTEE in (*config.accept, *before.accepted)


@contextmanager
def as_trial(
    model: FlatModel, guard: privacy_addon.ModelGuard | None, *, weights: bool = True
) -> Iterator[None]:
    """Surround passes of a placed model with a :func:`trial`. In a run with noise, ``guard`` checks them."""
    with nullcontext() if guard is None else guard.trial(), trial(model.module, weights=weights):
        yield


def make_privacy_callback(
    config: Config,
    record: PrivacyRecord,
    transport: Transport,
    *,
    folder: RunDir,
    keeps_files: bool,
    resume: bool,
    snapshot: Snapshot | None,
    scores_are_private: bool,
    warn: Callable[[str], None],
    names: Sequence[str] = (),
    worker: str | None = None,
    recovering: bool = False,
    before: ResumeInfo = NEW_RUN,
) -> privacy_addon.PrivacyCallback | None:
    """Build the accountant, continued from earlier sessions, or return None for a run without noise.

    Every rank must call this, after all users of the mechanism have declared their forecasts.

    Args:
        config: The resolved configuration.
        record: This rank's record of the mechanism's calls.
        transport: All ranks of the run.
        folder: This rank's run folder.
        keeps_files: Whether this is the first of the ranks that see ``folder``.
        resume: Whether the folder may hold earlier sessions.
        snapshot: The checkpoint that the run resumes from, if any.
        scores_are_private: Whether the model is evaluated on the parties' own data.
        warn: Receives a sentence about a guarantee that is lost or was reconstructed.
        names: The names of the parties by id, if sites can be absent.
        worker: This worker's name in an elastic run.
        recovering: Whether the session follows a change of an elastic run's group.
        before: What a resumed run keeps from its beginning.

    Raises:
        ConfigError: If no epsilon holds and the run does not accept that, or a budget cannot be kept.
        CheckpointError: If every copy of a stored run's account is lost.
    """
    if config.exchange.noise is None and config.training.dp is None:
        return None
    if scores_are_private and config.stop is not None and config.stop.model_dump(exclude_none=True):
        record.no_bound(
            "stop ends the run by scores on the parties' own data, which have no noise (remove it)"
        )
    transport = declare(transport, PRIVACY_ACCOUNT)
    callback = privacy_addon.PrivacyCallback(
        record,
        transport,
        privacy_addon.AccountStore(folder, transport, keeps_files, worker, recovering),
        delta=config.privacy.delta,
        budget=config.privacy.epsilon,
        warn=warn,
        needs_guarantee=not _accepts_no_guarantee(config, before),
        advice=guarantee_advice(config),
        local_rounds=config.sends_apart["push"],
        background=config.in_real_time,
        per_party=config.training.dp is not None,
        samples_move=config.data.online is not None,
    )
    callback.account.names = list(names)
    callback.open(_earlier_account(config, callback, folder, snapshot) if resume else None)
    return callback


def _earlier_account(
    config: Config, callback: privacy_addon.PrivacyCallback, folder: RunDir, snapshot: Snapshot | None
) -> privacy_addon.Account | None:
    """Return the account of earlier sessions, or None if the run has not begun."""
    store = callback.store
    stored = store.read(
        None if snapshot is None else snapshot.meta.get("privacy"), snapshot.round if snapshot else 0
    )
    predates_account, missing_noise = on_root(
        store.transport, lambda: (folder.predates_account(), folder.missing_noise())
    )
    account = stored.account
    rounds = stored.missing_rounds  # The rounds that have begun and are not in the stored account.
    cost = callback.round_cost

    # Without an account, the run has not begun, has lost its files, or began in a release that kept none.
    if account is None and not predates_account:
        if not rounds:
            return None
        raise CheckpointError(
            f"{folder.privacy} is missing or damaged, and no checkpoint has a copy of it, so the privacy "
            "budget that this run has spent is unknown. Restore the file, or start a new run."
        )
    if account is None:
        account = privacy_addon.Account()
        cost = _cost_in_older_release(config, cost)
        if rounds and missing_noise is None:
            callback.warn(
                f"this run began with a release that did not record its noise. Its {rounds} earlier rounds "
                "are charged at the most that they can have cost, which replaces their recorded epsilons. "
                "The last bits of the weights from those rounds are not covered."
            )
    elif not stored.intact:
        callback.warn(
            f"{folder.privacy} is missing or damaged. The privacy account continues from the checkpoint, "
            f"and {rounds} later rounds are charged at the most that they can have cost."
        )

    # Charge the missing rounds at their highest cost, and keep the reasons that void earlier epsilons.
    if names := callback.account.names:
        account.renumber(names)
    rounds_in_flight = 1 if rounds > 0 and callback.background else 0
    account.calls += privacy_addon.scale_calls(cost, rounds + rounds_in_flight)
    account.releases += rounds
    account.no_bound(
        reason for reason in callback.account.unbounded if reason.startswith(privacy_addon.EARLIER_EPSILONS)
    )
    if missing_noise is not None:
        account.no_bound([f"in earlier rounds, {missing_noise}"])
        callback.warn(
            f"this run began with a release in which {missing_noise}. Noise is added from now on, but the "
            "epsilons recorded so far are invalid. Start a new run for a privacy guarantee."
        )
    return account


def _cost_in_older_release(config: Config, cost: Calls) -> Calls:
    """Return what a round cost when cohorts could be public, or showed in the level of the noise."""
    noise = config.exchange.noise
    if noise is None:
        return cost
    size_showed = noise.where == "distributed" and config.cohort.name == "poisson"
    if config.data.online is None and not size_showed:
        return cost
    return Counter(
        {(group, privacy_addon.without_sampling(event)): count for (group, event), count in cost.items()}
    )
