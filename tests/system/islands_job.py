"""DiLoCo and FedAvg across DDP, FSDP2 and HSDP groups of six ranks: `islands_job.py FOLDER [CHECK ...]`.

The ranks are forked after the imports, which cost more than the checks. FOLDER is for temporary files.
The folder `tests` must be on PYTHONPATH.
"""

import gc
import io
import os
import runpy
import sys
import warnings
from datetime import timedelta
from functools import partial
from itertools import batched
from pathlib import Path

import islands_confined as confined
import islands_mishaps as mishaps
import islands_parties as parties
import islands_trainers as trainers
import pytest
import torch
import transformers
from laws.diloco_laws import SerialDiLoCo, noise, trainable
from laws.island_cases import HALVES, HSDP, PAIRS, RANKS, UNEQUAL, ddp, find, fsdp, make, meshes, whole
from support.jobs import ROOT
from torch import distributed as dist
from torch import multiprocessing, nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor, Shard, distribute_tensor

from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.compression import Chunks, OneBit, TopK
from hpc_fl.data import digits
from hpc_fl.errors import CheckpointError, ConfigError, ModelError
from hpc_fl.optimizers import DiLoCo

PARTS = {1: None, 2: [[0], [1, 2, 3, 4]], 5: [[0], [1], [2], [3], [4]]}
"""The parameters of each fragment, by the number of fragments."""
assert_equal = partial(torch.testing.assert_close, rtol=0, atol=0)


def assert_same_on_all_ranks(tensors):
    mine = torch.cat([one.detach().flatten().float() for one in tensors])
    everyone = [torch.empty_like(mine) for _ in range(RANKS)]
    dist.all_gather(everyone, mine)
    assert_equal(everyone, [mine] * RANKS)


@torch.no_grad()
def move(model, island, step, diverge=()):
    """Add seeded noise. At the steps in `diverge`, island 1 gets a NaN in the last row of one parameter."""
    changes = noise(model, island, step)
    if island == 1 and step in diverge:
        changes[0][-1, 0] = torch.nan
    for p, change in zip(trainable(model), changes, strict=True):
        sharded = isinstance(p, DTensor)
        p.add_(
            distribute_tensor(change, p.device_mesh, p.placements, src_data_rank=None) if sharded else change
        )


def through_file(state):
    file = io.BytesIO()
    torch.save(state, file)
    return torch.load(io.BytesIO(file.getvalue()))


def matches_serial(wrap, islands, *, shards=1, dtype=torch.float32, diverge=(), fragments=1, **options):
    """Compare every step with the serial DiLoCo, and a run that resumes after step 6 with the whole run."""
    number, mesh = find(islands)
    options = {"every": 5, "lr": 0.5, "momentum": 0.5, **options}
    model = wrap(make(dtype), mesh)
    references = [make(dtype) for _ in islands]
    runs = [(model, DiLoCo(model, fragments=fragments, **options))]
    serial = SerialDiLoCo(references, parts=PARTS[fragments], shards=shards, **options)
    close = partial(torch.testing.assert_close, rtol=1e-5, atol=1e-5, equal_nan=True)
    for step in range(1, 12):
        for island, reference in enumerate(references):
            move(reference, island, step, diverge)
        serial.step()
        for one, outer in runs:
            move(one, number, step, diverge)
            outer.step()
        if step == 6:
            close(whole(model), whole(references[number]))
            resumed = wrap(make(dtype), mesh)
            state = through_file(runs[0][1].state_dict())
            resumed.load_state_dict(model.state_dict())
            runs.append((resumed, DiLoCo(resumed, fragments=fragments, **options, state=state)))
    serial.finish()
    for _, outer in runs:
        outer.finish()
        outer.close()
    found = whole(model)
    close(found, whole(references[number]))
    assert_equal(whole(resumed), found)
    assert_same_on_all_ranks(found)


def trains_like_serial(wrap, islands, *, across=lambda: None, tolerance=1e-5):
    """Train with real gradients. A forward pass before each outer step leaves FSDP2's parameters gathered."""
    number, mesh = find(islands)
    model = wrap(make(), mesh)
    references = [make() for _ in islands]
    x = torch.randn(5, RANKS, 4, 6)
    with torch.no_grad():
        model(x[0, 0])
    outer = DiLoCo(model, across(), every=3)
    serial = SerialDiLoCo(references, every=3)
    ranks = [[dist.get_rank()], *(one.mesh.flatten().tolist() for one in meshes(islands))]
    optimizers = [torch.optim.SGD(one.parameters(), 0.1, 0.5) for one in (model, *references)]
    for batches in x:
        for one, optimizer, own in zip((model, *references), optimizers, ranks, strict=True):
            (one(batches[own]).float() - batches[own][..., :1]).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        with torch.no_grad():
            model(batches)
        outer.step()
        serial.step()
    outer.finish()
    outer.close()
    serial.finish()
    found = whole(model)
    torch.testing.assert_close(found, whole(references[number]), rtol=0, atol=tolerance)
    assert all(one.dtype == torch.float32 for one in found)
    assert_same_on_all_ranks(found)


def follows_frozen_layers(wrap, islands):
    """Unfreeze one layer and freeze another in real training, on islands that end after 7 and 11 steps."""
    number, mesh = find(islands)
    x = torch.randn(11, RANKS, 4, 6, generator=torch.Generator().manual_seed(0))

    def train(model, layers, comm, batches):
        outer = DiLoCo(model, comm, every=2, delay=1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for step, batch in enumerate(batches):
            layers[0].requires_grad_(step >= 3)
            layers[2].weight.requires_grad_(step < 4 or wrap is ddp)  # DDP would wait for its gradient
            model(batch).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            outer.step()
        outer.finish()
        outer.close()
        return whole(model.requires_grad_(True))

    def start():
        model = make()
        model[0].requires_grad_(False)
        return model

    def plain_island(transport):
        model = references[transport.rank]
        first = int(meshes(islands)[transport.rank].mesh.min())
        return train(model, model, transport, x[: 7 + 4 * transport.rank, first])

    # The ranks of an island take the same batches, because DDP does not average a layer that it found frozen.
    layers, *references = (start() for _ in range(3))
    found = train(wrap(layers, mesh), layers, None, x[: 7 + 4 * number, int(mesh.mesh.min())])
    assert_same_on_all_ranks(found)
    torch.testing.assert_close(found, run_ranks(2, plain_island)[0])


def keeps_a_loaded_checkpoint(wrap, islands):
    number, mesh = find(islands)
    model = wrap(make(), mesh)
    best = wrap(make(), mesh)
    move(best, 7, 0)
    outer = DiLoCo(model, every=2)
    for step in range(3):
        move(model, number, step)
        outer.step()
    model.load_state_dict(best.state_dict())
    outer.finish()
    assert_equal(whole(model), whole(best))


def columns():
    return find(((0, 3), (1, 4), (2, 5)))[1]


def only_the_first_replica_sends():
    number, mesh = find(HALVES)
    model = ddp(make(), mesh)
    outer = DiLoCo(model, every=1)
    move(model, number, 0)
    outer.step()
    dense = 4 * sum(p.numel() for p in trainable(model))
    assert dense <= outer.ledger.total < 2 * dense if mesh.get_local_rank() == 0 else not outer.ledger.total
    assert_equal(outer.consensus(), torch.cat([one.flatten() for one in whole(model)]))


def replicas_that_differ_are_averaged():
    model = ddp(make(), find(UNEQUAL)[1])
    outer = DiLoCo(model, every=1, lr=1.0, momentum=0.0)
    start = model.module[0].bias.clone()
    model.module[0].bias.data += dist.get_rank()
    outer.step()
    torch.testing.assert_close(model.module[0].bias, start + (1.5 + 4.5) / 2)
    model.module[0].bias.data += torch.nan if dist.get_rank() == 3 else 1 + dist.get_rank() // 4
    outer.step()
    torch.testing.assert_close(model.module[0].bias, start + 3 + 2)


def running_statistics_are_averaged(wrap, islands):
    model = nn.Sequential(nn.BatchNorm1d(3))
    outer = DiLoCo(wrap(model, find(islands)[1]))
    model[0].running_mean += dist.get_rank()
    outer.finish()
    assert model[0].running_mean.tolist() == [(1.5 + 4.5) / 2] * 3


def rejects(error, message, build):
    with pytest.raises(error, match=message):
        build()


def everyone():
    return find((tuple(range(RANKS)),))[1]


def hsdp_over_the_islands():
    mesh = find((HALVES,))[1]
    DiLoCo(fsdp(make(), mesh), mesh["replicate"])


def other_weights_in_one_shard():
    model = fsdp(make(), find(HALVES)[1])
    model[0].weight.detach().to_local().add_(dist.get_rank() == 5)
    DiLoCo(model, columns())


def other_placements():
    number, mesh = find(PAIRS)
    DiLoCo(
        fully_shard(nn.Linear(2, 2, bias=False), mesh=mesh, shard_placement_fn=lambda _: Shard(number % 2))
    )


def partly_sharded():
    model = make()
    fully_shard(model[0], mesh=find(HALVES)[1])
    DiLoCo(model)


def state_of_another_shard():
    outer = DiLoCo(fully_shard(even(), mesh=find(HALVES)[1]))
    states = [outer.state_dict()]
    dist.broadcast_object_list(states)
    outer.load_state_dict(states[0])


def even():
    torch.manual_seed(0)
    return nn.Linear(3, 3)


def example_with_ddp():
    sys.argv = ["islands.py", "ddp"]
    assert runpy.run_path(str(ROOT / "docs" / "examples" / "islands.py"))["accuracy"] > 0.85


STREAMING = {"fragments": 2, "delay": 2, "blend": 0.25}
LOCAL = {"codec": Chunks(32, 8), "local": True, "lr": 1.0, "momentum": 0.0}
SPANS = "spans all ranks of comm"
CHECKS = {
    "ddp_trains": partial(trains_like_serial, ddp, HALVES, across=lambda: columns().get_group()),
    "fsdp_trains": partial(trains_like_serial, fsdp, HALVES, across=columns),
    "hsdp_trains": partial(trains_like_serial, fsdp, HSDP, across=lambda: dist.group.WORLD),
    "fsdp_without_resharding_trains": partial(
        trains_like_serial, partial(fsdp, reshard_after_forward=False), PAIRS
    ),
    "fsdp_with_mixed_precision_trains": partial(
        trains_like_serial,
        partial(fsdp, mp_policy=MixedPrecisionPolicy(torch.bfloat16)),
        HALVES,
        tolerance=0.01,
    ),
    "ddp_beside_a_plain_module_with_topk": partial(
        matches_serial, ddp, ((0, 1, 2), (3, 4), (5,)), codec=TopK(ratio=0.2), nesterov=False
    ),
    "ddp_bf16_streaming_with_a_nan": partial(
        matches_serial, ddp, UNEQUAL, dtype=torch.bfloat16, diverge=(4, 7), **STREAMING
    ),
    "fsdp_bf16_streaming_with_a_nan": partial(
        matches_serial, fsdp, HALVES, dtype=torch.bfloat16, diverge=(4, 6), **STREAMING
    ),
    "fsdp_with_empty_fragments_and_topk": partial(
        matches_serial, fsdp, HALVES, shards=3, codec=TopK(ratio=0.3), fragments=5, delay=1
    ),
    "hsdp_with_local_residuals": partial(matches_serial, fsdp, HSDP, shards=2, diverge=(8,), **LOCAL),
    "hsdp_streaming_with_onebit_and_a_nan": partial(
        matches_serial, fsdp, HSDP, shards=2, codec=OneBit(), diverge=(7,), **STREAMING
    ),
    "ddp_follows_frozen_layers": partial(follows_frozen_layers, ddp, UNEQUAL),
    "hsdp_follows_frozen_layers": partial(follows_frozen_layers, fsdp, HSDP),
    "ddp_keeps_a_loaded_checkpoint": partial(keeps_a_loaded_checkpoint, ddp, UNEQUAL),
    "hsdp_keeps_a_loaded_checkpoint": partial(keeps_a_loaded_checkpoint, fsdp, HSDP),
    "only_the_first_replica_sends": only_the_first_replica_sends,
    "replicas_that_differ_are_averaged": replicas_that_differ_are_averaged,
    "ddp_statistics_are_averaged": partial(running_statistics_are_averaged, ddp, UNEQUAL),
    "hsdp_statistics_are_averaged": partial(running_statistics_are_averaged, fsdp, HSDP),
    "ddp_over_all_ranks_is_rejected": lambda: rejects(
        ConfigError, SPANS, lambda: DiLoCo(ddp(make(), everyone()))
    ),
    "fsdp_over_all_ranks_is_rejected": lambda: rejects(
        ConfigError, SPANS, lambda: DiLoCo(fsdp(make(), everyone()), columns())
    ),
    "hsdp_over_the_islands_is_rejected": lambda: rejects(ConfigError, SPANS, hsdp_over_the_islands),
    "other_numbers_of_shards_are_rejected": lambda: rejects(
        ConfigError, "shard the model differently", lambda: DiLoCo(fsdp(make(), find(UNEQUAL)[1]))
    ),
    "other_placements_are_rejected": lambda: rejects(
        ConfigError, "shard the model differently", other_placements
    ),
    "group_of_different_shards_is_rejected": lambda: rejects(
        ConfigError,
        "joins different shards",
        lambda: DiLoCo(fsdp(make(), find(HALVES)[1]), find(((0, 3), (1, 5), (2, 4)))[1]),
    ),
    "groups_of_different_islands_are_rejected": lambda: rejects(
        ConfigError,
        "connected to different islands",
        lambda: DiLoCo(fsdp(make(), find(PAIRS)[1]), find(((0, 2, 4), (1, 3), (5,)))[1]),
    ),
    "other_weights_in_one_shard_are_rejected": lambda: rejects(
        ConfigError, "begins with other parameters", other_weights_in_one_shard
    ),
    "partly_sharded_model_is_rejected": lambda: rejects(
        ModelError, "2.weight is local to this rank", partly_sharded
    ),
    "state_of_another_shard_is_rejected": lambda: rejects(
        CheckpointError, "another rank", state_of_another_shard
    ),
    "fsdp_parties": partial(parties.matches_parties_of_one_rank, fsdp, strategy="fedadam"),
    "ddp_parties": partial(parties.matches_parties_of_one_rank, ddp, codec="onebit", strategy="fedavgm"),
    "fsdp_parties_gossip": partial(parties.matches_parties_of_one_rank, fsdp, topology="star"),
    "ddp_parties_gossip": partial(parties.matches_parties_of_one_rank, ddp, topology="ring", codec="onebit"),
    "fsdp_parties_resume": partial(
        parties.resumes_from_a_distributed_checkpoint, fsdp, codec="onebit", topology="ring"
    ),
    "ddp_parties_resume": partial(
        parties.resumes_from_a_distributed_checkpoint, ddp, codec="topk", strategy="fedavgm"
    ),
    "fsdp_mishaps": partial(mishaps.in_an_own_loop, fsdp),
    "ddp_mishaps": partial(mishaps.in_an_own_loop, ddp),
    "trainer_mishaps": partial(mishaps.in_a_framework, mishaps.under_trainer),
    "lightning_mishaps": partial(mishaps.in_a_framework, mishaps.under_lightning),
    "parties_weights_must_agree": partial(parties.weights_inside_a_party_must_agree, fsdp),
    "lightning_runs_diloco": trainers.lightning_runs_diloco,
    "trainer_runs_diloco": trainers.trainer_runs_diloco,
    "frameworks_weight_the_parties_own_data": trainers.frameworks_weight_the_parties_own_data,
    "trainer_resumes_exactly": trainers.trainer_resumes_exactly,
    "lightning_resumes_exactly": trainers.lightning_resumes_exactly,
    "trainer_loads_the_best_model": trainers.trainer_loads_the_best_model_with_no_step_left,
    "trainer_scores_each_row_once": trainers.trainer_scores_each_row_once,
    "lightning_scores_each_row_once": trainers.lightning_scores_each_row_once,
    "lightning_weights_the_parties_averages": trainers.lightning_weights_the_parties_averages,
    "trainer_averages_evaluated_tokens": trainers.trainer_averages_the_tokens_of_an_evaluation_step,
    "trainer_counts_the_tokens_of_a_party": trainers.trainer_counts_the_tokens_of_a_party,
    "trainer_gathers_inside_a_party": confined.trainer_gathers_inside_a_party,
    "trainer_refuses_what_crosses_parties": confined.trainer_refuses_what_crosses_parties,
    "trainer_keeps_labels_inside_a_party": confined.trainer_keeps_labels_inside_a_party,
    "trainer_saves_the_scored_model": confined.trainer_saves_the_scored_model,
    "lightning_gathers_inside_a_party": confined.lightning_gathers_inside_a_party,
    "lightning_keeps_labels_inside_a_party": confined.lightning_keeps_labels_inside_a_party,
    "lightning_skips_absent_classes": confined.lightning_leaves_absent_classes_out_of_an_auroc,
    "lightning_saves_the_scored_model": confined.lightning_saves_the_scored_model,
    "example_with_ddp": example_with_ddp,  # last, because it destroys the process group
}


def run_rank(rank, folder, names):
    variables = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": RANKS, "LOCAL_WORLD_SIZE": RANKS}
    variables |= {"GLOO_SOCKET_IFNAME": "lo", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": 0}
    store = dist.FileStore(str(folder / f"store for {names[0]}"), RANKS)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=RANKS, timeout=timedelta(minutes=2))
    warnings.filterwarnings("ignore", "FSDP2-wrapped module")
    for name in names:
        if rank == 0:
            print(name, flush=True)
        os.environ.update({key: str(value) for key, value in variables.items()})  # Lightning removes some
        CHECKS[name]()


if __name__ == "__main__":
    assert transformers.Trainer
    digits()  # Both import more modules, which the ranks then share.
    gc.freeze()
    # Each gloo group that a check leaves has a thread that polls. Hundreds of them would take all cores.
    for names in batched(sys.argv[2:] or CHECKS, 8, strict=False):
        multiprocessing.start_processes(run_rank, (Path(sys.argv[1]), names), RANKS, start_method="fork")
    print("passed all checks", flush=True)
    if not sys.argv[2:]:
        trainers.tasks_of_srun_divide_the_data_and_one_writes()
