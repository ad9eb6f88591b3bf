"""The order of the checks: connect, list the ranks, check the kernels, transports and GPUs' copies."""

import json
from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from torch._C._distributed_c10d import HashStore

from hpc_fl.cluster.checks import ddp, exchanges, kernels, links, ranks
from hpc_fl.cluster.checks.report import Report, Runner
from hpc_fl.comm import runtime
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gpu_use import shared_gpus
from hpc_fl.comm.launchers import SRUN, device_rank, sized_launch
from hpc_fl.comm.missing_gpus import usable_gpus
from hpc_fl.comm.torch.transport import TorchTransport, connect
from hpc_fl.comm.transport import Transport
from hpc_fl.core.own_files import require_output, require_own
from hpc_fl.errors import ConfigError
from hpc_fl.parallel.peer_copies import require_peer_copies


def check_cluster(path: Path | None, limit: float) -> int:
    """Check the ranks of the launcher, and return the exit code. Every rank must call this.

    Args:
        path: The JSON file that rank 0 writes, or None for doctor.json.
        limit: The seconds after which a check counts as hung, and the job is ended.
    """
    launch = sized_launch()
    report = Report(_free_file(path) if launch is None or launch.rank == 0 else None, limit)
    with report.check("connect"):
        control, usable = _connect(report, launch)
        runtime.set_threads(control, None)
        gpus = usable_gpus()
        device = torch.device(f"cuda:{device_rank(control.local_rank) % gpus}" if gpus else "cpu")

    run = Runner(report, control, device)
    description = dict[str, Any]()
    if run("describe the ranks", lambda: description.update(ranks.describe_rank(device))):
        report.content["ranks"] = descriptions = allgather_json(control, description)
        for rank, facts in enumerate(descriptions):
            report.say(ranks.rank_line(rank, facts))
        for text in ranks.warnings_about(descriptions):
            report.warn(text)
        run("no idle GPUs", partial(ranks.require_no_idle_gpus, descriptions))
        for name in kernels.kernel_names():
            run(f"kernel {name}", partial(kernels.check_kernel, name, device))
        for name in usable:
            _check_transport(run, name)
        # This comes last, because it opens the GPUs of other ranks, which may admit only one process.
        if any(allgather_json(control, gpus > 1)):
            visible = [torch.device("cuda", index) for index in range(gpus)]
            run("copies between GPUs", partial(require_peer_copies, visible))

    code = report.finish()
    control.barrier()  # A launcher kills rank 0 as soon as another rank exits with an error.
    control.close()
    return code


def _free_file(path: Path | None) -> Path:
    """Return the report's file, or raise ConfigError if it must not be replaced."""
    if path is None:
        path = Path("doctor.json")
        require_own(path, lambda content: {"ok", "checks"} <= json.loads(content).keys(), "or give --json")
    require_output("--json", path)
    return path


def _connect(report: Report, launch: runtime.Launch | None) -> tuple[Transport, list[str]]:
    """Return a transport for the results, and the names of the transports that can connect the ranks."""
    if launch is None:
        report.warn("this is a single process. To check a cluster, start it with mpirun, srun or torchrun.")
    if launch is None or launch.needs_torch:
        return runtime.start(), ["torch"]
    try:
        control = runtime.start()
    except ConfigError as error:
        if launch.by != SRUN:
            raise
        report.warn(f"MPI is not checked, because {error}")
        return runtime.start(transport="torch"), ["torch"]
    if runtime.is_torch(control):
        report.warn("MPI is not checked, because it does not connect the tasks of srun.")
        return control, ["torch"]
    has_horovod = all(allgather_json(control, find_spec("horovod") is not None))
    return control, (["mpi", "horovod", "torch"] if has_horovod else ["mpi", "torch"])


def _check_transport(run: Runner, name: str) -> None:
    """Connect the ranks over the transport ``name``, and run all checks of the exchanges on it."""
    # `run` returns only whether a check has passed, so each check leaves its result in a container.
    started: list[Transport] = []
    # Without a launcher, this process connects to itself as rank 0 of 1.
    start = (
        partial(runtime.start, transport=name) if runtime.launched() else partial(connect, HashStore(), 0, 1)
    )
    if not run(f"{name}: connect", lambda: started.append(start())):
        return

    (transport,) = started
    device = run.device
    content = run.report.content
    checks: dict[str, Callable[..., Any]] = {
        **{kind: partial(exchanges.check_reduction, codec) for kind, codec in exchanges.CODECS.items()},
        "gossip": exchanges.check_gossip,
        "pipeline": exchanges.check_pipeline,
    }
    for kind, check in checks.items():
        run(f"{name}: {kind}", partial(check, transport, device))
    if isinstance(transport, TorchTransport):  # DDP runs on no other transport.
        _check_ddp(run, transport)

    link_speeds = dict[str, Any]()
    if transport.size > 1 and run(
        f"{name}: links", lambda: link_speeds.update(links.measure_links(transport, device))
    ):
        content.setdefault("links", {})[name] = link_speeds
        for line in links.link_lines(link_speeds):
            run.report.say(f"{'':9}{line}")
    run(f"{name}: close", transport.close)


def _check_ddp(run: Runner, transport: TorchTransport) -> None:
    content = run.report.content
    measurements = dict[str, Any]()
    # NCCL refuses ranks that share a GPU.
    has_nccl = transport.nccl and not any(shared_gpus(content["ranks"]))
    device, backend = (run.device, "NCCL") if has_nccl else (torch.device("cpu"), "gloo on the CPU")
    run(f"torch: DDP over {backend}", partial(ddp.check_codecs, transport, device))
    if run(
        f"torch: compressed DDP beside SyncBatchNorm over {backend}",
        lambda: measurements.update(ddp.check_sync_batch_norm(transport, device)),
    ):
        content["ddp"] = measurements
        for line in ddp.bucket_lines(measurements):
            run.report.say(f"{'':9}{line}")
