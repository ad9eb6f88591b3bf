"""The first contact between ranks: each makes an offer, and rank 0 answers all of them.

The messages are JSON. They pass through a store that exists already (torchrun's, or a process group's), or
else through one that rank 0 opens for this purpose alone.
"""

import json
import logging
import os
import re
import secrets
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from itertools import product
from typing import Any, Final, TypeAlias
from zlib import crc32

import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore, Store, TCPStore

from hpc_fl.comm import stalls
from hpc_fl.comm.launch.liveness import format_ranks
from hpc_fl.comm.launch.watchdog import children
from hpc_fl.comm.launchers import SRUN, TORCH_VARIABLES, TORCHRUN, Launch, launched, torch_launcher_process
from hpc_fl.comm.torch import addresses
from hpc_fl.core.processes import is_running
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.errors import ConfigError, TransportError, TransportTimeout

Message: TypeAlias = dict[str, Any]
Answer: TypeAlias = Callable[[list[Message]], Message]
"""The function with which rank 0 answers the offers of all ranks."""
Meeting: TypeAlias = Callable[[str, Message, Answer], Message]
"""Gives a topic's offers of all ranks to an Answer on rank 0, and returns its result on every rank."""

START_WITHIN: Final = timedelta(minutes=30)
"""The longest wait for a rank that has not started. It equals the default of ``init_process_group``."""
_SLURM_PORTS: Final = range(20000, 30000)
"""The ports for job steps. They are below those that Linux assigns by itself."""
_LONGEST_SLEEP: Final = 0.1
_CONNECT_SECONDS: Final = 5.0


@dataclass(frozen=True)
class Patience:
    """The limits of a wait for the other ranks.

    Attributes:
        seconds: The longest wait. None stands for `START_WITHIN`.
        check: Called during the wait. It raises if a rank is known to be gone.
    """

    seconds: float | None = None
    check: Callable[[], object] = bool  # By default it does nothing: bool() only returns False.


PATIENT: Final = Patience()


def meeting_in(
    stores: Sequence[Store], name: str, rank: int, size: int, patience: Patience = PATIENT
) -> Meeting:
    """Return a Meeting under the keys that begin with `name`. See :func:`meet`.

    Rank 0 may repeat a topic only after it has heard from all ranks again.
    """
    return lambda topic, offer, answer: meet(
        [PrefixStore(f"{name}/{topic}", store) for store in stores], rank, size, offer, answer, patience
    )


def meet(
    stores: Sequence[Store],
    rank: int,
    size: int,
    offer: Message,
    answer: Answer,
    patience: Patience = PATIENT,
) -> Message:
    """Give every rank's offer to `answer` on rank 0, and return its result. Every rank must call this.

    Rank 0 may have several `stores`, and each other rank has one of them.

    torchrun keeps its store when it restarts the ranks, so the keys of an earlier attempt may be there, and
    its count of restarts differs between nodes. Rank 0 therefore chooses a random prefix, and the others
    accept only an answer with their random ticket.
    """
    if rank == 0:
        return _answer_offers(stores, size, offer, answer, patience)

    (store,) = stores
    ticket = secrets.token_hex(8)
    calls: set[str] = set()
    results: list[Message] = []

    def missing() -> list[int]:
        """Reply to rank 0's newest call for offers. Return [0] until its answer holds this rank's ticket."""
        if store.check(["call"]) and (call := store.get("call").decode()) not in calls:
            calls.add(call)
            store.set(f"{call}/{rank}", json.dumps([ticket, offer]))
        if store.check(["answer"]):
            tickets, result = json.loads(store.get("answer"))
            if ticket in tickets:
                results.append(result)
        return [] if results else [0]

    # Rank 1 warns that rank 0 is late. Once rank 0 has called, rank 0 itself names the late ranks.
    _wait(missing, size, patience, speaks=rank == 1, silenced=lambda: bool(calls))
    return results[0]


def _answer_offers(
    stores: Sequence[Store], size: int, offer: Message, answer: Answer, patience: Patience
) -> Message:
    # A rank that made its offer early may have been restarted since, so call until two replies agree.
    earlier = None
    received = _call_for_offers(stores, size, patience)
    while received != earlier:
        earlier = received
        received = _call_for_offers(stores, size, patience)
    result = answer([offer, *(peer_offer for _, peer_offer in received)])
    for store in stores:
        store.set("answer", json.dumps([[ticket for ticket, _ in received], result]))
    return result


def _call_for_offers(stores: Sequence[Store], size: int, patience: Patience) -> list[tuple[str, Message]]:
    """Return the ticket and the offer of each rank from 1 on, as sent after this call began."""
    call = secrets.token_hex(8)
    others = range(1, size)
    received: dict[int, Any] = {}

    def missing() -> list[int]:
        for store, rank in product(stores, others):
            if rank not in received and store.check([f"{call}/{rank}"]):
                received[rank] = json.loads(store.get(f"{call}/{rank}"))
        return [rank for rank in others if rank not in received]

    for store in stores:
        store.set("call", call)
    _wait(missing, size, patience, speaks=True)
    return [received[rank] for rank in others]


def _wait(
    missing: Callable[[], list[int]],
    size: int,
    patience: Patience,
    *,
    speaks: bool,
    silenced: Callable[[], bool] = bool,
) -> None:
    """Poll until `missing()`, which lists the late ones of `size` ranks, is empty.

    If this rank `speaks`, it warns for whom it waits. While `silenced()` is True, `missing()` need not name
    the ranks that are really late, so there is no warning and the error names none.
    """
    began = time.monotonic()
    warn_after = stalls.WARN_AFTER
    while ranks := missing():
        waited = time.monotonic() - began
        text = f"{format_ranks(ranks)} not yet there"
        if waited > (limit := patience.seconds or START_WITHIN.total_seconds()):
            if silenced():
                text = "another rank not yet there"
            raise TransportTimeout(f"start: {text} after {limit:g} s. Every rank must make the same calls.")
        patience.check()
        # The ranks of a host look one after the other, so that torchrun stops the rest after the first error.
        look_after = stalls.REPORT_AFTER + 2 * int(os.environ.get("LOCAL_RANK", "0"))
        if waited > look_after and _sibling_exited(size):
            raise TransportError(
                f"start: a rank on {socket.gethostname()} has exited, but the others wait for it. Every rank "
                "must make the same calls."
            )
        if speaks and waited > warn_after and not silenced():
            warn_after *= 2
            print_and_log(__name__, logging.WARNING, f"waiting for {waited:.0f} s in start: {text}{_hint()}")
        time.sleep(min(_LONGEST_SLEEP, 0.002 + waited / 20))  # Poll often at first, and then ever less.


def _hint() -> str:
    """Return advice for a process that may only have inherited the variables of another job."""
    launch = launched()
    if launch is None or launch.by != TORCH_VARIABLES:
        return ""
    return f" (RANK={launch.rank} and WORLD_SIZE={launch.size} are set; unset them to run alone)"


def _sibling_exited(size: int) -> bool:
    """Return whether all ranks of torchrun are expected, but one on this host has exited.

    torchrun itself stops the job only if that rank's exit code is not 0.
    """
    launch = launched()
    parent = os.getppid()
    if (
        launch is None
        or (launch.by, launch.size) != (TORCHRUN, size)
        or torch_launcher_process()[0] != parent
    ):
        return False
    siblings = children(parent)
    return bool(siblings and sum(map(is_running, siblings)) < int(os.environ.get("LOCAL_WORLD_SIZE", "0")))


def serve_store(address: str, port: int = 0) -> TCPStore:
    """Open a store that listens on `address` alone. By itself, a TCPStore listens on every address."""
    listener = addresses.listen(address, port)
    return TCPStore(
        address, listener.getsockname()[1], is_master=True, timeout=START_WITHIN, wait_for_workers=False,
        master_listen_fd=listener.detach(),
    )  # fmt: skip


def launcher_stores(launch: Launch, members: Sequence[int], interface: str | None) -> list[Store]:
    """Return the stores in which these ranks of the launcher's job can meet. Each of them must call this.

    Drop the stores after use: if they were opened here, they occupy the port of ``init_process_group``.

    Raises:
        ConfigError: If the environment names no usable address and port.
    """
    if launch.by == TORCHRUN and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True":
        return [TCPStore(*_master(launch), timeout=START_WITHIN)]
    if dist.is_initialized() and dist.get_world_size() == launch.size:
        return [dist.distributed_c10d._get_default_store()]
    # Two job steps can be given the same port. They must not take each other's ranks for their own.
    step = ""
    if launch.by == SRUN:
        step = f"{os.environ['SLURM_JOB_ID']}.{os.environ['SLURM_STEP_ID']}"
    return [PrefixStore(step, store) for store in _open_stores(launch, members, interface)]


def _open_stores(launch: Launch, members: Sequence[int], interface: str | None) -> list[TCPStore]:
    """Serve the stores on the first member, one for each address. Connect to one on the other members."""
    host, port = _master(launch)
    candidates = _store_addresses(host, launch, interface)
    # After destroy_process_group, the script's own store lives on for as long as something refers to it.
    if launch.rank == members[0] and all(port != used_port for _, used_port in addresses.listening_sockets()):
        try:
            return [serve_store(address, port) for address in candidates]
        except OSError as error:
            raise ConfigError(
                f"rank {launch.rank} cannot listen on {candidates[0]}:{port} "
                f"({os.strerror(error.errno or 0)}). Set MASTER_ADDR to the address of its host, and "
                "MASTER_PORT to a free port."
            ) from error

    # A TCPStore retries by itself, but prints a stack trace if the wait is long.
    address = candidates[0]
    speaks = launch.rank == members[1] or launch.by == TORCH_VARIABLES
    _wait(lambda: [] if _accepts(address, port) else [members[0]], len(members), PATIENT, speaks=speaks)
    return [TCPStore(address, port, timeout=START_WITHIN)]


def _accepts(address: str, port: int) -> bool:
    with socket.socket(addresses.family_of(address)) as probe:
        probe.settimeout(_CONNECT_SECONDS)
        return probe.connect_ex((address, port)) == 0


def _master(launch: Launch) -> tuple[str, int]:
    """Return the host and port of the launcher's store. Under srun they default to values of the job step."""
    host = os.environ.get("MASTER_ADDR")
    port = os.environ.get("MASTER_PORT", "")
    if launch.by == SRUN or (not port and "SLURM_STEP_ID" in os.environ):
        job = os.environ["SLURM_JOB_ID"]
        step = int(os.environ["SLURM_STEP_ID"])
        port = port or str(_SLURM_PORTS[(crc32(job.encode()) + step) % len(_SLURM_PORTS)])
    if not (port.isdecimal() and 0 < int(port) < 1 << 16):
        raise ConfigError(f"MASTER_PORT: got {port!r}, expected a free port on the host of rank 0. Set it.")
    return (host or slurm_host(os.environ["SLURM_STEP_NODELIST"])).strip("[]"), int(port)


def slurm_host(nodes: str) -> str:
    """Return the address or name of the first node in a Slurm host list, such as "gpu[07-09],login1"."""
    # Each range in brackets is replaced by its first number, which gives "gpu07,login1".
    first = re.sub(r"\[(\d+)[^\]]*\]", r"\1", nodes).partition(",")[0]
    if (scontrol := shutil.which("scontrol")) is None:  # as in many containers
        return first
    shown = subprocess.run([scontrol, "show", "node", first], capture_output=True, text=True, check=False)
    address = re.search(r"NodeAddr=(\S+)", shown.stdout)
    return address[1] if address else first


def _store_addresses(host: str, launch: Launch, interface: str | None) -> list[str]:
    """Return the addresses on which the store on `host` listens. This rank can reach the first."""
    local_size = os.environ.get("LOCAL_WORLD_SIZE")
    one_node = launch.by == SRUN and os.environ.get("SLURM_STEP_NUM_NODES") == "1"
    if host == "localhost" or local_size == str(launch.size) or one_node:
        return [addresses.loopback()]

    first, *others = addresses.resolve_all(host)
    outward = [address for _, address in addresses.own_addresses() if not addresses.is_loopback(address)]
    if host == first or not addresses.is_loopback(first):  # host == first if it is a numeric address.
        return [first, *(address for address in others if address in outward)]
    # The name is this host's own. The other hosts resolve it to an address that is unknown here.
    likely = addresses.chosen_address(interface), addresses.outward_address(), *outward
    return list(dict.fromkeys(filter(None, likely)))
