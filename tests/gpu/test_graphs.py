"""The executor `graphs` gives the loop's bits, and `auto` takes it only where a replay is right.

On a GPU these tests capture real graphs. On the stand-in they use the fake of fake_graphs.py.
"""

import gc
import json
import random
import warnings
from contextlib import nullcontext

import numpy as np
import pytest
import standin
import torch
from fake_graphs import FakeCaptureStream
from torch import nn

import hpc_fl
from hpc_fl.engine.assemble.training import graphs as decision
from hpc_fl.engine.assemble.training.group_memory import GroupMemory
from hpc_fl.errors import ModelError
from hpc_fl.training.executors import graphs
from hpc_fl.training.executors.capture import CaptureStream

pytestmark = pytest.mark.not_on_null("the null runtime cannot capture")

SIZES = (9, 4, 14, 1, 8)
QUIET = {"progress": False, "report": False, "tensorboard": False}


@pytest.fixture(autouse=True)
def replays(monkeypatch):
    """Count the replays, and let `auto` find a short run long enough. Yield a list with an entry for each."""
    entries = []

    class Counting(FakeCaptureStream if standin.installed() else CaptureStream):
        def capture(self, work):
            replay = super().capture(work)
            return lambda: entries.append(replay())

    monkeypatch.setattr(graphs, "CaptureStream", Counting)
    if standin.installed():
        monkeypatch.setattr(graphs, "refusing_waits", nullcontext)
    monkeypatch.setattr(decision, "_STEPS_OF_A_RUN", 10)
    monkeypatch.setattr(decision, "_STEPS_OF_A_LANE", 4)
    monkeypatch.setattr(decision, "_STEPS_OF_A_GRAPH", 2)
    return entries


def network(*middle):
    return nn.Sequential(nn.Linear(6, 7), *middle, nn.ReLU(), nn.Dropout(0.3), nn.Linear(7, 3))


def with_batch_norm():
    layers = nn.Unflatten(1, (1, 6)), nn.Conv1d(1, 4, 3), nn.BatchNorm1d(4), nn.Flatten()
    return nn.Sequential(*layers, nn.Dropout(0.3), nn.Linear(16, 3))


def with_frozen_base():
    model = network()
    model[0].requires_grad_(False)
    return model


class Recurrent(nn.Module):
    def __init__(self, dropout=0.0):
        super().__init__()
        self.lstm = nn.LSTM(2, 5, 2, batch_first=True, dropout=dropout)
        self.head = nn.Linear(5, 3)

    def forward(self, x):
        return self.head(self.lstm(x.view(-1, 3, 2))[0][:, -1])


class Apply(nn.Module):
    """Applies `function(self, x)`."""

    def __init__(self, function):
        super().__init__()
        self.function = function
        self.factor = 1.0

    def forward(self, x):
        return self.function(self, x)


def arrays():
    generator = np.random.default_rng(0)
    x = generator.standard_normal((sum(SIZES), 6), dtype=np.float32)
    y = np.arange(len(x)) % 3
    return hpc_fl.from_arrays("random", x, y, x[:9], y[:9], groups=np.repeat(range(len(SIZES)), SIZES))


class Run:
    """Trains, and has the final weights, the losses and what the log says of the executor."""

    def __init__(self, folder, executor, model=network, *settings, dataset=None, **arguments):
        training = {
            "executor": executor,
            "epochs": 2,
            "batch_size": 4,
            "optimizer": {"name": "SGD", "lr": 0.1},
        }
        config = hpc_fl.make_config({"rounds": 3, "training": training, "telemetry": QUIET}, settings)
        result = hpc_fl.train(config, model=model, dataset=dataset or arrays(), run_dir=folder, **arguments)
        self.weights = {name: tensor.cpu() for name, tensor in result.model.state_dict().items()}
        records = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
        self.losses = [
            (record.get("train_loss"), record.get("loss")) for record in records if "round" in record
        ]
        events = map(json.loads, (folder / "events.jsonl").read_text().splitlines())
        self.executor = [event["facts"]["executor"] for event in events if "facts" in event][-1]

    def assert_equals(self, other):
        torch.testing.assert_close(self.weights, other.weights, rtol=0, atol=0)
        assert self.losses == other.losses


CASES = {
    "sgd": (network,),
    "momentum": (network, "training.optimizer.momentum=0.9", "training.keep_optimizer=true"),
    "adamw": (
        with_batch_norm,
        "training.optimizer={name: AdamW, lr: 0.01}",
        "training.schedule={name: CosineAnnealingLR, T_max: 3}",
        "training.clip_norm=0.5",
        "training.autocast=bfloat16",
    ),
    "clipped sgd": (with_batch_norm, "training.clip_norm=0.5"),
    "bfloat16": (lambda: network().bfloat16(),),
    "recurrent": (Recurrent,),
    "frozen base": (with_frozen_base,),
    "personal": (network, "training.personal=['3.*']"),
    "accumulation": (network, "training.accumulate=2"),
    "fedsgd": (network, "strategy=fedsgd"),
    "fedprox": (network, "strategy=fedprox"),
    "scaffold": (network, "strategy=scaffold"),
    "gossip": (with_batch_norm, "exchange.topology=ring"),
    "cohort": (network, "cohort={name: uniform, size: 3}", "exchange.codec=fourbit"),
    "overwrites its input": (lambda: nn.Sequential(Apply(lambda _, x: x.mul_(0.5)), network()),),
    "draws in evaluation": (lambda: network(Apply(lambda _, x: x + 0.1 * torch.randn_like(x))),),
}


@pytest.mark.parametrize("case", CASES)
@pytest.mark.usefixtures("silent", "sanitized")
def test_graphs_give_the_bits_of_the_loop(tmp_path, case, replays):
    loop = Run(tmp_path / "loop", "loop", *CASES[case])
    assert not replays
    replayed = Run(tmp_path / "graphs", "graphs", *CASES[case])
    replayed.assert_equals(loop)
    assert replayed.executor.startswith("graphs")
    assert "rounding" not in replayed.executor
    assert len(replays) >= 15


@pytest.mark.parametrize("lanes", [1, 2, 3])
def test_a_run_that_resumes_with_any_number_of_lanes_has_the_bits_of_the_loop(tmp_path, monkeypatch, lanes):
    settings = with_batch_norm, "training.optimizer={name: Adam}", "training.keep_optimizer=true"
    loop = Run(tmp_path / "loop", "loop", *settings)
    Run(tmp_path / "graphs", "graphs", *settings, "rounds=1")
    monkeypatch.setattr(decision, "MOST_LANES", lanes)
    resumed = Run(tmp_path / "graphs", "graphs", *settings, resume=True)
    resumed.assert_equals(loop)
    assert ("one party at a time" if lanes == 1 else f"up to {lanes} parties at once") in resumed.executor


def test_parties_reach_the_exchange_in_the_order_of_the_loop(tmp_path):
    class Order(hpc_fl.Callback):
        def on_trained(self, trained, params, weights):
            order.extend(trained.party_ids)

    order = []
    Run(tmp_path, "graphs", callbacks=[Order()])
    assert order == [*range(len(SIZES))] * 3


def texts(lengths):
    generator = torch.Generator().manual_seed(0)
    rows = [torch.randint(1, 20, (length,), generator=generator) for length in lengths]
    return [{"input_ids": row, "labels": torch.tensor(place % 3)} for place, row in enumerate(rows)]


def bert():
    from transformers import BertConfig, BertForSequenceClassification

    shape = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
    return BertForSequenceClassification(BertConfig(vocab_size=20, num_labels=3, **shape))


@pytest.mark.usefixtures("silent")
def test_auto_replays_a_model_of_transformers_with_its_own_loss(tmp_path, replays):
    dataset = hpc_fl.from_torch({name: texts([8] * 8) for name in "abc"}, texts([8] * 4))
    loop = Run(tmp_path / "loop", "loop", bert, dataset=dataset)
    replayed = Run(tmp_path / "graphs", "auto", bert, dataset=dataset)
    assert replayed.executor.startswith("graphs")
    assert len(replays) >= 36
    if "rounding" in replayed.executor:
        torch.testing.assert_close(replayed.weights, loop.weights, rtol=0, atol=1e-4)
    else:
        replayed.assert_equals(loop)


def test_auto_does_not_capture_batches_that_are_padded_to_their_longest_sample(tmp_path, replays):
    def pad(samples):
        ids = nn.utils.rnn.pad_sequence([sample["input_ids"] for sample in samples], batch_first=True)
        return {"input_ids": ids, "labels": torch.stack([sample["labels"] for sample in samples])}

    dataset = hpc_fl.from_torch({name: texts(range(3, 11)) for name in "abc"}, texts([8] * 4), collate_fn=pad)
    assert "the batches differ in their shapes" in Run(tmp_path, "auto", bert, dataset=dataset).executor
    assert not replays


def count_calls(layer, x):
    layer.factor *= 0.99
    return x * layer.factor


GLOBAL_FACTOR = [1.0]


def count_calls_globally(_, x):
    GLOBAL_FACTOR[0] *= 0.9
    return x * GLOBAL_FACTOR[0]


def with_gradient_hook():
    model = network()
    model[0].weight.register_hook(lambda gradient: 2 * gradient)
    return model


def with_closure():
    model = network(Apply(lambda _, x: x + model[0].bias))  # A copy of the function still reads this model.
    return model


REFUSED = {
    "a step sets 1.factor": lambda: network(Apply(count_calls)),
    "draws random numbers on the host": lambda: network(Apply(lambda _, x: x * random.uniform(0.5, 1))),
    "cannot be captured": lambda: network(Apply(lambda _, x: x if x.sum().item() > 0 else -x)),
    "would lack the hooks": with_gradient_hook,
    "computes another gradient": with_closure,
    "dropout of all recurrent layers": lambda: Recurrent(dropout=0.2),
}


@pytest.mark.parametrize("reason", REFUSED)
def test_a_step_that_a_replay_would_change_trains_in_the_loop_or_is_refused(tmp_path, reason):
    model = REFUSED[reason]
    chosen = Run(tmp_path / "auto", "auto", model)
    assert chosen.executor.startswith("loop")
    assert reason in chosen.executor
    chosen.assert_equals(Run(tmp_path / "loop", "loop", model))
    with pytest.raises(ModelError, match=reason):
        Run(tmp_path / "graphs", "graphs", model)


def test_a_step_that_depends_on_a_global_counter_fails_the_comparison(tmp_path):
    run = Run(tmp_path, "auto", lambda: network(Apply(count_calls_globally)))
    assert run.executor.startswith("loop")
    assert "a replayed step differs from the loop's" in run.executor


def with_module_hook():
    model = network()
    model[0].register_forward_hook(lambda *_: None)
    return model


def own_loss(outputs, targets):
    return nn.functional.cross_entropy(outputs, targets, reduction="none")


@pytest.mark.parametrize(
    ("code", "model", "settings", "arguments"),
    [
        ("your callback", network, (), {"callbacks": [hpc_fl.Callback()]}),
        ("your loss function", network, (f"training.loss={__name__}:own_loss",), {}),
        ("a module's hook", with_module_hook, (), {}),
    ],
)
def test_only_the_name_replays_beside_the_users_code(tmp_path, replays, code, model, settings, arguments):
    chosen = Run(tmp_path / "auto", "auto", model, *settings, **arguments)
    assert f"If {code} does not change that, set training.executor=graphs" in chosen.executor
    assert not replays
    Run(tmp_path / "graphs", "graphs", model, *settings, **arguments).assert_equals(chosen)
    assert replays


def test_a_resume_under_auto_does_not_replay_beside_a_new_callback(tmp_path, replays):
    assert Run(tmp_path, "auto", network, "rounds=2").executor.startswith("graphs")
    replays.clear()
    assert Run(tmp_path, "auto", resume=True, callbacks=[hpc_fl.Callback()]).executor.startswith("loop")
    assert not replays


def test_the_loop_takes_over_when_a_callback_changes_the_model(tmp_path):
    models = []

    def model():
        models.append(network())
        return models[-1]

    class Anneal(hpc_fl.Callback):
        def before_round(self, round_):
            models[-1][2].p = 0.3 / (1 + round_)

    loop = Run(tmp_path / "loop", "loop", model, callbacks=[Anneal()])
    with pytest.warns(UserWarning, match=r"CUDA graphs cannot follow a change of 2\.p"):
        Run(tmp_path / "graphs", "graphs", model, callbacks=[Anneal()]).assert_equals(loop)


def device_wide_wait(x):
    if standin.installed():
        x.sum().item()
    torch.cuda.synchronize()  # This invalidates a real capture.
    return x


def test_the_loop_takes_over_when_a_later_capture_fails(tmp_path):
    def model():
        return network(Apply(lambda _, x: device_wide_wait(x) if len(x) == 1 else x))

    loop = Run(tmp_path / "loop", "loop", model)
    with pytest.warns(UserWarning, match="the loop executor trains from now on, because a step cannot be"):
        Run(tmp_path / "graphs", "graphs", model).assert_equals(loop)
    torch.cuda.empty_cache()  # torch refuses this while it takes a capture for unfinished.
    Run(tmp_path / "again", "graphs").assert_equals(Run(tmp_path / "loop again", "loop"))


def test_a_stored_run_keeps_its_executor_and_resumes_on_a_cpu_in_the_loop(tmp_path):
    Run(tmp_path, "graphs", network, "rounds=1")
    resumed = Run(tmp_path, "auto", network, "device=cpu", resume=True)
    assert resumed.executor.startswith("loop")
    assert "the model is not on a GPU" in resumed.executor
    assert hpc_fl.load_config(tmp_path / "config.yaml").training.executor == "graphs"
    with pytest.raises(ModelError, match="the model is not on a GPU"):
        Run(tmp_path / "new", "graphs", network, "device=cpu")


def test_auto_captures_nothing_for_a_run_that_is_too_short_to_repay_it(tmp_path, monkeypatch, replays):
    monkeypatch.setattr(decision, "_STEPS_OF_A_RUN", 100)  # The run takes 66 steps.
    assert Run(tmp_path / "short", "auto").executor.startswith("loop")
    assert not replays
    assert Run(tmp_path / "long", "auto", network, "rounds=6").executor.startswith("graphs")


@pytest.mark.parametrize(
    ("free_mib", "executor"), [(200, "does not fit"), (400, "one party"), (1700, "to 3")]
)
def test_the_lanes_follow_the_free_memory(tmp_path, monkeypatch, free_mib, executor):
    monkeypatch.setattr(f"{GroupMemory.__module__}.free_bytes", lambda _: free_mib << 20)
    assert executor in Run(tmp_path, "auto").executor


def test_memory_does_not_grow_with_the_rounds_and_is_freed_after_the_run(tmp_path):
    class Memory(hpc_fl.Callback):
        def after_round(self, *_):
            allocated.append(torch.cuda.memory_allocated())
            reserved.append(torch.cuda.memory_reserved())

    allocated, reserved = [], []
    Run(tmp_path, "graphs", network, "rounds=8", callbacks=[Memory()])
    assert allocated[-1] == allocated[2]
    assert reserved[-1] == reserved[2]
    gc.collect()
    assert not [found for found in gc.get_objects() if type(found) is graphs.Lane]


@pytest.mark.hardware
def test_a_kernel_that_adds_in_any_order_is_replayed_and_named(tmp_path):
    def scatter(_, x):
        spread = x.repeat(1, 4096) * torch.linspace(0, 1e-3, 4096 * 7, device=x.device)
        return x.index_add(1, torch.arange(spread.shape[1], device=x.device) % 7, spread)

    with warnings.catch_warnings():
        warnings.filterwarnings("error", "the loop executor trains")
        run = Run(tmp_path / "graphs", "graphs", lambda: network(Apply(scatter)))
    assert "two steps of the loop differ too" in run.executor
    loop = Run(tmp_path / "loop", "loop", lambda: network(Apply(scatter)))
    torch.testing.assert_close(run.weights, loop.weights, rtol=0, atol=1e-2)
