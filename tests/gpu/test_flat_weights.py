"""Weights in a flat buffer suit cuDNN and Inductor, and the module can still be saved and copied."""

import gc
import io
import pickle
import sys
import warnings
import weakref
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from functools import partial
from itertools import product
from types import ModuleType

import pytest
import torch
from matrix_cases import SMALL, make_case
from matrix_models import OddSized, Recurrent
from safetensors.torch import load_model, save_model
from standin import inductor
from support.gloo_ranks import run_process_groups
from torch import nn
from torch.nn.utils.parametrizations import weight_norm

import hpc_fl
from hpc_fl import FlatModel
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.models.deferred import build_deferred
from hpc_fl.optimizers import DiLoCo, FedAvg, SynchronousOptimizer

needs_cudnn = pytest.mark.not_on_null("it has no cuDNN")


def flattens(layer):
    layer.flatten_parameters()
    return len({weight.untyped_storage().data_ptr() for weight in layer._flat_weights}) == 1


@needs_cudnn
@pytest.mark.parametrize(
    ("kind", "dtype"), [(nn.LSTM, torch.float32), (nn.GRU, torch.float16), (nn.RNN, torch.float32)]
)
def test_recurrent_weights_stay_in_the_buffer_without_a_warning(kind, dtype):
    module = Recurrent(kind).to("cuda", dtype)
    x = torch.randn(2, 12).to("cuda", dtype)
    expected = module(x).float()
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        model = FlatModel(module)
        torch.func.functional_call(module, deepcopy(module.state_dict()), x)
        module.cuda()
        torch.testing.assert_close(model(x), expected)
    model.load(torch.zeros(model.n))
    assert not module.body.weight_hh_l0.any()


@needs_cudnn
def test_copied_moved_and_released_recurrent_layers_are_plain():
    layer = nn.LSTM(3, 3).cuda()
    attributes = set(vars(layer))
    model = FlatModel(layer)
    assert b"hpc_fl" not in pickle.dumps(layer)
    for copy in (deepcopy(layer), pickle.loads(pickle.dumps(layer))):
        assert flattens(copy)
        assert set(vars(copy)) == attributes
    assert not flattens(layer)
    assert flattens(model.twin().module.double())
    model.release()
    with pytest.warns(UserWarning, match="single contiguous chunk"):
        layer(torch.ones(1, 3).cuda())
    assert flattens(layer)
    assert set(vars(layer)) == attributes


@needs_cudnn
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_flat_recurrent_layer_can_be_exported():
    layer = nn.GRU(3, 3).cuda()
    x = torch.ones(2, 1, 3).cuda()
    model = FlatModel(layer)
    torch.testing.assert_close(torch.export.export(layer, (x,)).module()(x), layer(x))
    model.require_joined()


@needs_cudnn
def test_weights_that_cudnn_has_flattened_can_be_deferred():
    module = Recurrent().cuda()
    x = torch.randn(2, 12).cuda()
    expected = module(x).detach()
    deferred, _ = build_deferred(lambda: module, x.device)
    torch.testing.assert_close(deferred(x), expected)


@needs_cudnn
@pytest.mark.parametrize("outer", [DiLoCo, FedAvg])
def test_outer_optimisers_follow_weights_that_cudnn_moves_in_every_step(outer):
    torch.manual_seed(0)
    start = Recurrent()
    samples = torch.randn(2, 3, 12)

    def train(device, group):
        module = deepcopy(start).to(device)
        optimizer = torch.optim.SGD(module.parameters(), 0.1)
        merging = FedAvg(module, group) if outer is FedAvg else DiLoCo(module, comm=group, every=2)
        for _ in range(4):
            module(samples[group.rank()].to(device)).square().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            (merging.round if outer is FedAvg else merging.step)()
        merging.finish()
        return nn.utils.parameters_to_vector(module.parameters()).cpu()

    on_cpu, on_gpu = (run_process_groups(2, partial(train, device)) for device in ("cpu", "cuda"))
    torch.testing.assert_close(on_gpu, [on_cpu[0]] * 2)


def test_misaligned_tensors_show_it_and_keep_their_places():
    module = OddSized().cuda()
    expected = nn.utils.parameters_to_vector(module.parameters())
    model = FlatModel(module)
    module.head.weight.data = module.head.weight.data.clone()
    model.collect_parameters()
    inductor.check_alignment(module)
    assert torch.equal(model.params, expected)
    model.values.zero_()
    assert not any(tensor.any() for tensor in module.state_dict().values())
    model.release()
    assert not any(tensor.storage_offset() for tensor in (*module.parameters(), *module.buffers()))


def test_misaligned_module_and_its_copy_save_and_load(tmp_path):
    module = nn.Sequential(OddSized(), OddSized(), weight_norm(nn.Linear(3, 3))).cuda()
    module[1].head.weight = module[0].head.weight
    model = FlatModel(module)
    expected = model.values.clone()
    copy = deepcopy(module)
    for saved in (module, copy):
        save_model(saved, tmp_path / "model")
        model.values.zero_()
        assert copy.state_dict()["2.bias"].any()
        load_model(module, tmp_path / "model")
        assert torch.equal(model.values, expected)


def test_pickled_module_has_no_offsets_and_shares_its_parameters_with_its_optimiser(tmp_path):
    model = FlatModel(OddSized().cuda())
    torch.save((model.module, torch.optim.SGD(model.parameters)), tmp_path / "whole")
    module, optimizer = torch.load(tmp_path / "whole", weights_only=False)
    save_model(module, tmp_path / "model")
    assert torch.equal(nn.utils.parameters_to_vector(module.parameters()), model.params)
    assert optimizer.param_groups[0]["params"][-1] is module.head.weight


def test_no_two_storages_begin_at_one_address():
    """torch.export would save only one of them."""
    for sizes in product((1, 2, 3, 4), repeat=4):
        module = nn.ParameterList(torch.ones(size, device="cuda") for size in sizes)
        FlatModel(module)
        inductor.check_alignment(module)
        assert len({one.untyped_storage().data_ptr() for one in module}) == len(sizes)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_misaligned_module_is_exported_with_its_weights():
    module = nn.Sequential(nn.Linear(3, 4), nn.PReLU(), nn.Linear(4, 2), nn.BatchNorm1d(2)).cuda().eval()
    model = FlatModel(module)
    x = torch.randn(2, 3).cuda()
    file = io.BytesIO()
    torch.export.save(torch.export.export(module, (x,)), file)
    file.seek(0)
    assert torch.equal(torch.export.load(file).module()(x), model(x))


@needs_cudnn
def test_cudnn_may_flatten_the_weights_of_a_dropped_flat_model():
    layer = FlatModel(nn.LSTM(3, 3).cuda()).module
    assert flattens(layer)


@pytest.mark.slow
def test_compiled_odd_sized_model_trains_like_the_plain_one(tmp_path):
    def model():
        return nn.Sequential(Block(12, 5), nn.Linear(5, 3))

    def compiled():
        return torch.compile(model(), backend=inductor.backend, dynamic=True)

    config = hpc_fl.make_config(
        make_case("compiled", rounds=1, runs=str(tmp_path), model=None, **SMALL).settings
    )
    assert hpc_fl.train(config, model=compiled).loss == pytest.approx(hpc_fl.train(config, model=model).loss)


def test_dropped_module_is_freed_without_the_garbage_collector():
    gc.disable()
    try:
        weight = weakref.ref(FlatModel(OddSized().cuda()).module.head.weight)
        assert weight() is None
    finally:
        gc.enable()


def test_a_model_is_flattened_while_another_thread_imports_dynamo(monkeypatch):
    module = OddSized().cuda()
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "torch._dynamo", ModuleType("torch._dynamo"))
        FlatModel(module)
    inductor.check_alignment(module)


class Block(nn.Linear):
    def forward(self, x):
        return super().forward(x).tanh()


@pytest.mark.slow
def test_code_that_was_compiled_earlier_or_for_an_aligned_layer_is_not_reused():
    module = nn.Sequential(Block(5, 5), Block(5, 5)).cuda()
    x = torch.ones(2, 5).cuda().requires_grad_()
    for block in module:
        block.compile(backend=inductor.backend, fullgraph=True)
    expected = module(x)
    tag = torch.compiler.config.cache_key_tag
    torch.testing.assert_close(FlatModel(module)(x), expected)
    with ThreadPoolExecutor(1) as thread:
        seen = thread.submit(lambda: torch.compiler.config.cache_key_tag).result()
    assert tag != seen == torch.compiler.config.cache_key_tag


@pytest.mark.parametrize(
    ("layer", "layout", "outer"),
    [
        (nn.Conv2d(1, 2, 3), "channels_last", False),
        (nn.Conv3d(2, 2, 1), "channels_last_3d", True),
        (nn.Conv2d(2, 2, 1), "contiguous_format", False),
        (nn.Conv2d(1, 2, 1), "contiguous_format", False),
    ],
)
def test_script_is_told_once_of_a_lost_layout(layer, layout, outer, caplog):
    def work(transport):
        model = FlatModel(deepcopy(layer).to("cuda", memory_format=getattr(torch, layout)))
        if outer:
            DiLoCo(model, comm=transport, every=2).finish()
        else:
            SynchronousOptimizer(model, torch.optim.SGD(model.parameters), transport)

    run_ranks(2, work)
    assert caplog.text.count("does not keep") == caplog.text.count(f"torch.{layout})") == ("last" in layout)


def test_run_is_told_once_of_a_lost_layout(tmp_path, caplog):
    def model():
        layers = nn.Unflatten(1, (3, 2, 2)), nn.Conv2d(3, 3, 2), nn.Flatten()
        return nn.Sequential(*layers).to(memory_format=torch.channels_last)

    case = make_case("layout", rounds=1, runs=str(tmp_path), model=None, **SMALL)
    hpc_fl.train(hpc_fl.make_config(case.settings), model=model)
    assert caplog.text.count("does not keep the channels_last layout of 1.weight") == 1


@pytest.mark.parametrize("executor", ["loop", "vmap"])
def test_converted_inputs_run_channels_last_or_the_run_says_that_they_do_not(executor, tmp_path):
    strides = []

    class Converts(nn.Conv2d):
        def forward(self, x):
            maps = super().forward(x.view(-1, 3, 2, 2).to(memory_format=torch.channels_last))
            if self.training and executor == "loop":
                strides.append(maps.stride(1))
            return maps.mean((2, 3))

    case = make_case("layout", rounds=1, parties=1, model=None, training={"executor": executor, "steps": 1})
    hpc_fl.train(hpc_fl.make_config(case.settings), model=lambda: Converts(3, 3, 1), run_dir=tmp_path)
    told = (tmp_path / "events.jsonl").read_text().count("channels_last")
    assert (told, strides[-1:]) == ((1, []) if executor == "vmap" else (0, [1]))
