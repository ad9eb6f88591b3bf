"""The host's time for a step of GPT-2 that is split without a trace, compared with the unsplit model."""

import time
from collections.abc import Callable
from copy import deepcopy
from importlib.util import find_spec
from typing import Any, Final

import torch
from torch import Tensor, nn

from benchmarks import BenchmarkOptions
from hpc_fl.bench.record import Record, interleave
from hpc_fl.core.slots import named_tensors
from hpc_fl.core.telemetry.track import say
from hpc_fl.parallel.options import PipelineOptions
from hpc_fl.parallel.untraced import UntracedSplit, make_untraced_plan

TARGET: Final = 1.3
_TOKENS: Final = 32
"""The length of a sample. The host's work does not depend on it."""


def host_time(opts: BenchmarkOptions) -> list[Record]:
    """Time the calls of a forward pass, a backward pass and fused AdamW, without waiting for the GPUs."""
    stages = opts.number("stages")
    if torch.cuda.device_count() < stages or find_spec("transformers") is None:
        say(f"bench parallel: case=untraced is not measured, because it needs {stages} GPUs and transformers")
        return []
    import transformers

    hugging_face: Any = transformers
    gpus = tuple(torch.device("cuda", index) for index in range(stages))
    whole = hugging_face.GPT2LMHeadModel(hugging_face.GPT2Config(n_layer=opts.number("layers"))).train()
    module = deepcopy(whole)
    split = UntracedSplit(module, make_untraced_plan(module, PipelineOptions(stages, gpus), [1.0] * stages))
    split.place(named_tensors(module).items())

    tokens = torch.randint(whole.config.vocab_size, (2, _TOKENS)).to(gpus[0])
    steps = (
        _timed_step(whole.to(gpus[0]), _backward, tokens),
        _timed_step(module, split.around(_backward), tokens),
    )
    unsplit_seconds, split_seconds = interleave(*steps, times=opts.number("times"), warmup=3)
    n = sum(param.numel() for param in whole.parameters())
    case = f"host time of GPT-2, {stages} stages without a trace"
    return [Record.of(case, split_seconds, "unsplit", unsplit_seconds, TARGET, n=n)]


def _backward(module: nn.Module, tokens: Tensor) -> None:
    module(input_ids=tokens, labels=tokens).loss.backward()


def _timed_step(
    module: nn.Module, backward: Callable[[nn.Module, Tensor], None], tokens: Tensor
) -> Callable[[], float]:
    """Return a function that takes a step on idle GPUs, and returns the seconds until its calls are made."""
    optimizer = torch.optim.AdamW(module.parameters(), fused=True)

    def step() -> float:
        for gpu in range(torch.cuda.device_count()):
            torch.cuda.synchronize(gpu)
        start = time.perf_counter()
        backward(module, tokens)
        optimizer.step()
        optimizer.zero_grad()
        return time.perf_counter() - start

    return step
