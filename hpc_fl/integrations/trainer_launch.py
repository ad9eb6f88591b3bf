"""Makes a Hugging Face Trainer span the ranks of srun or mpirun. By itself, it knows only torchrun's."""

import os
import socket
from functools import wraps
from typing import Any

import torch
from torch import distributed as dist

from hpc_fl.comm.launchers import SRUN, claim_launch, sized_launch
from hpc_fl.errors import ConfigError
from hpc_fl.integrations.parties import of_all_ranks
from hpc_fl.optimizers.parties.mesh import start_distributed


def _connect_like_torchrun(args: Any) -> None:
    """Start torch.distributed, and set the environment variables that Accelerate reads (collective)."""
    if not dist.is_initialized():
        on_gpus = not args.use_cpu and torch.cuda.is_available()
        start_distributed(on_gpus=on_gpus, gloo=args.ddp_backend == "gloo")

    rank = dist.get_rank()
    hosts = of_all_ranks(os.environ.get("SLURMD_NODENAME") or socket.gethostname())
    variables = {"RANK": rank, "WORLD_SIZE": len(hosts), "MASTER_ADDR": hosts[0]}
    variables |= {"LOCAL_RANK": hosts[:rank].count(hosts[rank]), "LOCAL_WORLD_SIZE": hosts.count(hosts[rank])}
    for name, value in variables.items():
        os.environ.setdefault(name, str(value))
    claim_launch()


def connect_before_arguments(arguments_class: Any) -> None:
    """Have new ``TrainingArguments`` see ranks that are connected, or that Accelerate would fail to connect.

    Any other tasks may be separate trainings, so they stay apart until :func:`span_all_ranks`.
    """
    set_up = arguments_class.__post_init__

    @wraps(set_up)
    def connect_and_set_up(args: Any) -> None:
        may_connect = dist.is_initialized() or args.ddp_backend in ("gloo", "nccl") or args.use_cpu
        # With LOCAL_RANK, as under torchrun, Accelerate finds the ranks by itself.
        if may_connect and "LOCAL_RANK" not in os.environ and (launch := sized_launch()) and launch.size > 1:
            needs_address = args.ddp_backend in ("gloo", "nccl") or (args.use_cpu and launch.by != SRUN)
            if dist.is_initialized() or (needs_address and "MASTER_ADDR" not in os.environ):
                _connect_like_torchrun(args)
        set_up(args)

    arguments_class.__post_init__ = connect_and_set_up


def span_all_ranks(trainer: Any) -> None:
    """Repeat the device set-up of a trainer that has taken its rank for the whole job (collective)."""
    args = trainer.args
    launch = sized_launch()
    if launch is None or launch.size == 1 or args.world_size > 1:
        return

    args.use_cpu = args.device.type == "cpu"  # Accelerate connects CPUs only on request.
    _connect_like_torchrun(args)
    vars(args).pop("_setup_devices", None)  # The next use of this cached property sets up Accelerate again.
    device = args.device
    if args.world_size != dist.get_world_size():
        raise ConfigError(
            f"Trainer sees {args.world_size} of the {launch.size} ranks of {launch.by}, so it would train "
            "without DDP. Start the script with torchrun."
        )

    trainer.create_accelerator_and_postprocess()
    trainer._train_batch_size = args.train_batch_size  # It was that of DataParallel on all GPUs of the node.
    trainer.state.is_world_process_zero = trainer.is_world_process_zero()
    trainer.state.is_local_process_zero = trainer.is_local_process_zero()
    if trainer.place_model_on_device and device.type != "cpu":
        trainer._move_model_to_device(trainer.model, device)
        torch.cuda.empty_cache()


def unprepare(trainer: Any) -> None:
    """Have the model wrapped again. Accelerate never wraps one that it has prepared for evaluation."""
    is_bare = getattr(trainer.model_wrapped, "_orig_mod", trainer.model_wrapped) is trainer.model
    if is_bare and trainer.args.world_size > 1 and not trainer.is_fsdp_enabled:
        vars(trainer.model).pop("_is_accelerate_prepared", None)
        trainer.model_wrapped = trainer.model
