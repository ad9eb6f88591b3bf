"""gloo's sums of GPU tensors, which only a CUDA build of torch has (ProcessGroupGlooCuda.cpp).

As there, the tensors pass through the host, and the group needs a backend for their device.
"""

import warnings

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import _create_work_from_future

_LIBRARY = torch.library.Library("c10d", "IMPL")


def _allreduce(tensors, group, operation, *_):
    (tensor,), options = tensors, dist.AllreduceOptions()
    options.reduceOp = dist.ReduceOp.RedOpType(operation.op())
    backend = dist.ProcessGroup.unbox(group)._get_backend(tensor.device)
    backend.allreduce([on_host := tensor.detach().cpu()], options).wait()
    tensor.detach().copy_(on_host)
    future = torch.futures.Future(devices=[tensor.device])
    future.set_result(tensors)
    return tensors, _create_work_from_future(future).boxed()


def _reduce_scatter(output, source, group, operation, *_):
    (total,), work = _allreduce([source.detach().clone()], group, operation)
    members = dist.ProcessGroup.unbox(group)
    output.detach().copy_(total.chunk(members.size())[members.rank()])
    return output, work


def patch_gloo():
    """Replace the operators. The stand-ins for NCCL never reach them."""
    with warnings.catch_warnings(action="ignore"):  # torch warns of any replaced kernel.
        _LIBRARY.impl("allreduce_", _allreduce, "CUDA")
        _LIBRARY.impl("_reduce_scatter_base_", _reduce_scatter, "CUDA")
