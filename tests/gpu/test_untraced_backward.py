"""Python code in the backward pass of a split without a trace gives the unsplit model's gradients."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.overrides import _get_current_function_mode_stack
from torch.utils.checkpoint import checkpoint
from untraced_models import FIRST, SECOND, WIDTH, Net, chain, samples, split_of, whole_and_split, with_dropout

pytestmark = [pytest.mark.gpus(2), pytest.mark.every_case]


def gradients(model, forward=None):
    """Return the gradients of two steps, and the numbers that would be drawn next."""
    for _ in range(2):
        outputs = model(samples()) if forward is None else forward(model)
        outputs.square().sum().backward()
    assert torch.cuda.current_device() == 0
    found = {name: param.grad.cpu() for name, param in model.named_parameters() if param.grad is not None}
    return found | {"next numbers": torch.rand(3, device=FIRST).cpu()}


def assert_unsplit_gradients(module, forward=None):
    expected, found = whole_and_split(module, partial(gradients, forward=forward))
    torch.testing.assert_close(found, expected)
    assert not _get_current_function_mode_stack()


def joined(net, x, saved):
    def join(block, *features):
        return block(functional.dropout(torch.stack(features).sum(0), 0.2))

    features = [x]
    for block in net.blocks:
        features.append(saved(partial(join, block), *features))
    return features[-1]


def in_closure(net, x, saved):
    condition = x.detach()
    for block in net.blocks:
        x = saved(lambda h, block=block: block(condition * functional.dropout(h, 0.2)), x)
    return x


def from_the_first_gpu(net, x, saved):
    return sum(saved(lambda h, block=block: functional.dropout(block(h), 0.2), x) for block in net.blocks)


def backwards(net, x, saved):
    for block in reversed(net.blocks):
        x = saved(lambda h, block=block: functional.dropout(h @ block[0].weight, 0.2), x)
    return x


def nested(net, x, saved, inner):
    def pair(blocks, h):
        for block in blocks:
            h = checkpoint(block, functional.dropout(h, 0.2), use_reentrant=inner)
        return h

    for blocks in (net.blocks[::2], net.blocks[1::2]):
        x = saved(partial(pair, blocks), x)
    return x


@pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad")
@pytest.mark.parametrize("reentrant", [False, True])
@pytest.mark.parametrize(
    "body",
    [joined, in_closure, from_the_first_gpu, backwards, *(partial(nested, inner=r) for r in (False, True))],
)
def test_checkpointed_code_is_recomputed_with_its_masks(body, reentrant):
    assert_unsplit_gradients(Net(partial(body, saved=partial(checkpoint, use_reentrant=reentrant))))


@pytest.mark.parametrize("reentrant", [False, True])
@pytest.mark.parametrize("start", [0, 3])
def test_a_function_may_checkpoint_its_own_code_from_either_gpu(start, reentrant):
    def forward(model):
        def rest(h):
            return functional.dropout(model.blocks[2](h) @ model.last.weight.T, 0.2)

        hidden = model.first(samples()) @ model.blocks[start][0].weight
        return checkpoint(rest, hidden.to(model.blocks[start][0].weight.device), use_reentrant=reentrant)

    assert_unsplit_gradients(Net(chain), forward)


def test_a_forward_pass_may_differentiate_checkpointed_code():
    def body(net, x):
        energy = joined(net, x, partial(checkpoint, use_reentrant=False)).sum()
        return net.blocks[3](torch.autograd.grad(energy, x, create_graph=True)[0])

    assert_unsplit_gradients(Net(body))


class Checkpointing(nn.Module):
    def __init__(self, wrap=None):
        super().__init__()
        self.inner = with_dropout() if wrap is None else wrap(with_dropout())

    def forward(self, x):
        return checkpoint(self.inner, x, use_reentrant=False)


def test_a_layer_may_checkpoint_its_parts():
    assert_unsplit_gradients(Net(chain, Checkpointing))


@pytest.mark.slow
@pytest.mark.parametrize("breaks", [False, True])
def test_a_layer_may_checkpoint_a_compiled_function(breaks):
    @torch.compile(backend="aot_eager", fullgraph=not breaks)
    def compiled(x, weight):
        for _ in range(2):
            x = (x @ weight).sin().cos()
            if breaks:  # In a loop, this leaves the whole function to Python.
                torch._dynamo.graph_break()
        return x

    class Layer(nn.Linear):
        def forward(self, x):
            return checkpoint(compiled, x, self.weight, use_reentrant=False)

    torch.compiler.reset()
    assert_unsplit_gradients(Net(chain, partial(Layer, WIDTH, WIDTH)))


@pytest.mark.slow
def test_a_compiled_function_between_the_layers_may_join_two_gpus():
    join = torch.compile(lambda late, early: (late.sin() * early).cos(), backend="aot_eager")
    torch.compiler.reset()
    assert_unsplit_gradients(Net(lambda net, x: checkpoint(join, chain(net, x), x, use_reentrant=False)))


class Product(torch.autograd.Function):
    @staticmethod
    def forward(ctx, factor, left, right):
        ctx.save_for_backward(left, right)
        ctx.factor = factor
        return factor * left * right

    @staticmethod
    def backward(ctx, gradient):
        left, right = ctx.saved_tensors
        noisy = functional.dropout(ctx.factor * gradient, 0.2)
        return None, right * noisy, left * noisy


class StraightThrough(torch.autograd.Function):
    @staticmethod
    def forward(_ctx, _source, values):
        return values

    @staticmethod
    def backward(_ctx, gradient):
        gradient.get_device()  # A kernel's wrapper may end with this call.
        return gradient, None


def with_product(net, x):
    return Product.apply(2.0, x, chain(net, x))


def with_straight_through(net, x):
    x = checkpoint(net.blocks[0], x, use_reentrant=False)
    return StraightThrough.apply(x, net.blocks[3](x).detach())


def with_hooks(net, x):
    late = chain(net, x)
    mask = late.detach().sign()
    x.register_hook(lambda gradient: mask * gradient)
    late.register_hook(lambda gradient: x.detach() * gradient + torch.randn_like(gradient))
    return late


@pytest.mark.parametrize("body", [with_product, with_straight_through, with_hooks])
def test_custom_functions_and_hooks_may_join_two_gpus(body):
    assert_unsplit_gradients(Net(body))


def test_the_hooks_of_parameters_and_modules_may_read_a_weight_of_another_gpu():
    def forward(model):
        weight = model.blocks[3][0].weight
        other = model.blocks[0][0].weight
        if not weight._backward_hooks:
            with torch._C.DisableTorchFunction():  # As when the model is built.
                weight.register_hook(lambda gradient: gradient + other)
            model.blocks[3][1].register_full_backward_hook(lambda _, inputs, _outputs: (inputs[0] @ other,))
        return model(samples())

    assert_unsplit_gradients(Net(chain), forward)


def test_a_default_device_stays_in_effect():
    with torch.device(FIRST):
        modes = _get_current_function_mode_stack()
        expected, found = whole_and_split(Net(with_hooks), gradients)
        assert _get_current_function_mode_stack() == modes
    torch.testing.assert_close(found, expected)


def test_an_error_in_the_backward_pass_leaves_the_generators_and_no_mode():
    def fail(_gradient):
        raise KeyboardInterrupt

    def states_around_failure(model):
        outputs = model(samples())
        outputs.register_hook(fail)
        before = torch.cuda.get_rng_state(SECOND)
        with pytest.raises(KeyboardInterrupt):
            outputs.sum().backward()
        return before, torch.cuda.get_rng_state(SECOND)

    _, (before, after) = whole_and_split(Net(chain), states_around_failure)
    assert torch.equal(before, after)
    assert not _get_current_function_mode_stack()


def test_a_draw_that_the_split_cannot_see_differs_in_each_backward_pass():
    module = Net(chain)
    split = split_of(module)
    drawn = []

    def draw(gradient):
        with torch._C.DisableTorchFunction():  # As in a scripted function, or a kernel.
            drawn.append(torch.randn_like(gradient).cpu())

    module.last.weight.register_hook(draw)
    with split.running():
        for _ in range(3):
            module.eval()(samples()).sum().backward()
    assert len({float(numbers.sum()) for numbers in drawn}) == 3
