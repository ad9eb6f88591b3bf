"""A split without a trace computes what the unsplit model does, whatever code its forward pass has."""

import copy
import json
import pickle
from dataclasses import dataclass
from functools import partial

import pytest
import torch
import yaml
from laws import batch_runs, framework_clients
from laws.batch_runs import weights
from support.packed_weights import network
from torch import nn
from torch.nn import functional
from torch.overrides import _get_current_function_mode_stack
from torch.utils.checkpoint import checkpoint, checkpoint_sequential

import hpc_fl
from hpc_fl.errors import ConfigError, ModelError

pytestmark = pytest.mark.gpus(2)

WIDTH = 6
UNTRACED = {"stages": 2, "trace": False}
FIRST = torch.device("cuda:0")
SECOND = torch.device("cuda:1")


def data(_rank=0):
    x, y = batch_runs.points(43, 0)
    return hpc_fl.from_arrays("points", x[:34].numpy(), y[:34].numpy(), x[34:].numpy(), y[34:].numpy())


def train(folder, model, parallel=None, **changes):
    settings = {"device": "cuda", "parties": 2, "parallel": parallel or {}} | changes
    return batch_runs.train(folder, model, data, **settings)


def with_functions(folder, model, parallel=None, *, local=None, evaluate=None):
    settings = {
        "rounds": 2,
        "parties": 2,
        "partition": "shuffle",
        "device": "cuda",
        "parallel": parallel or {},
    }
    config = hpc_fl.make_config(settings | {"training": {"batch_size": 8}, "telemetry": batch_runs.QUIET})
    return hpc_fl.train(config, model=model, dataset=data(), run_dir=folder, local=local, evaluate=evaluate)


def state(result):
    return {name: tensor.cpu() for name, tensor in result.model.state_dict().items()}


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if "without a trace" in record.getMessage()]


class Net(nn.Module):
    """Four blocks between two linear layers. ``body`` is the code that calls the blocks."""

    def __init__(self, body, block=None):
        super().__init__()
        self.body = body
        self.first = nn.Linear(5, WIDTH)
        make = block or (lambda: nn.Linear(WIDTH, WIDTH))
        self.blocks = nn.ModuleList(make() for _ in range(4))
        self.last = nn.Linear(WIDTH, 3)

    def forward(self, x):
        return self.last(self.body(self, self.first(x)))


class Block(nn.Linear):
    """A linear layer whose forward pass is ``code(layer, *arguments)``."""

    def __init__(self, code):
        super().__init__(WIDTH, WIDTH)
        self.code = code

    def linear(self, x):
        return functional.linear(x, self.weight, self.bias).tanh()

    def forward(self, *arguments):
        return self.code(self, *arguments)


def chain(net, x):
    for block in net.blocks:
        x = block(x)
    return x


def branches(net, x):
    skipped = x
    for block in net.blocks:
        x = x + block(x).tanh() if x.mean() > 0 else x - block(x).tanh()
    x[:, 0] += skipped[:, 1]
    return torch.cat([x, skipped], 1).view(len(x), 2, -1).sum(1) @ net.blocks[0].weight


def max_norm(layer, x):
    layer.weight.data = torch.renorm(layer.weight.data, 2, 0, 0.3)
    return layer.linear(x)


def cached_mask(layer, x):
    if not hasattr(layer, "mask"):
        layer.mask = (torch.arange(WIDTH, device=x.device) > 0).float()
    return layer.linear(x) * layer.mask


def counting(layer, x, total):
    total += x.detach().mean()
    return layer.linear(x)


def with_written_argument(net, x):
    total = x.new_zeros(1)
    for block in net.blocks:
        x = block(x, total)
    return x * total


def stacking(layer, x, stack):
    stack.append(layer.linear(x + stack[0]))
    return stack[-1]


def with_written_list(net, x):
    stack = [x]
    for block in net.blocks:
        x = block(x, stack)
    return sum(stack)


@dataclass
class Hidden:
    logits: torch.Tensor


class WithObjects(Net):
    def __init__(self):
        super().__init__(None, partial(Block, lambda layer, hidden: Hidden(layer.linear(hidden.logits))))

    def forward(self, x):
        return Hidden(self.last(chain(self, Hidden(self.first(x))).logits))


def tied():
    net = Net(chain)
    net.blocks[3].weight = net.blocks[0].weight
    return net


def hidden_reference():
    net = Net(chain, partial(Block, lambda layer, x: layer.linear(x) @ layer.others[0].weight))
    for block in net.blocks:
        block.others = [net.blocks[0]]
    return net


def frozen_first_half():
    net = Net(chain)
    for layer in (net.first, *net.blocks[:3]):
        layer.requires_grad_(False)
    return net


class WithTeacher(Net):
    """Keeps a moving average of a block in a frozen parameter, of which each party needs its own."""

    def __init__(self):
        super().__init__(chain)
        self.teacher = nn.Linear(WIDTH, WIDTH).requires_grad_(False)

    def forward(self, x):
        if self.training:
            self.teacher.weight.data = 0.5 * self.blocks[0].weight.data + 0.5 * self.teacher.weight.data
        return self.last(self.teacher(chain(self, self.first(x))))


def with_dropout():
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Dropout(0.3))


def with_noise(net, x):
    return chain(net, x) + torch.randn_like(x) + torch.randn_like(net.last.weight[0])


def checkpointed_blocks(net, x, *, reentrant):
    for block in net.blocks:
        x = checkpoint(block, x, use_reentrant=reentrant)
    return x


def checkpointed_residuals(net, x, *, reentrant):
    def residual(block, x):
        return functional.dropout(x + block(x), 0.2, net.training)

    for block in net.blocks:
        x = checkpoint(residual, block, x, use_reentrant=reentrant)
    return x


def checkpointed_across_the_cut(net, x):
    return checkpoint_sequential([*net.blocks, nn.Identity()], 2, x, use_reentrant=False)


def differentiating(net, x):
    with torch.enable_grad():
        x = x if x.requires_grad else x.requires_grad_()
        return torch.autograd.grad(chain(net, x).tanh().sum(), x, create_graph=True)[0]


MODELS = {
    "branches and skips": partial(Net, branches),
    "max-norm": partial(Net, chain, partial(Block, max_norm)),
    "cached mask": partial(Net, chain, partial(Block, cached_mask)),
    "written argument": partial(Net, with_written_argument, partial(Block, counting)),
    "written list": partial(Net, with_written_list, partial(Block, stacking)),
    "objects": WithObjects,
    "tied": tied,
    "hidden reference": hidden_reference,
    "frozen first half": frozen_first_half,
    "teacher": WithTeacher,
    "BatchNorm": partial(Net, chain, lambda: nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH))),
    "noise": partial(Net, with_noise, with_dropout),
    "checkpointed": partial(Net, partial(checkpointed_blocks, reentrant=False), with_dropout),
    "reentrant": partial(Net, partial(checkpointed_blocks, reentrant=True), with_dropout),
    "checkpointed residuals": partial(Net, partial(checkpointed_residuals, reentrant=False), with_dropout),
    "reentrant residuals": partial(Net, partial(checkpointed_residuals, reentrant=True), with_dropout),
    "checkpointed across the cut": partial(Net, checkpointed_across_the_cut, with_dropout),
    "differentiating": partial(Net, differentiating),
}


@pytest.mark.every_case
@pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad")
@pytest.mark.parametrize("name", MODELS)
def test_the_result_is_that_of_the_unsplit_run(name, tmp_path):
    whole = train(tmp_path / "whole", MODELS[name])
    split = train(tmp_path / "split", MODELS[name], UNTRACED | {"cuts": ["blocks.2"]})
    torch.testing.assert_close(state(split), state(whole))
    assert split.loss == pytest.approx(whole.loss)
    assert not _get_current_function_mode_stack()


@pytest.mark.slow
@pytest.mark.every_case
@pytest.mark.parametrize("how", ["wrapped", "in place", "whole"])
def test_compiled_layers_stay_compiled(how, tmp_path):
    devices = set()

    def backend(graph, inputs):
        devices.update(tensor.device for tensor in inputs if isinstance(tensor, torch.Tensor))
        return graph

    def make():
        net = Net(chain, partial(Block, Block.linear))
        for place, block in enumerate(net.blocks):
            if how == "wrapped":
                net.blocks[place] = torch.compile(block, backend=backend)
            else:
                block.compile(backend=backend)
        return torch.compile(net, backend=backend) if how == "whole" else net

    torch.compiler.reset()
    split = train(tmp_path / "split", make, UNTRACED)
    assert {FIRST, SECOND} <= devices
    torch.compiler.reset()
    torch.testing.assert_close(weights(split), weights(train(tmp_path / "whole", make)))


def test_a_layer_runs_on_its_gpu_without_a_mode_and_leaves_no_hook(tmp_path):
    seen = set()

    def observe(layer, x):
        if type(layer.weight) is nn.Parameter:  # The trials have deferred weights.
            modes = len(_get_current_function_mode_stack())
            seen.add((layer.weight.device.index, x.device.index, torch.cuda.current_device(), modes))
        return layer.linear(x)

    result = train(tmp_path, partial(Net, chain, partial(Block, observe)), UNTRACED)
    assert seen == {(0, 0, 0, 0), (1, 1, 1, 0)}
    assert torch.cuda.current_device() == 0
    plain = Net(chain, partial(Block, observe))
    for layer, untouched in zip(result.model.modules(), plain.modules(), strict=True):
        assert not layer._forward_pre_hooks
        assert not layer._forward_hooks
        assert vars(layer).keys() == vars(untouched).keys()


@pytest.mark.every_case
@pytest.mark.parametrize(
    "changes",
    [
        {"training": {"accumulate": 3, "batch_size": 2, "clip_norm": 0.1}},
        {"exchange": {"codec": "fourbit", "collective": "allgather"}, "strategy": "fedadam"},
        {"exchange": {"codec": "topk", "topology": "ring"}, "parties": 3},
        {"strategy": "scaffold"},
        {"strategy": "ensemble"},
    ],
    ids=["accumulate", "fourbit", "gossip", "scaffold", "ensemble"],
)
def test_what_follows_the_gradient_is_as_in_the_unsplit_run(changes, tmp_path):
    whole = train(tmp_path / "whole", MODELS["branches and skips"], **changes)
    split = train(tmp_path / "split", MODELS["branches and skips"], UNTRACED, **changes)
    torch.testing.assert_close(weights(split), weights(whole))
    assert not any(layer._forward_pre_hooks for layer in split.model.modules())


def stored_split(run_dir):
    return yaml.safe_load((run_dir / "config.yaml").read_text())["parallel"]


def test_the_default_needs_no_trace_and_a_resume_keeps_the_way(tmp_path):
    model = MODELS["branches and skips"]
    train(tmp_path / "run", model, {"stages": 2}, rounds=1)
    resumed = train(tmp_path / "run", model, {"stages": 2}, resume=True)
    assert stored_split(tmp_path / "run")["trace"] is False
    torch.testing.assert_close(weights(resumed), weights(train(tmp_path / "whole", model)))


def printed(capsys):
    """The output in one line, wherever the terminal has wrapped it."""
    return " ".join("".join(capsys.readouterr()).split())


def test_the_header_names_the_way(tmp_path, capsys):
    telemetry = batch_runs.QUIET | {"progress": True}
    train(tmp_path / "untraced", batch_runs.mlp, UNTRACED, telemetry=telemetry, rounds=1)
    assert "2 stages without a trace, which take turns (parallel.trace: false)" in printed(capsys)
    train(tmp_path / "default", batch_runs.mlp, {"stages": 2}, telemetry=telemetry, rounds=1)
    assert "which take turns (parallel.trace: true selects a pipeline)" in printed(capsys)
    train(tmp_path / "traced", batch_runs.mlp, {"stages": 2, "trace": True}, telemetry=telemetry, rounds=1)
    assert "2 traced stages" in printed(capsys)
    assert stored_split(tmp_path / "traced")["trace"] is True


@pytest.mark.parametrize("schedule", ["1f1b", "fill_drain", "zero_bubble"])
def test_a_schedule_without_a_trace_gets_one_warning(schedule, tmp_path, caplog):
    parallel = {"stages": 2, "trace": False, "schedule": schedule}
    train(tmp_path, MODELS["branches and skips"], parallel, rounds=1)
    of_schedule = [warning for warning in warnings_in(caplog) if f"parallel.schedule: {schedule}" in warning]
    assert len(of_schedule) == (0 if schedule == "1f1b" else 1)


def test_a_checkpoint_resumes_whole_traced_or_untraced(tmp_path):
    ways = [UNTRACED, {"stages": 2, "trace": True}, UNTRACED, {}, UNTRACED]
    for done, parallel in enumerate(ways):
        resumed = train(tmp_path / "run", batch_runs.mlp, parallel, rounds=done + 1, resume=done > 0)
    torch.testing.assert_close(weights(resumed), weights(train(tmp_path / "whole", batch_runs.mlp, rounds=5)))


@pytest.mark.parametrize(
    "needs_trace", [{"trace": True}, {"microbatches": 2}, {"checkpointing": "always"}, {"shards": 2}]
)
def test_a_run_that_needs_a_trace_is_refused_with_the_cause_and_the_key(needs_trace, tmp_path):
    with pytest.raises(ModelError, match=r"(?s)if x.mean\(\) > 0.*parallel.trace: false"):
        train(tmp_path, MODELS["branches and skips"], {"stages": 2} | needs_trace)
    if "trace" not in needs_trace:
        with pytest.raises(
            ConfigError, match=f"parallel.trace: false with parallel.{next(iter(needs_trace))}"
        ):
            train(tmp_path, batch_runs.mlp, UNTRACED | needs_trace)


def test_a_loss_over_the_whole_batch_is_exact(tmp_path):
    class Contrastive(Net):
        def forward(self, x, labels):
            logits = super().forward(x)
            return {
                "loss": (logits @ logits.T).logsumexp(1).mean() + functional.cross_entropy(logits, labels)
            }

    rows = [{"x": x, "labels": y} for x, y in zip(*batch_runs.points(13, 0), strict=True)]
    whole, split = (
        batch_runs.train(
            tmp_path / str(len(parallel)),
            partial(Contrastive, chain),
            lambda _: hpc_fl.from_torch(rows, rows),
            device="cuda",
            parties=1,
            parallel=parallel,
        )
        for parallel in ({}, {"stages": 2})
    )
    torch.testing.assert_close(weights(split), weights(whole))


@pytest.mark.parametrize("name", ["noise", "frozen first half"])
def test_the_users_functions_see_one_gpu(name, tmp_path):
    devices = set()

    def local(model, batches, context):
        before = [param.device for param in model.parameters()]
        model.to(context.device)
        assert [param.device for param in model.parameters()] == before
        start = copy.deepcopy(model)
        optimizer = context.optimizer(model.parameters())
        for x, y in batches:
            logits = model(x)
            devices.update([x.device, y.device, logits.device, context.device])
            pairs = zip(model.parameters(), start.parameters(), strict=True)
            proximal = sum((now - then.detach()).square().sum() for now, then in pairs)
            optimizer.zero_grad()
            (functional.cross_entropy(logits, y) + proximal).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()

    def evaluate(model, batches, context):
        x, y = next(iter(batches))
        hidden = model.blocks[3](model.first(x))  # The layers may be called directly.
        devices.update([x.device, hidden.device, context.device])
        return {"loss": functional.cross_entropy(functional.linear(hidden, model.last.weight), y)}

    whole = with_functions(tmp_path / "whole", MODELS[name], local=local, evaluate=evaluate)
    parallel = {"cuts": ["blocks.2"]}
    split = with_functions(tmp_path / "split", MODELS[name], parallel, local=local, evaluate=evaluate)
    assert devices == {FIRST}
    torch.testing.assert_close(weights(split), weights(whole))
    assert split.loss == pytest.approx(whole.loss)


@pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad")
def test_noise_that_a_function_draws_on_two_gpus_never_repeats(tmp_path):
    draws = []

    def local(model, batches, _context):
        for x, _ in batches:
            logits = model(x)
            draws.extend(torch.randn(4, device=gpu).tolist() for gpu in (FIRST, SECOND))
            logits.sum().backward()
            draws.extend(torch.randn(4, device=gpu).tolist() for gpu in (FIRST, SECOND))

    with_functions(tmp_path, MODELS["checkpointed"], {"stages": 2}, local=local)
    assert len(set(map(json.dumps, draws))) == len(draws)


@pytest.mark.parametrize("reentrant", [False, True])
def test_a_function_may_checkpoint_the_model_or_a_layer(reentrant, tmp_path):
    def local(model, batches, context):
        optimizer = context.optimizer(model.parameters())
        for x, y in batches:
            logits = checkpoint(model, x.clone().requires_grad_(), use_reentrant=reentrant)
            optimizer.zero_grad()
            functional.cross_entropy(logits, y).backward()
            checkpoint(model.blocks[3], model.first(x), use_reentrant=reentrant).mean().backward()
            optimizer.step()

    whole = with_functions(tmp_path / "whole", MODELS["noise"], local=local)
    split = with_functions(tmp_path / "split", MODELS["noise"], {"stages": 2}, local=local)
    torch.testing.assert_close(weights(split), weights(whole))


def test_a_function_may_cast_the_model(tmp_path):
    received = []

    def model():
        net = Net(chain)
        net.blocks[3].requires_grad_(False)
        return net

    def local(model, batches, context):
        received.append([(param.dtype, param.device) for param in model.parameters()])
        optimizer = context.optimizer(model.to(context.device, torch.bfloat16).parameters())
        for x, y in batches:
            optimizer.zero_grad()
            functional.cross_entropy(model(x.bfloat16()), y).backward()
            optimizer.step()

    split = with_functions(tmp_path / "split", model, UNTRACED, local=local)
    assert received == received[:1] * 4
    whole = with_functions(tmp_path / "whole", model, local=local)
    torch.testing.assert_close(weights(split), weights(whole))


@pytest.mark.parametrize("parallel", [{}, {"stages": 2}])
def test_a_packed_base_trains_as_its_floats_do(parallel, tmp_path):
    model = partial(network, inputs=5, classes=3)
    expected = train(tmp_path / "floats", partial(model, packed=False))
    assert train(tmp_path / "packed", model, parallel).loss == pytest.approx(expected.loss)


def test_a_partys_state_returns_to_the_gpus_that_held_it(tmp_path):
    places = []

    def local(model, _batches, context):
        if context.state:
            places.append([tensor.device for tensor in context.state["copies"]])
        context.state["copies"] = [model.first.weight.detach(), model.last.weight.detach()]

    with_functions(tmp_path, partial(Net, chain), {"stages": 2}, local=local)
    assert places == [[FIRST, SECOND]] * 2


def test_a_function_may_copy_pickle_and_move_the_model(tmp_path):
    def evaluate(model, batches, _context):
        x, _ = next(iter(batches))
        for twin in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
            torch.testing.assert_close(twin(x), model(x))
            torch.testing.assert_close(twin.to(FIRST)(x), model(x))
            torch.testing.assert_close(twin.cpu()(x.cpu()), model(x).cpu())
        return {"loss": 1.0}

    assert with_functions(tmp_path, partial(Net, chain), {"stages": 2}, evaluate=evaluate).loss == 1


def test_an_error_in_a_layer_leaves_no_mode_and_the_first_gpu_current(tmp_path):
    def interrupt(layer, x):
        if layer.weight.device == SECOND:
            raise KeyboardInterrupt
        return layer.linear(x)

    with pytest.raises(KeyboardInterrupt):
        train(tmp_path, partial(Net, chain, partial(Block, interrupt)), UNTRACED)
    assert not _get_current_function_mode_stack()
    assert torch.cuda.current_device() == 0


def test_an_unknown_cut_is_refused_with_the_layers(tmp_path):
    with pytest.raises(ModelError, match=r"no module 'blocks.7'.*blocks.1"):
        train(tmp_path, partial(Net, chain), UNTRACED | {"cuts": ["blocks.7"]})


@pytest.mark.slow
@pytest.mark.every_case
@pytest.mark.parametrize("framework", [*framework_clients.CLIENTS, "arguments from outside"])
def test_a_framework_neither_gathers_nor_replicates_the_model(framework, tmp_path):
    from accelerate.state import AcceleratorState

    AcceleratorState._reset_state(reset_partial_state=True)
    client = framework_clients.CLIENTS.get(framework)
    if client is None:  # These arguments see both GPUs, and ask for DataParallel.
        arguments = framework_clients.trainer_arguments(tmp_path / "out", FIRST)
        client = partial(framework_clients.with_trainer, arguments=arguments)
    places = set()

    def local(model, batches, context):
        model.last.register_forward_hook(lambda layer, *_: places.add(layer.weight.device))
        client(model, batches, context)

    right = framework_clients.trained_weights(tmp_path / "built-in", device="cuda")
    split = framework_clients.trained_weights(tmp_path / "run", local, device="cuda", parallel={"stages": 2})
    AcceleratorState._reset_state(reset_partial_state=True)
    assert places == {SECOND}
    torch.testing.assert_close(split, right)
