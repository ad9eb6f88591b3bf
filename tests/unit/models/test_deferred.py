"""Deferred construction gives a factory's exact weights without holding them in memory."""

import copy
import io
import weakref
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

from hpc_fl import models
from hpc_fl.core.slots import as_bytes
from hpc_fl.engine.trials.forward import trial_forward
from hpc_fl.errors import ModelError
from hpc_fl.models.deferred import DeferredTensor, build_deferred, materialize

CPU = torch.device("cpu")


def layers():
    return nn.Sequential(nn.Linear(32, 48), nn.Linear(48, 32), nn.Linear(32, 32), nn.Linear(32, 32))


def edited(edit):
    """Return a factory that edits every weight after the weight has been evicted."""

    @torch.no_grad()
    def factory():
        module = layers()
        for layer in module:
            edit(layer.weight)
        return module

    return factory


def tied():
    module = layers()
    module[3].weight = module[2].weight
    module[0].requires_grad_(False)
    return module


def aliased():
    module = layers()
    module[3].weight.data = module[2].weight.data
    module[1].weight.data.copy_(module[0].weight.T)
    module[0].weight.data.mul_(2)
    module[2].weight.data.add_(1)
    return module


def with_default_dtype():
    torch.set_default_dtype(torch.float64)
    try:
        return nn.ParameterList([torch.randn(40, 40), torch.arange(300) / 7, torch.rand(40, 40)])
    finally:
        torch.set_default_dtype(torch.float32)


def with_forward_pass():
    module = nn.Sequential(nn.Linear(8, 300), nn.BatchNorm1d(300), nn.Dropout(), nn.Linear(300, 9))
    module[3].weight.data /= module(torch.randn(5, 8)).std().item()
    return module.append(layers())


def pretrained_in_factory():
    module = edited(lambda w: w.add_(np.random.rand()))()  # noqa: NPY002
    module(torch.randn(9, 32)).sum().backward()
    for parameter in module.parameters():
        parameter.data -= parameter.grad
    return module


def pickled():
    file = io.BytesIO()
    torch.save(layers().state_dict(), file)
    module = layers()
    module.load_state_dict(torch.load(io.BytesIO(file.getvalue())))
    return module


def lazy_and_initialised():
    module = nn.Sequential(nn.LazyLinear(40), nn.LazyLinear(40))
    module(torch.ones(2, 40))
    return module


def in_another_thread():
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(layers).result()


RECORDED = {
    "default": layers,
    "xavier": edited(nn.init.xavier_normal_),
    "trunc_normal": edited(nn.init.trunc_normal_),
    "narrow_trunc_normal": edited(lambda w: nn.init.trunc_normal_(w, a=0.1, b=0.3)),
    "orthogonal": edited(nn.init.orthogonal_),
    "eye": edited(nn.init.eye_),
    "sparse": edited(lambda w: nn.init.sparse_(w, 0.5)),
    "views": edited(lambda w: (w[3:9].T[::2].normal_(), w.chunk(2)[1].zero_(), w.diagonal().add_(1))),
    "mask": edited(lambda w: w.__setitem__(w < 0, 0.5)),
    "data": edited(lambda w: setattr(w, "data", torch.randn(w.shape) * w.data.norm())),
    "tolist": edited(lambda w: w.mul_(w[0].tolist()[1])),
    "own_generator": edited(lambda w: w.normal_(generator=torch.Generator().manual_seed(3))),
    "reseeded": edited(lambda w: (torch.manual_seed(5), w.uniform_())),
    "legacy_constructor": lambda: nn.ParameterList([torch.Tensor(30, 30).normal_() for _ in range(4)]),
    "tied": tied,
    "aliased": aliased,
    "default_dtype": with_default_dtype,
    "forward_pass": with_forward_pass,
    "encoder": lambda: nn.TransformerEncoder(nn.TransformerEncoderLayer(32, 2, 64, batch_first=True), 3),
    "lstm": lambda: nn.LSTM(16, 16, 2),
    "embedding": lambda: nn.Embedding(50, 16, padding_idx=2),
    "half": lambda: layers().half(),
    "channels_last": lambda: nn.Conv2d(8, 8, 3).to(memory_format=torch.channels_last),
    "spectral_norm": lambda: nn.utils.parametrizations.spectral_norm(nn.Linear(300, 20)),
    "weight_norm": lambda: nn.utils.parametrizations.weight_norm(nn.Linear(300, 20)),
}
IN_HOST_MEMORY = {
    "numpy_source": edited(lambda w: w.copy_(torch.from_numpy(np.random.rand(*w.shape)))),  # noqa: NPY002
    "numpy_write": edited(lambda w: (w.detach().numpy()[2].fill(3), w.mul_(2))),
    "apply": edited(lambda w: w.data.apply_(abs)),
    "set": edited(lambda w: w.set_(w.neg().untyped_storage(), 0, w.shape)),
    "backward": pretrained_in_factory,
    "pickle": pickled,
    "lazy": lazy_and_initialised,
    "thread": in_another_thread,
}


def build_both(factory, dtype=None):
    """Build eagerly and deferred from one seed, compare the results, and return both and the reason."""
    torch.manual_seed(1)
    np.random.seed(1)  # noqa: NPY002
    eager = factory() if dtype is None else factory().to(dtype)
    state = torch.get_rng_state()
    torch.manual_seed(1)
    np.random.seed(1)  # noqa: NPY002
    module, reason = build_deferred(factory, CPU, dtype)
    assert all(isinstance(p, DeferredTensor) and isinstance(p, nn.Parameter) for p in module.parameters())
    assert all(type(buffer) is torch.Tensor for buffer in module.buffers())
    found, expected = (dict((*one.named_parameters(), *one.named_buffers())) for one in (module, eager))
    assert list(found) == list(expected)
    for name, tensor in reversed(expected.items()):
        assert (found[name].requires_grad, found[name].stride()) == (tensor.requires_grad, tensor.stride())
        assert torch.equal(as_bytes(materialize(found[name])), as_bytes(tensor)), name
    assert torch.equal(torch.get_rng_state(), state)
    return eager, module, reason


@pytest.mark.parametrize("dtype", [None, torch.bfloat16])
@pytest.mark.parametrize("name", RECORDED)
def test_recorded_weights_are_bitwise_identical(name, dtype):
    assert build_both(RECORDED[name], dtype)[2] is None


@pytest.mark.parametrize("name", IN_HOST_MEMORY)
def test_unrecordable_factory_gives_the_same_weights_and_a_reason(name):
    assert build_both(IN_HOST_MEMORY[name])[2]


def test_factory_error_propagates_unchanged():
    with pytest.raises(RuntimeError, match="negative dimension") as caught:
        build_deferred(lambda: nn.Linear(-1, 3), CPU)
    assert caught.value.__context__ is None


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(40, 16, max_norm=1.0)
        self.lstm = nn.LSTM(16, 16, 2)
        self.table = torch.randn(16, 16)

    def forward(self, x):
        return self.lstm(self.embedding(x))[0] @ self.table


@pytest.mark.parametrize(
    ("factory", "x"),
    [
        (tied, torch.linspace(0, 1, 96).view(3, 32)),
        (RECORDED["encoder"], torch.linspace(0, 1, 192).view(2, 3, 32)),
        (lambda: models.cnn((1, 8, 8), 3), torch.linspace(0, 1, 128).view(2, 1, 8, 8)),
        (Recurrent, torch.arange(6).view(2, 3)),
    ],
)
def test_deferred_module_runs_forward_and_backward_in_another_thread(factory, x):
    def run(module):
        torch.manual_seed(2)
        outputs = trial_forward(module, x).outputs
        module(x).square().mean().backward()
        with torch.inference_mode():
            return outputs, module.eval()(x), [p.grad for p in module.parameters() if p.requires_grad]

    eager, module, _ = build_both(factory)
    with ThreadPoolExecutor(1) as pool:
        found = pool.submit(run, module).result()
    assert all(type(gradient) is torch.Tensor for gradient in found[2])
    torch.testing.assert_close(found, run(eager))
    assert models.hidden_matrices(module, x) == models.hidden_matrices(eager, x)
    assert all(p.deferred_storage.data is None for p in module.parameters())


def test_autograd_saves_no_weights_under_autocast():
    module = build_deferred(layers, CPU)[0]
    saved = []
    with torch.autocast("cpu"), torch.autograd.graph.saved_tensors_hooks(saved.append, lambda _: None):
        module(torch.ones(2, 32))
    assert {type(one) for one in saved if one.numel() > 2 * 48} == {DeferredTensor}


def test_assigning_data_makes_an_ordinary_parameter_and_frees_the_record():
    def factory():
        module = nn.Linear(32, 32)
        module.weight.tag = "kept"
        module.weight.register_hook(torch.zeros_like)
        return module

    module = build_deferred(factory, CPU)[0]
    weight = module.weight
    copied = copy.deepcopy(module)
    record = weakref.ref(weight.deferred_storage.value.step)
    weight.data = materialize(weight)
    assert (type(module.weight), vars(weight)) == (nn.Parameter, {"tag": "kept"})
    assert torch.equal(copied.weight, weight)
    del copied
    assert record() is None
    module(torch.ones(2, 32)).sum().backward()
    assert not weight.grad.any()


@pytest.mark.parametrize("assign", [False, True])
def test_safetensors_are_read_from_the_file_on_demand(tmp_path, assign):
    path = tmp_path / "model weights.safetensors"
    save_file(layers().state_dict(), path)

    def factory():
        module = layers()
        state = load_file(path)
        state["1.weight"][0] *= 2
        module.load_state_dict(state, assign=assign)
        return module

    _, module, reason = build_both(factory)
    assert reason is None
    with path.open("ab") as file:
        file.write(b"changed")
    with pytest.raises(ModelError, match=r"model weights\.safetensors was modified"):
        materialize(module[0].weight)


def test_modified_mapping_is_not_read_from_its_file(tmp_path):
    save_file(layers().state_dict(), tmp_path / "weights")
    state = load_file(tmp_path / "weights")
    state["1.weight"].add_(1)
    build_both(lambda: nn.ParameterList([one.clone() for one in state.values()]))


@pytest.mark.parametrize(("dtype", "lora"), [(torch.float32, False), (torch.bfloat16, True)])
def test_hugging_face_checkpoint_is_deferred(tmp_path, dtype, lora):
    transformers = pytest.importorskip("transformers")
    peft = pytest.importorskip("peft")
    sizes = {"n_embd": 32, "n_layer": 2, "n_head": 2, "vocab_size": 64, "n_positions": 16}
    transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes)).save_pretrained(tmp_path)

    def factory():
        module = transformers.GPT2LMHeadModel.from_pretrained(tmp_path, dtype=dtype)
        return peft.get_peft_model(module, peft.LoraConfig(fan_in_fan_out=True)) if lora else module

    eager, module, reason = build_both(factory)
    assert reason is None
    tokens = torch.arange(8).view(2, 4)
    torch.testing.assert_close(module(tokens).logits, eager(tokens).logits)
