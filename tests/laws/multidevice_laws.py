"""Statements that must give the same result on split tensors as on plain ones, on any devices."""

import copy
import warnings

import torch

from hpc_fl.core.multidevice import HostFallbackWarning, MultiDeviceTensor
from hpc_fl.training.optim import ELEMENTWISE, OptimizerSpec

N = 12

# x, y: (N,) and rows, other: (4, N), each with a split of its own. p: (N,), w: (4,) and i: (3,) are plain.
LOCAL = """
x + y | x * p | p - x | 2 - x | 2 / x | x**2 | 2**x | x // 0.3 | x % 0.3 | x > y | ~(x > 0) & (y < 0)
rows * w[:, None] | rows - x | x / x.norm() | x * y[-1] | x * torch.tensor(2.0) | x[:, None] * y
torch.where(x > 0, x, 0.0) | torch.where(p > 0, p, y) | x.clamp(min=y) | torch.max(x, y) | x.frexp()
x.log().nan_to_num() | x.log().isfinite() | x.long() << 2 | x.half() * y[0] | x.int() + y.double()
x.add_(y, alpha=2) | x.lerp_(y, 0.3) | x.addcdiv_(y, p) | p.mul_(x) | rows.sub_(x) | rows[1].add_(rows[2])
x.zero_() | x.fill_(y[-1]) | x.masked_fill_(y > 0, 3) | x.mul_(x) | x.gt_(0) | x.square_() | x.data.neg_()
torch.add(x, p, out=y) | torch.sub(x, y, out=p) | torch.neg(p, out=x) | torch.sub(y, x, out=x)
torch.abs(x, out=p.new_empty(0)) | torch.sum(rows, 0, out=x) | torch.mv(rows.t(), w, out=x)
torch.cat([x[5:], x[:5]], out=y) | torch.zeros(N, out=x) | torch.matmul(w, rows, out=x)
x.copy_(y) | x.copy_(p.cpu()) | p.copy_(x) | rows.copy_(x) | x.clone().zero_() | x.to(x.device).zero_()
x.to("cpu", torch.float64) | x.tolist() | x.numpy(force=True) | x.type_as(i) | rows.t().contiguous().zero_()
torch.ones_like(rows.t()) | torch.full_like(x, 3, dtype=torch.int8) | x.new_zeros(2, N) | x.new_ones(3)
x.new_tensor([1, 2]) | copy.deepcopy(x).neg_() | copy.copy(x).neg_()
x[2:9].neg_() | x[1::3].neg_() | x[-2].neg_() | x[7:3] | rows[1:, 3:].neg_() | rows[:, 5].neg_()
rows.t()[2:].neg_() | rows.view(-1)[5:30].neg_() | rows.view(2, 2, N).permute(2, 0, 1).neg_()
rows[:, 1:].flatten() | rows.t().reshape(-1).neg_() | x[None, :, None].squeeze().neg_()
x.view(torch.int32).bitwise_not_() | x.view(torch.uint8) | x.expand(3, N) | x.unsqueeze_(0) | rows.t_()
[part.neg_() for part in x.split(5)] | rows.chunk(3, 1) | list(rows) | x.split([2, 0, 10]) | x.view(1, -1)
torch.cat([x, p, y.double()]) | torch.cat([rows, x[None]]) | torch.cat([rows, other], 1) | x.repeat(2, 2)
torch.stack([p, x, y]) | torch.stack([x, y], 1) | torch.cat([x]).neg_() | torch.cat([p[:0], rows])
x.sum() | rows.sum(0) | rows.sum(1, keepdim=True) | (x > 0).sum() | x.sum(dtype=torch.float64) | x.prod()
rows.mean() | rows.mean(0) | rows.mean(-1) | x.log().nansum() | x.half().sum() | rows.count_nonzero(1)
x.norm() | rows.norm(dim=1) | x.norm(1) | x.norm(0) | x.norm(torch.inf) | rows.norm(dim=0) | x.dist(y)
rows.std(0) | rows.var(1, correction=0) | torch.std_mean(x) | x.logsumexp(0) | rows.softmax(0) | x.aminmax()
x.max() | x.log().max() | rows.min(1) | rows.max(0) | rows.argmax() | x.sign().argmin() | rows.amax(1)
(rows > 1).any(1) | (x > -9).all() | torch.equal(x, x.clone()) | torch.equal(x, y) | torch.allclose(x, p)
rows.sort(0) | rows.median(0) | rows.kthvalue(2, 0) | rows.topk(2, 0) | x.topk(5) | rows.topk(3, 1, False)
x.kthvalue(4) | x.median() | rows.median() | x.log().median() | x.round().kthvalue(7).values
x.log().kthvalue(4).values | x.cumsum(0) | rows.cumsum_(1) | rows.cumsum(0) | (x > 0).cumsum(0)
x @ y | p @ x | rows @ x | w @ rows | rows @ other.t() | w.diag() @ rows | rows.t() @ other | x.outer(w)
x.addmv_(rows.t(), w, beta=0.5, alpha=2) | p.addmv_(rows.t(), w) | w.addmv(rows, x, beta=0)
other.addmm_(w.diag(), rows) | torch.addmm(x, w.diag(), rows) | torch.cosine_similarity(rows, x[None])
rows[[2, 0]] | rows[w > 0] | rows[w > 99] | x[i] | x[-i] | x[i.cpu()] | rows[:, i] | x[i[:0]] | x[i.diag()]
x[y > 0] | p[y > 0] | rows[:, p > 0] | rows[other > 0] | rows.t()[:, [1]] | x.masked_select(y > 0)
rows.index_select(1, i) | (x > 0).nonzero() | x.gather(0, i) | rows.gather(0, other.argsort(0))
x[2:9] = y[1:8] | x[3:] = 1 | p[:] = x | rows[1] = x | rows[[0, 3]] = other[:2] | rows[w > 0] = x
rows[w > 0] = torch.nan | x[i] = w[:3] | x[i] = 0 | rows[:, i] = w[:, None] | x[y > 0] = p[y > 0]
x[y > 0] *= 2 | rows[other > 0] = 0 | rows[:, y > 0] = 0 | rows[[1]] = 2 | p[i] = x[i] | x[-1] = 3
x.index_add_(0, i // 4, w[:3], alpha=2) | x.index_copy(0, i, w[:3]) | rows.index_fill_(1, i, 7)
rows.index_add_(0, i % 4, other[:3]) | x.scatter_(0, i, w) | x.scatter(0, i, 2.0) | x.scatter_add_(0, i, w)
rows.scatter_(0, other.argsort(0), other) | torch._foreach_norm([x, p]) | torch._foreach_zero_([x, p])
torch._foreach_add_([x, p], [y, y], alpha=2) | torch._foreach_mul([x, w], [2, 3])
"""
ON_HOST = "x.sort() | x.roll(2) | rows.tril_() | rows[i % 4, i] | rows[other > 0] *= 2 | x.cumprod_(0)"
INVALID = """
x + p[1:] | x + torch.cat([p, p]) | x.add_(rows) | x.copy_(torch.cat([p, p])) | x.long().add_(y) | x[N]
x[i + N] | x[i + N] = 0 | x[torch.cat([p, p]) > 0] | x[i] = w | rows[[0]] = torch.cat([p, p]) | x.sum(1)
x @ torch.cat([p, p]) | x @ y.double() | x.view(5) | x.topk(N + 1) | x.kthvalue(0) | x.split([2, 2])
torch.stack([x, torch.cat([p, p])]) | x.item() | bool(x) | x.index_add_(0, i, w) | x.expand(2, N).add_(1)
torch.cat([x[:5], x[5:]], out=y.long()) | x.long().mean() | x[w] | x.index_select(0, w)
"""


def statements(table):
    return [statement for line in table.strip().splitlines() for statement in line.split(" | ")]


def split(tensor, cuts, devices, dim=-1):
    """Copy a tensor into parts that alternate between the devices."""
    pieces = tensor.tensor_split(sorted(cuts), dim)
    parts = [piece.contiguous().to(devices[k % len(devices)], copy=True) for k, piece in enumerate(pieces)]
    return MultiDeviceTensor(parts, dim)


def operands(seed, cuts=(), devices=("cpu",)):
    random = torch.Generator().manual_seed(seed)
    shapes = {"x": (N,), "y": (N,), "rows": (4, N), "other": (4, N), "p": (N,), "w": (4,)}
    tensors = {name: torch.randn(shape, generator=random) for name, shape in shapes.items()}
    tensors["i"] = torch.randperm(N, generator=random)[:3]
    tensors = {name: tensor.to(devices[0]) for name, tensor in tensors.items()}
    return tensors | {name: split(tensors[name], at, devices) for name, at in zip(shapes, cuts, strict=False)}


def on_host(value):
    if isinstance(value, list | tuple):
        return [on_host(item) for item in value]
    return value.cpu() if isinstance(value, torch.Tensor) else value


def execute(statement, tensors):
    """Return the statement's value and all operands afterwards, which shows writes through views."""
    names = {"torch": torch, "copy": copy, "N": N, "result": None, **tensors}
    exec(statement if "= " in statement else f"result = {statement}", names)
    return on_host([names["result"], *tensors.values()])


def matches_plain(statement, seed, cuts, devices=("cpu",), falls_back=False):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        expected = execute(statement, operands(seed))
        found = execute(statement, operands(seed, cuts, devices))
    fallbacks = [str(warning.message) for warning in caught if warning.category is HostFallbackWarning]
    assert bool(fallbacks) == falls_back, (statement, fallbacks)
    torch.testing.assert_close(found, expected, equal_nan=True, msg=lambda text: f"{statement}: {text}")


OPTIMIZERS = [
    *((name, {"foreach": foreach}) for name in sorted(ELEMENTWISE) for foreach in (False, True)),
    ("SGD", {}),
    ("SGD", {"momentum": 0.9, "nesterov": True, "weight_decay": 0.1}),
    ("SGD", {"momentum": 0.9, "fused": True}),
    ("AdamW", {"amsgrad": True, "fused": True}),
    ("Adafactor", {}),
    ("Muon", {}),
    ("LBFGS", {"max_iter": 3, "line_search_fn": "strong_wolfe"}),
]


def optimizer_matches_plain(name, options, devices=("cpu",)):
    """Step a tall and a wide tensor-parallel weight, and a plain weight on the last device."""

    def train(weights):
        parameters = [torch.nn.Parameter(weight) for weight in weights]
        stepper = OptimizerSpec(name, options).stepper(parameters, 0.1)

        def closure():
            for parameter in parameters:
                parameter.grad = parameter.detach().sinh()
            return sum(parameter.detach().cosh().sum().cpu() for parameter in parameters)

        for _ in range(3):
            closure()
            stepper.step(closure)
        return on_host([parameter.detach() for parameter in parameters])

    random = torch.Generator().manual_seed(0)
    tall, wide, plain = (torch.randn(shape, generator=random) for shape in ((6, 3), (4, 7), (2, 2)))
    with warnings.catch_warnings(action="error", category=HostFallbackWarning):
        found = train(
            [split(tall, [3], devices, 0), split(wide, [1], devices, 0), plain.clone().to(devices[-1])]
        )
    tolerance = 1e-2 if name == "Muon" else 1e-5  # Muon orthogonalises in bf16
    torch.testing.assert_close(found, train([tall, wide, plain]), atol=tolerance, rtol=0)
