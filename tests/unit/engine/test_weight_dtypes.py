"""Models whose weights are cast by the user's function, have 16 bits, or are quantised."""

import copy
from functools import partial

import pytest
import torch
from safetensors.torch import load_file
from support.local_functions import plain
from support.packed_weights import network
from torch import nn
from torch.nn.functional import cross_entropy

import hpc_fl
from hpc_fl.checkpoint.model_file import lacks_frozen_weights
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.errors import CheckpointError, HpcFlError, ModelError

X = torch.rand(47, 6, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0.5).long()
ARRAYS = hpc_fl.from_arrays("mine", X.numpy(), Y.numpy(), X.numpy(), Y.numpy())
BASE = "rounds=2 parties=2 partition=shuffle training.batch_size=8 device=cpu"
QUIET = "telemetry={progress: false, tensorboard: false, report: false}"


def train(folder, model, local, *settings, ranks=1, **more):
    config = hpc_fl.load_config(None, [*BASE.split(), QUIET, *settings])
    more |= {"model": model, "dataset": ARRAYS, "local": local, "run_dir": folder}
    return run_ranks(ranks, lambda transport: hpc_fl.train(config, transport=transport, **more), 120)[0]


class Net(nn.Module):
    """A frozen layer, a constant buffer, running statistics and a trained layer."""

    def __init__(self, dtype=torch.float32):
        super().__init__()
        self.base = nn.Linear(6, 5).requires_grad_(False)
        self.register_buffer("scale", torch.linspace(0.7, 1.3, 5))
        self.norm = nn.BatchNorm1d(5, affine=False)
        self.head = nn.Linear(5, 2)
        generator = torch.Generator().manual_seed(1)
        for parameter in self.parameters():
            nn.init.normal_(parameter, std=0.5, generator=generator)
        self.to(dtype)

    def forward(self, x):
        hidden = self.norm(self.base(x.to(self.scale.dtype)) * self.scale)
        return self.head(hidden.to(self.head.weight.dtype)).float()


def fit(model, party=0, lr=0.1):
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    for _ in range(3):
        optimizer.zero_grad()
        cross_entropy(model(X[party::2]), Y[party::2]).backward()
        optimizer.step()


def cast_trainable(model):
    for parameter in model.head.parameters():
        parameter.data = parameter.data.bfloat16()


CASTS = [cast_trainable, nn.Module.half, nn.Module.bfloat16, nn.Module.double, lambda net: net.half().float()]


@pytest.mark.parametrize("cast", CASTS)
def test_a_function_that_casts_the_model_equals_a_plain_fedavg_loop(tmp_path, cast):
    received = []

    def local(model, _batches, context):
        received.append(copy.deepcopy(model.state_dict()))
        cast(model)
        fit(model, context.party)

    result = train(tmp_path, Net, local)

    expected = Net()
    for _ in range(2):
        parties = [copy.deepcopy(expected), copy.deepcopy(expected)]
        for party, model in enumerate(parties):
            cast(model)
            fit(model, party)
        for name in ("head.weight", "head.bias", "norm.running_mean", "norm.running_var"):
            first, second = (model.state_dict()[name].float() for model in parties)
            expected.state_dict()[name].copy_((24 * first + 23 * second) / 47)
    expected.norm.num_batches_tracked.fill_(6)
    torch.testing.assert_close(result.model.state_dict(), expected.state_dict())
    torch.testing.assert_close(received[1], received[0], rtol=0, atol=0)


def test_steps_in_float32_on_a_bfloat16_model_are_not_rounded_away(tmp_path):
    def local(model, *_):
        with torch.no_grad():
            model.float().head.weight.mul_(1.001)  # Half a step of bfloat16 is at least 0.002.

    result = train(tmp_path, lambda: Net(torch.bfloat16), local, "rounds=9")
    assert result.model.head.weight.dtype == torch.bfloat16
    assert (result.model.head.weight.abs() > Net(torch.bfloat16).head.weight.abs()).all()


def test_a_change_to_a_cast_frozen_weight_is_an_error(tmp_path):
    with pytest.raises(ModelError, match=r"has changed base\.weight,"):
        train(tmp_path, Net, lambda model, *_: model.half().base.weight.add_(1).sum())


def test_an_added_reference_is_an_error_that_names_ref_model(tmp_path):
    def local(model, *_):
        model.reference = copy.deepcopy(model.head).requires_grad_(False)

    with pytest.raises(ModelError, match=r"has added reference\.bias.*ref_model=.*GRPO.*delete_adapter"):
        train(tmp_path, Net, local)


def test_an_adapter_that_the_function_adds_is_an_error_that_names_get_peft_model(tmp_path):
    import peft

    def local(model, *_):
        peft.get_peft_model(model, peft.LoraConfig(target_modules=["head"]))  # as SFTTrainer does

    with pytest.raises(ModelError, match=r"Call get_peft_model in .* no peft_config"):
        train(tmp_path / "adapter", Net, local)
    with pytest.raises(ModelError, match="load_state_dict"):
        train(tmp_path / "copy", Net, lambda model, *_: setattr(model, "head", copy.deepcopy(model.head)))


class Quantised(nn.Module):
    def __init__(self, dtype, holder):
        super().__init__()
        weight = torch.randint(0, 9, (4, 6), generator=torch.Generator().manual_seed(1)).to(dtype)
        self.weight = holder(weight)

    def forward(self, x):
        return x.float() @ self.weight.float().T / 9


@pytest.mark.parametrize("dtype", [torch.int8, torch.uint8, torch.bool])
def test_inputs_stay_floats_if_the_first_parameter_is_quantised(tmp_path, dtype):
    def loss(name, holder):
        def model():
            return nn.Sequential(Quantised(dtype, holder), nn.Linear(4, 2))

        return train(tmp_path / name, model, None, "training.executor=loop").loss

    assert loss("parameter", lambda weight: nn.Parameter(weight, False)) == loss("buffer", nn.Buffer)


def events(folder):
    return (folder / "events.jsonl").read_text()


def small_steps(model, _batches, context):
    fit(model, context.party, lr=3e-3 if context.party else 10)


ROUNDED = "most steps were probably rounded away"


@pytest.mark.parametrize(("ranks", "settings"), [(1, []), (2, []), (2, ["exchange.topology=ring"])])
def test_steps_that_bfloat16_rounds_away_in_one_party_get_one_warning(tmp_path, ranks, settings):
    train(tmp_path, partial(Net, torch.bfloat16), small_steps, *settings, ranks=ranks)
    assert events(tmp_path).count(ROUNDED) == 1
    assert "your function updates them in that precision" in events(tmp_path)
    assert "updated and exchanged as float32" not in events(tmp_path)


def test_a_cast_to_bfloat16_gets_the_warning_too(tmp_path):
    train(tmp_path, Net, lambda model, *rest: small_steps(model.bfloat16(), *rest))
    assert events(tmp_path).count(ROUNDED) == 1


def test_a_private_run_does_not_say_how_many_weights_have_changed(tmp_path):
    noise = "exchange.transforms=[{name: clip, norm: 1}, {name: noise, multiplier: 0.001}]"

    @torch.no_grad()
    def local(model, *_):
        model.weight[0, 0] += 1

    def run(name, *settings):
        train(tmp_path / name, lambda: nn.Linear(6, 2).bfloat16(), local, *settings)
        return events(tmp_path / name)

    assert "changed only 8.3% of the weights" in run("open")
    private = run("private", noise, "strategy.weighting=equal", "accept=[noise_without_guarantee]")
    assert ROUNDED not in private
    assert "training.autocast" in private


def test_embeddings_vectors_and_unchanged_matrices_do_not_count(tmp_path):
    def model():
        net = Net()
        net.table = nn.Embedding(99, 9)
        net.tied = nn.Linear(9, 99)
        net.tied.weight = net.table.weight
        net.unused = nn.Linear(99, 9)
        return net.bfloat16()

    @torch.no_grad()
    def local(model, *_):
        for changed in (model.table.weight[0], model.tied.bias[0], model.head.weight):
            changed.add_(1)

    train(tmp_path, model, local)
    assert ROUNDED not in events(tmp_path)


def test_autocast_computes_a_function_in_16_bits_and_keeps_its_small_steps(tmp_path):
    outputs = []

    def local(model, _batches, context):
        outputs.append(model.head(torch.ones(5)))
        fit(model, context.party)
        outputs.append(model.head(torch.ones(5)))

    train(tmp_path / "large", Net, local, "training.autocast=bfloat16")
    assert outputs[0].dtype == torch.bfloat16
    assert not torch.equal(outputs[0], outputs[1])  # autocast's cache would keep the first weights.
    result = train(tmp_path, Net, lambda model, *_: fit(model, lr=1e-3), "training.autocast=bfloat16")
    assert (result.model.head.weight != Net().head.weight).all()


@pytest.mark.parametrize("dtype", [torch.float16, torch.float32])
def test_float16_updates_that_are_not_finite_advise_float32(tmp_path, dtype):
    def local(model, *_):
        optimizer = torch.optim.Adam(model.half().parameters())  # Its epsilon is 0 in float16.
        (model(X).sum() * 0).backward()
        optimizer.step()

    with pytest.raises(HpcFlError, match=r"float16.*float32.*training\.autocast"):
        train(tmp_path, partial(Net, dtype), local, "max_failed_rounds=2")


@pytest.mark.parametrize(
    ("local", "ranks", "setting"),
    [(None, 1, "seed=0"), (None, 2, "checkpoint.frozen=false"), (plain, 1, "seed=0")],
)
def test_a_packed_base_trains_and_resumes_as_its_floats_do(tmp_path, local, ranks, setting):
    expected = train(tmp_path / "floats", partial(network, packed=False), local, setting)
    folder = tmp_path / "packed"
    train(folder, network, local, setting, "rounds=1", ranks=ranks)
    with pytest.raises(CheckpointError, match=r"0\.weight had other values"):
        train(folder, partial(network, seed=2), local, setting, resume=True)
    result = train(folder, network, local, setting, resume=True, ranks=ranks)

    torch.testing.assert_close(result.model(X), expected.model(X))
    assert "safetensors cannot hold (0.weight)" in events(folder)
    assert "0.weight" not in load_file(folder / "model.safetensors")
    assert lacks_frozen_weights(next(folder.glob("checkpoints/*/model.safetensors")).parent)


def test_a_change_to_a_packed_weight_is_an_error(tmp_path):
    with pytest.raises(ModelError, match=r"has changed 0\.weight"):
        train(tmp_path, network, lambda model, *_: model[0].weight.scale.add_(1))
