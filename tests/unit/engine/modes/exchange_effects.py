"""The effects of compression, transforms, privacy, robust aggregation and simulated attacks."""

import numpy as np
import pytest
import torch
from mode_probe import (
    FEATURES_FOR_NOISE,
    PARTIES,
    SAMPLES,
    SHARED,
    SSP_MODES,
    UNUSED,
    UPDATE,
    UPDATE_NORM,
    assert_close,
    assert_updates,
    block,
    calls_of,
    checks,
    checks_each,
    dataset,
    linear_loss,
    one_hot,
)

from hpc_fl.collectives import NodeSumCompression
from hpc_fl.collectives.dense.ring import Ring
from hpc_fl.collectives.sparse import SparseSum
from hpc_fl.comm.threads.transport import InProcessTransport
from hpc_fl.config.modes import Mode
from hpc_fl.errors import ConfigError

TOP_3 = {"exchange.codec": {"name": "topk", "k": 3}, "exchange.collective": "allgather"}
"""Sends the shared weight, and two of a party's own four."""

ACTIVATIONS = []


def recording_loss(outputs, targets):
    if outputs.requires_grad:
        ACTIVATIONS.append(outputs.detach().clone())
    return linear_loss(outputs, targets)


def received_activations(probe, transforms, scale):
    """Return what the label owner gets from the other of two parties, whose outputs are all ``scale``."""

    def model():
        layer = torch.nn.Linear(2, 512, bias=False)
        layer.weight.data[:] = torch.tensor([0.0, scale])
        return layer

    ACTIVATIONS.clear()
    settings = {
        "parties": 2,
        "exchange.transforms": transforms,
        "accept": ["noise_without_guarantee"],
        "training.loss": f"{__name__}:recording_loss",
    }
    data = dataset(np.float32([[0, 1]] * SAMPLES), np.ones((SAMPLES, 512), np.float32))
    probe.run(settings, ranks=2, model=model, data=data)
    return ACTIVATIONS[0]


def assert_standard_deviation(noise, expected):
    """Of 2,000 values the estimate has a standard error of 1.6%, so this fails once in 10^13 runs."""
    assert noise.numel() >= 2000
    assert noise.std().item() == pytest.approx(expected, rel=0.12)


@checks("exchange.codec")
def half_precision_halves_the_bytes(probe):
    def sent(codec):
        task = {"outputs": 256, "data": dataset(one_hot(1), np.ones((SAMPLES, 256), np.float32))}
        task = task if probe.vertical else {"features": FEATURES_FOR_NOISE}
        run = probe.run({"exchange.codec": codec, "rounds": 1}, arrivals=PARTIES, ranks=2, **task)
        kinds = run.records[0]["bytes_sent"]
        return run, sum(sum(by_rank) for kind, by_rank in kinds.items() if kind != "control")

    (_, plain), (run, halved) = sent("identity"), sent("bf16")
    assert halved < 0.8 * plain
    assert_updates(run.updates, UPDATE, 0.01)


@checks("exchange.collective", "exchange.error_feedback")
def residual_is_sent_in_the_next_round(probe):
    run = probe.run(TOP_3 | {"exchange.error_feedback.decay": 0.5}, passes=2, arrivals=PARTIES)
    assert_updates(run.nth_updates(0), [0.5, 0.5, 0, 0])
    assert_updates(run.nth_updates(1), [0, 0, 0.75, 0.75])


@checks("exchange.error_feedback.momentum")
def residual_accumulates_momentum(probe):
    run = probe.run(TOP_3 | {"exchange.error_feedback.momentum": 0.5}, passes=2, arrivals=PARTIES)
    assert_updates(run.nth_updates(1), [0, 0, 1.25, 1.25])


def _assert_unsent_elements_stay_with_the_party(probe, settings):
    run = probe.run(TOP_3 | settings, passes=2, arrivals=PARTIES, spy=True)
    assert run.moves[0, block(1)].count_nonzero() == 2
    assert run.steps_of(1)[2].weights[block(1)].count_nonzero() == SAMPLES


@checks("exchange.error_feedback.local")
def party_trains_on_its_residual(probe):
    _assert_unsent_elements_stay_with_the_party(probe, {"exchange.error_feedback.local": True})


@checks("exchange.codec.personal")
def party_keeps_its_unsent_elements(probe):
    _assert_unsent_elements_stay_with_the_party(probe, {"exchange.codec.personal": True})


@checks("exchange.warmup", "exchange.dense.algorithm", "exchange.sparse", "exchange.sparse.global_k")
def ring_warm_up_is_followed_by_the_global_top_k(probe):
    settings = {
        "exchange.codec": {"name": "topk", "k": 2},
        "exchange.warmup": 1,
        "exchange.dense.algorithm": "ring",
        "exchange.sparse": {"scheme": "gather", "global_k": True},
        "rounds": 3,
    }
    with calls_of(Ring, "_sum") as rings, calls_of(SparseSum, "__post_init__") as sums:
        run = probe.run(settings, ranks=2)
    assert rings
    assert {call[0].scheme for call in sums} == {"gather"}
    assert_close(run.moves[0], run.mean_update(0))
    assert run.moves[1:].count_nonzero(1).tolist() == [2, 2]


@checks("exchange.exact")
def exact_tensors_bypass_the_codec(probe):
    run = probe.run({"exchange.codec": {"name": "topk", "k": 1}, "exchange.exact": ["*weight"]}, ranks=2)
    assert_close(run.moves[0], run.mean_update(0))


@checks("exchange.levels")
def only_the_sums_of_nodes_are_compressed(probe):
    settings = {"exchange.codec": {"name": "topk", "ratio": 1.0}, "exchange.levels": 2}
    with calls_of(NodeSumCompression, "_reduce") as exchanges:
        run = probe.run(settings, ranks=4, hosts="aabb")
    assert exchanges
    assert_close(run.moves[0], run.mean_update(0))


@checks("comm.servers")
def server_rank_hosts_no_party(probe):
    run = probe.run({"comm.servers": 1}, ranks=2)
    assert [len(hosted) for hosted in run.session.parties.placement] == [PARTIES, 0]
    assert_updates(run.updates, UPDATE)


@checks("exchange.transforms=clip")
def norm_is_bounded(probe):
    clip = [{"name": "clip", "norm": 0.5}]
    if probe.vertical:
        assert_close(received_activations(probe, clip, 1.0).norm(dim=1), 0.5, 1e-3)
    else:
        run = probe.run({"exchange.transforms": clip}, passes=2)
        assert_updates(run.updates, UPDATE * 0.5 / UPDATE_NORM)


@checks("exchange.transforms=adaptive_clip")
def clipping_norm_grows_towards_the_updates(probe):
    run = probe.run({"exchange.transforms": [{"name": "adaptive_clip", "norm": 0.1}]}, passes=3)
    first, last = (run.updates[index].values[0] * UPDATE_NORM / UPDATE for index in (0, -1))
    assert_close(first, 0.1)
    assert 0.11 < last < UPDATE_NORM


class Halve:
    def per_party(self, rows, ids, round_):
        for update in rows.values():
            update.mul_(0.5)

    def aggregate(self, mixed):
        pass


@checks("exchange.transforms=custom")
def own_transform_changes_each_update(probe):
    assert_updates(probe.run({"exchange.transforms": [f"{__name__}:Halve"]}).updates, UPDATE / 2)


@checks("exchange.transforms=noise")
def noise_has_its_standard_deviation(probe):
    def noise(where):
        return [{"name": "clip", "norm": 0.5}, {"name": "noise", "multiplier": 3.0, "where": where}]

    if probe.vertical:
        assert_standard_deviation(received_activations(probe, noise("local"), 0.0), 1.5)
        return
    settings = {"strategy.weighting": "equal"}
    if probe.mode in (Mode.DEADLINE, Mode.VIRTUAL_DEADLINE):
        settings |= {"cohort.first": None, "cohort.within": 600.0}
    for where, parties_worth in {"central": 1, "local": PARTIES, "distributed": PARTIES / 3}.items():
        secure = {} if where == "distributed" else None
        settings |= {"exchange.transforms": noise(where), "exchange.secure": secure}
        run = probe.run(settings, features=FEATURES_FOR_NOISE, ranks=3 if secure == {} else None)
        assert_standard_deviation(run.moves[0, UNUSED], 1.5 * parties_worth**0.5 / PARTIES)
        assert run.records[-1]["epsilon"] > 0


@checks("training.dp")
def samples_are_clipped_and_steps_are_noised(probe):
    dp = {"norm": 2.0, "multiplier": 0.002}
    run = probe.run({"training.dp": dp}, targets=100.0, features=FEATURES_FOR_NOISE)
    per_update = 2.0 * 0.002 * 2**0.5 / SAMPLES
    assert_updates(run.updates, UPDATE * 2.0 / 2**0.5, 20 * per_update)
    for round_, move in enumerate(run.moves):
        assert_standard_deviation(move[UNUSED], per_update * np.linalg.norm([*run.shares(round_).values()]))
    assert run.records[-1]["epsilon"] > 0


@checks("privacy.epsilon")
def run_ends_within_its_budget(probe):
    if probe.vertical:  # No bound is known for activations, so the budget cannot be kept.
        noise = [{"name": "clip", "norm": 1.0}, {"name": "noise", "multiplier": 8.0}]
        with pytest.raises(ConfigError, match=r"privacy\.epsilon"):
            probe.run({"privacy.epsilon": 2.5, "exchange.transforms": noise})
        return
    run = probe.run({"privacy.epsilon": 2.5, "training.dp.multiplier": 8.0}, passes=10)
    assert 0 < run.result.outcome.rounds_done < run.session.context.config.rounds
    assert 1 < run.records[-1]["epsilon"] <= 2.5


@checks("exchange.secure")
def only_masked_values_leave_a_rank(probe):
    """Each party's update repeats one value in the unused features, and these values cancel in the sum."""
    x = one_hot(features=FEATURES_FOR_NOISE)
    sent = []
    x[:, UNUSED] = np.repeat([1, 2, 4, 8, -15], SAMPLES)[:, None]

    def recording(method):
        def record(self, buffer, *arguments, **keywords):
            sent.append(np.asarray(buffer).tobytes())
            return method(self, buffer, *arguments, **keywords)

        return record

    with pytest.MonkeyPatch.context() as patch:
        for name in ("isend", "send", "iallreduce", "allgather", "allgatherv", "alltoallv", "gather"):
            patch.setattr(InProcessTransport, name, recording(getattr(InProcessTransport, name)))
        task = {"data": dataset(x, np.ones(SHARED)), "features": FEATURES_FOR_NOISE}
        run = probe.run({"exchange.secure": {}}, arrivals=PARTIES, ranks=3, **task)
    assert_updates(run.updates, UPDATE, 1e-3)
    large = [np.frombuffer(one, np.int32) for one in sent if len(one) >= 2048 and len(one) % 4 == 0]
    readable = [np.median(words) for words in large if len(np.unique(words)) < len(words) / 2]
    assert len(readable) < len(large), "masked values look random"
    assert np.ptp(readable or [0]) < 2**16, "all that can be read is the sum, which is the same on every rank"


def clamped_mean():
    return lambda rows, _: rows.clamp(-2, 2).mean(0)


@checks_each(
    "exchange.aggregator",
    "median trimmed_mean geometric_median krum multi_krum norm_bound centred_clipping custom",
)
def attacker_is_resisted(probe, name):
    rule = {
        "trimmed_mean": {"name": name, "trim": 0.2},
        "norm_bound": {"name": name, "norm": 3.0},
        "custom": f"{__name__}:clamped_mean",
    }.get(name, name)
    run = probe.run({"exchange.aggregator": rule}, arrivals=PARTIES, targets=[-1000.0] * SAMPLES + [1.0] * 16)
    # The mean would move the shared weight by -400, and the honest parties alone move it by 2.
    assert 0.5 < run.moves.sum(0)[SHARED] < 2.5
    assert run.moves.abs().max() < 2.5


def _attacked(probe, name, settings=(), **task):
    settings = {"simulate.attack": name, "exchange.collective": "allgather", **dict(settings)}
    run = probe.run(settings, arrivals=PARTIES, **task)
    return run, next(round_ for round_ in range(len(run.records)) if 0 in run.records[round_]["cohort"])


@checks("simulate.attack=sign_flip")
def attacker_sends_the_opposite(probe):
    run, _ = _attacked(probe, "sign_flip")
    for update in run.updates:
        assert_close(update.values, UPDATE if update.party else -UPDATE)


@checks("simulate.attack=gaussian")
def attacker_sends_noise(probe):
    run, round_ = _attacked(probe, "gaussian", features=FEATURES_FOR_NOISE)
    assert_standard_deviation(run.moves[round_, UNUSED], 1 / PARTIES)


@checks("simulate.attack=inner_product")
def attacker_opposes_the_honest_direction(probe):
    run, round_ = _attacked(probe, "inner_product")
    honest = 0 if probe.mode in SSP_MODES else PARTIES - 1
    assert_close(run.moves[round_, SHARED], 2 * (honest - 3) / PARTIES)


@checks("simulate.attack=a_little")
def attacker_hides_below_the_honest_mean(probe):
    run, round_ = _attacked(probe, {"name": "a_little", "parties": 2})
    honest_mean = UPDATE / 3
    honest_spread = UPDATE / 3**0.5
    assert_close(run.moves[round_, block(0)], 0)
    lie = (run.moves[round_, block(2)] * PARTIES - UPDATE) / 2
    assert (lie < honest_mean - 0.1 * honest_spread).all()
    assert (lie > honest_mean - 2 * honest_spread).all()


@checks("simulate.attack=nan")
def broken_party_is_excluded(probe):
    run, round_ = _attacked(probe, "nan", {"exchange.collective": "auto"})
    assert run.records[round_]["left_out"] == [0]
    assert_close(run.weights[block(0)], 0)
    assert (run.weights[SAMPLES : SHARED + 1] > 0).all()
    assert run.weights.isfinite().all()


@checks("simulate.attack=label_flip")
def attacker_learns_the_reversed_labels(probe):
    settings = {
        "exchange.collective": "auto",
        "training.loss": "cross_entropy",
        "training.optimizer.lr": 0.01,
    }
    run, _ = _attacked(probe, "label_flip", settings, targets=[0, 0, 1, 1], outputs=2)
    for update in run.updates:
        assert_close(update.values.sign(), [1, 1, -1, -1] if update.party else [-1, -1, 1, 1])


def _model_after_mixing(probe, settings, party):
    """Return a party's weights at the start of its second round, when it has mixed once."""
    return probe.run(settings, passes=2, spy=True).steps_of(party)[2].weights


@checks("exchange.topology")
def party_mixes_with_its_neighbours_only(probe):
    mixed = _model_after_mixing(probe, {}, 0)
    assert_close(mixed[:SHARED:SAMPLES], torch.tensor([1, 1, 0, 0, 1]) * UPDATE / 3)


@checks("exchange.gossip.weights")
def weights_follow_the_named_rule(probe):
    # In a star, Metropolis weights give the centre 1/5, and uniform weights give it 1/2.
    settings = {"exchange.topology": "star", "exchange.gossip.weights": "metropolis"}
    assert_close(_model_after_mixing(probe, settings, 1)[block(0)], UPDATE / 5)


@checks("exchange.gossip.method", "exchange.gossip.step")
def party_takes_a_part_of_the_mixing_step(probe):
    settings = {"exchange.codec": "bf16", "exchange.gossip": {"method": "choco", "step": 0.5}}
    assert_close(_model_after_mixing(probe, settings, 0)[block(1)], UPDATE / 6, 1e-3)


@checks("exchange.gossip.radius")
def pull_of_a_neighbour_is_bounded(probe):
    mixed = _model_after_mixing(probe, {"exchange.gossip.radius": 0.1}, 0)
    assert_close(mixed[block(1)], UPDATE / 3 * 0.1 / 2**0.5)
