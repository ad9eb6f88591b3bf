"""Counters in the attributes of a model that a local function trains."""

import json
import pickle
import random
import time
from copy import deepcopy
from functools import partial

import numpy as np
import pytest
import torch
import torchmetrics
from torch import nn

import hpc_fl
from hpc_fl.errors import ModelError
from hpc_fl.training.executors import isolation

X = torch.randn(31, 4, generator=torch.Generator().manual_seed(0))
Y = X @ torch.tensor([[1.0], [-1.0], [2.0], [0.5]])
LINE = hpc_fl.from_arrays("line", X, Y, X, Y)
BASE = "rounds=3 parties=3 partition=shuffle training.batches=loader device=cpu"
QUIET = "telemetry={progress: false, tensorboard: false, report: false}"


class Stateful(nn.Linear):
    """Scales its output by ``read(value)``, after each training call has assigned ``advance(value, x)``."""

    def __init__(self, value, advance, read):
        torch.manual_seed(0)
        super().__init__(4, 1)
        self.value = deepcopy(value)
        self.advance = advance
        self.read = read

    def forward(self, x):
        if self.training:
            self.value = self.advance(self.value, x)
        return super().forward(x) * self.read(self.value)


def warm_up(value=0):
    return Stateful(value, lambda steps, _: steps + 1, lambda steps: min(1, (steps + 1) / 5))


def take_steps(model, _batches, _context, steps=2, before_step=lambda _: None):
    for _ in range(steps):
        before_step(model)
        model.zero_grad()
        model(X).sub(Y).square().mean().backward()
        torch.optim.SGD(model.parameters(), 0.1).step()


def evaluate(model, _batches, _context):
    return {"loss": model.eval()(X).sub(Y).square().mean()}


def train(folder, model, *settings, local=take_steps, **more):
    config = hpc_fl.load_config(None, [*BASE.split(), QUIET, *settings])
    return hpc_fl.train(config, model=model, dataset=LINE, run_dir=folder, local=local, **more).model


def assert_plain_rounds(trained, model, local=take_steps):
    expected = model()
    for _ in range(3):
        local(expected, None, None)
    torch.testing.assert_close(list(trained.parameters()), list(expected.parameters()))


COUNTERS = {
    "integer": warm_up,
    "NumPy": partial(warm_up, np.int64(0)),
    "tensor": partial(warm_up, torch.tensor(0)),
    "in place": partial(Stateful, torch.zeros(1), lambda steps, _: steps.add_(1), float),
    "annealed": partial(Stateful, 1.0, lambda scale, _: 0.99 * scale, float),
    "read only later": partial(Stateful, 0, lambda steps, _: steps + 1, lambda steps: 1 + (steps > 1000)),
    "alternating": partial(Stateful, 0, lambda phase, _: (phase + 1) % 3, lambda phase: 1 + phase),
    "generator": partial(Stateful, random.Random(0), lambda rng, _: rng, random.Random.random),
    "NumPy generator": partial(
        Stateful, np.random.default_rng(0), lambda rng, _: rng, lambda rng: rng.random()
    ),
    "torch generator": partial(
        Stateful, torch.Generator(), lambda rng, _: rng, lambda rng: torch.rand((), generator=rng)
    ),
}


@pytest.mark.every_case
@pytest.mark.parametrize("name", COUNTERS)
def test_a_counter_that_each_round_would_restart_is_refused(name, tmp_path):
    with pytest.raises(ModelError, match=r"advances 0.value in every call.*accept=\[counters_restart\]"):
        train(tmp_path, lambda: nn.Sequential(COUNTERS[name]()), evaluate=evaluate)


@pytest.mark.parametrize("steps", [1, 2])
def test_the_advised_buffer_gives_plain_pytorchs_weights(steps, tmp_path):
    def with_buffer():
        model = warm_up()
        del model.value
        model.register_buffer("value", torch.tensor(0))
        return model

    local = partial(take_steps, steps=steps)
    with pytest.raises(ModelError, match="advances value in every call"):
        train(tmp_path / "attribute", warm_up, local=local)
    trained = train(tmp_path / "buffer", with_buffer, "training.buffers={value: local}", local=local)
    assert_plain_rounds(trained, warm_up, local)
    assert trained.value == 3 * steps


def test_the_function_may_carry_the_counter_in_its_state(tmp_path):
    def local(model, batches, context):
        model.value = context.state.get("steps", 0)
        take_steps(model, batches, context)
        context.state["steps"] = model.value

    assert_plain_rounds(train(tmp_path, warm_up, local=local), warm_up)


def test_the_function_may_reset_the_counter_for_each_batch(tmp_path):
    local = partial(take_steps, before_step=lambda model: setattr(model, "value", 0))
    assert_plain_rounds(train(tmp_path, warm_up, local=local), warm_up, local)


NO_COUNTERS = {
    "longest batch": lambda longest, x: max(longest, len(x)),
    "random statistic": lambda _, x: (x * torch.rand(())).mean().item(),
    "time": lambda _, _x: time.perf_counter_ns(),
}


@pytest.mark.every_case
@pytest.mark.parametrize("name", NO_COUNTERS)
def test_a_number_that_calls_only_overwrite_is_no_counter(name, tmp_path):
    model = partial(Stateful, 0, NO_COUNTERS[name], lambda _: 1)
    assert_plain_rounds(train(tmp_path, model), model)


class Quantiser(nn.Linear):
    """Stores a statistic that depends on a moving average, as the codebook of a VQ-VAE does."""

    def __init__(self):
        torch.manual_seed(0)
        super().__init__(4, 1)
        self.register_buffer("centre", torch.zeros(4))
        self.distance = 0.0

    def forward(self, x):
        if self.training:
            self.centre.lerp_(x.mean(0), 0.1)
        self.distance = (x - self.centre).norm().item()
        return super().forward(x)


def test_a_statistic_of_a_moving_buffer_is_no_counter(tmp_path):
    assert_plain_rounds(train(tmp_path, Quantiser, "training.buffers={centre: local}"), Quantiser)


def test_a_statistic_of_a_hidden_state_that_each_batch_resets_is_no_counter(tmp_path):
    class Recurrent(nn.Linear):
        def __init__(self):
            torch.manual_seed(0)
            super().__init__(4, 1)
            self.hidden = None
            self.activity = 0.0

        def forward(self, x):
            output = super().forward(x)
            self.hidden = output if self.hidden is None else self.hidden + output
            self.activity = self.hidden.abs().mean().item()
            return self.hidden

    local = partial(take_steps, before_step=lambda model: setattr(model, "hidden", None))
    assert_plain_rounds(train(tmp_path, Recurrent, local=local, evaluate=evaluate), Recurrent, local)


@pytest.mark.every_case
@pytest.mark.parametrize("seed", range(8))
def test_a_stored_draw_of_the_scripts_own_generator_is_no_counter(seed, tmp_path):
    generator = random.Random(seed)
    model = partial(Stateful, -1, lambda _, _x: generator.randrange(2), lambda _: 1)
    assert_plain_rounds(train(tmp_path, model, evaluate=evaluate), model)


def test_a_layer_that_stores_its_loss_is_called_only_by_the_function(tmp_path):
    calls = []

    def penalty(_, x):
        calls.append(x)
        return x.clone().requires_grad_().square().mean()

    train(tmp_path, partial(Stateful, 0.0, penalty, lambda _: 1), evaluate=evaluate)
    assert len(calls) == 3 * 3 * 2


def test_the_repeated_calls_are_isolated_from_other_ranks_too(tmp_path):
    devices = []

    def note_device(_, x):
        devices.append(isolation._party.device)
        return len(x)

    train(tmp_path, partial(Stateful, 0, note_device, lambda _: 1), evaluate=evaluate)
    assert devices == [torch.device("cpu")] * (3 * 3 * 2 + 2)


def test_an_attribute_may_refer_to_the_global_generator(tmp_path):
    def noisy(generator):
        model = Stateful(None, lambda value, _: value, lambda value: torch.rand((), generator=value))
        model.value = generator
        return model

    through_attribute = train(tmp_path / "a", partial(noisy, torch.default_generator), evaluate=evaluate)
    directly = train(tmp_path / "b", partial(noisy, None), evaluate=evaluate)
    torch.testing.assert_close(through_attribute.state_dict(), directly.state_dict())


def test_a_counter_that_begins_with_a_lazy_statistic_is_refused(tmp_path):
    class RunningMean(nn.Linear):
        mean = None
        _update_count = 0  # A metric of torchmetrics has this name too.

        def forward(self, x):
            self._update_count = 1 if self.mean is None else self._update_count + 1
            self.mean = x.mean().item()
            return super().forward(x)

    with pytest.raises(ModelError, match="advances _update_count in every call"):
        train(tmp_path, partial(RunningMean, 4, 1), evaluate=evaluate)


def test_a_generator_that_is_drawn_through_another_reference_is_refused(tmp_path):
    def noisy():
        model = Stateful(torch.Generator(), lambda generator, _: generator, None)
        model.read = partial(lambda generator, _: torch.rand((), generator=generator), model.value)
        return model

    with pytest.raises(ModelError, match="advances value in every call"):
        train(tmp_path, noisy, evaluate=evaluate)


def test_a_metric_may_count_its_updates(tmp_path):
    def with_metric():
        model = Stateful(0, lambda value, _: value, lambda _: 1)
        model.error = torchmetrics.MeanSquaredError()
        return model

    local = partial(take_steps, before_step=lambda model: model.error(Y, 2 * Y))
    assert_plain_rounds(train(tmp_path, with_metric, local=local, evaluate=evaluate), with_metric, local)


def test_a_pickle_of_the_watched_model_holds_no_batch(tmp_path):
    pickles = []

    def local(model, batches, context):
        take_steps(model, batches, context)
        pickles.append(pickle.dumps(model))

    train(tmp_path, Quantiser, "training.buffers={centre: local}", local=local)
    assert not any(X.numpy().tobytes() in pickled for pickled in pickles)


def test_a_restart_can_be_accepted_and_does_not_stop_an_older_run(tmp_path):
    accepted = train(tmp_path / "accepted", warm_up, "accept=[counters_restart]", evaluate=evaluate)
    train(tmp_path / "old", warm_up, "rounds=1", evaluate=evaluate)
    file = tmp_path / "old" / "versions.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"format": 14}))
    resumed = train(tmp_path / "old", warm_up, evaluate=evaluate, resume=True)
    torch.testing.assert_close(resumed.state_dict(), accepted.state_dict())
