"""Parties and server accumulate the same updates, whatever an exchange does to them on the way."""

import numpy as np
import pytest
import torch
from laws.training_laws import QUIET

from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.config import make_config
from hpc_fl.data import from_arrays
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError

SIZES = np.array([12, 30, 20, 18])
SHARES = SIZES / SIZES.sum()
GROUPS = np.repeat(np.arange(4), SIZES)
_rng = np.random.default_rng(0)
X = (_rng.normal(size=(80, 4)) * (0.7 + 0.2 * GROUPS[:, None])).astype(np.float32)
Y = (X * (3 + _rng.normal(size=(4, 4)))[GROUPS]).sum(1).astype(np.float32)
OPTIMUM = np.linalg.lstsq(X, Y, rcond=None)[0]

SCAFFOLD = {"name": "scaffold"}
FEDDYN = {"name": "feddyn", "alpha": 1.0}
ADMM = {"name": "admm", "rho": 1.0}
CLIP = {"transforms": [{"name": "clip", "norm": 2.0}]}
NORM_BOUND = {"aggregator": {"name": "norm_bound", "norm": 2.0}}
QSGD = {"codec": "qsgd", "collective": "allgather"}
TOPK = {"name": "topk", "ratio": 0.5}
SOME = {"name": "fixed", "rounds": [[0, 1, 2, 3], [0, 2, 3], [1, 2], [0, 1, 3], [0]]}


def data():
    return from_arrays("regression", X, Y, X, Y, groups=GROUPS)


def model():
    linear = torch.nn.Linear(4, 1, bias=False)
    torch.nn.init.zeros_(linear.weight)
    return linear


class HalveAggregate:
    def per_party(self, rows, ids, round_):
        pass

    def aggregate(self, mixed):
        for mean in mixed.values():
            mean.mul_(0.5)


def train(folder, ranks, rounds, *, resume=False, **changes):
    """Return the final state: the shared tensors, and those of each party."""
    config = make_config(
        {
            "rounds": rounds,
            "parties": 4,
            "data": {"name": f"{__name__}:data"},
            "partition": "natural",
            "model": {"name": f"{__name__}:model"},
            "training": {"epochs": 4, "batch_size": None, "executor": "loop", "optimizer": {"lr": 0.1}},
            "evaluate": {"every": 1000, "parties": False},
            "checkpoint": {"every": 1000},
            "telemetry": QUIET,
            **changes,
        }
    )

    def rank(transport):
        session = Session(config, transport, run_dir=folder, resume=resume)
        session.run()
        return session.federation.rounds.state()

    states = run_ranks(ranks, rank)
    return states[0].shared, {party: own for state in states for party, own in state.parties.items()}


def distance(shared):
    return np.linalg.norm(shared["params"].numpy() - OPTIMUM)


def weighted_sum(parties, name):
    return sum(float(SHARES[party]) * own[name] for party, own in parties.items() if name in own)


def residuals_of_ranks(parties, buffer):
    """Return the sum of the ranks' residuals, including those of the shards that they sum."""
    total = torch.zeros(4)
    for state in parties.values():
        total += state.get(f"exchange.{buffer}.residual", 0)
        shard = state.get(f"exchange.{buffer}.server")
        if shard is not None:
            start = int(state[f"exchange.{buffer}.place"][0])
            total[start : start + len(shard)] += shard
    return total


@pytest.mark.wide
@pytest.mark.parametrize("exchange", [CLIP, NORM_BOUND, QSGD], ids=["clip", "norm_bound", "qsgd"])
@pytest.mark.parametrize("strategy", [SCAFFOLD, FEDDYN, ADMM], ids=lambda strategy: strategy["name"])
def test_drift_correction_reaches_the_optimum_with_altered_updates(strategy, exchange, tmp_path):
    shared, _ = train(tmp_path, 1, 45, strategy=strategy, exchange=exchange)
    assert distance(shared) < 5e-3


ALTERED = {
    "adaptive_clip": (1, {"transforms": [{"name": "adaptive_clip", "norm": 1.0}]}),
    "aggregate_transform": (1, {"transforms": [{"name": f"{__name__}:HalveAggregate"}]}),
    "median": (1, {"aggregator": "median"}),
    "bucketed_centred_clipping": (1, {"aggregator": {"name": "centred_clipping", "bucket": 2}}),
    "topk_without_feedback": (1, {"codec": TOPK, "collective": "allgather", "error_feedback": False}),
    "decayed_feedback": (1, {"codec": "onebit", "collective": "allgather", "error_feedback": {"decay": 0.5}}),
    "feedback_and_rule": (2, {"codec": TOPK, **CLIP, "aggregator": "geometric_median"}),
    "rank_qsgd": (3, {"codec": "qsgd"}),
    "rank_bf16": (2, {"codec": "bf16"}),
    "rank_feedback": (2, {"codec": "onebit"}),
    "rank_decayed_feedback": (2, {"codec": TOPK, "error_feedback": {"decay": 0.5}, **CLIP}),
    "rank_unbiased_randomk": (2, {"codec": {"name": "randomk", "ratio": 0.25, "unbiased": True}}),
}


@pytest.mark.parametrize("case", ALTERED)
def test_server_state_is_the_weighted_sum_of_party_states_minus_residuals(case, tmp_path):
    ranks, exchange = ALTERED[case]
    strategy, name, buffer = [(SCAFFOLD, "variate", "variate"), (FEDDYN, "way", "update")][len(case) % 2]
    shared, parties = train(tmp_path, ranks, 7, strategy=strategy, exchange=exchange, cohort=SOME)
    if case.startswith("rank"):
        pending = residuals_of_ranks(parties, buffer)
    else:
        pending = weighted_sum(parties, f"exchange.{buffer}.residual")
    expected = weighted_sum(parties, f"strategy.{name}") - pending
    assert expected.norm() > 0.05
    torch.testing.assert_close(shared[f"server.{name}"], expected, atol=1e-4, rtol=0)


@pytest.mark.parametrize(
    "exchange",
    [
        {"secure": {"bits": 4}},
        {"secure": {}, "codec": {"name": "randomk", "ratio": 0.5}, "error_feedback": False, **CLIP},
    ],
    ids=["four_bits", "randomk"],
)
def test_states_agree_under_secure_aggregation_with_refused_rounds(exchange, tmp_path):
    pytest.importorskip("cryptography")
    shared, parties = train(tmp_path, 2, 4, strategy=SCAFFOLD, exchange=exchange, cohort=SOME)
    expected = weighted_sum(parties, "strategy.variate")
    torch.testing.assert_close(shared["server.variate"], expected, atol=1e-4, rtol=0)


@pytest.mark.slow
def test_asynchronous_admm_reaches_the_optimum_under_a_norm_bound(tmp_path):
    shared, _ = train(
        tmp_path, 1, 160, strategy=ADMM, exchange=NORM_BOUND, pace="ssp", simulate={"periods": [1, 2, 1, 1.5]}
    )
    assert distance(shared) < 2e-2


@pytest.mark.slow
def test_a_high_variance_codec_is_damped_so_that_dual_variables_converge(tmp_path):
    exchange = {"codec": {"name": "randomk", "ratio": 0.25, "unbiased": True}, "collective": "allgather"}
    shared, _ = train(tmp_path, 1, 120, strategy=FEDDYN, exchange=exchange)
    assert distance(shared) < 2e-2


def test_easgd_parties_feel_the_pull_that_the_global_model_feels(tmp_path):
    """The elastic step moves the global model by as much as it moves the parties back."""
    strategy = {"name": "easgd", "weighting": "equal"}
    sums = []
    for name, exchange in {"plain": {}, "clipped": {"transforms": [{"name": "clip", "norm": 0.1}]}}.items():
        shared, parties = train(tmp_path / name, 1, 1, strategy=strategy, exchange=exchange)
        sums.append(shared["server.way"] + sum(own["strategy.way"] for own in parties.values()))
    torch.testing.assert_close(*sums)


@pytest.mark.parametrize("cohort", [{"name": "lazy"}, {"name": "ornstein_uhlenbeck", "size": 2}], ids=str)
def test_cohorts_of_differences_remember_the_decoded_update(cohort, tmp_path):
    shared, parties = train(tmp_path, 1, 6, cohort=cohort, exchange=QSGD)
    expected = weighted_sum(parties, "selection.update")
    torch.testing.assert_close(shared["selection.mean"], expected, atol=1e-5, rtol=0)


def test_resumed_run_with_a_charged_rank_error_is_bitwise_identical(tmp_path):
    changes = {"strategy": SCAFFOLD, "exchange": {"codec": "qsgd", **CLIP}, "cohort": SOME}
    whole, _ = train(tmp_path / "whole", 2, 7, **changes)
    train(tmp_path / "parts", 2, 5, **changes)
    resumed, _ = train(tmp_path / "parts", 2, 7, resume=True, **changes)
    assert torch.equal(whole["params"], resumed["params"])


@pytest.mark.parametrize(
    ("strategy", "name", "buffer"), [(SCAFFOLD, "variate", "variate"), (FEDDYN, "way", "update")], ids=str
)
def test_a_resume_without_feedback_keeps_the_residuals_that_the_server_is_owed(
    strategy, name, buffer, tmp_path, caplog
):
    _, parties = train(tmp_path, 2, 1, strategy=strategy, exchange={"codec": "fourbit"})
    assert residuals_of_ranks(parties, buffer).norm() > 1e-2
    no_feedback = {"codec": "fourbit", "error_feedback": False}
    shared, parties = train(tmp_path, 2, 4, resume=True, strategy=strategy, exchange=no_feedback)
    expected = weighted_sum(parties, f"strategy.{name}") - residuals_of_ranks(parties, buffer)
    torch.testing.assert_close(shared[f"server.{name}"], expected, atol=1e-4, rtol=0)
    assert "SCAFFOLD keep those" in caplog.text


def test_servers_reject_a_codec_whose_error_would_grow(tmp_path):
    exchange = {"codec": {"name": "randomk", "ratio": 0.25, "unbiased": True}}
    with pytest.raises(ConfigError, match="grows without bound"):
        train(tmp_path, 2, 1, strategy=FEDDYN, exchange=exchange, comm={"servers": 1})


@pytest.mark.slow
def test_feddyn_reaches_the_optimum_with_a_sparse_codec(tmp_path):
    exchange = {"codec": {"name": "topk", "ratio": 0.25}, "collective": "allgather"}
    assert distance(train(tmp_path, 1, 60, strategy=FEDDYN, exchange=exchange)[0]) < 2e-2


@pytest.mark.slow
def test_honest_parties_reach_the_optimum_under_the_median_and_resume_bitwise(tmp_path):
    changes = {"strategy": ADMM, "exchange": {"aggregator": "median"}}
    whole, _ = train(tmp_path / "whole", 1, 45, **changes)
    train(tmp_path / "parts", 1, 10, **changes)
    resumed, _ = train(tmp_path / "parts", 1, 45, resume=True, **changes)
    assert distance(whole) < 1e-2
    assert all(torch.equal(tensor, resumed[name]) for name, tensor in whole.items())
