"""A run refuses a model if the tensor that it would read as the logits may be losses or hidden states."""

from functools import partial

import pytest
import torch
from laws.training_laws import QUIET
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import solo
from hpc_fl.data.batch import Batch
from hpc_fl.engine.trials.probe import find_call
from hpc_fl.errors import ModelError

GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(9, 4, generator=GENERATOR)
TOKENS = torch.randint(11, (9, 5), generator=GENERATOR)
LOSSES = "If these values are losses"
HIDDEN = "load the model with its head"
FORMS = {
    "dictionary": lambda tensor: {"anything": tensor},
    "tensor": lambda tensor: tensor,
    "column": lambda tensor: (tensor[:, None],),
    "logits": lambda tensor: {"logits": tensor},
    "loss": lambda tensor: {"loss": tensor},
}


@pytest.fixture
def said(tmp_path, caplog):
    """A function that trains a model on samples, and returns the run's warnings."""

    def train(model, samples, **training):
        settings = {"rounds": 1, "parties": 1, "telemetry": QUIET}
        config = hpc_fl.make_config(settings | {"training": {"steps": 1, "executor": "loop"} | training})
        data = hpc_fl.from_torch({0: samples}, samples)
        hpc_fl.train(config, model=model, dataset=data, transport=solo(), run_dir=tmp_path)
        return caplog.text

    return train


class TakesLabels(nn.Module):
    def __init__(self, compute, form="dictionary", outputs=1):
        super().__init__()
        self.line = nn.Linear(4, outputs)
        self.compute = compute
        self.form = FORMS[form]

    def forward(self, x, labels):
        return self.form(self.compute(self.line(x), labels))


def squared_errors(outputs, labels):
    return (outputs.flatten() - labels.flatten()) ** 2


def mean_of_outputs(outputs, _targets):
    return outputs.flatten()


LINE = list(zip(X, X[:, 0], strict=True))


@pytest.mark.parametrize("form", ["dictionary", "tensor", "column"])
def test_unnamed_errors_for_each_sample_are_refused(said, form):
    with pytest.raises(ModelError, match=LOSSES):
        said(partial(TakesLabels, squared_errors, form), LINE)


@pytest.mark.parametrize("form", ["logits", "loss"])
def test_named_errors_train(said, form):
    assert "warning" not in said(partial(TakesLabels, squared_errors, form), LINE)


def test_unnamed_errors_for_each_target_are_refused(said):
    model = partial(TakesLabels, partial(nn.functional.mse_loss, reduction="none"), "tensor", outputs=3)
    with pytest.raises(ModelError, match=LOSSES):
        said(model, list(zip(X, X[:, :3], strict=True)))


def test_a_classifiers_errors_are_refused_with_the_name_for_losses(said):
    model = partial(TakesLabels, partial(nn.functional.cross_entropy, reduction="none"), outputs=3)
    with pytest.raises(ModelError, match=r"return them as \{'loss'"):
        said(model, list(zip(X, torch.arange(9) % 3, strict=True)))


def test_the_probe_for_errors_leaves_a_step_counter_as_it_was():
    class Counting(TakesLabels):
        steps = 0

        def forward(self, x, labels):
            self.steps += self.training
            return super().forward(x, labels)

    module = Counting(squared_errors)
    assert find_call(module, Batch(X, X[:, :1], len(X))).may_return_losses
    assert module.steps == 1  # The trial for a loss in training mode, which earlier releases made too.


def test_the_users_loss_may_take_errors(said):
    assert LOSSES not in said(partial(TakesLabels, squared_errors), LINE, loss=f"{__name__}:mean_of_outputs")


@pytest.mark.parametrize("steps", [1, 3])
def test_a_teacher_forced_model_gets_no_warning(said, steps):
    def forced(outputs, labels):
        return outputs + nn.functional.pad(labels[:, :-1], (1, 0))

    samples = list(zip(X, X[:, :steps], strict=True))
    assert "warning" not in said(partial(TakesLabels, forced, outputs=steps), samples)


class Tokens(nn.Module):
    def __init__(self, form="dictionary", width=16):
        super().__init__()
        self.table = nn.Embedding(11, width)
        self.form = FORMS[form]

    def forward(self, input_ids):
        return self.form(self.table(input_ids))


def texts(labels):
    return [{"input_ids": row, "labels": label} for row, label in zip(TOKENS, labels, strict=True)]


@pytest.mark.parametrize("labels", [TOKENS, TOKENS.roll(-1, 1)], ids=["unshifted", "next tokens"])
def test_an_unnamed_tensor_with_the_width_of_the_embeddings_is_refused(said, labels):
    with pytest.raises(ModelError, match=HIDDEN):
        said(Tokens, texts(labels))


@pytest.mark.parametrize(("form", "width"), [("dictionary", 11), ("logits", 16), ("tensor", 16)])
def test_scores_for_the_vocabulary_and_plain_logits_get_no_warning(said, form, width):
    assert "warning" not in said(partial(Tokens, form, width), texts(TOKENS))


def test_an_autoencoder_of_floats_gets_no_warning(said):
    class Autoencoder(nn.Linear):
        def forward(self, x):
            return {"sample": super().forward(x)}

    assert "warning" not in said(partial(Autoencoder, 4, 4), list(zip(X, X, strict=True)))


@pytest.mark.parametrize("return_dict", [True, False])
def test_gpt2_without_its_head_is_refused(said, return_dict):
    transformers = pytest.importorskip("transformers")
    shape = transformers.GPT2Config(
        vocab_size=11, n_embd=16, n_layer=1, n_head=2, n_positions=8, return_dict=return_dict
    )
    with pytest.raises(ModelError, match=HIDDEN):
        said(partial(transformers.GPT2Model, shape), texts(TOKENS))
