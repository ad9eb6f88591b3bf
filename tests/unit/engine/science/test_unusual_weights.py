"""Complex and float64 weights, padding rows and structured outputs train as in a plain loop."""

import pytest
import torch
from safetensors.torch import load_file
from science_runs import LR, assert_same_weights, plain_halves, train_halves
from torch import nn

from hpc_fl.checkpoint.model_file import export_model
from hpc_fl.comm.threads.transport import solo
from hpc_fl.core.flat import FlatModel
from hpc_fl.errors import ModelError
from hpc_fl.optimizers import SynchronousOptimizer

X = torch.randn(14, 9, generator=torch.Generator().manual_seed(0))
Y = X.roll(1, 1)


class Spectral(nn.Module):
    def __init__(self, dtype):
        super().__init__()
        pairs = torch.randn(5, 2)
        self.weight = nn.Parameter(torch.view_as_complex(pairs).to(dtype) if dtype.is_complex else pairs)

    def forward(self, x):
        weight = self.weight if self.weight.is_complex() else torch.view_as_complex(self.weight)
        return torch.fft.irfft(torch.fft.rfft(x) * weight, n=9)


def operator(dtype=torch.complex64):
    """Return a model whose first weight is complex, and whose last one has an odd place in the buffer."""
    torch.manual_seed(0)
    return nn.Sequential(Spectral(dtype), nn.Linear(9, 9, bias=False).to(dtype.to_real()), Spectral(dtype))


@pytest.mark.parametrize("dtype", [torch.complex64, torch.complex128])
@pytest.mark.parametrize("optimizer", ["SGD", "Adam"])
@pytest.mark.usefixtures("silent")
def test_complex_weights_are_those_of_a_plain_loop(dtype, optimizer, tmp_path):
    training = {"optimizer": {"name": optimizer, "lr": LR}}
    result = train_halves(operator(dtype), X, Y, tmp_path, training=training)
    right = plain_halves(operator(dtype), X.to(dtype.to_real()), Y, optimizer=getattr(torch.optim, optimizer))
    assert_same_weights(result.model, right)
    exported = torch.load(export_model(result.run_dir, kind="pt"))
    for state in (exported, load_file(result.run_dir / "model.safetensors")):
        loaded = operator(dtype)
        loaded.load_state_dict(state)
        assert_same_weights(loaded, right)


@pytest.mark.parametrize(
    "settings",
    [
        *({"exchange": {"codec": codec}} for codec in ("onebit", "topk", "qtopk", "lowrank", "bf16")),
        *({"exchange": {"codec": codec, "topology": "ring"}} for codec in ("identity", "onebit")),
        {"strategy": "scaffold"},
        {"strategy": "diloco", "training": {"optimizer": "AdamW", "clip_norm": 0.5}},
        {"training": {"personal": ["2.*"]}},
    ],
    ids=str,
)
def test_resumed_complex_weights_equal_pairs_of_reals(settings, tmp_path):
    settings = settings | {"ranks": 2, "training": {"executor": "loop"} | settings.get("training", {})}
    right = train_halves(operator(torch.float32), X, Y, tmp_path, **settings).model
    first = train_halves(operator(), X, Y, tmp_path, rounds=1, **settings)
    options = {"run_dir": first.run_dir, "resume": True}
    found = train_halves(operator(), X, Y, tmp_path, options=options, **settings).model
    torch.testing.assert_close(found(X), right(X))


def test_other_interfaces_and_options_refuse_complex_weights(tmp_path):
    for settings in ({"parallel": {"stages": 2}}, {"training": {"dp": {"multiplier": 1.0}}}):
        with pytest.raises(ModelError, match=r"complex parameters, such as 0\.weight"):
            train_halves(operator(), X, Y, tmp_path, **settings)
    flat = FlatModel(operator())
    with pytest.raises(ModelError, match="is complex"):
        SynchronousOptimizer(flat, torch.optim.SGD(flat.parameters), solo())


def test_pairs_of_reals_are_split_over_ranks(tmp_path):
    model = operator(torch.float32)
    result = train_halves(model, X, Y, tmp_path, ranks=2, parallel={"stages": 2, "party_ranks": 2})
    assert result.loss == pytest.approx((plain_halves(model, X, Y)(X) - Y).square().mean().item(), rel=1e-4)


def test_hogwild_updates_weights_of_other_dtypes_in_each_step(tmp_path):
    model = operator(torch.complex128)
    threads = torch.get_num_threads()
    result = train_halves(model, X, Y, tmp_path, training={"executor": "hogwild"}, comm={"threads": 1})
    torch.set_num_threads(threads)
    assert_same_weights(result.model, plain_halves(model, X.double(), Y))


class Pair(nn.Sequential):
    def forward(self, x):
        features = self[0](x)
        return self[1](features), features


class Named(Pair):
    def forward(self, x):
        return {"logits": super().forward(x)[0]}


def each_squared_error(outputs, targets):
    return (outputs - targets).square().mean(1)


@pytest.mark.parametrize("loss", ["auto", f"{__name__}:each_squared_error"])
@pytest.mark.parametrize("kind", [Pair, Named])
def test_a_split_model_may_return_more_than_logits(kind, loss, tmp_path):
    layers = nn.Linear(9, 5), nn.Linear(5, 9)
    result = train_halves(
        kind(*layers), X, Y, tmp_path, parallel={"stages": 2, "trace": True}, training={"loss": loss}
    )
    assert_same_weights(result.model, plain_halves(nn.Sequential(*layers), X, Y))


@pytest.mark.parametrize("padding", [0, -1])
def test_vmap_leaves_the_padding_row_alone(padding, tmp_path):
    torch.manual_seed(0)
    tokens = torch.randint(5, (14, 3))
    model = nn.Sequential(nn.Embedding(5, 3, padding_idx=padding), nn.Flatten())
    result = train_halves(model, tokens, Y, tmp_path, training={"executor": "vmap"})
    assert not result.model[0].weight[padding].any()
    assert_same_weights(result.model, plain_halves(model, tokens, Y))
