"""Differential privacy and secure aggregation."""

from typing import TYPE_CHECKING

from hpc_fl.engine.addons.loader import on_first_use

if TYPE_CHECKING:
    from hpc_fl.engine.assemble.exchanges.secure import SumOverRanks, make_private_exchange
    from hpc_fl.engine.callbacks.model_checks import ModelChecks
    from hpc_fl.engine.callbacks.opened_sums import OpenedRounds, keep_scores, pooled_scores
    from hpc_fl.engine.callbacks.privacy import PrivacyCallback
    from hpc_fl.engine.callbacks.privacy_store import AccountStore
    from hpc_fl.privacy.account import (
        Account,
        decode_calls,
        encode_calls,
        no_guarantee_error,
        scale_calls,
        without_sampling,
    )
    from hpc_fl.privacy.accounting import calibrate, epsilon_of
    from hpc_fl.privacy.clip import SummedClipCounts
    from hpc_fl.privacy.dp_sgd import DpSgd, PrivateExecutor
    from hpc_fl.privacy.mechanism import GaussianMechanism
    from hpc_fl.privacy.model_guard import EARLIER_EPSILONS, ModelGuard, OnLeak
    from hpc_fl.privacy.per_sample import samples_at_once
    from hpc_fl.privacy.public_batch import run_on_public_batch
    from hpc_fl.privacy.sampling import SecretCohort

__getattr__ = on_first_use(__name__)
