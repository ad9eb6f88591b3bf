"""Jobs of three ranks over the torch transport that end in different ways, all at once.

Importing torch takes seconds, so this program does it once and forks the ranks, as a launcher that sets RANK
and WORLD_SIZE. It writes each job's output to NAME.out, and all exit codes to codes.json. The arguments are
free ports, at least one for each job.
"""

import gc
import json
import os
import signal
import sys
import threading
import time
from pathlib import Path

import numpy as np
import torch.distributed as dist
import torch.multiprocessing

from hpc_fl.collectives import reduction
from hpc_fl.comm import runtime, stalls
from hpc_fl.comm.torch import addresses, bootstrap, mesh, signal_handlers  # noqa: F401 - imported once
from hpc_fl.comm.torch.rendezvous import serve_store
from hpc_fl.errors import ConfigError

RANKS = 3

# A rank listens only while the ranks connect.
listened = []
connect_all = mesh.connect_all
mesh.connect_all = lambda *given: (listened.extend(addresses.listening_sockets()), connect_all(*given))[1]


def on_one_rank(action, rank=1):
    """Return a job in which one rank does `action`, while the others wait for it."""

    def job():
        transport = runtime.start()
        transport.barrier()
        if transport.rank == rank:
            action()
        transport.allreduce(np.zeros(4))

    return job


def fail():
    raise ValueError("no such thing")


def fail_in_thread():
    threading.Thread(target=fail).start()
    time.sleep(100)


def kill():
    os.kill(os.getpid(), signal.SIGKILL)


def misconfigure():
    raise ConfigError("rounds: 0 given")


def guarded_failure():
    with runtime.guard(runtime.start()):
        on_one_rank(fail, rank=0)()


def init_process_group():
    """Initialise torch.distributed on MASTER_PORT, as the default does, but listening on loopback only."""
    rank = int(os.environ["RANK"])
    port = int(os.environ["MASTER_PORT"])
    store = dist.TCPStore(addresses.LOOPBACK, port) if rank else serve_store(addresses.LOOPBACK, port)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=RANKS)
    return store


def failure_after_own_init():
    runtime.start()
    init_process_group()
    on_one_rank(fail)()


def own_init_first():
    init_process_group()
    transport = runtime.start()
    dist.destroy_process_group()
    transport.barrier()


def own_group_destroyed_but_referenced():
    store = init_process_group()
    dist.barrier()
    dist.destroy_process_group()
    runtime.start().barrier()
    del store


def slow_rank():
    stalls.WARN_AFTER = 6.0
    on_one_rank(lambda: time.sleep(14))()


def late_rank():
    stalls.WARN_AFTER = 4.0
    time.sleep(10 * (os.environ["RANK"] == "2"))
    runtime.start()


def harmless_early_exit():
    transport = runtime.start()
    pair = transport.split(min(transport.rank, 1))
    if transport.rank:
        time.sleep(3)
        pair.allreduce(np.zeros(100_000))
    assert {address for address, _ in listened + addresses.listening_sockets()} == {"127.0.0.1"}


def regrouped():
    """Create the default group three times, the last time with other ranks, and close nothing."""
    os.environ["TORCH_FR_BUFFER_SIZE"] = "0"  # torch's flight recorder warns of a changed rank.
    me = int(os.environ["RANK"])
    counts = []
    for turn, rank in enumerate((me, me, RANKS - 1 - me)):
        dist.init_process_group("gloo", f"file://{Path.cwd()}/regrouped-{turn}", rank=rank, world_size=RANKS)
        transport = runtime.start(dist.group.WORLD)
        ranks = np.zeros(RANKS, np.int64)
        transport.allgather(np.array([me]), ranks)
        assert (transport.rank, ranks[rank], transport.timeout) == (rank, me, 1800)
        counts.append(threading.active_count())
        dist.destroy_process_group()
    assert counts[0] == counts[1]


def unclosed_reductions():
    """Create the default group again and again, in a process that collects no garbage by itself."""
    gc.disable()
    counts = []
    for turn in range(4):
        place = {"rank": int(os.environ["RANK"]), "world_size": RANKS}
        dist.init_process_group("gloo", f"file://{Path.cwd()}/unclosed-{turn}", **place)
        reduction(dist.group.WORLD).allreduce(torch.ones(5))
        counts.append(threading.active_count())
        dist.destroy_process_group()
    assert max(counts) == 2, counts


def emergency_save(saver, how):
    """Return a job in which one rank reacts to a signal for longer than the others take to die of it."""

    def save(*_):
        Path(f"saving-{how}").touch()
        time.sleep(3)
        print("saved", flush=True)
        sys.exit(0)

    def job():
        transport = runtime.start()
        flag = []
        signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job inherits SIG_IGN.
        if transport.rank == saver and how != "interrupt":
            signal.signal(signal.SIGTERM, save if how == "handler" else lambda *_: flag.append(True))
            signal_handlers.GRACE_SECONDS = 0.0 if how == "handler" else 100.0
        try:
            transport.barrier()
            if transport.rank == saver:
                signal.raise_signal(signal.SIGINT if how == "interrupt" else signal.SIGTERM)
        except KeyboardInterrupt:
            save()
        if flag:
            save()
        while not Path(f"saving-{how}").exists():
            time.sleep(0.05)
        signal.raise_signal(signal.SIGTERM)

    return job


def killed_beside_a_handler():
    signal.signal(signal.SIGTERM, print)
    signal_handlers.GRACE_SECONDS = 1000.0
    on_one_rank(kill)()


def _spawned(rank, folder, fails):
    dist.init_process_group("gloo", f"file://{folder}/store-{fails}", rank=rank, world_size=2)
    try:
        on_one_rank(fail if fails else list)()
    except Exception:
        if rank == 0:  # torch reports the rank that exits first, and then ends the other one.
            threading.Event().wait(60)
        raise
    assert runtime.start().size == 2


def spawn(fails):
    """Return a job whose first process starts two ranks itself, without any variable of a launcher."""

    def job():
        if os.environ.pop("RANK") == "0":
            torch.multiprocessing.start_processes(_spawned, (Path.cwd(), fails), 2, start_method="fork")

    return job


JOBS = {
    "exception": on_one_rank(fail),
    "guarded": guarded_failure,
    "thread": on_one_rank(fail_in_thread),
    "after own init": failure_after_own_init,
    "configuration": lambda: (runtime.start(), misconfigure()),
    "explicit mpi": lambda: runtime.start(transport="mpi"),
    "exit": on_one_rank(sys.exit),
    "killed": on_one_rank(kill),
    "killed root": on_one_rank(kill, rank=0),
    "killed beside a handler": killed_beside_a_handler,
    "handler": emergency_save(0, "handler"),
    "flag": emergency_save(2, "flag"),
    "interrupt": emergency_save(0, "interrupt"),
    "regrouped": regrouped,
    "unclosed": unclosed_reductions,
    "slow": slow_rank,
    "late": late_rank,
    "early exit": harmless_early_exit,
    "own init first": own_init_first,
    "own group destroyed": own_group_destroyed_but_referenced,
    "spawn": spawn(fails=False),
    "spawn fails": spawn(fails=True),
}


def launch():
    """Fork the ranks. Return a job's name in each of them, and None in this process once all have exited."""
    ports = sys.argv[1:]
    assert len(ports) >= len(JOBS)
    gc.freeze()  # Each rank would otherwise scan all of torch's objects when it exits.
    processes = {name: [] for name in JOBS}
    for name, port in zip(JOBS, ports, strict=False):
        for rank in range(RANKS):
            if (process := os.fork()) == 0:
                output = os.open(f"{name}.out", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
                os.dup2(output, 1)
                os.dup2(output, 2)
                place = {"RANK": rank, "WORLD_SIZE": RANKS, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
                os.environ.update({key: str(value) for key, value in place.items()}, GLOO_SOCKET_IFNAME="lo")
                return name
            processes[name].append(process)
    codes = {
        name: [os.waitstatus_to_exitcode(os.waitpid(process, 0)[1]) for process in ranks]
        for name, ranks in processes.items()
    }
    Path("codes.json").write_text(json.dumps(codes))
    return None


if __name__ == "__main__" and (job_name := launch()):
    JOBS[job_name]()
