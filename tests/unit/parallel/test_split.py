"""A split model has the losses, gradients and buffers of the unsplit one; dropout ignores the cuts."""

from copy import deepcopy
from functools import cache

import pytest
import torch
from laws.split_models import CASES, Case, cross_entropy, gradients, make_case, plain_gradients
from torch import Tensor, nn
from torch.nn import functional

from hpc_fl.errors import ConfigError, ModelError
from hpc_fl.parallel import Split, split
from hpc_fl.parallel.options import PipelineOptions
from hpc_fl.parallel.traced.capture import Capture, capture
from hpc_fl.parallel.traced.cut import layers_of
from hpc_fl.parallel.traced.plan import Plan
from hpc_fl.parallel.traced.profile import Cost
from hpc_fl.parallel.traced.schedule import SCHEDULES
from hpc_fl.parallel.traced.tensor_parallel import sharded
from hpc_fl.parallel.workers import Workers

CPU = torch.device("cpu")


@cache
def _captured(name: str) -> tuple[Case, Capture]:
    case = make_case(name)
    return case, capture(case.module, (case.x,))


def _in_stages(name: str, stages: int, microbatches: int, **options: str) -> Split:
    """Split the case into stages with about equally many layers, without measuring them."""
    case, captured = _captured(name)
    costs = tuple(Cost(layer, 1.0, 2.0, 0, 0, 0, 0) for layer in layers_of(captured))
    ends = tuple(round(len(costs) * stage / stages) for stage in range(1, stages + 1))
    on = (CPU,) * stages
    plan = Plan(PipelineOptions(stages, on, microbatches, **options), captured, costs, ends)  # type: ignore[arg-type]
    return Split(case.module, plan, Workers.on(on))


@pytest.mark.wide
@pytest.mark.parametrize("name", CASES)
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_loss_and_gradients_are_those_of_the_unsplit_model(name: str, schedule: str) -> None:
    case = _captured(name)[0]
    for stages, microbatches, checkpointing in [
        (1, 2, "never"),
        (2, 8, "never"),
        (3, 5, "always"),
        (4, 3, "except_last"),
    ]:
        wanted_loss, wanted = plain_gradients(case, microbatches)
        case.module.zero_grad()
        model = _in_stages(name, stages, microbatches, schedule=schedule, checkpointing=checkpointing)
        loss = model.backward(case.x, case.y, case.loss)
        torch.testing.assert_close(loss, wanted_loss, rtol=1e-12, atol=1e-12)
        torch.testing.assert_close(gradients(case.module), wanted, rtol=1e-12, atol=1e-12)
        assert not any(p.grad.requires_grad for p in case.module.parameters() if p.grad is not None)


class _Noisy(nn.Module):
    """Dropout in all its forms, and statistics of batches."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(6, 8)
        self.norm = nn.BatchNorm1d(8)
        self.encoder = nn.TransformerEncoderLayer(4, 2, 8, dropout=0.3, batch_first=True)
        self.last = nn.Linear(8, 3)

    def forward(self, x: Tensor) -> Tensor:
        hidden = functional.dropout(self.norm(self.first(x)), 0.4, self.training)
        encoded = self.encoder(hidden.unflatten(1, (2, 4))).flatten(1)
        logits: Tensor = self.last(encoded)
        return logits


@pytest.mark.slow
def test_random_numbers_and_statistics_do_not_depend_on_the_stages() -> None:
    torch.manual_seed(0)
    x = torch.randn(12, 6)
    y = torch.randint(0, 3, (12,))
    start = _Noisy()
    found = []
    for stages, checkpointing in ((1, "never"), (2, "always"), (4, "except_last")):
        module = _Noisy()
        module.load_state_dict(start.state_dict())
        model = split(module, x, stages=stages, microbatches=3, checkpointing=checkpointing)  # type: ignore[arg-type]
        assert not module.norm.running_mean.any()  # type: ignore[union-attr]  # measuring has left no trace
        torch.manual_seed(1)
        losses = [model.backward(x, y, cross_entropy) for _ in range(2)]
        assert losses[0] != losses[1]
        assert module.norm.num_batches_tracked == 2
        found.append((losses, gradients(module), dict(module.named_buffers())))
    for other in found[1:]:
        torch.testing.assert_close(other, found[0], rtol=0, atol=0)


def test_running_statistics_are_those_of_whole_batches() -> None:
    """Or, if that is asked for, those that the module has after each micro-batch."""
    x = 3 * torch.randn(12, 4, 5).double() + 1
    y = torch.randint(0, 2, (12,))
    torch.manual_seed(0)
    layers = [
        nn.Conv1d(4, 6, 3),
        nn.BatchNorm1d(6),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(18, 8),
        nn.BatchNorm1d(8),
    ]
    start = nn.Sequential(*layers, nn.Linear(8, 2)).double()
    pieces = torch.tensor_split(x, 5)
    for deferred, batches in ((True, [x]), (False, pieces)):
        whole = deepcopy(start)
        module = deepcopy(start)
        for batch in batches:
            whole(batch)
        model = split(
            module, x, stages=3, microbatches=5, checkpointing="always", deferred_batchnorm=deferred
        )
        model.backward(x, y, cross_entropy)
        wanted = dict(whole.named_buffers())
        found = dict(module.named_buffers())
        if deferred:  # the second layer's inputs are normalised by micro-batch
            wanted, found = ({key: of[key] for key in of if key[0] == "1"} for of in (wanted, found))
        torch.testing.assert_close(found, wanted, rtol=1e-9, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["transformer", "llama", "mlp"])
def test_tensor_parallel_layers_match_the_unsplit_model(name: str) -> None:
    case = make_case(name)
    wanted_loss, wanted = plain_gradients(case, 2)
    for shards in (2, 3):
        case.module.zero_grad()
        model = split(case.module, case.x, stages=2, shards=shards, microbatches=2)
        loss = model.backward(case.x, case.y, case.loss)
        torch.testing.assert_close(loss, wanted_loss, rtol=1e-12, atol=1e-12)
        torch.testing.assert_close(gradients(case.module), wanted, rtol=1e-12, atol=1e-12)


def test_hidden_units_stay_on_their_devices() -> None:
    """Nothing is put together between the two layers of a block, where each needs its own share only."""
    block = nn.Sequential(nn.Linear(4, 8), nn.GELU(), nn.Linear(8, 4), nn.LayerNorm(4), nn.Linear(4, 2))
    found = capture(block, (torch.randn(3, 4),))
    replaced = sharded(found.operations)
    apart = [node.target for node in found.operations if node in replaced]
    assert apart == [torch.ops.aten.linear.default, torch.ops.aten.gelu.default]


def test_autocast_holds_in_all_stages() -> None:
    case = make_case("mlp")
    module = case.module.float()
    x = case.x.float()
    model = split(module, x, stages=2, microbatches=1)
    with torch.autocast("cpu", torch.bfloat16):
        module(x).float().square().mean().backward()
        wanted = gradients(module)
        module.zero_grad()
        model.backward(x, x, lambda outputs, _: outputs.float().square().mean())
    torch.testing.assert_close(gradients(module), wanted, rtol=0, atol=0)


def test_frozen_and_unused_parameters_have_no_gradient() -> None:
    case = make_case("mlp")
    case.module[0].requires_grad_(False)  # type: ignore[index]
    case.module.register_parameter("unused", nn.Parameter(torch.ones(3)))
    wanted = plain_gradients(case, 4)[1]
    case.module.zero_grad()
    split(case.module, case.x, stages=3).backward(case.x, case.y, case.loss)
    assert (
        gradients(case.module).keys()
        == wanted.keys()
        == {"2.weight", "2.bias", "4.weight", "4.bias", "5.weight", "5.bias"}
    )


@pytest.mark.slow
def test_the_last_batch_may_be_smaller() -> None:
    case = make_case("resnet")
    model = split(case.module, case.x, stages=2, microbatches=4)
    for size in (1, 3, 7):
        less = Case(case.module, case.x[:size], case.y[:size], case.loss)
        wanted = plain_gradients(less, min(4, size))[1]
        case.module.zero_grad()
        model.backward(less.x, less.y, less.loss)
        torch.testing.assert_close(gradients(case.module), wanted, rtol=1e-12, atol=1e-12)


@pytest.mark.slow
def test_explicit_cuts_start_stages_at_the_named_modules() -> None:
    case = make_case("unet")
    model = split(case.module, case.x, stages=3, cuts=["bottom", "top"])
    assert [part[0].layer.name for part in model.plan.stages] == ["down.0", "bottom.0", "top.0"]
    model.backward(case.x, case.y, case.loss)
    with pytest.raises(ModelError, match=r"no module 'middle'"):
        split(case.module, case.x, cuts=["middle"])
    with pytest.raises(ConfigError, match="1 cuts make 2 stages"):
        split(case.module, case.x, stages=3, cuts=["top"])


@pytest.mark.filterwarnings("ignore:the loss's normalisation cannot be inferred")
def test_an_error_in_one_stage_stops_all_stages() -> None:
    case = make_case("mlp")
    model = split(case.module, case.x, stages=2)
    with pytest.raises(IndexError, match="out of bounds"):
        model.backward(case.x, case.y + 7, case.loss)
    case.module.zero_grad()
    model.backward(case.x, case.y, case.loss)
    torch.testing.assert_close(gradients(case.module), plain_gradients(case, 4)[1], rtol=1e-12, atol=1e-12)


def test_out_of_memory_error_names_the_stage(monkeypatch: pytest.MonkeyPatch) -> None:
    case = make_case("mlp")
    model = split(case.module, case.x, stages=2)

    def full(*_: object, **__: object) -> None:
        raise torch.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(model.pipeline.stages[1], "forward", full)
    with pytest.raises(ModelError, match=r"stage 1 \(.*\) does not fit on cpu: use parallel.checkpointing"):
        model.backward(case.x, case.y, case.loss)


class _Undecided(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return x * 2 if x.sum() > 0 else x


class _Step(torch.autograd.Function):
    """0 or 1, with the gradient of the identity."""

    @staticmethod
    def forward(_: object, x: Tensor) -> Tensor:
        return (x > 0).to(x)

    @staticmethod
    def backward(_: object, grad: Tensor) -> Tensor:
        return grad


class _Binary(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        found: Tensor = _Step.apply(x)
        return found


def test_a_backward_pass_that_would_be_lost_is_refused() -> None:
    model = nn.Sequential(nn.Linear(5, 5), _Binary(), nn.Linear(5, 5))
    with pytest.raises(ModelError, match=r"the gradients of 0\.(weight|bias) would differ"):
        split(model, torch.randn(8, 5))


def test_unsplittable_models_and_options_are_rejected() -> None:
    x = torch.randn(8, 5)
    with pytest.raises(ModelError, match=r"cannot be split with a trace: torch\.export failed at"):
        split(nn.Sequential(nn.Linear(5, 5), _Undecided()), x)
    with pytest.raises(ConfigError, match="3 devices cannot be divided into groups of 2"):
        split(nn.Linear(5, 5), x, devices=["cpu"] * 3, shards=2)
    with pytest.raises(ConfigError, match="cuda:99 is not there"):
        split(nn.Linear(5, 5), x, devices=["cuda:99"])
    with pytest.raises(ModelError, match="3 stages for 2 layers"):
        split(nn.Sequential(nn.Linear(5, 5), nn.Linear(5, 5)), x, stages=3)


def test_devices_that_do_not_form_whole_groups_name_the_shards_key() -> None:
    with pytest.raises(ConfigError, match=r"^parallel\.shards: 3 devices"):
        Workers.on([CPU] * 3, shards=2)
