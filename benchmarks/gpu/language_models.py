"""A rank's part of the case ``jobs``: AdamW under bf16 autocast, from random weights, on drawn tokens."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

import hpc_fl
from benchmarks.gpu import device
from benchmarks.gpu.workers import Result, Run


class Model(NamedTuple):
    """A causal language model of transformers, and how it is trained. ``parties`` of 0 means one a rank."""

    architecture: str
    config: Mapping[str, Any]
    batch: int
    length: int
    strategy: str = "fedavg"
    lora: bool = False
    parties: int = 0


_LLAMA_1B: Final = {
    "vocab_size": 128256,
    "hidden_size": 2048,
    "intermediate_size": 8192,
    "num_hidden_layers": 16,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "tie_word_embeddings": True,
}
MODELS: Final = {
    "gpt2": Model("gpt2", {}, batch=8, length=1024),
    "llama1b": Model("llama", _LLAMA_1B, batch=4, length=1024, strategy="diloco"),
    "lora7b": Model("llama", {}, batch=4, length=512, lora=True, parties=4),
}
_TINY: Final = {"vocab_size": 256, "hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
_LEARNING_RATE: Final = 1e-4
_TRAINING_ROWS: Final = 1024
_TEST_ROWS: Final = 16


class _Job(NamedTuple):
    """A run with its model, its ranks, and the rows of tokens of its parties and its test set."""

    run: Run
    model: Model
    world: Any
    shares: tuple[Tensor, ...]
    test: Tensor


def measure(run: Run, folder: Path) -> Result:
    """Make a run on this rank, and return its figures on rank 0. Memory is that of the fullest rank."""
    from mpi4py import MPI

    from benchmarks.pretrained.job import folder_bytes

    world = MPI.COMM_WORLD
    _warm_up(run.job, folder.parent)
    job = _make_job(run, world)
    device.release_memory()
    world.Barrier()

    with device.resident_samples() as resident:
        began = device.now()
        if run.kind == "loop":
            model, marks, losses = _train_by_hand(job, folder)
        else:
            model = _train(job, folder)
        world.Barrier()
        ended = device.now()

    result: Result = {
        "GPU memory": max(world.allgather(device.gpu_peak())) / 1e9,
        "host memory": max(world.allgather(max(resident))) / 1e9,
    }
    if run.kind == "loop":
        result["activations"] = _activation_bytes(job, model) / 1e9
    if world.rank:
        return {}
    if run.kind != "loop":
        records = device.read_lines(folder / "metrics.jsonl")
        marks = device.marks_of(records)
        losses = [record["loss"] for record in records if "loss" in record]
    result["parameters"] = sum(parameter.numel() for parameter in model.parameters())
    result |= {"folder": folder_bytes(folder) / 1e9, "losses": losses, "loss": losses[-1]}
    return result | device.phases(began, marks, ended)


@cache
def _warm_up(name: str, parent: Path) -> None:
    """Train a tiny form of the model once, so that no timed run pays for imports and CUDA's libraries."""
    from mpi4py import MPI

    settings = ["telemetry.progress=false", "telemetry.report=false"]
    run = Run(name, "dense", seed=0, rounds=1, steps=1, tiny=True, settings=settings)
    _train(_make_job(run, MPI.COMM_WORLD), parent / f"warm-up-{name}")


def _make_job(run: Run, world: Any) -> _Job:
    model = MODELS[run.job]
    training_rows = _TRAINING_ROWS
    if run.tiny:
        model = model._replace(config=_TINY | {"intermediate_size": 64}, batch=2, length=16)
        training_rows = 64
    vocabulary = min(8192, model.config.get("vocab_size", 8192))
    rows = _draw_tokens(training_rows + _TEST_ROWS, model.length, vocabulary)
    shares = rows[:training_rows].tensor_split(model.parties or world.size)
    return _Job(run, model, world, shares, rows[training_rows:])


def _draw_tokens(rows: int, length: int, vocabulary: int) -> Tensor:
    """Draw pairs of tokens, of which the first follows Zipf's law and determines the second.

    A model learns the frequent pairs first and the rare ones slowly, so its test loss keeps falling.
    """
    generator = torch.Generator().manual_seed(0)
    frequencies = 1 / torch.arange(1, vocabulary + 1)
    first = torch.multinomial(frequencies, rows * length // 2, replacement=True, generator=generator)
    successors = torch.randperm(vocabulary, generator=generator)
    return torch.stack([first, successors[first]], dim=1).view(rows, length)


def _make_model(model: Model) -> Any:
    """Draw a model's weights on the device, which is quick."""
    transformers = import_module("transformers")
    transformers.logging.set_verbosity_error()
    config = transformers.AutoConfig.for_model(model.architecture, use_cache=False, **model.config)
    dtype = torch.bfloat16 if model.lora else torch.float32
    with torch.device(device.NAME):
        module = transformers.AutoModelForCausalLM.from_config(config, dtype=dtype)
    if model.lora:
        peft = import_module("peft")
        adapters = peft.LoraConfig(r=16, target_modules="all-linear", task_type="CAUSAL_LM")
        module = peft.get_peft_model(module, adapters)
    return module


def _train(job: _Job, folder: Path) -> Any:
    """Train through ``train``, with its default checkpoints and telemetry."""

    def samples(rows: Tensor) -> Any:
        return [{"input_ids": row, "labels": row} for row in rows]

    run = job.run
    sites = {f"site{party}": samples(rows) for party, rows in enumerate(job.shares)}
    config = {
        "name": run.job,
        "seed": run.seed,
        "rounds": run.rounds,
        "strategy": job.model.strategy,
        "evaluate": {"monitor": "loss"},  # The loss falls in every round, so each writes the best model.
        "training": {
            "steps": run.steps,
            "batch_size": job.model.batch,
            "optimizer": {"name": "AdamW", "lr": _LEARNING_RATE},
            "autocast": "bfloat16",
        },
    }
    codec = ["exchange.codec=fourbit"] if run.kind == "fourbit" else []
    return hpc_fl.train(
        hpc_fl.make_config(config, [*codec, *run.settings]),
        model=partial(_make_model, job.model),
        dataset=hpc_fl.from_torch(sites, samples(job.test)),
        run_dir=folder,
    ).model


def _train_by_hand(job: _Job, folder: Path) -> tuple[Any, list[float], list[float]]:
    """Train by dense FedAvg, and save the trained weights. Return the model, the marks and the losses."""
    from mpi4py import MPI
    from safetensors.torch import save_file

    world = job.world
    torch.manual_seed(job.run.seed)
    model = _make_model(job.model).to(device.NAME)
    trained = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
    flat = device.flatten(list(trained.values()))
    shares = job.shares[world.rank :: world.size]
    # A rank with one party needs neither a copy of the global model nor a sum.
    global_model = total = flat
    if len(shares) > 1:
        global_model = flat.clone()
        total = flat.clone()
    on_host = torch.empty(len(flat) if world.size > 1 else 0, pin_memory=device.IS_GPU)

    _test_loss(job, model)
    marks = [device.now()]
    losses = []
    for _ in range(job.run.rounds):
        if total is flat:
            _train_party(job, model, shares[0])
        else:
            total.zero_()
            for rows in shares:
                flat.copy_(global_model)
                _train_party(job, model, rows)
                total.add_(flat)
        if world.size > 1:
            world.Allreduce(MPI.IN_PLACE, on_host.copy_(total).numpy())
            total.copy_(on_host)
        torch.div(total, len(job.shares), out=flat)
        global_model.copy_(flat)
        losses.append(_test_loss(job, model))
        marks.append(device.now())

    if world.rank == 0:
        folder.mkdir()
        weights = {name: parameter.detach().to("cpu", copy=True) for name, parameter in trained.items()}
        save_file(weights, folder / "model.safetensors")
    return model, marks, losses


def _train_party(job: _Job, model: Any, rows: Tensor) -> None:
    model.train()
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=_LEARNING_RATE, fused=True)
    for _ in range(job.run.steps):
        _loss(model, rows[torch.randint(len(rows), (job.model.batch,))]).backward()
        optimizer.step()
        optimizer.zero_grad()


def _loss(model: Any, rows: Tensor) -> Any:
    with torch.autocast(device.NAME, torch.bfloat16):
        rows = rows.to(device.NAME, non_blocking=True)
        return model(input_ids=rows, labels=rows).loss


@torch.no_grad()
def _test_loss(job: _Job, model: Any) -> float:
    model.eval()
    batches = torch.split(job.test[job.world.rank :: job.world.size], job.model.batch)
    total = sum(float(_loss(model, rows)) * len(rows) for rows in batches)
    return float(job.world.allreduce(total)) / len(job.test)


def _activation_bytes(job: _Job, model: Any) -> int:
    """Return the GPU memory that a forward and a backward pass need besides the weights and gradients."""
    if not device.IS_GPU:
        return 0
    model.train()
    rows = job.shares[0][: job.model.batch]
    _loss(model, rows).backward()  # This allocates the gradients.
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    _loss(model, rows).backward()
    return device.gpu_peak() - before
