"""Models that are not plain stacks of equal layers: large buffers, one huge layer, lazy layers, autocast."""

import gc
import math
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy

import pytest
import standin
import torch
from laws.training_laws import config
from test_memory_plan import STAGES, WIDTH, case_of, checked_peaks
from test_split_training import MOMENTUM, assert_same_result, train
from torch import nn
from torch.nn import functional

from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.core.multidevice import parts_of
from hpc_fl.engine.advice.notices import run_notices
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError
from hpc_fl.parallel import split
from hpc_fl.parallel.options import PipelineOptions
from hpc_fl.parallel.traced.capture import TRACING
from hpc_fl.parallel.traced.planner import make_plan
from hpc_fl.parallel.workers import Workers

pytestmark = [
    pytest.mark.gpus(2),
    pytest.mark.filterwarnings("error::hpc_fl.core.multidevice.HostFallbackWarning"),
]

GPUS = ["cuda:0", "cuda:1"]
SHARDS = {"stages": 1, "shards": 2, "devices": GPUS}


class Quantised(nn.Module):
    """A linear layer whose frozen weight is an int8 buffer."""

    def __init__(self, inputs, outputs, persistent=True):
        super().__init__()
        self.register_buffer(
            "weight", torch.randint(-99, 99, (outputs, inputs), dtype=torch.int8), persistent
        )
        self.bias = nn.Parameter(torch.zeros(outputs))

    def forward(self, x):
        return functional.linear(x, self.weight.to(x.dtype) / 1000, self.bias).tanh()


class Queue(nn.Module):
    """Changes a large buffer in training."""

    def __init__(self):
        super().__init__()
        self.register_buffer("queue", torch.randn(6000, 3))

    def forward(self, x):
        if self.training:
            self.queue.lerp_(x.detach().mean(0), 0.1)
        return x - self.queue[0]


class Transposed(nn.Module):
    """A linear layer whose weight is stored as (inputs, outputs), as in GPT-2."""

    def __init__(self, inputs, outputs):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(inputs, outputs))
        self.bias = nn.Parameter(torch.randn(outputs))

    def forward(self, x):
        return torch.addmm(self.bias, x, self.weight).tanh()


class Casting(nn.Module):
    """Casts an activation to float32, as RMSNorm does, and moves a tensor that is no buffer."""

    def __init__(self):
        super().__init__()
        self.first = nn.Conv1d(2, 4, 3)
        self.last = nn.Linear(12, 3)
        self.table = torch.randn(3)

    def forward(self, x):
        return self.last(self.first(x).float().flatten(1)) + (self.table * torch.arange(3)).to(x.device)


def with_large_buffers():
    layers = Quantised(5, 256), Quantised(256, 256), Quantised(256, 256, persistent=False)
    return nn.Sequential(*layers, nn.Linear(256, 3), Queue())


def wide_and_frozen():
    module = nn.Sequential(nn.Linear(WIDTH, 64), nn.Linear(64, 2048), nn.GELU(), nn.Linear(2048, 3))
    module[1:].requires_grad_(False)
    return module


def tied_embedding():
    module = nn.Sequential(
        nn.Embedding(1000, 64), *(nn.Linear(64, 64) for _ in range(6)), nn.Linear(64, 1000)
    )
    module[-1].weight = module[0].weight
    return module


class FrozenBackbone(nn.Module):
    def __init__(self):
        super().__init__()
        self.backbone = nn.Sequential(
            nn.Linear(5, 7), nn.ReLU(inplace=True), nn.Linear(7, 7), nn.Linear(7, 7)
        )
        self.backbone[:3].requires_grad_(False)  # The last layer is frozen by no_grad() alone.
        self.head = nn.Linear(7, 3)

    def forward(self, x):
        with torch.no_grad():
            features = self.backbone(x)
        return self.head(features)


def gradients(module):
    return {name: one.grad.cpu() for name, one in module.named_parameters() if one.requires_grad}


@pytest.mark.slow
@pytest.mark.standin
def test_large_buffers_that_exceed_one_gpu_are_built_and_placed_on_two():
    def build():
        return nn.Sequential(*(Quantised(256, 256) for _ in range(48)))

    x = torch.randn(2, 256)
    gc.collect()
    with standin.capacity(int(0.9 * 48 * 256 * 256)):
        model = split(build, x, devices=GPUS, balance="layers")
    assert {str(buffer.device) for buffer in model.module.buffers()} == set(GPUS)


@pytest.mark.slow
def test_ranks_keep_only_their_own_large_buffers_and_match_the_cpu(tmp_path):
    parallel = {"party_ranks": 2, "cuts": ["2"], "microbatches": 1}

    def absent(transport):
        session = Session(
            config(parallel=parallel), transport, model=with_large_buffers, run_dir=tmp_path / "a"
        )
        return [name for name, buffer in session.context.model.module.named_buffers() if buffer.is_meta]

    assert run_ranks(2, absent) == [["2.weight", "4.queue"], ["1.weight"]]
    train(tmp_path / "split", 2, with_large_buffers, parallel=parallel, rounds=1, training=MOMENTUM)
    settings = {"rounds": 2, "training": MOMENTUM}
    results = train(tmp_path / "split", 2, with_large_buffers, parallel=parallel, **settings)
    (expected,) = train(tmp_path / "whole", 1, with_large_buffers, device="cpu", **settings)
    assert_same_result(results, expected)
    torch.testing.assert_close(results[0].model[2].weight, expected.model[2].weight)


@pytest.mark.standin
def test_a_layer_that_exceeds_one_gpu_is_planned_and_trained_in_shards(tmp_path):
    def build():
        return nn.Sequential(
            nn.Linear(5, 512), nn.Linear(512, 1024).requires_grad_(False), nn.Linear(1024, 3)
        )

    settings = {"rounds": 1, "training": MOMENTUM, "evaluate": {"parties": False}}
    gc.collect()
    with standin.capacity(int(0.9 * 4 * 512 * 1024)):
        results = train(tmp_path / "split", 1, build, parallel={"shards": 2}, **settings)
    assert_same_result(results, *train(tmp_path / "whole", 1, build, device="cpu", **settings))


@pytest.mark.slow
def test_a_backbone_under_no_grad_is_cut_and_a_rank_may_have_only_frozen_layers(tmp_path):
    settings = {"training": MOMENTUM | {"keep_optimizer": True}}
    for rounds, cut in enumerate(("backbone.2", "head"), 1):
        parallel = {"party_ranks": 2, "cuts": [cut]}
        results = train(tmp_path / "split", 2, FrozenBackbone, rounds=rounds, parallel=parallel, **settings)
    assert_same_result(
        results, *train(tmp_path / "whole", 1, FrozenBackbone, rounds=2, device="cpu", **settings)
    )


def test_a_party_needs_a_trainable_tensor_for_each_rank(tmp_path):
    def build():
        return nn.Sequential(nn.Linear(5, 7).requires_grad_(False), nn.Linear(7, 3, bias=False))

    with pytest.raises(ConfigError, match="2 ranks needs a trainable tensor, but the model has only 1"):
        train(tmp_path / "run", 2, build, parallel={"party_ranks": 2})


@pytest.mark.slow
def test_a_tied_weight_may_be_sharded_over_other_devices_than_its_bias():
    ids = torch.arange(4)
    model = split(tied_embedding, ids, stages=2, shards=2, devices=GPUS + GPUS[::-1], balance="layers")
    assert model(ids).shape == (4, 1000)


def test_cuts_leave_room_for_the_copy_of_a_tied_weight():
    module = tied_embedding()
    workers = Workers.on([torch.device("cpu")] * 2)
    options = PipelineOptions(2, workers.devices, balance="layers")
    ids = (torch.arange(4),)
    room = 0.95 * make_plan(module, ids, options, workers).memory(1)
    assert make_plan(module, ids, options, workers, free=[math.inf, room]).memory(1) <= room


def test_transposed_weights_are_sharded():
    def build():
        torch.manual_seed(0)
        return nn.Sequential(Transposed(5, 7), Transposed(7, 3))

    x = torch.randn(4, 5)
    whole = build()
    model = split(build, x, microbatches=1, **SHARDS)
    assert [len(part) for part in parts_of(model.module[1].weight)] == [4, 3]
    model.backward(x, x, lambda outputs, _: outputs.square().mean())
    whole(x).square().mean().backward()
    torch.testing.assert_close(gradients(model.module), gradients(whole))
    torch.testing.assert_close(model(x), whole(x))


@pytest.mark.standin
def test_a_weight_that_is_not_sharded_stays_on_its_device():
    x = torch.randn(2, 256, device="cuda:0")
    model = split(lambda: nn.Sequential(Quantised(256, 256), Quantised(256, 256)), x, **SHARDS)
    with standin.record() as activity:
        model.accumulate(x, 1, lambda outputs, _: outputs.sum())
    assert activity.p2p.nbytes < 8 * x.nbytes  # A weight has 128 times the bytes of x.


@pytest.mark.parametrize(
    ("parallel", "layer", "warning"),
    [
        ({"shards": 2}, lambda: Quantised(256, 256), "shards leaves 92% of the weights on the first device"),
        ({"stages": 2}, lambda: nn.LazyLinear(256), "could not be built layer by layer"),
    ],
)
def test_a_split_that_saves_less_memory_than_expected_warns(tmp_path, parallel, layer, warning):
    def build():
        return nn.Sequential(nn.Linear(5, 256), layer(), layer(), nn.Linear(256, 3))

    site = Session(config(parallel=parallel), solo(), model=build, run_dir=tmp_path / "run").context
    assert warning in " ".join(run_notices(site))


@pytest.mark.parametrize("schedule", ["1f1b", "zero_bubble"])
def test_casts_and_host_tensors_work_under_autocast(schedule):
    def build():
        torch.manual_seed(0)
        return Casting()

    x = torch.randn(4, 2, 5)
    whole = build().cuda()
    model = split(build, x, devices=GPUS, schedule=schedule, microbatches=1)
    with torch.autocast("cuda", torch.bfloat16):
        model.backward(x, x, lambda outputs, _: outputs.square().mean())
        loss = whole(x.cuda()).square().mean()
    loss.backward()
    torch.testing.assert_close(gradients(model.module), gradients(whole), rtol=0.02, atol=0.02)


def test_bfloat16_rounding_in_the_trace_is_not_taken_for_a_lost_gradient():
    class Rounded(nn.Linear):
        def forward(self, x):  # Libraries choose other kernels while they are traced.
            return super().forward(x) * (1 + 2**-6 * torch.compiler.is_exporting())

    x = torch.randn(4, 5).bfloat16()
    split(lambda: nn.Sequential(Rounded(5, 5), Rounded(5, 5)).bfloat16(), x, devices=GPUS)


def test_no_thread_traces_while_another_checks_its_module():
    class Watching(nn.Linear):
        def forward(self, x):
            with ThreadPoolExecutor(1) as other:
                assert not other.submit(
                    lambda: TRACING.acquire(blocking=False) and not TRACING.release()
                ).result()
            return super().forward(x)

    split(nn.Sequential(Watching(5, 5), nn.Linear(5, 5)), torch.randn(4, 5))


PLANNED = {
    "evaluation": {
        "model": {"name": "test_split_models:wide_and_frozen", "args": {}},
        "data": {"test_samples": 64},
    },
    "evaluation in stages": {
        "model": {"name": "test_split_models:wide_and_frozen", "args": {}},
        "data": {"test_samples": 64},
        **STAGES,
    },
    "tied shards": {
        "model": {"name": "test_split_models:tied_embedding"},
        "data": {"task": "tokens", "shape": [2], "classes": 1000},
        "parallel": {"shards": 2},
    },
    "fused": {"training": {"optimizer": {"name": "Adam", "fused": True}}},
    "clipped": {"training": {"optimizer": {"name": "Adam"}, "clip_norm": 1, "steps": 1}},
}


@pytest.mark.slow
@pytest.mark.standin
@pytest.mark.parametrize("name", PLANNED)
def test_the_plan_follows_the_phase_that_takes_most_memory(name, tmp_path):
    checked_peaks(case_of({"rounds": 2}, PLANNED[name]), tmp_path / "run")


@pytest.mark.slow
def test_the_experts_of_a_mixtral_are_spread_over_the_shards():
    from transformers import MixtralConfig, MixtralForCausalLM

    sizes = {"vocab_size": 16, "hidden_size": 8, "intermediate_size": 32, "num_local_experts": 5}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 2}
    mixtral = MixtralConfig(**sizes, **heads, num_hidden_layers=1, use_cache=False, initializer_range=0.3)
    torch.manual_seed(0)
    module = MixtralForCausalLM(mixtral)
    x = torch.randint(16, (4, 3))
    whole = deepcopy(module)
    model = split(module, x, **SHARDS, microbatches=4)  # so few tokens that some experts get none
    model.place()
    assert model.plan.unsharded_share < 0.02
    assert [len(part) for part in parts_of(module.model.layers[0].mlp.experts.down_proj)] == [3, 2]

    def loss(outputs, targets):
        return functional.cross_entropy(outputs.logits.mT, targets)

    loss(whole(x), x).backward()
    model.backward(x, x, loss)
    assert_same_gradients(module, whole)
    with torch.no_grad():
        torch.testing.assert_close(model(x).logits, whole(x).logits)


def assert_same_gradients(module, whole):
    for found, wanted in zip(module.parameters(), whole.parameters(), strict=True):
        torch.testing.assert_close(torch.cat([part.cpu() for part in parts_of(found.grad)]), wanted.grad)


class Stacked(nn.Module):
    """Three experts that all get every sample."""

    def __init__(self):
        super().__init__()
        self.experts = nn.Parameter(torch.randn(3, 5, 5) / 3)

    def forward(self, x):
        return torch.bmm(x.expand(3, -1, -1), self.experts).mean(0)


@pytest.mark.parametrize(
    "options", [{"devices": GPUS, "balance": "layers"}, SHARDS], ids=["stages", "shards"]
)
def test_a_placed_model_repeats_its_draws_and_follows_its_modes(options):
    torch.manual_seed(0)
    noise = nn.Sequential(nn.Unflatten(1, (5, 1)), nn.Dropout1d(), nn.Flatten())
    module = nn.Sequential(nn.Linear(5, 5, False), noise, Stacked(), deepcopy(noise), nn.Linear(5, 5, False))
    whole = deepcopy(module).eval()
    x = torch.randn(8, 5)
    model = split(module, x, **options, checkpointing="always")
    model.place()
    loss = model.accumulate(x, 2, lambda outputs, _: outputs.sum())
    first = module[0].weight  # The loss is linear in it.
    implied = sum((w * g).sum().cpu() for w, g in zip(parts_of(first), parts_of(first.grad), strict=True))
    torch.testing.assert_close(implied, loss.cpu())
    module.eval().zero_grad()
    model.accumulate(x, 2, lambda outputs, _: outputs.sum())
    whole(x).sum().backward()
    assert_same_gradients(module, whole)
