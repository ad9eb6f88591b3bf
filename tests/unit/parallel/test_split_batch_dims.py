"""Micro-batches are cut along the batch dimension, and a model whose samples interact is rejected."""

from copy import deepcopy

import pytest
import torch
from laws.split_models import gradients
from torch import nn
from torch.nn import functional

from hpc_fl.errors import ModelError
from hpc_fl.parallel import split

TIME = 5
BATCH = 7
WIDTH = 8
CLASSES = 3
pytestmark = pytest.mark.filterwarnings("error:the loss's normalisation")


class Around(nn.Module):
    """Two linear layers around a function, which also gets the module."""

    def __init__(self, middle, **layers):
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Linear(WIDTH, WIDTH)
        self.last = nn.Linear(WIDTH, CLASSES)
        self.middle = middle
        self.layers = nn.ModuleDict(layers)

    def forward(self, x):
        return self.last(self.middle(self, self.first(x)))


def encoder(dropout=0.0):
    layer = nn.TransformerEncoderLayer(WIDTH, 2, 16, dropout)
    return Around(lambda own, x: own.layers["encoder"](x), encoder=layer)


def per_token(outputs, y):
    return functional.cross_entropy(outputs.view(-1, CLASSES), y.view(-1))


def labels(*shape):
    y = torch.randint(CLASSES, shape)
    y.view(-1)[1:4] = -100  # Micro-batches then have unequal weights.
    return y


def assert_like_unsplit(model, whole, x, y, loss):
    model.module.zero_grad()
    whole.zero_grad()
    expected = loss(whole(*x) if isinstance(x, tuple) else whole(x), y)
    expected.backward()
    torch.testing.assert_close(model.backward(x, y, loss), expected.detach())
    torch.testing.assert_close(gradients(model.module), gradients(whole))


def split_copy(module, example, **options):
    return split(deepcopy(module), example, microbatches=3, balance="layers", **options)


def test_time_first_sequences_of_any_size_get_the_unsplit_gradients():
    whole = encoder()
    model = split_copy(whole, torch.randn(TIME, BATCH, WIDTH), batch_dim=1)
    for time, batch in ((TIME, BATCH), (TIME, TIME), (9, 4)):
        assert_like_unsplit(model, whole, torch.randn(time, batch, WIDTH), labels(time, batch), per_token)
    with pytest.raises(ModelError, match="flatten them only inside the loss"):
        model.backward(torch.randn(TIME, BATCH, WIDTH), labels(TIME * BATCH), per_token)


def test_a_recurrent_layer_in_its_default_layout_needs_the_batch_dimension():
    whole = Around(lambda own, x: own.layers["gru"](x)[0], gru=nn.GRU(WIDTH, WIDTH))
    x = torch.randn(TIME, BATCH, WIDTH)
    with pytest.raises(ModelError, match="batch_dim"):
        split_copy(whole, x)
    assert_like_unsplit(split_copy(whole, x, batch_dim=1), whole, x, labels(TIME, BATCH), per_token)


class Masked(nn.Module):
    def __init__(self):
        super().__init__()
        self.encoder = nn.TransformerEncoderLayer(WIDTH, 2, 16, 0.0)
        self.head = nn.Linear(WIDTH, CLASSES)

    def forward(self, x, causal, padding):
        return self.head(self.encoder(x, causal, padding).mean(0))


def test_each_argument_may_have_its_own_batch_dimension():
    causal = torch.ones(TIME, TIME, dtype=torch.bool).triu(1)
    padding = torch.rand(BATCH, TIME) < 0.3
    padding[:, 0] = False
    whole = Masked()
    x = (torch.randn(TIME, BATCH, WIDTH), causal, padding)
    model = split_copy(whole, x, batch_dim=(1, None, 0))
    assert_like_unsplit(model, whole, x, labels(BATCH), functional.cross_entropy)


def test_targets_may_be_laid_out_otherwise_than_the_outputs():
    def transposed(outputs, y):
        return functional.cross_entropy(outputs.permute(1, 2, 0), y)

    whole = encoder()
    x = torch.randn(TIME, BATCH, WIDTH)
    model = split_copy(whole, x, batch_dim=1, target_dim=0)
    assert_like_unsplit(model, whole, x, labels(BATCH, TIME), transposed)


def test_time_first_outputs_of_batch_first_inputs_need_a_target_dim_only_if_the_sizes_are_equal():
    whole = Around(lambda _, x: x.transpose(0, 1))
    model = split_copy(whole, x := torch.randn(BATCH, TIME, WIDTH))
    assert_like_unsplit(model, whole, x, labels(TIME, BATCH), per_token)
    with pytest.raises(ModelError, match="target_dim"):
        model.backward(x[:TIME], labels(TIME, TIME), per_token)


@pytest.mark.parametrize(
    "options",
    [{"batch_dim": 3}, {"batch_dim": -1}, {"batch_dim": (0, 1)}, {"batch_dim": (None,)}, {"target_dim": "1"}],
)
def test_a_dimension_that_does_not_fit_is_named(options):
    with pytest.raises(ModelError, match=f"{next(iter(options))}: got"):
        split(encoder(), torch.randn(TIME, BATCH, WIDTH), **options)


def zero_gate():
    module = Around(lambda own, x: x + own.layers["gate"](x.mean(0)), gate=nn.Linear(WIDTH, WIDTH))
    nn.init.zeros_(module.layers["gate"].weight)
    return module


def returning(extra):
    module = Around(lambda _, x: x)
    module.register_forward_hook(lambda _, __, out: (out, extra(out)))
    return module


INTERACTING = {
    "time first, with dropout": lambda: encoder(0.3),
    "positions": lambda: Around(lambda _, x: x + 0.1 * torch.arange(x.shape[0])[:, None, None]),
    "weak, in training only": lambda: Around(lambda own, x: x + 0.01 * own.training * x.roll(1, 0)),
    "mixup": lambda: Around(lambda _, x: x + x[torch.randperm(x.shape[0])]),
    "after BatchNorm": lambda: Around(
        lambda own, x: own.layers["norm"](x).softmax(0), norm=nn.BatchNorm1d(BATCH)
    ),
    "behind a gate of zeros": zero_gate,
    "similarities": lambda: returning(lambda out: out[:, 0] @ out[:, 0].T),
    "contrastive loss": lambda: returning(lambda out: (out[:, 0] @ out[:, 0].T).logsumexp(1).mean()),
    "bf16": lambda: Around(lambda _, x: x - x.mean(0)).bfloat16(),
}


@pytest.mark.parametrize("case", INTERACTING)
def test_a_model_whose_samples_interact_is_rejected_with_the_remedies(case):
    module = INTERACTING[case]()
    with pytest.raises(ModelError, match=r"batch_dim=1.*microbatches to 1"):
        split(module, torch.randn(8, BATCH, WIDTH).to(module.first.weight))


def test_an_example_of_equal_samples_hides_nothing():
    def centred():
        return Around(lambda _, x: x - x.mean(0))

    tokens = nn.Sequential(nn.Embedding(2, WIDTH), centred())
    for module, example in ((centred(), torch.zeros(8, WIDTH)), (tokens, torch.zeros(8, dtype=torch.long))):
        with pytest.raises(ModelError, match="compares the samples"):
            split(module, example)


def test_running_statistics_of_the_models_own_are_pointed_out():
    module = Around(lambda own, x: x - own.mean.lerp_(x.detach().mean(0), 0.5))
    module.register_buffer("mean", torch.zeros(WIDTH))
    with pytest.warns(RuntimeWarning, match="updates a buffer in every call"):
        split(module, torch.randn(BATCH, WIDTH))
    assert not module.mean.any()


def test_one_microbatch_suits_any_model():
    whole = encoder()
    x = torch.randn(TIME, BATCH, WIDTH)
    assert_like_unsplit(split(deepcopy(whole), x, microbatches=1), whole, x, labels(TIME, BATCH), per_token)


def test_an_interaction_that_is_turned_on_later_is_rejected():
    module = Around(lambda own, x: x - x.mean(0) if own.centred else x)
    module.centred, x = False, torch.randn(BATCH, WIDTH)
    model = split(module, x)
    module.centred = True
    with pytest.raises(ModelError, match="compares the samples"):
        model.backward(x, labels(BATCH), per_token)


def test_batch_norm_random_layers_and_statistics_pass_the_check_which_changes_nothing():
    def noisy(own, x):
        x = own.layers["all"](x) + torch.randn_like(x) + torch.randint(1, 4, x.shape)
        return x * (torch.rand(x.shape[0], 1, 1) < 0.8)

    layers = nn.BatchNorm1d(TIME), nn.Dropout1d(), nn.RReLU(), nn.InstanceNorm1d(TIME), nn.AlphaDropout()
    module = Around(noisy, all=nn.Sequential(*layers))
    x = torch.randn(BATCH, TIME, WIDTH)
    module.register_forward_hook(lambda _, __, out: (out, out.square().mean(), out.sum(), out.detach().std()))
    before = deepcopy(module.state_dict())
    split(module, x)
    torch.testing.assert_close(module.state_dict(), before, rtol=0, atol=0)
