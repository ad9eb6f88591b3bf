"""A trace that fails or would be wrong raises TraceError, names its cause, and leaves no mark."""

import pickle
import random
import sys
from copy import deepcopy

import pytest
import torch
from support import jobs
from torch import nn
from torch.nn import functional

from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.errors import TraceError
from hpc_fl.models.cnn import FastCnn, cnn
from hpc_fl.models.deferred import build_deferred
from hpc_fl.parallel import split
from hpc_fl.parallel.traced import capture

X = torch.linspace(-1, 2, 32).view(8, 4).sin()


class Layer(nn.Linear):
    """A linear layer that first calls ``before(self, x)``."""

    def __init__(self, before):
        super().__init__(4, 4)
        self.before = before
        self.calls = 0
        self.seen = []

    def forward(self, x):
        self.before(self, x)
        return super().forward(x)


def model_with(before, middle=nn.BatchNorm1d):
    """Return three layers. torch.fx can trace them only without BatchNorm."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4), middle(4), Layer(before))


def branch_on_data(layer, x):
    if x.mean() > 0:
        layer.calls = 1


def count_calls(layer, _):
    layer.calls += 1
    layer.seen.append(random.random())


def assign_data(layer, _, limit=0.1):
    layer.weight.data = torch.renorm(layer.weight.data, 2, 0, limit)


def assign_same_values(layer, x):
    assign_data(layer, x, limit=100.0)


def assign_parameter(layer, _):
    layer.weight = nn.Parameter(layer.weight.detach().clamp(-0.1, 0.1))


def clamp_all_parameters(layer, _):
    for param in layer.parameters():
        param.data.clamp_(-0.1, 0.1)


@torch.no_grad()
def clamp_in_place(layer, _):
    layer.weight.clamp_(-0.1, 0.1)


@torch.no_grad()
def decay(layer, _):
    layer.weight.mul_(0.99999)


def test_the_cause_is_the_line_of_the_model_at_which_the_trace_failed():
    with pytest.raises(TraceError) as raised:
        split(model_with(branch_on_data), X)
    error = raised.value
    line = branch_on_data.__code__.co_firstlineno + 1
    assert f"{__file__}:{line}, `if x.mean() > 0:`" in error.cause
    assert not error.cause.endswith(".")
    assert str(error).startswith(f"the model cannot be split with a trace: {error.cause}. ")
    assert "parallel.trace: false" in str(error)
    assert str(pickle.loads(pickle.dumps(error))) == str(error)


@pytest.mark.parametrize("failure", ["x if x.mean() > 0 else -x", "x @ x.new_ones(7, 7)"])
def test_a_failed_trace_prints_nothing(tmp_path, failure):
    script = f"""
import os, torch
from hpc_fl.errors import TraceError
from hpc_fl.parallel import split

class Failing(torch.nn.Linear):
    def forward(self, x):
        return {failure}

output = os.open("output", os.O_WRONLY | os.O_CREAT)
os.dup2(output, 1)
os.dup2(output, 2)
try:
    split(Failing(4, 4), torch.randn(8, 4))
except TraceError:
    print("refused")
"""
    jobs.run([sys.executable, "-c", script], tmp_path)
    assert (tmp_path / "output").read_text() == "refused\n"


@pytest.mark.parametrize(
    ("before", "cause"),
    [
        (branch_on_data, "x.mean"),
        (count_calls, "changes"),
        (assign_data, "`layer.weight.data = |parameter 2.weight"),
        (assign_same_values, "`layer.weight.data = |parameter 2.weight"),
        (assign_parameter, "parameter 2.weight"),
        (clamp_all_parameters, "fake tensor|parameter 2.bias"),
        (decay, "once for each micro-batch"),
    ],
)
@pytest.mark.parametrize("middle", [nn.BatchNorm1d, nn.Identity])
def test_a_refused_model_is_unchanged(before, cause, middle):
    module = model_with(before, middle)
    values = deepcopy(module.state_dict())
    parameters = [(id(param), param.data_ptr()) for param in module.parameters()]
    attributes = [set(vars(layer)) for layer in module.modules()]
    random_state = random.getstate()
    with pytest.raises(TraceError, match=cause):
        split(module, X, microbatches=2 if before is decay else 1)
    torch.testing.assert_close(module.state_dict(), values, rtol=0, atol=0)
    assert [(id(param), param.data_ptr()) for param in module.parameters()] == parameters
    assert [set(vars(layer)) for layer in module.modules()] == attributes
    assert (module[2].calls, module[2].seen) == (0, [])
    assert not module._forward_hooks
    assert random.getstate() == random_state


def test_a_refusal_also_undoes_a_change_deep_inside_an_attribute():
    def count(layer, _x):
        layer.history["passes"].append(1)

    module = model_with(count, nn.Identity)
    module[2].history = {"passes": []}
    with pytest.raises(TraceError, match="history"):
        split(module, X, microbatches=1)
    assert module[2].history == {"passes": []}


@pytest.mark.parametrize("before", [assign_data, assign_same_values, assign_parameter])
def test_an_assignment_to_a_deferred_weight_is_refused_and_undone(before):
    module, _ = build_deferred(lambda: model_with(before, nn.Identity), torch.device("cpu"))
    expected = module[2].weight.tolist()
    with pytest.raises(TraceError, match=r"parameter 2\.weight"):
        split(module, X, microbatches=1)
    assert module[2].weight.tolist() == expected


@pytest.mark.parametrize("microbatches", [1, 2])
def test_a_constraint_in_place_is_traced_and_acts_only_in_the_steps(microbatches):
    module = model_with(clamp_in_place, nn.Identity)
    whole = deepcopy(module)
    model = split(module, X, microbatches=microbatches)
    assert torch.equal(module[2].weight, whole[2].weight)
    model.backward(X, X, functional.mse_loss)
    functional.mse_loss(whole(X), X).backward()
    assert torch.equal(module[2].weight, whole[2].weight)
    torch.testing.assert_close(module[0].weight.grad, whole[0].weight.grad)


class ClampsFirst(nn.Sequential):
    def forward(self, x):
        clamp_in_place(self[2], x)
        return super().forward(x)


def test_a_weight_that_an_earlier_stage_writes_to_gets_its_gradient():
    module = ClampsFirst(*(nn.Linear(4, 4) for _ in range(3)))
    whole = deepcopy(module)
    split(module, X, microbatches=1, cuts=["1"]).backward(X, X, functional.mse_loss)
    functional.mse_loss(whole(X), X).backward()
    torch.testing.assert_close(module[2].weight.grad, whole[2].weight.grad)


def test_a_write_to_a_weight_that_another_rank_has_a_copy_of_is_refused():
    def rank(party):
        module = ClampsFirst(*(nn.Linear(4, 4) for _ in range(3)))
        with pytest.raises(TraceError, match="several stages have a copy"):
            split(module, X, microbatches=1, cuts=["1"], party=party)

    run_ranks(2, rank)


@pytest.mark.parametrize(
    ("raised", "expected"),
    [(KeyError("k"), TraceError), (torch.OutOfMemoryError("k"), torch.OutOfMemoryError)],
)
@pytest.mark.parametrize("while_tracing", [True, False])
def test_only_lack_of_memory_is_no_trace_error(raised, expected, while_tracing):
    def fail(_, x):
        if (type(x) is not torch.Tensor) == while_tracing:
            raise raised

    module = model_with(fail)
    with pytest.raises(expected):
        split(module, X, microbatches=1)
    assert module[1].num_batches_tracked == 0


def test_too_few_places_to_cut_are_a_trace_error():
    with pytest.raises(TraceError, match=r"2 stages for 1 layer, and .* \(Linear\) cannot be divided"):
        split(nn.Linear(4, 4), X)


class Experts(nn.Module):
    def __init__(self, experts, width):
        super().__init__()
        self.weight = nn.Parameter(torch.empty(experts, width, width, dtype=torch.bfloat16, device="meta"))

    def forward(self, x, ends):
        assert x.dim() == 2  # torch.fx cannot trace this.
        return torch._grouped_mm(x, self.weight.transpose(1, 2), offs=ends)


@pytest.mark.skipif(not hasattr(functional, "grouped_mm"), reason="this torch has no grouped product")
def test_experts_in_bfloat16_are_traced_without_memory_for_their_weights():
    experts, width = 64, 1 << 17  # 2 TB
    example = torch.zeros(4, width, dtype=torch.bfloat16), torch.zeros(experts, dtype=torch.int32)
    trace = capture.capture(Experts(experts, width), example, placed=True)
    assert not trace.untraced
    assert any("grouped_mm" in str(node.target) for node in trace.operations)


class Attention(nn.Module):
    """Draws like a GPU, on which a call without a mask takes another kernel. Only a trace passes a mask."""

    def __init__(self, traced_scale):
        super().__init__()
        self.traced_scale = traced_scale

    def forward(self, x):
        x = x.view(-1, 1, 2, 2)
        if torch.compiler.is_compiling():
            mask = torch.ones(2, 2, dtype=torch.bool)
            return functional.scaled_dot_product_attention(x, x, x * self.traced_scale, mask, 0.5).flatten(1)
        if torch.backends.cuda.flash_sdp_enabled():
            torch.rand(32)
        return functional.scaled_dot_product_attention(x, x, x, None, 0.5).flatten(1)


def test_attention_kernels_that_draw_other_dropout_are_no_reason_to_refuse():
    split(nn.Sequential(nn.Linear(4, 4), Attention(1.0), nn.Linear(4, 4)), X, microbatches=1)
    with pytest.raises(TraceError, match="would differ"):
        split(nn.Sequential(nn.Linear(4, 4), Attention(1.1), nn.Linear(4, 4)), X, microbatches=1)


@pytest.mark.parametrize(
    ("cuts", "layers"), [(["3", "4"], ["012", "3", "45678"]), (["4"], ["0123", "45678"])]
)
def test_cuts_of_the_fast_cnn_name_its_layers_in_their_order(cuts, layers):
    module = FastCnn(*cnn((1, 8, 8), 3, channels=(2, 2), hidden=4))
    plan = split(module, torch.randn(4, 1, 8, 8), stages=len(layers), cuts=cuts).plan
    trace = plan.capture
    stages = [trace.operations[cost.layer.begin : cost.layer.end] for cost in plan.costs]
    assert ["".join(dict.fromkeys(map(trace.path, nodes))) for nodes in stages] == layers
