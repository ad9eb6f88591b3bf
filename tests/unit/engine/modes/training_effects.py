"""The effects of the options for local training, data and the end of a run."""

import json
import tempfile
from pathlib import Path
from unittest import mock

import numpy as np
import torch
from mode_probe import (
    FEATURES,
    PARTIES,
    SAMPLES,
    SHARED,
    UNUSED,
    UPDATE,
    Gate,
    assert_close,
    assert_updates,
    block,
    checks,
    checks_each,
    dataset,
    one_hot,
    zero_linear,
)
from torch import nn

from hpc_fl.config.modes import Mode
from hpc_fl.engine.callbacks.balancing import LoadBalancing
from hpc_fl.models.towers import Towers

CLASSIFY = {"training.loss": "cross_entropy", "training.optimizer.lr": 0.01}


def mlp(*widths):
    layers = [nn.Linear(before, after) for before, after in zip((FEATURES, *widths), widths, strict=False)]
    return nn.Sequential(*layers)


@checks("training.steps", "training.batch_size", "training.optimizer", "training.loss")
def two_momentum_steps_use_two_samples_each(probe):
    run = probe.run({"training.batch_size": 2, "training.optimizer.momentum": 0.5})
    for update in run.updates:
        assert_close(update.values.sort().values, [0.5, 0.5, 0.75, 0.75])


@checks("training.epochs", "training.drop_last")
def each_epoch_is_one_batch_without_the_short_last_one(probe):
    steps = 2 if probe.mode is Mode.STREAMING else None  # Streaming needs steps, which override epochs.
    settings = {"training.epochs": 3, "training.steps": steps, "training.batch_size": 3}
    for update in probe.run(settings | {"training.drop_last": True}).updates:
        assert_close(update.values.sum(), steps or 3)
        assert update.values.max() < (steps or 3) / 3 + 1e-4


@checks("training.schedule")
def schedule_halves_the_step_in_each_round(probe):
    schedule = {"name": "StepLR", "step_size": 1, "gamma": 0.5}
    updates = probe.run({"training.schedule": schedule}, passes=3).updates
    for update in updates:
        # A stale update uses the rate of the round in which it began, or of that in which it counts.
        halvings = -torch.log2(update.values / UPDATE)
        assert_close(halvings, halvings[0].round(), 0.05)
        assert halvings[0].round() in (update.round, update.round - update.staleness)
    assert min(update.values[0] for update in updates) < 0.6 * UPDATE


@checks("training.local")
def the_function_takes_the_steps(probe):
    settings = {"training.local": "support.local_functions:tripled", "training.batches": "converted"}
    assert_updates(probe.run(settings).updates, 3 * UPDATE)


@checks("training.server")
def the_server_changes_the_model_after_the_strategy(probe):
    settings = {"training.local": "support.local_functions:tripled", "training.batches": "converted"}
    settings["training.server"] = "support.local_functions:doubles_the_step"
    assert_updates(probe.run(settings).updates, 6 * UPDATE)


@checks("training.optimizer_groups")
def a_group_has_its_own_weight_decay(probe):
    run = probe.run({"training.optimizer_groups": {"*weight": {"weight_decay": 0.5}}})
    assert_updates(run.nth_updates(0), 0.75 * UPDATE)


@checks("training.accumulate")
def a_step_takes_two_batches(probe):
    run = probe.run({"training.accumulate": 2, "training.batch_size": 2, "training.steps": 3})
    assert_updates(run.updates, 0.75)


@checks("training.clip_norm")
def gradient_norm_is_bounded(probe):
    assert_updates(probe.run({"training.clip_norm": 0.5}).updates, UPDATE * 0.5 / 1.25**0.5)


@checks_each("training.dtype", "bfloat16 float16")
def gradients_are_rounded_to_half_precision(probe, dtype):
    if probe.vertical:  # A linear model's towers are float64 whatever the model's type.
        columns = np.array_split(np.arange(FEATURES), PARTIES)
        run = probe.run({"training.dtype": dtype}, model=lambda: _towers(columns, zero_linear))
        assert {one.dtype for one in run.result.model.parameters()} == {getattr(torch, dtype)}
        weights = torch.cat([tower.weight[0].detach() for tower in run.result.model.towers])
        assert_close(weights.sort().values, run.mean_update(0).sort().values)
    else:
        assert_updates(probe.run({"training.dtype": dtype}, targets=1 + 2**-12).updates, UPDATE)


def _towers(columns, tower):
    return Towers(columns, [tower(len(own)) for own in columns], nn.Identity())


@checks("training.autocast")
def autocast_rounds_gradients(probe):
    assert_updates(probe.run({"training.autocast": "bfloat16"}, targets=1 + 2**-12).updates, UPDATE)


@checks("training.balance_classes")
def a_rare_class_counts_as_much_as_a_frequent_one(probe):
    run = probe.run(CLASSIFY | {"training.balance_classes": True}, targets=[0, 0, 0, 1], outputs=2)
    for update in run.updates:
        assert_close(update.values / update.values[0], [1, 1, 1, -3], 0.05)


class Counter(nn.Module):
    """Sums its training inputs in a buffer, and notes the buffer whenever it is used."""

    def __init__(self, features, note):
        super().__init__()
        self.register_buffer("seen", torch.zeros(features))
        self.note = note

    def forward(self, x):
        if self.training:
            self.note(self.seen.clone())
            self.seen += x.detach().sum(0)
        return x


@checks("training.buffers")
def a_local_buffer_holds_only_its_own_party(probe):
    seen = []

    def counted(features):
        return nn.Sequential(Gate(), Counter(features, lambda sums: seen.append(sums)), zero_linear(features))  # noqa: PLW0108

    columns = np.array_split(np.arange(FEATURES), PARTIES)
    model = (lambda: _towers(columns, counted)) if probe.vertical else (lambda: counted(FEATURES))
    probe.run({"training.buffers": {"*seen": "local"}}, passes=3, arrivals=PARTIES, model=model)
    assert max(sums.max() for sums in seen) >= 4, "the buffer persists across rounds"
    assert max(sums[:SHARED].count_nonzero() for sums in seen) <= SAMPLES


@checks("training.personal")
def personal_layer_is_not_sent(probe):
    run = probe.run({"training.personal": ["*weight"]}, passes=2, arrivals=PARTIES, spy=True)
    assert run.session.context.model.shared == 4
    assert all(record.get("payload_bytes", 0) <= 4 * 4 * PARTIES for record in run.records)
    start_of_second_round = run.steps_of(1)[2].weights
    assert_close(start_of_second_round[block(1)], UPDATE)
    assert start_of_second_round[:SHARED].count_nonzero() == SAMPLES


@checks("training.keep_optimizer")
def momentum_carries_over_to_the_next_round(probe):
    settings = {"training.keep_optimizer": True, "training.optimizer.momentum": 0.5}
    run = probe.run(settings, passes=2, arrivals=PARTIES)
    assert_updates(run.nth_updates(0), (1 + 1.5) / SAMPLES)
    assert_updates(run.nth_updates(1), (1.75 + 1.875) / SAMPLES)


@checks("training.optimizer_rest")
def second_optimiser_updates_the_bias(probe):
    settings = {"training.optimizer": {"name": "Muon", "lr": 1e-3}, "training.optimizer_rest.name": "SGD"}
    run = probe.run(settings | {"training.optimizer_rest.lr": 0.25}, model=lambda: mlp(4, 4, 1))
    gain = sum(sum(run.shares(round_).values()) for round_ in range(len(run.records)))
    bias = next(one for one in run.session.context.model.segments if one.name == "2.bias")
    assert_close(bias.of(run.models[-1] - run.models[0]), 2 * 0.25 * gain)


@checks("training.steps_by")
def slow_parties_take_fewer_steps(probe):
    speeds = [1.0, 0.5, 0.25, 0.75, 1.0]
    run = probe.run({"training.steps": 4, "training.steps_by": "speed", "training.speeds": speeds})
    for update in run.updates:
        assert_close(update.values, speeds[update.party])


@checks("training.stragglers")
def stragglers_take_a_part_of_their_steps(probe):
    run = probe.run({"training.steps": 3, "training.stragglers": 0.9}, passes=2, arrivals=PARTIES)
    steps = torch.stack([update.values.sum() for update in run.updates])
    assert_close(steps, steps.round())
    assert 1 <= steps.min().round() < 3


@checks_each("training.executor", "vmap hogwild")
def named_executor_trains(probe, name):
    run = probe.run({"training.executor": name}, ranks=1)  # Ranks that are threads cannot trace at once.
    assert run.session.context.executor.name == name
    assert_updates(run.updates, UPDATE)


def _assert_trained_like_one_stage(run):
    assert run.session.context.stages is not None
    assert_close(run.weights, sum(run.mean_update(round_) for round_ in range(len(run.records))))


@checks("parallel.stages")
def pipeline_gives_the_same_updates(probe):
    parallel = {"stages": 2, "devices": ["cpu", "cpu"], "balance": "layers", "microbatches": 2}
    _assert_trained_like_one_stage(probe.run({"parallel": parallel}, ranks=1))


@checks("parallel.party_ranks")
def two_ranks_share_each_party(probe):
    def model():  # Streaming needs a parameter for each fragment on each rank.
        return nn.Sequential(Gate(), Gate(), Gate(), zero_linear())

    run = probe.run(
        {"parallel": {"party_ranks": 2, "balance": "layers", "microbatches": 2}}, ranks=2, model=model
    )
    assert run.session.context.transport.size == 1
    _assert_trained_like_one_stage(run)


@checks_each("training.prune", "magnitude structured lottery")
def pruned_weights_stay_zero(probe, name):
    zeros = []

    def model():
        made = mlp(4, 1)
        made[0].register_forward_pre_hook(
            lambda layer, _: zeros.append(layer.weight == 0) if layer.training else None
        )
        return made

    prune = {"name": name, "keep": 0.5, "rounds": 1}
    run = probe.run(
        {"training.prune": prune, "training.optimizer.lr": 0.01}, passes=3, arrivals=PARTIES, model=model
    )
    pruned = run.result.model[0].weight == 0
    assert 0.45 < pruned.float().mean() < 0.55
    assert all(torch.equal(during_a_step, pruned) for during_a_step in zeros[-2:])
    if name == "structured":
        assert pruned.all(1).sum() == 2
    if name == "lottery":
        assert torch.equal(run.models[1], run.models[0] * (run.models[1] != 0))


@checks("training.solver=svrg")
def svrg_steps_follow_the_full_gradient(probe):
    run = probe.run({"training.solver": "svrg", "training.batch_size": 2, "training.steps": 3})
    assert_updates(run.updates, 0.75)


@checks("training.solver=cocoa")
def cocoa_reaches_the_ridge_solution(probe):
    training = {"solver": {"name": "cocoa", "l2": 1.0}, "loss": "mse", "executor": "loop"}
    x = one_hot()
    x[:, SHARED] = 0  # Orthogonal samples, for which each weight is 1 / (1 + samples * l2), up to a factor 2.
    settings = {"training": training} | ({"simulate.periods": [1.0]} if probe.mode.virtual_time else {})
    run = probe.run(settings, passes=16, data=dataset(x, np.ones(len(x))))
    gaps = [record["duality_gap"] for record in run.records]
    assert 0 <= gaps[-1] + 1e-7 < gaps[0] / 20


@checks("stop")
def run_stops_at_its_goal(probe):
    run = probe.run({"stop.loss": -0.1, "evaluate.every": 1}, passes=3)
    assert run.result.outcome.rounds_done == 1


@checks("student")
def student_learns_the_teachers_answers(probe):
    student = {"model": "logistic", "steps": 10, "temperature": 1.0}
    settings = CLASSIFY | {"student": student, "training.optimizer.lr": 4.0}
    x = np.tile(np.eye(2, FEATURES, dtype=np.float32), (SHARED // 2, 1))
    result = probe.run(settings, data=dataset(x, np.arange(SHARED) % 2), outputs=2).result
    teacher, student = (model(torch.from_numpy(x)).softmax(1) for model in (result.model, result.student))
    assert teacher.max(1).values.min() > 0.75
    assert_close(student.detach(), teacher.detach(), 0.1)


@checks("evaluate.holdout")
def held_out_samples_are_not_trained_on(probe):
    for update in probe.run({"evaluate.holdout": 0.25, "evaluate.parties": True}).updates:
        assert_close(update.values.sort().values, [0, 2 / 3, 2 / 3, 2 / 3])


@checks("data.online")
def data_are_read_again(probe):
    def arriving(round_):
        return dataset(one_hot(), np.full(SHARED, 1.0 + round_))

    for update in probe.run({"data.online": 1}, passes=2, data=arriving).updates:
        assert_close(update.values, UPDATE * (1 + update.round))


@checks("data.augment")
def noisy_copies_are_trained_on(probe):
    x = one_hot()
    x[:, UNUSED] = np.where(np.arange(SHARED) % 2, 1, -1)[:, None]  # These cancel in a party's own samples.
    run = probe.run(
        {"data.augment": {"size": 8, "noise": 0.5}, "training.batch_size": 8}, data=dataset(x, [1.0] * SHARED)
    )
    assert run.session.parties.sizes.tolist() == [8] * PARTIES
    assert run.moves[0, UNUSED].std() > 1e-3


@checks("partition=sample")
def each_party_draws_from_all_samples(probe):
    run = probe.run({"partition": {"name": "sample", "size": 16}, "training.batch_size": 16}, spy=True)
    assert {len(step.inputs) for step in run.steps} == {16}
    assert all(step.inputs[:, :SHARED].sum(0).count_nonzero() > SAMPLES for step in run.steps)


@checks("partition=file")
def each_party_trains_on_the_samples_that_the_file_lists(probe):
    # No group of the data has these samples.
    split = [list(range(party, SHARED, PARTIES)) for party in range(PARTIES)]
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "split.json")
        path.write_text(json.dumps(split))
        run = probe.run({"partition": {"name": "file", "path": str(path)}}, spy=True)
    batches = [step.inputs[:, :SHARED].sum(0).nonzero().flatten().tolist() for step in run.steps]
    assert batches
    assert all(batch in split for batch in batches)


@checks("partition=features")
def each_party_sees_only_its_columns(probe):
    ones = np.ones((SAMPLES, FEATURES), np.float32)
    run = probe.run(
        {"partition": "features"}, arrivals=PARTIES, spy=True, data=dataset(ones, [1.0] * SAMPLES)
    )
    patterns = torch.stack([step.inputs[0] for step in run.steps]).unique(dim=0)
    assert len(patterns) == PARTIES
    assert_close(patterns.sum(0), 1)


@checks("comm.balance")
def parties_leave_a_slow_rank(probe):
    speeds = np.array([100.0, 1.0])  # In place of a measurement, which would depend on the machine.
    with mock.patch.object(LoadBalancing, "_speeds", return_value=speeds):
        run = probe.run({"comm.balance": True, "checkpoint.every": 1}, passes=2, arrivals=PARTIES, ranks=2)
    assert len(run.session.parties.placement[0]) == PARTIES
    assert_updates(run.updates, UPDATE)
