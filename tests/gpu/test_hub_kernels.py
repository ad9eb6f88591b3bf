"""Pretrained models with the Hub's kernels turned on, as transformers has them by default."""

import pytest
import torch
from laws.batch_runs import QUIET, weights
from support import tiny_llama
from torch import nn

import hpc_fl
from hpc_fl.errors import ModelError
from hpc_fl.models.hub_kernels import disable_hub_kernels
from hpc_fl.parallel import split

pytestmark = [pytest.mark.slow, pytest.mark.gpus(2)]


def normalise(x, weight, epsilon):
    return weight * x * (x.square().mean(-1, keepdim=True) + epsilon).rsqrt()


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return the function that loads the model. Only `launches` and `offline` keep it from the network."""
    monkeypatch.delenv("USE_HUB_KERNELS")
    monkeypatch.setattr("kernels._internals.layer.layer._CACHED_LAYER", {})
    return tiny_llama.save(tmp_path / "model")


@pytest.fixture
def launches(monkeypatch):
    """Offer an RMSNorm that needs its tensors' addresses, as Triton does. Return the list of its launches."""
    devices = []

    class Kernel(nn.Module):
        def forward(self, hidden_states):
            assert hidden_states.data_ptr()
            assert self.weight.data_ptr()
            devices.append(hidden_states.device)
            return normalise(hidden_states, self.weight, self.variance_epsilon)

    def download(repository):
        if repository.layer_name != "LigerRMSNorm":
            raise FileNotFoundError  # The layer then keeps its own forward.
        return Kernel

    monkeypatch.setattr("kernels.LayerRepository.load", download)
    return devices


@pytest.fixture
def offline(monkeypatch):
    def download(_repository):
        raise ValueError("The kernel is not available in the local cache")

    monkeypatch.setattr("kernels.LayerRepository.load", download)


class Wrapper(nn.Module):
    """Holds a model, or its backbone, and returns the first of its outputs."""

    def __init__(self, inner):
        super().__init__()
        self.inner = inner

    def forward(self, input_ids):
        return self.inner(input_ids)[0]


TRACED = {"stages": 2, "trace": True}


def with_lora(model):
    from peft import LoraConfig, get_peft_model

    return get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", r=2, target_modules=["q_proj"]))


@pytest.mark.parametrize(
    ("wrap", "parallel"),
    [(lambda model: model, TRACED), (with_lora, TRACED), (Wrapper, {"shards": 2})],
    ids=["stages", "lora", "shards"],
)
def test_a_traced_split_trains_without_the_kernels_of_the_whole_model(
    tmp_path, load, launches, wrap, parallel
):
    whole = tiny_llama.train(tmp_path / "whole", lambda: wrap(load()), device="cuda")
    assert launches
    launches.clear()
    divided = tiny_llama.train(tmp_path / "split", lambda: wrap(load()), device="cuda", parallel=parallel)
    assert not launches
    torch.testing.assert_close(weights(divided), weights(whole))


@pytest.mark.parametrize("is_factory", [False, True])
def test_a_script_splits_a_model_that_has_its_kernels_already(load, launches, is_factory):
    def factory():
        return Wrapper(load().cuda()).train()

    tokens = tiny_llama.TOKENS.cuda()
    stages = split(factory if is_factory else factory(), tokens, stages=2)
    loss = stages.backward(tokens, tokens, lambda logits, _: logits.square().mean())
    assert not launches
    assert loss.item() == pytest.approx(factory()(tokens).square().mean().item(), rel=1e-4)
    assert launches


@pytest.mark.parametrize("is_backbone", [False, True])
def test_only_the_first_undo_brings_the_kernels_back(load, launches, is_backbone):
    model = load().cuda().train()
    module = Wrapper(model.model if is_backbone else model)
    undo = disable_hub_kernels(module)
    disable_hub_kernels(module)()
    module.eval().train()(tiny_llama.TOKENS.cuda())
    assert not launches
    undo()
    module(tiny_llama.TOKENS.cuda())
    assert launches


def local(model, _batches, _context):
    model(tiny_llama.TOKENS.cuda(), labels=tiny_llama.TOKENS.cuda()).loss.backward()


def evaluate(model, _batches, _context):
    return {"loss": model(tiny_llama.TOKENS.cuda(), labels=tiny_llama.TOKENS.cuda()).loss}


@pytest.mark.usefixtures("offline")
@pytest.mark.parametrize("functions", [{}, {"local": local, "evaluate": evaluate}], ids=["trial", "no trial"])
def test_a_node_without_internet_gets_advice_that_works(tmp_path, monkeypatch, load, functions):
    def train(name):
        settings = {"rounds": 1, "parties": 1, "partition": "shuffle", "device": "cuda", "telemetry": QUIET}
        config = hpc_fl.make_config(settings)
        return hpc_fl.train(
            config, model=load, dataset=tiny_llama.dataset(), run_dir=tmp_path / name, **functions
        )

    with pytest.raises(ModelError, match=r"local cache.*USE_HUB_KERNELS=NO"):
        train("default")
    monkeypatch.setenv("USE_HUB_KERNELS", "NO")
    assert train("advised").loss > 0


@pytest.mark.usefixtures("launches")
def test_an_error_of_the_users_train_method_is_not_blamed_on_the_kernels(tmp_path, load):
    class Failing(Wrapper):
        def train(self, mode=True):
            raise KeyError(mode)

    with pytest.raises(KeyError):
        tiny_llama.train(tmp_path / "run", lambda: Failing(load()), device="cuda")


@pytest.mark.parametrize(
    "parallel",
    [{}, {"stages": 2, "trace": True}, {"stages": 2, "trace": False}],
    ids=["whole", "traced", "untraced"],
)
def test_the_result_calls_the_kernels_only_on_a_gpu(tmp_path, load, launches, parallel):
    result = tiny_llama.train(tmp_path / "run", load, device="cuda", parallel=parallel)
    launches.clear()
    device = result.model.device
    for training in (False, True):
        result.model.train(training)(tiny_llama.TOKENS.to(device))
    assert bool(launches) == (device.type == "cuda") == (not parallel)
