"""The three frameworks under HSDP, on 2 replicas of 2 shards.

Lightning shards on the CPU as it is. Accelerate, and Trainer through it, use FSDP only on accelerators, so
`as_if_on_gpus` reports such a job to them. Everything after that decision is their own code, on gloo.
"""

import contextlib
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from accelerate import DistributedType, FullyShardedDataParallelPlugin, ParallelismConfig, PartialState
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import ModelParallelStrategy
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

from frameworks import accelerate_cases, lightning_cases, trainer_cases
from frameworks.common import Net, assert_compressed, assert_same, assert_same_bytes
from hpc_fl.errors import ModelError
from hpc_fl.integrations import accelerate
from hpc_fl.integrations.lightning import Compression


@contextlib.contextmanager
def as_if_on_gpus():
    create = PartialState.__init__

    def create_as_multi_gpu(state, *args, **kwargs):
        create(state, *args, **kwargs)
        if state.distributed_type == DistributedType.MULTI_CPU:
            state.distributed_type = DistributedType.MULTI_GPU

    with patch.object(PartialState, "__init__", create_as_multi_gpu), patch.dict("os.environ"):
        yield


def two_by_two():
    return ParallelismConfig(dp_replicate_size=2, dp_shard_size=2)


class Sharded(lightning_cases.Module):
    def configure_model(self):
        if not hasattr(self.net, "unshard"):
            mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
            fully_shard(self.net.layers[0], mesh=mesh)
            fully_shard(self.net, mesh=mesh)


def fit(folder, module, *callbacks, checkpoint=None, epochs=2):
    strategy = ModelParallelStrategy(4, 1)
    trainer = lightning_cases.trainer_in(folder, *callbacks, strategy=strategy, max_epochs=epochs)
    trainer.fit(module, lightning_cases.loader(), ckpt_path=checkpoint)
    return module


def case_lightning_resumes_hsdp_exactly(folder):
    saver = ModelCheckpoint(folder, "{epoch}", save_top_k=-1)
    whole = fit(folder, Sharded(), expected := Compression(), saver)
    assert_compressed(expected, 6)
    resumed = fit(folder, Sharded(), compression := Compression(), checkpoint=folder / "epoch=0.ckpt")
    assert_same(resumed, whole)
    assert_same_bytes(compression.metrics(), expected.metrics())
    fit(folder, resumed, compression := Compression(), epochs=1)  # Another trainer takes the shards over.
    assert_compressed(compression, 3)


def case_lightning_takes_replicas_that_exist_only_in_fit(folder):
    class InsideNodes(lightning_cases.Module):
        def configure_model(self):
            self.mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
            fully_shard(self.net, mesh=self.mesh["shard"])

    module = InsideNodes()
    fit(folder, module, compression := Compression(replicas=lambda: module.mesh["replicate"]), epochs=1)
    assert_compressed(compression, 3)


def case_lightning_refuses_tensor_parallelism(folder):
    class Split(lightning_cases.Module):
        def configure_model(self):
            parallelize_module(self.net.layers[0], self.device_mesh["tensor_parallel"], ColwiseParallel())

    trainer = lightning_cases.trainer_in(folder, Compression(), strategy=ModelParallelStrategy(2, 2))
    with pytest.raises(ModelError, match="tensor parallelism"):
        trainer.fit(Split(), lightning_cases.loader())


@as_if_on_gpus()
def case_accelerate_resumes_hsdp_exactly(folder):
    def start():
        accelerator = accelerate_cases.new_accelerator(
            fsdp_plugin=FullyShardedDataParallelPlugin(fsdp_version=2),
            parallelism_config=two_by_two(),
            gradient_accumulation_steps=2,
        )
        return accelerate.compress(accelerator), accelerator, *accelerate_cases.prepared(accelerator)

    expected, accelerator, *whole = start()
    accelerate_cases.train(accelerator, *whole)
    accelerator.save_state(folder)
    dist.barrier()
    accelerate_cases.train(accelerator, *whole, range(4, 8))
    assert expected.state.sharded
    assert_compressed(expected, 4)
    compression, accelerator, *resumed = start()
    accelerator.load_state(folder)
    assert_same(accelerate_cases.train(accelerator, *resumed, range(4, 8)), whole[0])
    assert_same_bytes(compression.metrics(), expected.metrics())


@as_if_on_gpus()
def case_trainer_resumes_and_restarts_hsdp_exactly(folder):
    def trained(**arguments):
        sharding = {"fsdp": True, "fsdp_config": {"version": 2}, "parallelism_config": two_by_two()}
        return trainer_cases.trained(folder, max_steps=4, **sharding, **arguments)

    whole, expected = trained()
    assert expected.state.sharded
    assert_compressed(expected, 4)
    resumed, compression = trained(checkpoint=folder / "checkpoint-3")
    assert_same(resumed.model, whole.model)
    assert_same_bytes(compression.metrics(), expected.metrics())
    resumed.evaluate()
    initial = Net().state_dict()
    for module in resumed.model.modules():
        getattr(module, "reshard", tuple)()
    with torch.no_grad():
        for name, shard in resumed.model.named_parameters():
            shard.to_local().copy_(initial[name].chunk(2)[dist.get_rank() % 2])
    resumed.optimizer = None
    resumed.train()
    assert_same(resumed.model, whole.model)
    assert_same_bytes(compression.metrics(), expected.metrics())


def case_four_ranks_save_under_ddp_and_hsdp_drops_their_residuals(folder):
    """`single_cases` and `resized_cases` resume these checkpoints too."""
    trainer_cases.trained("four", max_steps=3)
    lightning_cases.fitted(folder, Compression(), ModelCheckpoint("four", "{epoch}"))
    with pytest.warns(RuntimeWarning, match="written under DDP"):
        fit(folder, Sharded(), compression := Compression(), checkpoint="four/epoch=0.ckpt")
    assert_compressed(compression, 3)
