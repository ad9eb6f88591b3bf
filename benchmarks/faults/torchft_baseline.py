"""The baseline with in-memory recovery: FedAvg under torchft, with one replica group on each host.

This module runs in the environment of scripts/install_torchft.sh. A round does the work of
:func:`timed_run`: the live replicas share all parties, and sum the updates with torchft's gloo group.
"""

import gc
import random
import signal
import socket
import tempfile
import time
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._C._distributed_c10d import TCPStore
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from benchmarks.faults.forks import Forks, StalledError
from benchmarks.faults.timeline import Timeline, time_lost
from benchmarks.faults.workloads import HOSTS, PARTIES, STORE_HOST, TIMED_BATCH, TIMED_SHAPE, TIMED_STEPS
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.models.mlp import mlp

TIMEOUTS: Final = (1.0, 0.5, 0.25, 0.1, 0.05, 0.025)
"""The timeouts that are tried in seconds, until one is unstable."""
_PORT: Final = 29510
_JOIN_LIMIT: Final = 30.0
_SETTLE: Final = 1.0


def search(lab_name: str, kills: int, calm: float, seed: int) -> dict[str, list[float]]:
    """Return the seconds that each kill lost, by stable timeout.

    A timeout is stable if every replacement joins, and no step fails or lacks a replica during ``calm``
    seconds without faults.
    """
    import_module("torchft")
    _Trainer().update(range(1))  # Forked replicas then find everything imported.
    gc.freeze()

    lost = {}
    for timeout in TIMEOUTS:
        try:
            lost[f"{timeout:g}"] = _lost_per_kill(NetLab.attach(lab_name), timeout, kills, calm, seed)
        except StalledError:
            if lost:  # This timeout is too short. If even the longest one fails, that is an error.
                break
            raise
    return lost


@dataclass
class _Steps:
    """The reports of all replicas. ``disturbed`` counts those of steps that failed or lacked a replica."""

    timeline: Timeline = field(default_factory=Timeline)
    disturbed: int = 0
    complete: set[int] = field(default_factory=set)
    """The processes that have committed a step in which all hosts took part."""

    def add(self, report: dict[str, Any]) -> None:
        if report["committed"]:
            self.timeline.add(report["step"], report["time"])
        if report["committed"] and report["replicas"] == HOSTS:
            self.complete.add(report["pid"])
        else:
            self.disturbed += 1


def _lost_per_kill(lab: NetLab, timeout: float, kills: int, calm: float, seed: int) -> list[float]:
    """Return the seconds that each kill lost, or raise :class:`StalledError` if ``timeout`` is unstable."""
    rng = random.Random(seed)
    steps = _Steps()
    lost = []
    with tempfile.TemporaryDirectory() as folder, Forks(lab, Path(folder, "log"), steps.add) as forks:
        forks.start(STORE_HOST, partial(_serve_lighthouse, timeout))
        main = partial(_replica, forks, f"http://{lab.layout.address(STORE_HOST)}:{_PORT}", timeout)
        replicas = {host: forks.start(host, main) for host in range(1, HOSTS + 1)}

        def settle() -> None:
            if not forks.wait(
                lambda: steps.complete >= {replica.pid for replica in replicas.values()}, _JOIN_LIMIT
            ):
                raise forks.stalled(f"torchft with a timeout of {timeout:g} s did not admit all replicas")
            forks.pause(_SETTLE)

        settle()
        # Steps before all replicas had joined do not count. From now on, none may be disturbed.
        steps.disturbed = 0
        if forks.wait(lambda: steps.disturbed, calm):
            raise forks.stalled(f"torchft with a timeout of {timeout:g} s failed a step without a fault")
        for host in rng.choices(list(replicas), k=kills):
            strike = partial(replicas[host].send, signal.SIGKILL)
            lost.append(time_lost(forks, steps.timeline, strike, rng.random()))
            replicas[host] = forks.start(host, main)
            settle()
    return lost


def _serve_lighthouse(timeout: float) -> NoReturn:
    """Run torchft's lighthouse, the server that forms the quorum of replicas, until it is killed."""
    limit = round(1000 * timeout)
    server = import_module("torchft.coordination").LighthouseServer(
        f"0.0.0.0:{_PORT}", HOSTS // 2, join_timeout_ms=limit, quorum_tick_ms=5, heartbeat_timeout_ms=limit
    )
    print(f"lighthouse at {server.address()}", flush=True)
    while True:
        time.sleep(60)


class _Trainer:
    """The model and the data of one replica. ``params`` (n,) is the global model."""

    def __init__(self) -> None:
        features, hidden, classes = TIMED_SHAPE
        torch.manual_seed(0)
        self._model = mlp((features,), classes, hidden=[hidden])
        self._inputs = torch.randn(PARTIES, TIMED_STEPS, TIMED_BATCH, features)
        self._labels = torch.randint(classes, self._inputs.shape[:-1])
        self._optimizer = torch.optim.SGD(self._model.parameters(), lr=0.01)
        self.params = parameters_to_vector(self._model.parameters()).detach()

    def update(self, parties: range) -> Tensor:
        """Train ``parties`` from the global model, and return their share of the mean update."""
        total = torch.zeros_like(self.params)
        for party in parties:
            vector_to_parameters(self.params.clone(), self._model.parameters())
            for inputs, labels in zip(self._inputs[party], self._labels[party], strict=True):
                self._optimizer.zero_grad()
                torch.autograd.backward(nn.functional.cross_entropy(self._model(inputs), labels))
                self._optimizer.step()
            total += parameters_to_vector(self._model.parameters()).detach() - self.params
        return total / PARTIES


def _replica(forks: Forks, lighthouse: str, timeout: float) -> NoReturn:
    """Train as one replica until it is killed, and report each step to the parent process."""
    torchft = import_module("torchft")
    trainer = _Trainer()
    host = socket.gethostname()
    store = TCPStore(host, 0, is_master=True, wait_for_workers=False)
    limit = timedelta(seconds=timeout)
    manager = torchft.Manager(
        torchft.ProcessGroupGloo(timeout=limit),
        load_state_dict=lambda state: trainer.params.copy_(state["params"]),
        state_dict=lambda: {"params": trainer.params},
        min_replica_size=HOSTS // 2,
        use_async_quorum=False,  # A replica's share of the parties depends on the quorum.
        timeout=max(limit, timedelta(seconds=1)),  # The transfer of the model must not limit the search.
        rank=0,
        world_size=1,
        store_addr=host,
        store_port=store.port,
        lighthouse_addr=lighthouse,
        replica_id=host,
        hostname=host,
        heartbeat_interval=limit / 5,
        init_sync=False,
    )

    while True:
        manager.start_quorum()
        rank = manager.participating_rank()
        replicas = manager.num_participants()
        # A replica without a rank does not take part in this step, and adds zeros.
        update = trainer.update(range(0) if rank is None else range(rank, PARTIES, replicas))
        manager.allreduce(update, reduce_op=dist.ReduceOp.SUM).wait()
        if committed := manager.should_commit():
            trainer.params += update
        forks.report(step=manager.current_step(), replicas=replicas, committed=committed)
