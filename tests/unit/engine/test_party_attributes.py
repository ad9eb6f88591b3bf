"""Trial passes leave no trace, and each party has the attributes of its own copy of the model."""

import json
import random
from collections import deque
from copy import deepcopy
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from laws.training_laws import QUIET
from support.dying_ranks import Death, train_with_deaths
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.core.forward import PLAIN_CALL
from hpc_fl.errors import ModelError
from hpc_fl.models.trials.set_up import call_in_both_modes, make_set_up
from hpc_fl.models.trials.undo import trial

# ruff: noqa: NPY002

X = torch.randn(4, 8, 4, generator=torch.Generator().manual_seed(0)) + torch.arange(4).view(4, 1, 1) / 2
Y = torch.arange(8) % 2
SITES = {name: (x, Y, x[:4] + 1, Y[:4]) for name, x in zip("abcd", X, strict=True)}
STEPS = 3
TRAINING = {"executor": "loop", "epochs": STEPS, "optimizer": {"name": "SGD", "lr": 0.1}}
SAMPLED = {"cohort": {"name": "uniform", "size": 2}}
PRIVATE = {
    "strategy": {"weighting": "equal"},
    "exchange": {"transforms": [{"name": "clip", "norm": 1.0}, {"name": "noise", "multiplier": 1.0}]},
}


class Net(nn.Module):
    """Passes its hidden values through ``use(self, hidden)``, which may set attributes."""

    def __init__(self, use, **attributes):
        super().__init__()
        torch.manual_seed(1)
        self.body = nn.Linear(4, 4)
        self.head = nn.Linear(4, 2)
        self.use = use
        for name, value in attributes.items():
            setattr(self, name, deepcopy(value))

    def forward(self, x):
        return self.head(self.use(self, self.body(x)))


def counts(net, hidden):
    net.steps += net.training
    return hidden * (1 + net.steps / 5)


def warms_up(net, hidden):
    net.steps += net.training
    return hidden * (1 + (net.steps > 2 * STEPS))


def counts_and_stores(net, hidden):
    net.stored = hidden
    return counts(net, hidden)


def counts_in_a_helper(net, hidden):
    net.helper.seen["steps"] += net.training
    return hidden * (1 + net.helper.seen["steps"] / 5)


def counts_in_a_list(net, hidden):
    if net.training:
        net.log.append(1.0)
    return hidden * (1 + len(net.log) / 5)


def changes_phase(net, hidden):
    net.stored = hidden.detach()
    if net.training:
        net.steps += 1
        if net.steps == 4:
            net.phase = 2
    return hidden * net.phase


def caches_by_length(net, hidden):
    if len(hidden) > net.length:
        net.length = len(hidden)
        net.table = torch.ones(net.length, 1)
    return hidden + net.table[: len(hidden)]


def counts_with_gradients(net, hidden):
    net.body.stored = hidden.detach()
    net.steps += torch.is_grad_enabled()
    return hidden * (1 + net.steps / 5)


def prepares_a_child(net, hidden):
    if not net.is_prepared:
        net.body.table = torch.full((4,), 2.0)
        net.is_prepared = True
    return hidden * getattr(net.body, "table", 1.0)


def masks_gradients(net, hidden):
    if not net.is_prepared:
        net.head.weight.register_hook(lambda gradient: gradient * torch.arange(4).gt(1))
        net.is_prepared = True
    return hidden


def normalises(net, hidden):
    if not net.training:
        return hidden - net.state
    net.state = (net.state + hidden.detach().mean(0)) / 2
    return hidden - hidden.mean(0)


def draws(net, hidden):
    return hidden * (1 + net.generator.random()) if net.training else hidden


def freezes_once(net, hidden):
    if not net.is_prepared:
        net.head.requires_grad_(False)
        net.is_prepared = True
    return hidden


def freezes_later(net, hidden):
    net.steps += net.training
    if net.steps == 5:
        net.head.requires_grad_(False)
    return hidden


def creates_a_layer(net, hidden):
    if not net.is_built:
        net.scale = nn.Parameter(torch.ones(hidden.shape[1]))
        net.is_built = True
    return counts(net, hidden) * net.scale


def carries(net, hidden, after=0):
    net.steps += net.training
    result = hidden + net.state if net.steps >= after else hidden
    if net.training:
        net.state = 0.9 * net.state + 0.1 * hidden.detach().mean(0)
    return result


def carries_in_place(net, hidden):
    result = hidden + net.state.flatten()[:4]
    net.state.add_(hidden.detach().mean())
    return result


def carries_its_batch(net, hidden):
    net.state = hidden if net.state is None else hidden + net.state.detach()
    return net.state


def caches_its_input(net, hidden):
    return hidden - net.cache.setdefault("mean", hidden.detach().mean(0))


def adds_to_a_list(net, hidden):
    net.bank.append(hidden.detach())
    return hidden


def adds_an_array(net, hidden):
    net.bank = [*(net.bank or ()), hidden.detach().numpy()]
    return hidden


def adds_to_a_dictionary(net, hidden):
    net.bank[len(net.bank)] = hidden.detach()
    return hidden


def adds_to_a_tensor(net, hidden):
    net.bank = torch.cat([net.bank, hidden.detach()])
    return hidden


def stores_more_in_each_step(net, hidden):
    net.steps += 1
    net.stored = hidden.detach().repeat(net.steps, 1)
    return hidden


MODELS = {
    "activation of changing size": partial(Net, stores_more_in_each_step, steps=0),
    "counter": partial(Net, counts, steps=0),
    "counter after a warm-up": partial(Net, warms_up, steps=0),
    "tensor counter": partial(Net, counts, steps=torch.tensor(0)),
    "counter and activation": partial(Net, counts_and_stores, steps=0),
    "helper": partial(Net, counts_in_a_helper, helper=SimpleNamespace(seen={"steps": 0})),
    "list": partial(Net, counts_in_a_list, log=[]),
    "phase": partial(Net, changes_phase, steps=0, phase=1),
    "cache": partial(Net, caches_by_length, length=0),
    "counter of gradient steps": partial(Net, counts_with_gradients, steps=0),
    "flag for a child's table": partial(Net, prepares_a_child, is_prepared=False),
    "flag for a hook": partial(Net, masks_gradients, is_prepared=False),
    "generator": partial(Net, draws, generator=np.random.default_rng(0)),
    "old generator": partial(Net, draws, generator=np.random.RandomState(0)),
    "frozen once": partial(Net, freezes_once, is_prepared=False),
    "frozen later": partial(Net, freezes_later, steps=0),
}
CARRYING = partial(Net, carries, steps=0, state=torch.zeros(4))


def train(model, folder, *, ranks=1, sites=SITES, settings=None, **arguments):
    config = hpc_fl.make_config({"rounds": 3, "training": TRAINING, "telemetry": QUIET} | (settings or {}))
    arguments |= {"model": model, "dataset": lambda: sites, "run_dir": folder, "resume": True}
    if ranks == 1:
        return hpc_fl.train(config, transport=solo(), **arguments).model
    return run_ranks(ranks, lambda transport: hpc_fl.train(config, transport=transport, **arguments))[0].model


def fedavg(model, cohorts=(range(4),) * 3, before_round=lambda _: None):
    """Return the weights of plain FedAvg, in which each party has its own copy of the model."""
    copies = [model() for _ in X]
    weights = deepcopy(copies[0].state_dict())
    for cohort in cohorts:
        for party in cohort:
            copy = copies[party]
            before_round(copy)
            copy.load_state_dict(weights)
            for _ in range(STEPS):
                copy.zero_grad()
                nn.functional.cross_entropy(copy(X[party]), Y).backward()
                torch.optim.SGD(copy.parameters(), lr=0.1).step()
        states = [copies[party].state_dict() for party in cohort]
        weights = {name: sum(state[name] for state in states) / len(states) for name in weights}
    return weights


@pytest.mark.every_case
@pytest.mark.parametrize("name", MODELS)
def test_a_resumed_run_gives_the_weights_of_separate_copies(name, tmp_path):
    train(MODELS[name], tmp_path, settings={"rounds": 2})
    torch.testing.assert_close(train(MODELS[name], tmp_path).state_dict(), fedavg(MODELS[name]))


@pytest.mark.parametrize(
    "settings",
    [
        {"training": TRAINING | {"executor": "auto"}},
        {"training": TRAINING | {"executor": "hogwild"}, "comm": {"threads": 1}},
        {"parallel": {"stages": 2, "trace": False}},
    ],
    ids=["auto", "hogwild", "split"],
)
def test_a_counter_counts_only_its_partys_steps(settings, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    trained = train(MODELS["counter"], tmp_path / "run", settings=settings)
    assert trained.steps == 3 * STEPS
    torch.testing.assert_close(trained.state_dict(), fedavg(MODELS["counter"]))


@pytest.mark.every_case
@pytest.mark.parametrize(
    "settings",
    [
        {"exchange": {"overlap": True}},
        {"exchange": {"topology": "ring"}},
        {"exchange": {"codec": "onebit"}},
        {"strategy": "distil"},
        PRIVATE,
    ],
    ids=["background", "gossip", "codec noise", "distillation", "private"],
)
def test_no_other_pass_advances_a_partys_counter(settings, tmp_path):
    seen = []

    def counts_every_call(net, hidden):
        net.calls += 1
        if torch.is_grad_enabled() and len(hidden) == len(Y) and "distil" not in settings.values():
            seen.append(net.calls)
        return hidden

    class Check(hpc_fl.Callback):
        allows_step_ahead = True

        def on_trained(self, trained, params, weights):
            if "distil" in settings.values():
                seen.extend(range(module.calls - STEPS + 1, module.calls + 1))

    module = Net(counts_every_call, calls=0)
    train(lambda: module, tmp_path, settings=settings, callbacks=[Check()])
    assert sorted(seen) == sorted([*range(1, 3 * STEPS + 1)] * 4)


@pytest.mark.parametrize("name", ["counter after a warm-up", "counter and activation"])
def test_a_sampled_party_keeps_its_counter_on_any_ranks(name, tmp_path):
    cohorts = []

    class Cohorts(hpc_fl.Callback):
        def after_round(self, round_, cohort, result):
            cohorts.append(list(cohort))

    settings = SAMPLED | {"rounds": 5}
    model = MODELS[name]
    trained = train(model, tmp_path / "one", settings=settings, callbacks=[Cohorts()])
    torch.testing.assert_close(trained.state_dict(), fedavg(model, cohorts))
    on_two_ranks = train(model, tmp_path / "two", ranks=2, settings=settings)
    torch.testing.assert_close(on_two_ranks.state_dict(), trained.state_dict())


def test_what_a_callback_sets_holds_for_all_parties(tmp_path):
    module = MODELS["counter"]()

    class Reset(hpc_fl.Callback):
        def before_round(self, round_):
            module.steps = 0

    expected = fedavg(MODELS["counter"], before_round=lambda copy: setattr(copy, "steps", 0))
    torch.testing.assert_close(train(lambda: module, tmp_path, callbacks=[Reset()]).state_dict(), expected)


def test_a_layer_that_the_first_call_creates_trains_and_the_counter_starts_at_zero(tmp_path):
    model = partial(Net, creates_a_layer, is_built=False, steps=0)
    expected = fedavg(
        partial(Net, creates_a_layer, is_built=True, steps=0, scale=nn.Parameter(torch.ones(4)))
    )
    torch.testing.assert_close(train(model, tmp_path).state_dict(), expected)


@pytest.mark.every_case
@pytest.mark.parametrize(
    "model",
    [
        CARRYING,
        partial(Net, carries_in_place, state=torch.zeros(4)),
        partial(Net, carries_in_place, state=torch.zeros(1 << 16)),
        partial(Net, carries_its_batch, state=None),
        partial(Net, caches_its_input, cache={}),
        partial(Net, normalises, state=torch.zeros(4)),
        lambda: Net(lambda net, hidden: hidden * next(net.count), count=iter(range(1, 1000))),
    ],
    ids=["assigned", "in place", "large", "per sample", "dictionary", "read in evaluation", "iterator"],
)
def test_state_that_cannot_be_kept_apart_is_refused_before_the_first_round(model, tmp_path):
    with pytest.raises(ModelError, match=r"keeps (state|cache|count).*rule local"):
        train(model, tmp_path)
    assert not (tmp_path / "metrics.jsonl").exists()


def test_state_that_is_read_only_after_a_warm_up_is_refused_then(tmp_path):
    with pytest.raises(ModelError, match="keeps state"):
        train(partial(Net, partial(carries, after=6), steps=0, state=torch.zeros(4)), tmp_path)


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("adds", "bank"),
    [
        (adds_to_a_list, []),
        (adds_to_a_list, deque(maxlen=STEPS + 1)),
        (adds_an_array, None),
        (adds_to_a_dictionary, {}),
        (adds_to_a_tensor, torch.zeros(0, 4)),
    ],
    ids=["list", "queue", "arrays", "dictionary", "tensor"],
)
def test_a_bank_that_is_not_read_yet_is_refused_and_a_log_can_be_accepted(adds, bank, tmp_path):
    model = partial(Net, adds, bank=bank)
    with pytest.raises(ModelError, match=r"adds tensors to bank in.*rule local.*log.*shared_attributes"):
        train(model, tmp_path / "refused")
    trained = train(model, tmp_path / "accepted", settings={"accept": ["shared_attributes"]})
    torch.testing.assert_close(trained.state_dict(), fedavg(model))


def test_a_list_that_the_rest_of_the_step_empties_is_no_bank(tmp_path):
    def adds_until_backward(net, hidden):
        net.stored = hidden
        if hidden.requires_grad:
            hidden.register_hook(lambda _: setattr(net, "bank", []))
        return adds_to_a_list(net, hidden)

    model = partial(Net, adds_until_backward, bank=[])
    torch.testing.assert_close(train(model, tmp_path).state_dict(), fedavg(model))


def test_the_advice_for_carried_state_gives_the_weights_of_separate_copies(tmp_path):
    model = partial(Net, carries, steps=0, state=nn.Buffer(torch.zeros(4), persistent=False))
    trained = train(model, tmp_path / "a", settings={"training": TRAINING | {"buffers": {"state": "local"}}})
    torch.testing.assert_close(trained.state_dict(), fedavg(CARRYING))
    train(CARRYING, tmp_path / "b", settings={"accept": ["shared_attributes"]})


def test_a_run_that_began_before_the_refusal_resumes(tmp_path):
    train(partial(Net, lambda _, hidden: hidden), tmp_path, settings={"rounds": 1})
    file = tmp_path / "versions.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"format": 14}))
    train(CARRYING, tmp_path)


def test_a_stored_run_whose_model_vmap_now_refuses_resumes_with_the_loop(tmp_path):
    def stores_in_a_dictionary(net, hidden):
        net.features["hidden"] = hidden
        return hidden

    settings = {"training": TRAINING | {"executor": "vmap"}}
    train(partial(Net, lambda _, hidden: hidden, features={}), tmp_path, settings=settings | {"rounds": 1})
    model = partial(Net, stores_in_a_dictionary, features={})
    torch.testing.assert_close(train(model, tmp_path, settings=settings).state_dict(), fedavg(model))


def test_a_party_with_a_module_of_its_own_may_carry_any_state(tmp_path):
    torch.testing.assert_close(train(CARRYING, tmp_path, ranks=4).state_dict(), fedavg(CARRYING))


def test_a_buffer_that_the_first_call_fills_from_its_samples_is_refused(tmp_path):
    def centres(net, hidden):
        if not hasattr(net, "centre"):
            net.register_buffer("centre", hidden.detach().mean(0))
        return hidden - net.centre

    with pytest.raises(ModelError, match="initialises centre at its first call"):
        train(partial(Net, centres), tmp_path)


class Merging(nn.Linear):
    """Adds its adapter to its frozen weight in evaluation mode, as the layers of loralib do."""

    def __init__(self):
        super().__init__(4, 2)
        self.weight.requires_grad_(False).fill_(0.5)
        self.adapter = nn.Parameter(torch.ones(2, 4))
        self.merged = False

    def train(self, mode=True):
        if self.merged == mode:
            self.weight.data += -self.adapter.data if mode else self.adapter.data
            self.merged = not mode
        return super().train(mode)

    def forward(self, x, labels=None):
        return super().forward(x) + (0 if self.merged else x @ self.adapter.T)


def test_no_trial_leaves_an_adapter_merged_into_a_base_that_is_too_large_to_copy(tmp_path, monkeypatch):
    monkeypatch.setattr("hpc_fl.models.trials.undo.has_small_frozen_part", lambda _: False)
    trained = train(Merging, tmp_path, sites={"a": SITES["a"]}).train()
    torch.testing.assert_close(trained.weight, torch.full((2, 4), 0.5))


def test_a_cache_that_a_change_of_mode_clears_is_harmless(tmp_path):
    class Cached(Net):
        def train(self, mode=True):
            self.cache = None
            return super().train(mode)

    def scales(net, hidden):
        if net.training or net.cache is None:
            net.cache = net.head.weight.detach().norm(dim=0) * (1 + net.training)
        return hidden * net.cache

    model = partial(Cached, scales, cache=None)
    torch.testing.assert_close(train(model, tmp_path).state_dict(), fedavg(model))


@pytest.mark.every_case
@pytest.mark.parametrize("case", ["whole", "frozen", "private"])
def test_rwkv_is_refused_while_it_rescales_its_weights_for_each_mode(case, tmp_path, monkeypatch):
    monkeypatch.setattr("hpc_fl.models.trials.undo.has_small_frozen_part", lambda _: False)
    transformers = pytest.importorskip("transformers")
    tokens = torch.randint(20, (4, 6), generator=torch.Generator().manual_seed(0))
    rows = [{"input_ids": row, "labels": row} for row in tokens]

    def run(rescale_every):
        sizes = {"vocab_size": 20, "hidden_size": 8, "num_hidden_layers": 2, "use_cache": False}
        model = transformers.RwkvForCausalLM(transformers.RwkvConfig(**sizes, rescale_every=rescale_every))
        model.rwkv.requires_grad_(case != "frozen")
        settings = {"rounds": 1, "training": TRAINING, "telemetry": QUIET}
        config = hpc_fl.make_config(settings | PRIVATE if case == "private" else settings)
        dataset = hpc_fl.from_torch({"a": rows, "b": rows}, rows)
        folder = tmp_path / str(rescale_every)
        return hpc_fl.train(config, model=lambda: model, dataset=dataset, run_dir=folder, transport=solo())

    with pytest.raises(ModelError, match=r"rewrites rwkv.blocks.1.*rescale_every=0"):
        run(1)
    result = run(0)
    assert result.model.eval()(tokens, labels=tokens).loss.item() == pytest.approx(result.loss)


def test_a_frozen_parameter_that_each_call_overwrites_is_not_rewritten_for_the_mode(tmp_path):
    def shifts(net, hidden):
        return hidden + net.shift.fill_(float(net.training))

    model = partial(Net, shifts, shift=nn.Parameter(torch.zeros(4), requires_grad=False))
    torch.testing.assert_close(train(model, tmp_path).head.weight, fedavg(model)["head.weight"])


def test_a_trial_restores_tensors_attributes_freezing_and_generators():
    net = Net(counts, steps=0, log=[], state=torch.zeros(4))
    before = deepcopy(net.state_dict())
    draws = []
    for _ in range(2):
        with trial(net):
            draws.append((torch.rand(()).item(), np.random.rand(), random.random()))
            net(X[0]).sum().backward()
            net.eval().head.requires_grad_(False)
            net.body.weight.data.zero_()
            net.log.append(1)
            net.state.data.add_(1)
    assert draws[0] == draws[1]
    assert (net.steps, net.log, net.state.tolist(), net.training) == (0, [], [0] * 4, True)
    assert all(parameter.requires_grad and parameter.grad is None for parameter in net.parameters())
    torch.testing.assert_close(net.state_dict(), before, rtol=0, atol=0)


def numpy_model():
    net = Net(lambda _, hidden: hidden * np.random.rand() * random.random())
    net.body.bias.data += np.random.rand() + random.random()
    return net


def test_numpy_and_random_follow_the_seed_and_callbacks_keep_the_scripts_stream(tmp_path):
    drawn = []

    class Draws(hpc_fl.Callback):
        def before_round(self, round_):
            drawn.append(np.random.rand())

    np.random.seed(1)
    train(numpy_model, tmp_path / "parts", settings={"rounds": 1})
    resumed = train(numpy_model, tmp_path / "parts")
    np.random.seed(3)
    whole = train(numpy_model, tmp_path / "whole", callbacks=[Draws()])
    torch.testing.assert_close(resumed.state_dict(), whole.state_dict(), rtol=0, atol=0)
    assert drawn == np.random.RandomState(3).rand(3).tolist()


def test_under_noise_only_the_model_function_gets_seeded_draws_from_numpy(tmp_path):
    noise = [{"name": "clip", "norm": 1.0}, {"name": "noise", "multiplier": 1.0}]
    settings = {
        "rounds": 1,
        "strategy": {"weighting": "equal"},
        "exchange": {"transforms": noise},
        "accept": ["noise_without_guarantee"],
    }

    def draws_of(script_seed):
        drawn = SimpleNamespace(model=[], local=[])

        def note(where, result):
            getattr(drawn, where).extend((np.random.rand(), random.random()))
            return result

        np.random.seed(script_seed)
        random.seed(script_seed)
        train(
            lambda: note("model", nn.Linear(4, 2)),
            tmp_path / str(script_seed),
            settings=settings | {"training": TRAINING | {"batches": "loader"}},
            local=lambda *_: note("local", None),
        )
        return drawn

    first, second = map(draws_of, (1, 2))
    assert first.model == second.model
    assert set(first.local).isdisjoint(second.local)


def test_counters_survive_the_loss_of_a_rank(tmp_path):
    config = hpc_fl.make_config({"rounds": 3, "training": TRAINING, "telemetry": QUIET})
    model = MODELS["counter"]
    deaths = train_with_deaths(2, config, tmp_path, {1: Death(1)}, model=model, dataset=lambda: SITES)
    (survivor,) = deaths.survivors
    torch.testing.assert_close(survivor.model.state_dict(), fedavg(model))


@pytest.mark.parametrize("once", [False, True])
def test_a_layer_that_forward_freezes_stays_in_a_pipeline(once, tmp_path):
    class Freezing(nn.Sequential):
        is_prepared = False

        def forward(self, x):
            if not self.is_prepared:
                for parameter in self[0].parameters():
                    parameter.requires_grad = False
                self.is_prepared = once
            return super().forward(x)

    def model():
        torch.manual_seed(0)
        return Freezing(nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 2))

    trained = train(model, tmp_path, settings={"parallel": {"stages": 2, "microbatches": 2}})
    torch.testing.assert_close(trained.state_dict(), fedavg(model))


def test_four_bit_layers_do_not_repack_their_weights_for_evaluation(tmp_path):
    def repacks(net, hidden):
        assert net.training or not net.support_avx512bf16_for_cpu
        return hidden

    train(partial(Net, repacks, support_avx512bf16_for_cpu=True), tmp_path)


@pytest.mark.slow
@pytest.mark.every_case
@pytest.mark.parametrize(
    "options",
    [
        {"output_hidden_states": True},
        {"max_position_embeddings": 4, "rope_parameters": {"rope_type": "dynamic", "factor": 2.0}},
    ],
    ids=["hooks for hidden states", "dynamic rotary cache"],
)
def test_a_llama_that_prepares_itself_at_its_first_call_trains(options, tmp_path):
    transformers = pytest.importorskip("transformers")
    sizes = {"vocab_size": 20, "hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    config = transformers.LlamaConfig(**sizes, num_hidden_layers=1, **options)
    tokens = torch.randint(20, (6, 8), generator=torch.Generator().manual_seed(0))
    rows = [{"input_ids": row, "labels": row} for row in tokens]
    data = hpc_fl.from_torch({"a": rows[:2], "b": rows[2:4]}, rows[4:])
    trained = train(lambda: transformers.LlamaForCausalLM(config), tmp_path, sites=data)
    assert len(trained(tokens, output_hidden_states=True).hidden_states) == 2


def test_a_first_call_that_only_sets_an_attribute_costs_few_trial_passes():
    calls = []

    def note_problem_type(layer, _inputs):
        calls.append(layer.training)
        layer.problem_type = "classes"

    module = nn.Linear(2, 2)
    module.register_forward_pre_hook(note_problem_type)
    call = partial(call_in_both_modes, module, PLAIN_CALL, torch.ones(2, 2), None)
    assert make_set_up(module, call, call) == []
    assert len(calls) <= 8
    assert not hasattr(module, "problem_type")
