"""Opens a run's privacy accountant, and continues the account of its earlier sessions."""

from __future__ import annotations

from collections import Counter

from hpc_fl.checkpoint import Snapshot
from hpc_fl.checkpoint.agreement import on_root
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.updates import PRIVACY_ACCOUNT
from hpc_fl.config import Config
from hpc_fl.config.accept import NOISE_WITHOUT_GUARANTEE
from hpc_fl.engine.assemble.data.resume import allows_absent_sites
from hpc_fl.engine.features.privacy.account_store import AccountStore
from hpc_fl.engine.features.privacy.accountant import PrivacyCallback
from hpc_fl.engine.plan.data.data_privacy import guarantee_advice
from hpc_fl.engine.plan.data.resume_info import ResumeInfo
from hpc_fl.engine.rundir import RunDir
from hpc_fl.engine.session.feature import SessionStart
from hpc_fl.errors import CheckpointError
from hpc_fl.privacy.account import Account, scale_calls, without_sampling
from hpc_fl.privacy.model_guard import EARLIER_EPSILONS
from hpc_fl.privacy.record import Calls


def accepts_no_guarantee(config: Config, before: ResumeInfo) -> bool:
    """Return whether the run may add noise for which no epsilon holds."""
    return NOISE_WITHOUT_GUARANTEE in (*config.accept, *before.accepted)


def open_accountant(start: SessionStart) -> PrivacyCallback:
    """Build the accountant of a run with noise, continued from earlier sessions.

    Every rank must call this, after all users of the mechanism have declared their forecasts.

    Raises:
        ConfigError: If no epsilon holds and the run does not accept that, or a budget cannot be kept.
        CheckpointError: If every copy of a stored run's account is lost.
    """
    context = start.context
    config = context.config
    record = context.record
    storage = start.storage
    scores_are_private = context.parties.test is None
    if scores_are_private and config.stop is not None and config.stop.model_dump(exclude_none=True):
        record.no_bound(
            "stop ends the run by scores on the parties' own data, which have no noise (remove it)"
        )
    transport = declare(context.world, PRIVACY_ACCOUNT)
    callback = PrivacyCallback(
        record,
        transport,
        AccountStore(
            storage.folder, transport, storage.keeps_files, start.recovery.worker, start.recovery.repeated
        ),
        delta=config.privacy.delta,
        budget=config.privacy.epsilon,
        warn=start.warn,
        needs_guarantee=not accepts_no_guarantee(config, context.before),
        advice=guarantee_advice(config),
        local_rounds=config.sends_apart["push"],
        background=config.in_real_time,
        per_party=config.training.dp is not None,
        samples_move=config.data.online is not None,
    )
    callback.account.names = list(context.parties.store.names) if allows_absent_sites(config) else []
    callback.open(
        _earlier_account(config, callback, storage.folder, storage.snapshot) if start.resume else None
    )
    return callback


def _earlier_account(
    config: Config, callback: PrivacyCallback, folder: RunDir, snapshot: Snapshot | None
) -> Account | None:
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
        account = Account()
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
    account.calls += scale_calls(cost, rounds + rounds_in_flight)
    account.releases += rounds
    account.no_bound(reason for reason in callback.account.unbounded if reason.startswith(EARLIER_EPSILONS))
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
    return Counter({(group, without_sampling(event)): count for (group, event), count in cost.items()})
