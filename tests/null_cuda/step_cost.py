"""The host's cost of a DDP step on 2 nodes of 8 null GPUs. It exits with 1 if a codec misses a target.

NULL_CUDA_VALUES=0 bash tests/null_cuda/run.sh DIR python -m null_cuda.step_cost [MODEL ...]
"""

import atexit
import gc
import os
import sys
import time
from collections import Counter
from pathlib import Path

import numpy as np
import torch
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

import hpc_fl.ddp
from hpc_fl.compression import OneBit, TopK
from null_cuda import mirrored_job
from null_cuda.replay import Step, step_seconds
from null_cuda.trace import mark, tracing

NODES, STEPS = 2, 9
LINKS = (10, 25, 100, 400)
QUIET_DDP_SECONDS = 5e-3
"""The estimates scale all host times so that plain DDP's step of GPT-2 takes this, as on a quiet server."""
HOOKS = {
    "DDP": lambda *_: None,
    "bf16 hook": lambda model, _: model.register_comm_hook(None, bf16_compress_hook),
    "default": lambda model, optimizer: hpc_fl.ddp.compress(model, optimizer=optimizer),
    "1-bit": lambda model, _: hpc_fl.ddp.compress(model, OneBit()),
    "top-k 1%": lambda model, _: hpc_fl.ddp.compress(model, TopK(ratio=0.01)),
}
HOST_TARGETS = {"gpt2": {"default": 2, "1-bit": 2.5, "top-k 1%": 2.5}, "gpt2xl": {"default": 3}}
_ALIVE = []
"""All trainings. Memory that one of them freed would lower the peak of the next."""
_PACKAGE = str(Path(hpc_fl.__file__).parent)
_ON_DEVICE = ("kernel", "d2d")
_IGNORED = ("event_create", "malloc", "pin", "memset", "sync_event", "query")
_VARYING = ("record", "wait")
"""The allocator's events differ between steps, so only the stretches between the other calls are timed."""


class _MarkBytes(TorchDispatchMode):
    """Marks each of torch's operators with the bytes that it moves."""

    def __torch_dispatch__(self, op, types, args=(), kwargs=None):
        mark("begin")
        out = op(*args, **(kwargs or {}))
        given = list(filter(torch.is_tensor, tree_leaves((args, kwargs))))
        made = [one for one in filter(torch.is_tensor, tree_leaves(out)) if all(one is not x for x in given)]
        name = str(op).split(".")[1]
        nbytes = sum(one.nbytes for one in given + made) * (1.75 if "fused" in name else 1)
        rewrites = name.endswith("_") and name not in ("copy_", "fill_", "zero_") and given
        mark("end", nbytes + (given[0].nbytes if rewrites else 0))
        return out


def _settled_memory():
    """Return the bytes in use, once torch has let go of the tensors of past collectives."""
    time.sleep(0.3)  # NCCL's watchdog looks every 100 ms, and the next collective frees what it has found.
    torch.distributed.all_reduce(torch.empty(1, device="cuda"))
    return torch.cuda.memory_allocated()


class Training:
    """One variant's model, which has taken enough steps for its buckets to be fixed."""

    def __init__(self, model, hook, dtype=torch.float32):
        _ALIVE.append(self)
        before = _settled_memory()
        self.model = DistributedDataParallel(mirrored_job.Decoder(model, dtype), init_sync=False)
        self.parameters = list(self.model.parameters())
        self.x = torch.empty((), device="cuda")
        self.optimizer = torch.optim.AdamW(self.parameters, fused=True)
        HOOKS[hook](self.model, self.optimizer)
        self.traces = []
        for _ in range(3):
            self.step()
        _settled_memory()
        torch.cuda.reset_peak_memory_stats()
        self.step()
        self.model_sizes = (torch.cuda.max_memory_allocated() - before) / sum(
            one.nbytes for one in self.parameters
        )
        self.buckets = len(self.model.reducer._get_zeros_like_grad_buckets())

    def step(self):
        self.model(self.x).backward(self.x)
        torch.nn.utils.clip_grad_norm_(self.parameters, 1.0)
        self.optimizer.step()
        self.optimizer.zero_grad()

    def python_calls(self):
        """Count a step's calls of Python functions: all, our own, and exports by DLPack."""
        calls = Counter()

        def count(frame, event, _):
            if event == "call":
                calls["all"] += 1
                calls["own"] += frame.f_code.co_filename.startswith(_PACKAGE)
                calls["exports"] += frame.f_code.co_name == "__dlpack__"

        sys.setprofile(count)
        self.step()
        sys.setprofile(None)
        return calls

    def trace_a_step(self):
        with tracing() as calls:
            mark("step")
            self.step()
            mark("step ends")
        self.traces.append([one for one in calls if one.kind not in _IGNORED])

    def _kernel_bytes(self):
        """Return the bytes of each kernel of a step, or None for those that are not torch's."""
        with tracing() as calls, _MarkBytes():
            self.step()
        sizes = []
        first = 0
        for call in calls:
            if call.kind in _ON_DEVICE:
                sizes.append(None)
            elif call.name == "begin":
                first = len(sizes)
            elif call.name == "end" and (count := len(sizes) - first):
                sizes[first:] = [call.first / count] * count
        return sizes

    def typical_step(self):
        """Return the calls of a step, each with the median of the host's time before it."""
        times = np.array(
            [[one.seconds for one in calls if one.kind not in _VARYING] for calls in self.traces]
        )
        gaps = iter(np.median(np.diff(times, prepend=times[:, :1]), 0))
        sizes = iter(self._kernel_bytes())
        return [
            Step(
                one,
                0 if one.kind in _VARYING else next(gaps),
                next(sizes) if one.kind in _ON_DEVICE else None,
            )
            for one in self.traces[-1]
        ]


def verdict(name, value, target):
    print(f"{name}: {value:.3g}, at most {target}: {'holds' if value <= target else 'FAILS'}")
    return value <= target


def measure(model):
    """Print a model's table, and return whether each target holds."""
    trainings = {hook: Training(model, hook) for hook in HOOKS}
    gc.freeze()
    atexit.register(gc.unfreeze)  # Triton would report its frozen objects as leaks.
    for _ in range(STEPS):
        for training in trainings.values():  # They take turns, so that other load hits all alike.
            training.trace_a_step()
    steps = {hook: training.typical_step() for hook, training in trainings.items()}
    host = {hook: sum(one.seconds for one in calls) for hook, calls in steps.items()}
    plain = trainings["DDP"].python_calls()
    calls = {}
    estimates = {}
    print(f"\n{model}, {trainings['DDP'].buckets} buckets. Calls are per bucket, beyond DDP's own.")
    for hook, training in trainings.items():
        calls[hook] = {
            kind: (count - plain[kind]) / training.buckets for kind, count in training.python_calls().items()
        }
        line = f"{hook:10} host {1e3 * host[hook]:6.1f} ms, {host[hook] / host['DDP']:5.2f} of DDP's; calls "
        line += ", ".join(f"{kind} {count:.0f}" for kind, count in calls[hook].items())
        if model == "gpt2":
            estimates[hook] = {
                gbit: step_seconds(steps[hook], NODES, gbit, QUIET_DDP_SECONDS / host["DDP"])
                for gbit in LINKS
            }
            line += "; estimated ms: " + ", ".join(
                f"{1e3 * one:.1f} at {gbit} Gbit/s" for gbit, one in estimates[hook].items()
            )
        print(line)
    for hook, target in HOST_TARGETS[model].items():
        yield verdict(f"host time against DDP's, {hook}", host[hook] / host["DDP"], target)
    for kind, target in (("all", 500), ("own", 100), ("exports", 0)):
        yield verdict(f"calls per bucket, {kind}", calls["default"][kind], target)
    if estimates:
        for baseline, gbit, target in (("DDP", 400, 1.1), ("bf16 hook", 100, 0.9)):
            ratio = estimates["default"][gbit] / estimates[baseline][gbit]
            yield verdict(f"estimated step against {baseline} at {gbit} Gbit/s", ratio, target)
    for dtype in (torch.float32, torch.bfloat16):
        ours, theirs = (Training(model, hook, dtype) for hook in ("default", "DDP"))
        above = ours.model_sizes - theirs.model_sizes
        print(f"a steady step's peak memory above DDP's in {dtype}: {above:.2f} model sizes")


if __name__ == "__main__":
    if os.environ.get("NULL_CUDA_VALUES") != "0":
        sys.exit("Set NULL_CUDA_VALUES=0, because these models are too large for values.")
    mirrored_job.start(NODES)
    holds = [one for model in sys.argv[1:] or HOST_TARGETS for one in measure(model)]
    sys.stdout.flush()
    os._exit(not all(holds))  # The mirrored peers cannot take part in an orderly end.
