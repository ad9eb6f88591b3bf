"""Messages, weights and a server function, on any number of ranks and after a resume."""

from copy import deepcopy
from functools import partial

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from support import jobs
from support.dying_ranks import DEAD, Death, train_with_deaths
from support.methods import (
    FIXED,
    PARTIES,
    SIZES,
    X,
    configuration,
    dataset,
    fit,
    local,
    mlp,
    plain_loop,
    records_of,
    server,
    train,
)
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import InProcessTransport
from hpc_fl.errors import ConfigError, ModelError
from hpc_fl.sites.policy.functions import references_in

NOISE = "exchange.transforms=[{name: clip, norm: 1}, {name: noise, multiplier: 1}]"


def ignore(*_):
    pass


@pytest.mark.every_case
@pytest.mark.parametrize(("before", "after"), [(1, 1), (2, 3), (3, 1), (1, 4), (6, 2)])
def test_a_method_equals_its_plain_loop_on_any_ranks_and_after_a_resume(before, after, tmp_path):
    train(tmp_path, FIXED, "rounds=2", ranks=before, local=local, server=server)
    result = train(tmp_path, FIXED, "rounds=4", ranks=after, local=local, server=server, resume=True)
    torch.testing.assert_close(result.model.state_dict(), plain_loop())
    assert [record["server_metrics"]["known"] for record in records_of(tmp_path)] == [3, 5, 5, 5]


@pytest.mark.parametrize(
    "setting",
    ["cohort.within=600", "simulate={}", "comm.servers=1", "exchange.codec=fp16", "telemetry.audit=true"],
)
def test_other_synchronous_runs_give_the_same_model(setting, tmp_path):
    result = train(tmp_path, FIXED, "rounds=4", setting, ranks=3, local=local, server=server)
    torch.testing.assert_close(result.model.state_dict(), plain_loop(), atol=2e-3, rtol=0)


@pytest.mark.every_case
@pytest.mark.parametrize(("victim", "message"), [(0, 0), (0, 4), (0, 6), (0, 8), (2, 3), (1, 5)])
def test_an_elastic_run_recovers_the_servers_state_and_the_messages(victim, message, tmp_path):
    objects = {"model": mlp, "dataset": dataset(), "local": local, "server": server}
    run = train_with_deaths(
        3, configuration(FIXED, "rounds=4"), tmp_path, {victim: Death(2, message)}, **objects
    )
    assert run.results[victim] == DEAD
    assert [recovery["source"] for recovery in run.recoveries] == ["memory"]
    for result in run.survivors:
        torch.testing.assert_close(result.model.state_dict(), plain_loop())


FAILING = """
import hpc_fl

def server(model, messages, context):
    context.send["x"] = 1 / (1 - context.round)

config = hpc_fl.load_config(None, ["model=mlp", "telemetry={tensorboard: false, report: false}"])
hpc_fl.train(config, local=lambda *_: None, server=server)
"""


@pytest.mark.usefixtures("mpi", "forked")
def test_an_error_in_the_server_ends_all_ranks_with_one_message(tmp_path):
    (tmp_path / "failing.py").write_text(FAILING)
    code, output = jobs.mpirun(3, "failing.py", folder=tmp_path)
    assert (code, output.count("Traceback"), "1 / (1 - context.round)" in output) == (1, 1, True), output


def test_the_server_is_named_in_the_configuration_and_known_to_policies(tmp_path):
    names = "training.local=support.methods:local", "training.server=support.methods:server"
    torch.testing.assert_close(train(tmp_path, FIXED, "rounds=4", *names).model.state_dict(), plain_loop())
    assert [found.name for found in references_in({"training.server": "mine:server"})] == ["mine:server"]


@pytest.mark.every_case
@pytest.mark.parametrize("ranks", [1, 3])
def test_a_key_stays_until_it_is_sent_again(ranks, tmp_path):
    replies = [
        ({"a": 1, 7: (1, 2)}, {1: {"a": 2}, "p1": {"b": np.arange(2)}, "p4": {"a": 3}}),
        ({}, {np.int64(4): {"c": "text"}}),
        ({"a": 4}, {0: {"a": 5}}),
        ({}, {}),
    ]
    seen = {}

    def notes(_model, _batches, context):
        seen[context.round, context.party] = repr(dict(sorted(context.received.items(), key=str)))
        context.received.clear()  # It is a copy.

    def replies_in_turn(_model, _messages, context):
        context.send, context.send_to = replies[context.round]

    train(tmp_path, "rounds=4", ranks=ranks, local=notes, server=replies_in_turn)
    assert seen[0, 1] == "{}"
    assert seen[1, 0] == seen[2, 0] == "{'a': 1, 7: (1, 2)}"
    assert seen[2, 1] == "{'a': 2, 'b': array([0, 1]), 7: (1, 2)}"
    assert seen[2, 4] == "{'a': 3, 'c': 'text', 7: (1, 2)}"
    assert seen[3, 0] == "{'a': 5, 7: (1, 2)}"
    assert seen[3, 4] == "{'a': 4, 'c': 'text', 7: (1, 2)}"


def test_what_the_server_keeps_and_sends_of_the_model_are_copies(tmp_path):
    kept = []

    def keeps(model, messages, context):
        if context.round:
            kept.append(torch.equal(context.state["bias"], context.previous["0.bias"]))
            context.state["twice"].add_(1)
            kept.append(torch.equal(context.state["message"] + 1, context.state["twice"]))
            kept.append(messages[1]["is_global"])
        model[0].bias.data.add_(1)
        context.state = {"bias": model[0].bias, "message": messages[0]["bias"], "twice": messages[0]["bias"]}
        context.send["bias"] = model[0].bias

    def compares(model, batches, context):
        context.send["is_global"] = torch.equal(context.received.get("bias", torch.zeros(5)), model[0].bias)
        context.send["bias"] = model[0].bias
        return fit(model, *next(iter(batches)))

    train(tmp_path, "rounds=3", ranks=2, local=compares, server=keeps)
    assert kept == [True] * 6


def test_the_server_gets_the_mean_of_personal_layers_also_if_a_resume_builds_others(tmp_path):
    def other_start():
        model = mlp(nn.BatchNorm1d(2))
        nn.init.normal_(model[2].weight)  # A bias before BatchNorm gets no gradient.
        return model

    def trains(model, batches, _context):
        return fit(model, *next(iter(batches)))

    def reads(model, _messages, _context):
        return {"weight": model[2].weight[0, 0]}

    arguments = {"ranks": 2, "local": trains, "server": reads, "resume": True}
    for rounds, start in ((1, other_start()), (2, other_start())):
        arguments["model"] = partial(deepcopy, start)
        result = train(tmp_path, "training.personal=['2.*']", f"rounds={rounds}", **arguments)
        last = records_of(tmp_path)[-1]
        assert last["server_metrics"]["weight"] == result.model[2].weight[0, 0].item()
        assert last["server_metrics"]["weight"] != start[2].weight[0, 0].item()
        assert last["message_bytes"]["model"] == 0


def test_a_round_of_messages_alone_leaves_the_residuals_of_a_codec_as_they_are(tmp_path):
    def trains_once(model, batches, context):
        context.weight = int(context.round == 0)
        return fit(model, *next(iter(batches)))

    train(
        tmp_path,
        "exchange.codec=onebit",
        "exchange.exact=[]",
        "checkpoint.every=1",
        ranks=2,
        local=trains_once,
    )
    first, second = (
        load_file(folder / "parties-0000.safetensors")
        for folder in sorted(tmp_path.glob("checkpoints/round-*"))
    )
    assert any(
        tensor.any() for name, tensor in first.items() if "exchange" in name and tensor.is_floating_point()
    )
    torch.testing.assert_close(second, first, rtol=0, atol=0)


def test_the_servers_draws_depend_on_the_round_alone(tmp_path):
    def draws(_model, _messages, _context):
        return {"torch": torch.rand(()), "numpy": np.random.rand()}  # noqa: NPY002

    train(tmp_path / "whole", local=ignore, server=draws)
    train(tmp_path / "resumed", "rounds=1", local=ignore, server=draws)
    train(tmp_path / "resumed", local=ignore, server=draws, resume=True)
    whole, resumed = (
        [r["server_metrics"] for r in records_of(tmp_path / name)] for name in ("whole", "resumed")
    )
    assert whole == resumed
    assert len({value for metrics in whole for value in metrics.values()}) == 4


@pytest.mark.every_case
@pytest.mark.parametrize(
    "fault",
    [torch.tensor([1, torch.nan]), {"deep": [float("inf")]}, np.array([-np.inf]), "weight"],
    ids=["tensor", "number", "array", "weight"],
)
def test_a_party_whose_message_is_not_finite_is_left_out(fault, tmp_path):
    def fails_once(model, batches, context):
        fails = (context.round, context.party) == (0, 3)
        context.state["visits"] = context.state.get("visits", 0) + 1
        context.send = {"visits": context.state["visits"], "large": torch.full((9,), 3e38), "text": "NaN"}
        if fails and isinstance(fault, str):
            context.weight = torch.nan
        elif fails:
            context.send["x"] = fault
        return fit(model, *next(iter(batches)))

    def visits(_model, messages, _context):
        return {str(party): message["visits"] for party, message in messages.items()}

    train(tmp_path, ranks=2, local=fails_once, server=visits)
    first, second = records_of(tmp_path)
    assert (first["left_out"], list(first["server_metrics"])) == ([3], ["0", "1", "2", "4"])
    assert second["server_metrics"] == {"0": 2, "1": 2, "2": 2, "3": 1, "4": 2}
    assert "in party 3 " + ("context.weight" if isinstance(fault, str) else "a value in context.send") in (
        (tmp_path / "events.jsonl").read_text()
    )


def test_rounds_of_messages_alone_change_nothing_and_are_no_failures(tmp_path):
    def reports(model, batches, context):
        fit(model, *next(iter(batches)))
        context.weight = 0
        context.send["party"] = context.party
        return context.party or None

    def counts(_model, messages, _context):
        return {"messages": len(messages)}

    result = train(tmp_path, "rounds=4", "strategy=fedavgm", ranks=2, local=reports, server=counts)
    torch.testing.assert_close(result.model.state_dict(), mlp().state_dict(), rtol=0, atol=0)
    last = records_of(tmp_path)[-1]
    assert last["server_metrics"] == {"messages": PARTIES}
    assert last["train_loss"] == pytest.approx(np.average(range(1, PARTIES), weights=SIZES[1:]))
    assert "warning" not in (tmp_path / "events.jsonl").read_text()


def test_a_weight_equals_the_strategys_and_keeps_the_correction_for_sampling(tmp_path):
    def trains(model, batches, context, *, weighs):
        if weighs:
            context.weight = torch.tensor(2.0 * len(batches.dataset), requires_grad=True)
        return fit(model, *next(iter(batches)))

    cohort = "cohort={name: weighted, size: 2}"
    found = train(tmp_path / "own", cohort, local=partial(trains, weighs=True))
    expected = train(tmp_path / "usual", cohort, local=partial(trains, weighs=False))
    torch.testing.assert_close(found.model.state_dict(), expected.model.state_dict())


def test_a_returned_train_loss_is_the_loss_unless_there_is_one(tmp_path):
    train(
        tmp_path, local=lambda *arguments: {"train_loss": 0.75} | ({"loss": 2} if arguments[2].round else {})
    )
    assert [record["train_loss"] for record in records_of(tmp_path)] == pytest.approx([0.75, 2])
    assert [record["train_metrics"] for record in records_of(tmp_path)] == [{"train_loss": 0.75}] * 2


@pytest.mark.parametrize("ranks", [1, 3])
def test_every_byte_of_the_messages_and_of_the_changed_weights_is_counted(ranks, tmp_path, monkeypatch):
    moved = []

    def counting(method, receivers):
        def call(transport, buffer, *arguments):
            if buffer.nbytes >= 80_000 and (receivers == 1 or transport.rank == 0):
                moved.append(receivers * buffer.nbytes)
            return method(transport, buffer, *arguments)

        return call

    def sends(_model, _batches, context):
        if context.round:
            context.send["x"] = torch.zeros(100_000)

    def answers(model, _messages, context):
        if context.round:
            moved.clear()
            model[0].bias.data.add_(1)
            context.send["x"] = torch.zeros(50_000)
            context.send_to = {party: {"y": torch.zeros(20_000)} for party in range(PARTIES)}

    monkeypatch.setattr(InProcessTransport, "isend", counting(InProcessTransport.isend, 1))
    monkeypatch.setattr(InProcessTransport, "broadcast", counting(InProcessTransport.broadcast, ranks - 1))
    train(tmp_path, ranks=ranks, local=sends, server=answers)
    first, second = records_of(tmp_path)
    sizes = {"up": PARTIES * 400_000, "to_all": 200_000, "to_one": PARTIES * 80_000, "model": 20}
    assert second["message_bytes"] == pytest.approx(sizes, rel=1e-3)
    if ranks == 1:
        added = sizes["up"] + sizes["to_one"] + (PARTIES - 1) * 200_020
        assert second["bytes_simulated"] - first["bytes_simulated"] == pytest.approx(added, rel=1e-3)
    else:
        down, *up = second["bytes_sent"]["messages"]
        assert down == pytest.approx(sum(moved), rel=1e-2)
        assert sum(up) == pytest.approx(5 * (down - 2 * 200_000), rel=1e-2)
        assert second["bytes_total"] > down + sum(up)


@pytest.mark.parametrize("rule", ["mean", "median"])
def test_the_mean_of_personal_layers_is_sent_once_a_round_and_counted(rule, tmp_path, monkeypatch):
    sent = []

    def counting(method):
        def call(transport, buffer, *arguments):
            if buffer.nbytes > 40_000 and str(buffer.dtype).endswith("float64"):
                sent.append(buffer.nbytes)  # Each of two ranks sends as much, in a sum and in a gather.
            return method(transport, buffer, *arguments)

        return call

    def wide():
        return nn.Sequential(nn.Linear(6, 2000), nn.Linear(2000, 2))

    monkeypatch.setattr(InProcessTransport, "allreduce", counting(InProcessTransport.allreduce))
    monkeypatch.setattr(InProcessTransport, "allgatherv", counting(InProcessTransport.allgatherv))
    settings = "training.personal=['0.*']", "checkpoint.every=1", f"exchange.aggregator={rule}"
    train(tmp_path, *settings, ranks=2, model=wide)
    counted = sum(sum(record["bytes_sent"]["measuring"]) for record in records_of(tmp_path))
    assert len(sent) == 4
    assert counted == pytest.approx(sum(sent), rel=1e-3)


@pytest.mark.parametrize("own_tests", [False, True])
def test_evaluate_gets_copies_of_each_partys_state_and_messages_and_its_training_batches(own_tests, tmp_path):
    seen = {}

    def evaluate(model, batches, context):
        samples = [x for x, _ in context.training_batches]
        calls = seen.setdefault((context.round, context.party), [])
        calls.append((context.state.get("visits", np.zeros(1)).item(), sorted(context.received)))
        if context.party is not None:
            assert torch.equal(torch.cat(samples).sort(0).values, X[context.party].sort(0).values)
            context.state.get("visits", np.zeros(1)).fill(9)
            context.received.get("shift", torch.zeros(1)).fill_(9)
            with torch.enable_grad():
                fit(model, *next(iter(context.training_batches)))
        return {"loss": len(samples) + len(batches.dataset)}

    functions = {"local": local, "server": server, "evaluate": evaluate}
    result = train(tmp_path, FIXED, "rounds=4", ranks=2, own_tests=own_tests, **functions)
    torch.testing.assert_close(result.model.state_dict(), plain_loop())
    assert seen[4, 0] == [(3, ["own", "shift"])]
    assert seen[1, 3] == [(0, ["shift"])]
    assert seen.get((4, None)) == (None if own_tests else [(0, ["shift"])])
    assert result.outcome.scores.own_loss == pytest.approx(1 + (7 if own_tests else 7 * PARTIES))

    seen.clear()
    train(tmp_path / "global", "evaluate.parties=false", **functions)
    assert {party for _, party in seen} == {None}


def test_the_built_in_training_gives_evaluate_training_batches_too(tmp_path):
    def evaluate(_model, _batches, context):
        return {"loss": sum(len(y) for _, y in context.training_batches)}

    settings = "training.batch_size=2", "training.accumulate=2", "training.drop_last=false"
    assert train(tmp_path, *settings, own_tests=True, evaluate=evaluate).loss == pytest.approx(np.mean(SIZES))


REFUSALS = {
    "exchange.topology=ring": "gossip mode does not implement",
    "strategy=fedbuff": "asynchronous mode does not implement",
    "exchange.overlap=true": "overlap mode does not implement",
    NOISE: "noise on updates cannot be combined",
    "exchange.secure={}": "secure aggregation cannot be combined",
    "exchange.aggregator=median": "a Byzantine party could bypass the rule",
    "data.local=true": "a site's policy could not check",
}


@pytest.mark.every_case
@pytest.mark.parametrize("setting", REFUSALS)
def test_a_server_is_refused_before_the_run_and_a_weight_at_once(setting, tmp_path):
    settings = [setting]
    if setting == NOISE:
        settings += ["strategy.weighting=equal", "accept=[noise_without_guarantee]"]
    with pytest.raises(ConfigError, match=f"training.server.*{REFUSALS[setting]}"):
        train(tmp_path, *settings, local=ignore, server=ignore)
    assert not list(tmp_path.iterdir())
    with pytest.raises(ModelError, match=r"has set context\.weight, but"):
        train(tmp_path, *settings, local=sets(weight=1))


def adds(name, value, model, _messages, _context):
    model.get_parameter(name).data.add_(value)


def sets(**values):
    def function(_model, _data, context):
        for name, value in values.items():
            setattr(context, name, value)

    return function


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("functions", "message"),
    [
        ({"server": ignore}, "given without training.local"),
        ({"local": ignore, "server": lambda _: None}, r"a function of \(model, messages, context\)"),
        ({"local": sets(send={"x": 1})}, "which nothing reads"),
        ({"local": sets(send=torch.ones(2)), "server": ignore}, "context.send is a Tensor. Assign a dict"),
        ({"local": sets(state=[])}, "context.state is a list"),
        ({"local": sets(send={"x": mlp()}), "server": ignore}, "context.send holds a Sequential"),
        ({"local": sets(send={torch.tensor(1): 1}), "server": ignore}, "a tensor as a key"),
        ({"local": sets(state={"x": np.array(["a"])})}, "holds a ndarray of <U1"),
        ({"local": sets(send={"x": {torch.tensor(1): 1}}), "server": ignore}, "a tensor as a key"),
        ({"local": sets(state={"x": torch.ones(1).to(torch.float8_e5m2)})}, r"view\(torch.uint8\)"),
        ({"local": sets(weight=1e38)}, "Set a number from 0 to"),
        ({"local": sets(weight=1e-50)}, "adds up to less than"),
        (
            {"local": ignore, "server": lambda model, *_: setattr(model, "2", nn.Linear(5, 2))},
            "replaced, cast",
        ),
        ({"local": ignore, "server": lambda model, *_: {"layers": len(model.double())}}, "replaced, cast"),
        ({"local": sets(weight=-1)}, "context.weight is -1"),
        ({"local": sets(weight="3")}, "context.weight is '3'"),
        ({"local": ignore, "server": sets(send_to={"p9": {"x": 1}})}, "'p9', which is no party.*p0, p1"),
        ({"local": ignore, "server": sets(send_to={-1: {"x": 1}})}, "an id from 0 to 4"),
        ({"local": ignore, "server": sets(state={"x": {1}})}, "training.server: context.state holds a set"),
        ({"local": ignore, "server": lambda model, *_: model}, "the function returned Sequential"),
        ({"local": ignore, "server": partial(adds, "0.bias", torch.inf)}, "NaN or inf"),
        ({"local": ignore, "server": partial(adds, "2.bias", 1)}, "has its own"),
    ],
)
def test_a_mistake_gets_an_error_that_names_it(functions, message, tmp_path):
    with pytest.raises(hpc_fl.HpcFlError, match=message):
        train(tmp_path, "training.personal=['2.bias']", **functions)
