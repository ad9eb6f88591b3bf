"""The sharded Hugging Face Llama of ``benchmarks.hsdp``, with its text and its optimisers."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from importlib import import_module
from typing import Any, Final

import torch
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import Shard, distribute_tensor
from torch.optim import AdamW, Optimizer

from benchmarks.final_loss.job import Job
from benchmarks.time_to_loss.workloads import CrossEntropy, FromScratch, cosine
from hpc_fl.ddp import CompressionState, compress

PLAIN = "HSDP"
BF16 = "HSDP in bf16"
DEFAULT = "the default"
ONE_D = "the default on a 1-D mesh"
NO_EXCHANGE = "no exchange"
TEXT: Final = replace(FromScratch.default, tuning=4)
"""Nothing is tuned on the 4 rows. They make the shortest accepted text hold a held-out row for each rank."""


@dataclass(frozen=True)
class Run:
    """One training run.

    Attributes:
        source: The path of the text.
        optimizer: ``adamw``, ``muon`` or ``muon_dtensor``.
        lr: The peak learning rate.
        width: The model's hidden size.
        steps: The number of steps.
        seed: The seed of the weights and the batches.
        exchange: How the replicas average their gradients, such as ``PLAIN`` or ``DEFAULT``.
        layers: The number of decoder layers.
    """

    source: str
    optimizer: str
    lr: float
    width: int
    steps: int
    seed: int = 0
    exchange: str = PLAIN
    layers: int = 2


@cache
def text_of(source: str) -> FromScratch:
    """Return the text at the path ``source``."""
    return FromScratch(TEXT, [source])


def unigram_loss(source: str) -> float:
    """Return the held-out loss of a model that knows only how often each character occurs in training."""
    text = text_of(source)
    counts = text.training_rows[:, 0].bincount(minlength=text.symbols) + 1  # Unseen characters count once.
    targets = torch.cat([batch[1] for batch in text.evaluation("held_out")])
    return -float((counts / counts.sum()).log()[targets].mean())


def sharded_llama(run: Run, mesh: DeviceMesh) -> tuple[CrossEntropy, Any]:
    """Return the model that maps a batch to its loss, sharded over ``mesh``, and the Llama inside it."""
    text = text_of(run.source)
    transformers = import_module("transformers")
    config = transformers.LlamaConfig(
        vocab_size=text.symbols,
        hidden_size=run.width,
        intermediate_size=3 * run.width,
        num_hidden_layers=run.layers,
        num_attention_heads=4,
        use_cache=False,
    )
    torch.manual_seed(run.seed)
    llama = transformers.LlamaForCausalLM(config)
    # The hook's result replaces the output, so the loss gets bare logits.
    llama.register_forward_hook(lambda _module, _inputs, output: output.logits)
    model = CrossEntropy(llama)
    policy = MixedPrecisionPolicy(reduce_dtype=torch.bfloat16 if run.exchange == BF16 else None)
    for module in (*llama.model.layers, model):
        fully_shard(module, mesh=mesh, mp_policy=policy)
    return model, llama


def build(run: Run, mesh: DeviceMesh) -> tuple[Job, CompressionState | None]:
    """Return this rank's job on a mesh of replicas x shards, and its compression (collective)."""
    text = text_of(run.source)
    # On the 2-D mesh, FSDP2 averages over the replicas. On the 1-D one, only ``compress`` does, if anything.
    model, llama = sharded_llama(run, mesh["shards"] if run.exchange in (ONE_D, NO_EXCHANGE) else mesh)
    optimizers = _optimizers(run, llama, mesh["shards"])
    state = None
    if run.exchange in (DEFAULT, ONE_D):
        replicas = mesh["replicas"] if run.exchange == ONE_D else None
        state = compress(model, optimizer=optimizers, replicas=replicas)
    batches = text.batches(mesh.get_rank(), mesh.size(), run.seed, run.steps)
    # One batch for each rank, because a forward pass is a collective.
    columns = (
        torch.cat(column).tensor_split(mesh.size())
        for column in zip(*text.evaluation("held_out"), strict=True)
    )
    held_out = list(zip(*columns, strict=True))
    return Job(model, optimizers, partial(cosine, steps=run.steps), batches, held_out, text.max_norm), state


def _optimizers(run: Run, llama: Any, shards: DeviceMesh) -> list[Optimizer]:
    adamw = partial(AdamW, lr=run.lr, betas=(0.9, 0.99), weight_decay=0.1, fused=True)
    rest = dict(llama.named_parameters())
    if run.optimizer == "adamw":
        return [adamw(rest.values())]
    matrices = [rest.pop(name) for name in list(rest) if "layers" in name and rest[name].ndim == 2]
    muon = partial(_gathered_muon, shards) if run.optimizer == "muon" else torch.optim.Muon
    # Scaled like AdamW's, Muon's steps need no learning rate of their own.
    return [muon(matrices, lr=run.lr, adjust_lr_fn="match_rms_adamw"), adamw(rest.values())]


def _gathered_muon(shards: DeviceMesh, matrices: Sequence[Any], **options: Any) -> Optimizer:
    """Return torch's Muon on whole copies of the matrices, which the ranks of a host divide among them."""
    # Matrix i is stepped by the host's rank i % ranks, which then sends every rank its shard.
    wholes = [matrix.detach().full_tensor() for matrix in matrices]

    def gather(*_: object) -> None:
        for matrix, whole in zip(matrices, wholes, strict=True):
            whole.grad = matrix.grad.full_tensor()

    @torch.no_grad()
    def scatter(*_: object) -> None:
        for index, (matrix, whole) in enumerate(zip(matrices, wholes, strict=True)):
            stepped = distribute_tensor(whole, shards, [Shard(0)], src_data_rank=index % shards.size())
            matrix.to_local().copy_(stepped.to_local())

    muon = torch.optim.Muon(wholes[shards.get_local_rank() :: shards.size()], **options)
    muon.register_step_pre_hook(gather)
    muon.register_step_post_hook(scatter)
    return muon
