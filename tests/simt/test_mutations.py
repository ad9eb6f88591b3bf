"""Mutation tests: the kernel checks detect each of these faults, injected into a copy of a kernel."""

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest
from laws.kernels import HOSTILE, LAWS
from simt.interpreter import SOURCES, Order, SimtError, build
from simt.subject import subject

from hpc_fl.errors import HpcFlError


class Mutation(NamedTuple):
    where: str
    old: str
    new: str
    file: str
    law: str


MUTATIONS = [
    Mutation(
        "common.cuh",
        "counts[j] = all - counts[j];\n    }\n    __syncthreads();",
        "counts[j] = all - counts[j];\n    }",
        "threshold",
        "threshold",
    ),
    Mutation(
        "common.cuh",
        "shared.tile = atomicAdd",
        "shared.tile = blockIdx.x + 0 * atomicAdd",
        "threshold",
        "threshold",
    ),
    Mutation("topk.cu", "m == threshold)", "m == threshold + 1)", "topk", "topk"),
    Mutation("topk.cu", "equal >= ties)", "equal > ties)", "topk", "topk"),
    Mutation(
        "topk.cu",
        "    __syncthreads();\n    find_digit(bins, rank",
        "    find_digit(bins, rank",
        "topk",
        "topk",
    ),
    Mutation("topk.cu", "bad |= m >= INFINITE;", "", "topk", "not_finite"),
    Mutation("sign.cu", "(lane() & 3) * 8", "(lane() & 3) * 8 + 8", "sign", "sign"),
    Mutation("sign.cu", "partials[chunk.number + s] = sum", "partials[chunk.number] = sum", "sign", "sign"),
    Mutation("quantize.cu", "x += rule.key1;", "", "quantize", "quantize"),
    Mutation("rounding.cu", "counts[q] >= squares", "counts[q] > squares", "rounding", "rounded"),
    Mutation("chunks.cu", "same < ties)", "same <= ties)", "chunks", "chunks"),
    Mutation("sparse.cu", "a.indices[i - 1] != b.indices[j]", "true", "sparse", "merge"),
    Mutation("sparse.cu", "index <= before", "index < before", "sparse", "scatter"),
    Mutation("index.cu", "d <= 4 && p >= d", "d <= 3 && p >= d", "index", "gaps"),
]


def caught(folder: Path, law: str) -> bool:
    """Return whether the law fails at a small or a larger size, in any scheduling order."""
    for order in Order:
        on = subject(folder, order)
        try:
            for n in (257, 5003):
                LAWS[law](on, n)
            if law in HOSTILE:
                HOSTILE[law](on)
        except AssertionError, SimtError, HpcFlError, pytest.fail.Exception:
            return True
    return False


@pytest.mark.slow
@pytest.mark.parametrize("mutation", MUTATIONS, ids=[f"{m.where}: {m.new[-40:] or m.old}" for m in MUTATIONS])
def test_injected_fault_is_detected(
    tmp_path: Path, mutation: Mutation, need: Callable[[object, str], None]
) -> None:
    need(shutil.which("g++"), "g++")
    shutil.copytree(SOURCES, tmp_path, dirs_exist_ok=True)
    spoilt = tmp_path / mutation.where
    assert spoilt.read_text().count(mutation.old) == 1, "the source has changed: update the mutation"
    spoilt.write_text(spoilt.read_text().replace(mutation.old, mutation.new))
    build(tmp_path, (mutation.file,), sources=tmp_path)
    assert caught(tmp_path, mutation.law)
