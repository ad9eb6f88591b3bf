"""``ddp.compress`` on sharded models, on six gloo ranks: `python hsdp_job.py FOLDER [CHECK ...]`."""

import copy
import gc
import os
import sys
import warnings
import weakref
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from laws.hsdp_ranks import DEFAULT, LOSSLESS, RANKS, Net, Rank, mesh_of, sgd, shard, units, without_warnings
from torch import multiprocessing, nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

from hpc_fl.comm.group import transport_on
from hpc_fl.compression import OneBit, TopK
from hpc_fl.ddp import compress
from hpc_fl.ddp.hsdp import replica, takeover
from hpc_fl.errors import CheckpointError, ModelError, TransportError, TransportTimeout
from hpc_fl.optimizers.delay_compensation import DelayCompensation
from hpc_fl.optimizers.method import Method

CHECKS = {}
STEPS = range(3)
BF16 = MixedPrecisionPolicy(torch.bfloat16)
ADAMW = partial(torch.optim.AdamW, lr=0.01)


def check(function):
    CHECKS[function.__name__] = function
    return function


def equals_plain(shape=(2, 2), arguments=LOSSLESS, *, backward=None, flat=False, atol=1e-6, **options):
    if (mesh := mesh_of(*shape)).get_coordinate() is None:
        return None
    plain = Rank(mesh, **options)
    start = plain.weights
    plain.train(STEPS, backward)
    with without_warnings():
        ours = Rank(mesh, arguments, flat=flat, **options).train(STEPS, backward)
    assert (plain.weights - start).abs().max() > 10 * atol
    torch.testing.assert_close(ours.weights, plain.weights, rtol=0, atol=atol)
    ours.assert_replicas_agree()
    assert ours.state.bytes_sent > 0
    return ours


def accumulate(switch):
    def backward(rank, step):
        for batch in range(3):
            if switch:
                getattr(rank.model, switch)(batch == 2)
            rank.loss(3 * step + batch, branches=step != 1).backward()

    return backward


def clip(rank, step):
    rank.loss(step).backward()
    assert nn.utils.clip_grad_norm_(rank.model.parameters(), 0.5).full_tensor() > 0.5


def divide_by(factor):
    def prepare(model):
        for unit in units(model):
            unit.set_gradient_divide_factor(factor)
            unit.set_force_sum_reduction_for_comms(True)  # gloo cannot multiply before it sums.

    return prepare


def checkpointed(reentrant):
    return lambda model: setattr(model, "reentrant", reentrant)


def unfreeze(rank, step):
    rank.model.blocks[1].up.requires_grad_(step >= 1)
    rank.model.blocks[0].requires_grad_(step != 2)
    rank.loss(step).backward()


def repeat_from(first):
    return lambda rank, step: rank.loss(step, order=(0, 2, 1, 2) if step >= first else (0, 1, 2)).backward()


def penalise(rank, step):
    """Add a penalty from step 1 on, whose gradient autograd writes after FSDP2 has written the others."""
    penalty = rank.model.blocks[2].up.weight.to_local().square().sum() if step else 0
    (rank.loss(step) + penalty).backward()


EQUAL = {
    "on_2_x_2": {},
    "on_3_x_2": {"shape": (3, 2)},
    "on_2_x_3_without_a_codec": {"shape": (2, 3), "arguments": {"codec": None}},
    "on_3_x_1_with_a_divide_factor": {"shape": (3, 1), "prepare": divide_by(5.0)},
    "on_a_flat_mesh_with_clipping": {"flat": True, "backward": clip},
    "in_bf16": {"mp_policy": BF16, "atol": 3e-3},
    "in_bf16_reduced_in_float32": {
        "mp_policy": MixedPrecisionPolicy(torch.bfloat16, torch.float32),
        "backward": accumulate("set_requires_gradient_sync"),
        "flat": True,
        "atol": 3e-3,
    },
    "with_partial_accumulation": {
        "backward": accumulate("set_requires_all_reduce"),
        "prepare": divide_by(7.0),
    },
    "with_an_exchange_per_batch": {"backward": accumulate(None), "prepare": divide_by(9.0), "flat": True},
    "with_summed_gradients": {"prepare": divide_by(1.0), "backward": clip, "reshard_after_forward": False},
    "with_checkpoints": {
        "prepare": checkpointed(False),
        "backward": accumulate("set_requires_gradient_sync"),
    },
    "with_unfreezing": {"backward": unfreeze},
    "with_a_block_used_twice": {"backward": repeat_from(0)},
    "with_a_block_reduced_twice": {"prepare": checkpointed(True), "backward": repeat_from(2)},
    "with_a_penalty_on_the_shards": {"backward": penalise},
    "when_compiled": {"prepare": partial(torch.compile, backend="eager")},
}
CHECKS |= {f"equals_plain_hsdp_{name}": partial(equals_plain, **case) for name, case in EQUAL.items()}


@check
def reentrant_checkpoints_cost_no_further_exchange():
    assert equals_plain((3, 2), prepare=checkpointed(True)).state.steps == len(STEPS)


@check
def buckets_leave_during_the_backward_pass():
    rank = Rank(mesh_of(3, 2), DEFAULT).train(range(1))
    sent = []
    before = rank.state.bytes_sent
    rank.model.blocks[0].down.register_full_backward_hook(lambda *_: sent.append(rank.state.bytes_sent))
    rank.train([1])  # It leaves parameters of each block unused.
    assert before + 100 < sent[0] < rank.state.bytes_sent


@check
def replicas_may_use_different_parameters():
    mesh = mesh_of(3, 2)
    for arguments in (LOSSLESS, {}):
        rank = Rank(mesh, arguments)
        whole = Net()
        rank.loss(0, branches=mesh.get_local_rank("replicate") == 1).backward()
        for other in range(RANKS):
            tokens = torch.randint(23, (9,), generator=torch.Generator().manual_seed(other))
            (whole(tokens, other // 2 == 1)["loss"] / RANKS).backward()
        for ours, wanted in zip(rank.model.parameters(), whole.parameters(), strict=True):
            torch.testing.assert_close(None if ours.grad is None else ours.grad.full_tensor(), wanted.grad)


@check
def lossy_methods_follow_plain_hsdp():
    if (mesh := mesh_of(2, 2)).get_coordinate() is None:
        return
    plain = Rank(mesh, make_optimizer=ADAMW)
    start = plain.weights
    moved = plain.train(STEPS).weights - start
    for arguments, least in ((DEFAULT, 0.9), ({"ratio": 1 / 20}, 0.5), ({"ratio": 0.02}, 0.2)):
        ours = Rank(mesh, arguments, make_optimizer=ADAMW).train(STEPS)
        ours.assert_replicas_agree()
        assert least < torch.cosine_similarity(ours.weights - start, moved, 0) < 0.9999, arguments


@check
def a_shard_gets_the_correction_of_an_unsharded_parameter():
    rank = Rank(mesh_of(3, 2), {"ratio": 1 / 20})
    sharded = rank.model.blocks[0].up.weight
    twins = [nn.Parameter(sharded.detach().to_local().clone()) for _ in range(2)]
    optimizers = [sgd([twin]) for twin in twins]
    correction = DelayCompensation.of(Method.within(1 / 20))
    correction.attach(optimizers[0])
    for step in STEPS:
        rank.loss(step).backward()
        correction.due = True
        for twin, optimizer in zip(twins, optimizers, strict=True):
            twin.grad = sharded.grad.to_local().clone()
            optimizer.step()
        rank.step()
    assert torch.equal(sharded.to_local(), twins[0])
    assert not torch.equal(*twins)


@check
def replicas_on_one_host_are_summed_first():
    mesh = init_device_mesh("cpu", (6, 1), mesh_dim_names=("replicate", "shard"))
    group = dist.new_group()
    transport_on(group, "aabbcc"[dist.get_rank()])
    model = shard(Net(), mesh["shard"])
    state = compress(model, **DEFAULT, replicas=group)
    model(torch.arange(dist.get_rank() + 1), True)["loss"].backward()
    assert state.algorithm.startswith("two levels of 3 nodes")


@check
def a_rank_may_hold_nothing():
    mesh = mesh_of(3, 2)
    for arguments in (DEFAULT, {"ratio": 0.02}, {"codec": TopK(ratio=0.5)}, {}):
        torch.manual_seed(0)
        model = fully_shard(nn.Linear(70, 1), mesh=mesh)
        optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9)
        state = compress(model, **arguments, **{"optimizer": optimizer} if "ratio" in arguments else {})
        for _ in range(2):
            model(torch.ones(70)).sum().backward()
            optimizer.step()
        state.load_state_dict(state.state_dict())
        assert model.weight.grad.full_tensor().sum() > 0


@check
def a_scaler_skips_an_overflow_and_a_discarded_spike_leaves_nothing():
    def scaled(scaler, rank, step):
        loss = rank.loss(step, branches=True)
        scaler.scale(loss * (torch.inf if (step, dist.get_rank()) == (1, 3) else 1)).backward()
        scaler.step(rank.optimizer)
        scaler.update()
        rank.optimizer.zero_grad()

    mesh = mesh_of(3, 2)
    arguments = {"codec": OneBit(block=64)}
    with_scaler = Rank(mesh, arguments)
    scaler = torch.amp.GradScaler("cpu", 1024.0)
    for step in range(3):
        scaled(scaler, with_scaler, step)
    without = Rank(mesh, arguments).train([0, 2])
    assert scaler.get_scale() == 512
    torch.testing.assert_close(with_scaler.weights, without.weights, rtol=0, atol=1e-6)
    for set_to_none in (True, False):
        before = without.weights
        (1e6 * without.loss(3)).backward()
        without.optimizer.zero_grad(set_to_none)
        assert (without.train([5]).weights - before).abs().max() < 1


def checkpoint_of(rank):
    model, optimizer = get_state_dict(rank.model, rank.optimizer)
    return {"model": model, "optimizer": optimizer, "compression": rank.state}


def resumed(folder, mesh, arguments, **options):
    rank = Rank(mesh, arguments, **options)
    dcp.load(loaded := checkpoint_of(rank), checkpoint_id=folder)
    set_state_dict(
        rank.model, rank.optimizer, model_state_dict=loaded["model"], optim_state_dict=loaded["optimizer"]
    )
    return rank


def freeze_the_unused(model):
    """torch could not load their absent optimiser state."""
    model.never.requires_grad_(False)


def resumes_exactly(arguments, save=dcp.save, **options):
    mesh = mesh_of(3, 2)
    folder = FOLDER / "exact"
    options = options | {"prepare": freeze_the_unused}
    straight = Rank(mesh, arguments, **options).train(range(4))
    with without_warnings():
        first = Rank(mesh, arguments, **options).train(range(2))
        save(checkpoint_of(first), checkpoint_id=folder)
        second = resumed(folder, mesh, arguments, **options)
        assert second.state.steps == 2
        assert torch.equal(second.train(range(2, 4)).weights, straight.weights)
    forgetful = resumed(folder, mesh, arguments, **options)
    forgetful.state.close()
    compress(forgetful.model, ratio=1 / 7.5, replicas=mesh["replicate"] if options.get("flat") else None)
    assert not torch.equal(forgetful.train(range(2, 4)).weights, straight.weights)


def save_staged(state, checkpoint_id):
    dcp.async_save(state, storage_writer=dcp.FileSystemWriter(checkpoint_id)).result()


CHECKS |= {
    "the_default_resumes_exactly": partial(resumes_exactly, DEFAULT),
    "sparse_signs_resume_exactly_on_a_flat_mesh": partial(
        resumes_exactly, {"ratio": 0.02}, save_staged, flat=True
    ),
}


@check
def another_mesh_restarts_the_residuals_and_keeps_the_method():
    small = mesh_of(2, 2)
    folder = FOLDER / "meshes"
    group = dist.new_group(range(4))
    if small.get_coordinate() is not None:
        state = Rank(small, {"ratio": 1 / 20}).train(range(2)).state
        dcp.save({"compression": state}, checkpoint_id=folder, process_group=group)
    dist.barrier()
    for shape in ((3, 2), (2, 3)):
        rank = Rank(mesh_of(*shape), DEFAULT)
        with pytest.warns(
            RuntimeWarning, match=f"2 x 2 .* has {shape[0]} x {shape[1]}. The residuals restart"
        ):
            dcp.load({"compression": rank.state}, checkpoint_id=folder)
        assert (rank.state.steps, rank.state.codec.name) == (2, "onebit")
        rank.train(range(2)).assert_replicas_agree()


@check
def a_gathered_state_resumes_exactly_after_unfreezing():
    mesh = mesh_of(3, 2)
    file = FOLDER / "gathered.pt"
    first = Rank(mesh, {"codec": {"name": "lowrank", "rank": 1}}).train(range(2), unfreeze)
    saved = first.state.state_dict(gather=True)
    if dist.get_rank() == 0:
        torch.save(saved, file)
    dist.barrier()
    second = Rank(mesh, {"codec": {"name": "lowrank", "rank": 1}})
    second.model.load_state_dict(first.model.state_dict())
    second.optimizer.load_state_dict(copy.deepcopy(first.optimizer.state_dict()))
    with without_warnings():
        second.state.load_state_dict(torch.load(file))
    assert torch.equal(
        second.train(range(2, 4), unfreeze).weights, first.train(range(2, 4), unfreeze).weights
    )


@check
def incomplete_and_foreign_states_are_reported():
    rank = Rank(mesh_of(3, 2), DEFAULT).train(range(2))
    first = [rank.state.state_dict()]
    dist.broadcast_object_list(first)
    with without_warnings() if dist.get_rank() == 0 else pytest.warns(RuntimeWarning, match="from zero"):
        rank.state.load_state_dict(first[0])
    rank.train(range(2)).assert_replicas_agree()
    own = rank.state.state_dict()
    (part,) = own["residuals"][f"rank {dist.get_rank()}"]
    with pytest.raises(CheckpointError, match="of a sharded model"):
        rank.state.load_state_dict(part)
    next(iter(part["ranks"].values()))["0.residual"][0] = torch.nan
    with pytest.raises(CheckpointError, match="contains NaN"):
        rank.state.load_state_dict(own)
    if dist.get_rank() == 0:
        with pytest.raises(TransportTimeout, match="Every rank must call it"):
            rank.state.state_dict(gather=True, timeout=0.05)


@check
def unsupported_models_are_rejected():
    mesh = mesh_of(3, 2)
    with_tensor_parallelism = Net()
    with_experts = Net()
    parallelize_module(with_tensor_parallelism.never, mesh["shard"], ColwiseParallel())
    fully_shard(with_experts.never, mesh=mesh_of(2, 3))
    only_split = parallelize_module(nn.Linear(4, 4), mesh["shard"], ColwiseParallel())
    with torch.device("meta"):
        on_meta = Net()
    hooked = shard(Net(), mesh)
    hooked.set_all_reduce_hook(print)
    first_version = FullyShardedDataParallel.__new__(FullyShardedDataParallel)  # It refuses to run on a CPU.
    nn.Module.__init__(first_version)
    for message, model, replicas in (
        ("Tensor parallelism", shard(with_tensor_parallelism, mesh["replicate"]), mesh["shard"]),
        ("Tensor parallelism", fully_shard(only_split, mesh=mesh["replicate"]), None),
        ("experts on another mesh", shard(with_experts, mesh), None),
        ("FSDP1", first_version, None),
        ("one replica", shard(Net(), mesh_of(1, 6)), None),
        ("one replica", shard(Net(), mesh["shard"]), None),
        ("Leave replicas= out", shard(Net(), mesh), mesh["replicate"]),
        ("expected a process group", shard(Net(), mesh["shard"]), mesh),
        ("meta device", shard(on_meta, mesh), None),
        ("frozen", shard(Net().requires_grad_(False), mesh), None),
        ("already has an all-reduce hook", hooked, None),
        ("already called", Rank(mesh, DEFAULT).model, None),
    ):
        with pytest.raises(ModelError, match=message):
            compress(model, **DEFAULT, replicas=replicas)
    with pytest.raises(TransportError, match="shard, which all replicas must share"):
        compress(shard(Net(), mesh["shard"]), **DEFAULT, replicas=dist.group.WORLD)


@check
def only_a_2_d_mesh_needs_private_attributes():
    mesh = mesh_of(3, 2)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(takeover, "_parameter_groups", lambda unit, _: unit.renamed_in_this_torch)
        with pytest.raises(ModelError, match=r"private attributes.*replicas="):
            Rank(mesh, DEFAULT)
        with pytest.warns(RuntimeWarning, match="divide factor"):
            flat = Rank(mesh, LOSSLESS, flat=True)
    torch.testing.assert_close(flat.train(STEPS).weights, Rank(mesh).train(STEPS).weights)


@check
def steps_without_an_exchange_are_errors():
    mesh = mesh_of(3, 2)
    closed, replaced, rehooked, early, outside = (Rank(mesh, DEFAULT) for _ in range(5))
    closed.state.close()
    replaced.model.load_state_dict(replaced.model.state_dict(), assign=True)
    rehooked.model.blocks[2].set_all_reduce_hook(lambda _: None)
    early.model.blocks[2].up.weight.register_post_accumulate_grad_hook(lambda _: early.optimizer.step())
    for rank, error, message in (
        (closed, TransportError, "call compress again"),
        (replaced, ModelError, "replaced after compress"),
        (rehooked, ModelError, "bypassed the exchange"),
        (early, ModelError, "before their exchange"),
    ):
        with pytest.raises(error, match=message):
            rank.loss(0).backward()
    outside.model.set_manual_backward_finalization(True)
    outside.model.set_requires_gradient_sync(False)
    outside.loss(0).backward()
    outside.model.set_requires_gradient_sync(True)
    with pytest.raises(ModelError, match="outside backward"):
        outside.model.finalize_backward()


@check
def different_initial_weights_cause_a_warning():
    rank = Rank(mesh_of(3, 2), DEFAULT, flat=True)
    rank.model.head.bias.detach().to_local().add_(dist.get_rank())
    with pytest.warns(RuntimeWarning, match="different weights"):
        rank.train(range(1))


@check
def muon_causes_a_warning_only_on_a_2_d_mesh():
    def muon(parameters):
        return torch.optim.Muon([list(parameters)[1]], ns_steps=1)

    with pytest.warns(RuntimeWarning, match=r"Muon.*replicas="):
        Rank(mesh_of(3, 2), DEFAULT, make_optimizer=muon).train(range(1))
    with without_warnings():
        Rank(mesh_of(3, 2), DEFAULT, make_optimizer=muon, flat=True).train(range(2)).assert_replicas_agree()


class Decoder(nn.Sequential):
    """It returns the hidden states, and leaves its last layer to the loss."""

    def forward(self, x):
        return self[2](self[1](self[0](x)).tanh())


@check
def a_chunked_loss_shares_the_exchange_of_the_model():
    def trained(arguments):
        torch.manual_seed(0)
        model = Decoder(nn.Linear(5, 7), nn.Linear(7, 7), nn.LayerNorm(7), nn.Linear(7, 3))
        for modules in (model[1], [model[2], model[3]], model):
            fully_shard(modules, mesh=mesh_of(3, 2))
        state = arguments and compress(model, **arguments)
        sent = []
        model[0].register_full_backward_hook(lambda *_: sent.append(state and state.bytes_sent))
        torch.manual_seed(dist.get_rank())
        for _ in range(2):
            before = state and state.bytes_sent
            hidden = model(torch.randn(4, 5, requires_grad=True))
            detached = hidden.detach().requires_grad_()
            for chunk in range(2):
                model[3].set_requires_gradient_sync(chunk == 1, recurse=False)
                model[3](detached[chunk::2]).square().mean().backward()
            hidden.backward(detached.grad)
        assert not state or (state.steps == 2 and sent[-1] > before)
        return [one.grad.to_local() for one in model.parameters()]

    torch.testing.assert_close(trained(LOSSLESS), trained(None))


@check
def a_model_may_have_several_roots():
    def trained(arguments):
        torch.manual_seed(0)
        model = nn.Sequential(*(fully_shard(nn.Linear(5, 5), mesh=mesh_of(3, 2)) for _ in range(3)))
        state = arguments and compress(model, **arguments)
        for _ in range(2):
            model(torch.full((2, 5), float(dist.get_rank()))).square().mean().backward()
        assert not state or state.steps == 2
        return [one.grad.to_local() for one in model.parameters()]

    torch.testing.assert_close(trained(LOSSLESS), trained(None))


def interrupt(rank, step, block):
    """Run out of memory in the backward pass of a block, and recover as FSDP2 documents."""

    def fail(_):
        raise torch.OutOfMemoryError

    fault = rank.model.blocks[block].register_forward_hook(lambda *call: call[2].register_hook(fail) and None)
    with pytest.raises(torch.OutOfMemoryError):
        rank.loss(step).backward()
    fault.remove()
    rank.model.reset_iter_state()
    rank.optimizer.zero_grad()


@check
def a_batch_is_repeated_after_running_out_of_memory():
    def backward(rank, step):
        interrupt(rank, step, 0)
        rank.loss(step).backward()

    for arguments in (LOSSLESS, {"codec": None}):
        ours = equals_plain((3, 2), arguments, backward=backward)
        assert ours.state.steps == len(STEPS)
    Rank(mesh_of(3, 2), DEFAULT).train(STEPS, backward).assert_replicas_agree()
    rank = Rank(mesh_of(3, 2), DEFAULT).train([0])
    if dist.get_rank() < 2:
        interrupt(rank, 2, 0)
    with pytest.raises(TransportError, match="only some replicas"):
        rank.loss(2).backward()


@check
def the_mean_of_the_residuals_and_a_checkpoint_without_them_load():
    first = Rank(mesh_of(3, 2), DEFAULT).train(STEPS)
    second = Rank(mesh_of(3, 2), DEFAULT)
    dist.broadcast_object_list(saved := [first.state.state_dict(gather=True, residuals="mean")])
    assert list(saved[0]["residuals"]) == ["rank 0", "rank 1"]
    with without_warnings():
        second.state.load_state_dict(saved[0])
    assert second.train([3]).state.steps == len(STEPS) + 1
    dcp.save({"model": first.model}, checkpoint_id=FOLDER / "plain")
    with pytest.warns(RuntimeWarning, match="holds no compression state"):
        dcp.load({"model": second.model, "state": second.state}, checkpoint_id=FOLDER / "plain")
    second.train([4]).assert_replicas_agree()


@check
def a_dropped_model_frees_its_residuals():
    hook = weakref.ref(Rank(mesh_of(3, 2), DEFAULT).train(range(2)).state._hook)
    gc.collect()
    gc.collect()
    assert hook() is None


def run_rank(rank, names):
    store = dist.FileStore(str(FOLDER / "store"), RANKS)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=RANKS, timeout=timedelta(minutes=2))
    warnings.filterwarnings("ignore", "FSDP2-wrapped module|Detected an existing checkpoint")
    for name in names:
        if rank == 0:
            print(name, flush=True)
        CHECKS[name]()
        dist.barrier()
    print("passed all checks", flush=True)


if __name__ == "__main__":
    FOLDER = Path(sys.argv[1])
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    replica._LEAST_BYTES = 1  # Each block gets a bucket.
    sgd([nn.Parameter(torch.ones(1))]).step()  # These two import more modules, which the ranks then share.
    torch.compile(torch.nn.Tanh(), backend="eager")(torch.ones(1))
    gc.freeze()
    multiprocessing.start_processes(run_rank, (sys.argv[2:] or list(CHECKS),), RANKS, start_method="fork")
