"""The operators of SyncBatchNorm, which torch implements for CUDA only."""

import torch


def _per_channel(values, x):
    return values.view(-1, *[1] * (x.dim() - 2))


def _other_dimensions(x):
    return [0, *range(2, x.dim())]


def _stats(x, eps):
    variance, mean = torch.var_mean(x.float(), _other_dimensions(x), correction=0)
    return mean, (variance + eps).rsqrt()


def _gather_stats(_x, means, invstds, running_mean, running_var, momentum, eps, counts):
    total = counts.sum()
    shares = (counts / total).view(-1, 1)
    mean = (shares * means).sum(0)
    variance = (shares * (invstds**-2 - eps + (means - mean) ** 2)).sum(0)
    for running, value in ((running_mean, mean), (running_var, variance * total / (total - 1))):
        if running is not None:
            running.lerp_(value.to(running.dtype), momentum)
    return mean, (variance + eps).rsqrt()


def _normalize(x, weight, bias, mean, invstd, _eps):
    y = (x - _per_channel(mean, x)) * _per_channel(invstd if weight is None else invstd * weight, x)
    return (y if bias is None else y + _per_channel(bias, x)).to(x.dtype)


def _backward_reduce(dy, x, mean, invstd, *_):
    sum_dy = dy.float().sum(_other_dimensions(x))
    sum_dy_xmu = (dy * (x - _per_channel(mean, x))).sum(_other_dimensions(x))
    return sum_dy, sum_dy_xmu, sum_dy_xmu * invstd, sum_dy.clone()


def _backward(dy, x, mean, invstd, weight, sum_dy, sum_dy_xmu, counts):
    total = counts.sum()
    along_x = (x - _per_channel(mean, x)) * _per_channel(invstd**2 * sum_dy_xmu / total, x)
    scale = _per_channel(invstd if weight is None else invstd * weight, x)
    return ((dy - _per_channel(sum_dy / total, x) - along_x) * scale).to(x.dtype)


KERNELS = {
    "batch_norm_stats": _stats,
    "batch_norm_gather_stats_with_counts": _gather_stats,
    "batch_norm_elemt": _normalize,
    "batch_norm_backward_reduce": _backward_reduce,
    "batch_norm_backward_elemt": _backward,
}
