"""Initialisation and shutdown of the Horovod API, process sets, the timeline, barrier and join."""

import atexit
import os
import sys
import threading
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any, Final, Protocol

import numpy as np
from numpy.typing import NDArray

from hpc_fl.comm import exits, runtime
from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.launch.one_host import without_network
from hpc_fl.comm.launchers import connectable_launch
from hpc_fl.comm.membership_protocol import Ticket
from hpc_fl.comm.mpi import library
from hpc_fl.comm.threads.transport import solo
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.spans import Trace
from hpc_fl.elastic.membership.base import RunEndedError
from hpc_fl.elastic.scripts import admit, exit_for
from hpc_fl.errors import DeadRanksError, TransportError
from hpc_fl.horovod.engine import Engine
from hpc_fl.horovod.group import ScriptMembership
from hpc_fl.horovod.request import CollectiveRequest, HorovodInternalError
from hpc_fl.horovod.stalls import stall_limit

_GENERATIONS: Final = count()
_NOT_YET_JOINED: Final = (
    "this worker joins a running job, so it cannot take part in collectives before the function that "
    "hvd.elastic.run decorates. Move this call into that function, or keep its result in the elastic state"
)


class ProcessSet:
    """A subset of the ranks that runs collectives among itself, as in Horovod.

    Args:
        ranks_or_comm: Ranks of the whole job, an mpi4py communicator or a ProcessGroup. Anything else raises
            ValueError.

    Attributes:
        ranks: The members' ranks in the whole job, sorted.
        process_set_id: The set's id, or None while it is not registered.
    """

    process_set_id: int | None = None
    ranks: list[int] | None = None

    def __init__(self, ranks_or_comm: "Iterable[int] | runtime.Communicator") -> None:
        if runtime.is_process_group(ranks_or_comm):
            from torch.distributed import get_process_group_ranks

            ranks_or_comm = get_process_group_ranks(ranks_or_comm)
        elif hasattr(ranks_or_comm, "Get_group"):
            from mpi4py import MPI

            comm_group = ranks_or_comm.Get_group()
            world_group = MPI.COMM_WORLD.Get_group()
            ranks_or_comm = MPI.Group.Translate_ranks(comm_group, range(comm_group.Get_size()), world_group)
        if not isinstance(ranks_or_comm, Iterable):
            raise ValueError("ProcessSet: give a list of ranks, an mpi4py communicator or a ProcessGroup")
        self.ranks = sorted(ranks_or_comm)
        if any(not isinstance(rank, int) for rank in self.ranks):
            raise ValueError("ProcessSet: give a list of ranks, an mpi4py communicator or a ProcessGroup")

    def included(self) -> bool | None:
        """Return whether this rank is a member, or None before ``init``."""
        if self.ranks is None or _Current.world is None:
            return None
        return _Current.world.transport.rank in self.ranks

    def size(self) -> int | None:
        """Return the number of members, or None if the set is not registered."""
        return None if self.process_set_id is None or self.ranks is None else len(self.ranks)

    def rank(self) -> int | None:
        """Return this process's rank in the set, or None if unregistered. Non-members get ValueError."""
        return None if self.process_set_id is None else self.position(world().transport.rank)

    def position(self, rank: int) -> int:
        """Convert a rank of the whole job to its rank in the set. Raises ValueError for a non-member."""
        if self.ranks is None or rank not in self.ranks:
            raise ValueError(f"rank {rank} is not in the process set {self}")
        return self.ranks.index(rank)

    def __reduce__(self) -> Any:
        """Pickle the global set by reference, so that it stays the global set in a job of any size."""
        return "global_process_set" if self is global_process_set else super().__reduce__()

    def __str__(self) -> str:
        return f"ProcessSet(process_set_id={self.process_set_id}, ranks={self.ranks})"


global_process_set: Final = ProcessSet([])
global_process_set.process_set_id = 0


class Commits(Protocol):
    """The running call of an elastic function; see :class:`hpc_fl.horovod.recovery.ElasticCall`."""

    def commit(self) -> None: ...

    def wants_commit(self) -> bool: ...


@dataclass(eq=False)
class HorovodWorld:
    """The state between ``init`` and ``shutdown``: the transport of all ranks, process sets and engines.

    Attributes:
        group: The membership of a worker on the store backend.
        call: The elastic function that is running, if any.
        expected_size: In a joiner or spare that has not entered the job yet, the size that it reports. It is
            the last of these ranks. Otherwise 0.
    """

    transport: Transport
    group: ScriptMembership | None = None
    call: Commits | None = None
    expected_size: int = 0
    number: int = field(default_factory=lambda: next(_GENERATIONS))
    engines: dict[int, Engine] = field(default_factory=dict)
    sets: dict[tuple[int, ...], ProcessSet] = field(default_factory=dict)
    ids: Iterable[int] = field(default_factory=count)
    timeline: Path | None = None

    places: NDArray[np.int64] = field(init=False, repr=False)
    """The (local rank, local size) of every rank."""

    def __post_init__(self) -> None:
        placement = self.transport.local_rank, self.transport.local_size
        self.places = allgather_integers(self.transport, *placement)

    def add(self, members: ProcessSet) -> None:
        """Register a process set and create its engine on its members. Every rank must call this."""
        ranks = tuple(members.ranks or ())
        if not ranks or ranks[0] < 0 or ranks[-1] >= self.transport.size or len(set(ranks)) < len(ranks):
            raise ValueError(f"{members}: give different ranks from 0 to {self.transport.size - 1}")
        if ranks in self.sets:
            raise ValueError(f"{members}: a process set of these ranks exists already: {self.sets[ranks]}")

        members.process_set_id = set_id = next(iter(self.ids))
        included = self.transport.rank in ranks
        # A split is collective, so the other ranks form a group too, and close it at once.
        group = self.transport.split(0 if included else 1)
        self.sets[ranks] = members
        if included:
            self.engines[set_id] = Engine(group, f"process set {self.number}.{set_id}")
        else:
            group.close()

    def close(self) -> None:
        """Wait for the other ranks, unless one has failed, and free the engines and the transport."""
        group = self.group
        error = getattr(sys, "last_value", None)  # Python keeps an uncaught exception.
        with suppress(HorovodInternalError, TransportError):  # a rank has died: there is nobody to wait for
            if group is None or not (error or group.broken):
                for engine in self.engines.values():
                    engine.close()
            if group is None:
                self.transport.close()
        if group is not None:
            group.end(error)
            self.abandon()

    def abandon(self, *, free: bool = False) -> None:
        """Stop the engines without waiting for other ranks, and with ``free`` release their resources."""
        for engine in self.engines.values():
            engine.abandon()
            with suppress(TransportError):
                if free:
                    engine.held.close()


class _Current:
    """The holder of this process's HorovodWorld, which is None unless initialised."""

    world: HorovodWorld | None = None


def world() -> HorovodWorld:
    """Return the current HorovodWorld. Raises ValueError before ``init`` and after ``shutdown``."""
    if _Current.world is None:
        raise ValueError("Horovod has not been initialized; use hvd.init().")
    return _Current.world


def engine_of(process_set: ProcessSet) -> Engine:
    """Return the engine that runs a process set's collectives. Raises ValueError on non-members."""
    if _Current.world is None:
        raise HorovodInternalError("Horovod has not been initialized; use hvd.init().")
    set_id = -1 if process_set.process_set_id is None else process_set.process_set_id
    engine = _Current.world.engines.get(set_id)
    if engine is None:
        raise ValueError(
            f"rank {world().transport.rank} is not in the process set {process_set}, or it was not added; "
            "call add_process_set on all ranks, and collectives on those of the set"
        )
    return engine


def init(
    comm: "Sequence[int] | runtime.Communicator | None" = None,
    process_sets: Sequence[ProcessSet] | str | None = None,
) -> None:
    """Initialise the Horovod API. Every rank must call this, and a second call does nothing.

    ``HOROVOD_TIMELINE`` names a file for :func:`start_timeline`. A call that has waited for
    ``HOROVOD_STALL_SHUTDOWN_TIME_SECONDS`` fails, and so do all later calls of its process set.

    In a joiner or spare of an elastic job, this returns without the other ranks. The worker meets them when
    it calls its elastic function, and reports a provisional rank other than 0 until then.

    Args:
        comm: The ranks that take part, or their mpi4py communicator or ProcessGroup. None means all ranks
            of the launcher: mpirun, srun or torchrun.
        process_sets: Process sets to register at once. "dynamic" is accepted and ignored, because sets can
            always be added later.
    """
    if _Current.world is not None:
        return
    script_excepthook = threading.excepthook
    timeout = stall_limit()
    # A ticket in the environment makes this process a worker of an elastic job on the store backend.
    if (ticket := Ticket.from_environment()) is not None and not comm:
        group = ScriptMembership(admit(ticket, timeout=timeout), shutdown)
        try:
            _init_worker(group, process_sets or ())
        except RunEndedError as ended:
            group.close()
            raise exit_for(ended, has_state=False) from None
        return

    transport = _start(comm, timeout)
    threading.excepthook = script_excepthook  # a failure in one of the script's threads must not end the job
    begin(transport, process_sets or ())


def _init_worker(group: ScriptMembership, process_sets: Sequence[ProcessSet] | str) -> None:
    """Initialise a worker of the store backend: a founder with its peers, and a newcomer alone."""
    ticket = group.store.ticket
    # A founder has a slot from the launcher. It tries again whenever a peer dies during the start.
    while ticket.slot is not None and not ticket.spare:
        group.form()
        if group.starting is None:  # Rank 0 is already in its elastic function, so enter as a newcomer.
            break
        with suppress(DeadRanksError):
            begin(group.starting, process_sets, group)
            return

    # A newcomer gets a world of its own, whose engine refuses collectives until it enters the job.
    job_size = group.store.wait_for_start()
    is_joiner = ticket.slot is None and not ticket.spare
    # At least 2, so that the provisional rank, which is the last, is not 0.
    size = max(2, job_size + (1 if is_joiner else 0))
    _Current.world = HorovodWorld(solo(), group, expected_size=size)
    global_process_set.ranks = [0]
    _Current.world.add(global_process_set)
    engine_of(global_process_set).abandon(_NOT_YET_JOINED)


def begin(
    transport: Transport, process_sets: Sequence[ProcessSet] | str = (), group: ScriptMembership | None = None
) -> None:
    """Initialise the Horovod API over ``transport``, which ``shutdown`` will close (collective)."""
    runtime.set_threads(transport, None)
    _Current.world = HorovodWorld(transport, group)
    global_process_set.ranks = list(range(transport.size))
    _Current.world.add(global_process_set)
    if not isinstance(process_sets, str):
        for members in process_sets:
            _Current.world.add(members)
    if path := os.environ.get("HOROVOD_TIMELINE"):
        start_timeline(path)


def _start(ranks: "Sequence[int] | runtime.Communicator | None", timeout: float | None) -> Transport:
    """Start a transport over ``init``'s ``comm``. Only the ranks in it call this."""
    if (mpi4py := sys.modules.get("mpi4py")) and not mpi4py.rc.initialize and runtime.launched() is None:
        # A single process needs no MPI, but its script relies on Horovod to start it.
        with without_network():
            library.world_size()
    if not isinstance(ranks, Sequence):
        return runtime.start(ranks, timeout)
    if not ranks:
        return runtime.start(None, timeout)

    if (launch := connectable_launch()) is not None and launch.needs_torch:
        from hpc_fl.comm.torch.bootstrap import over_launch

        _require_member(launch.rank, ranks, launch.size)
        return over_launch(launch, ranks, timeout)

    library.initialise()
    from mpi4py import MPI

    world_comm = MPI.COMM_WORLD
    _require_member(world_comm.Get_rank(), ranks, world_comm.Get_size())
    members_comm = world_comm.Create_group(world_comm.Get_group().Incl(list(ranks)))
    return runtime.start(members_comm, timeout)


def _require_member(rank: int, ranks: Sequence[int], size: int) -> None:
    if rank not in ranks:
        raise ValueError(f"init: rank {rank} is not in comm={list(ranks)}, and must not call it")
    if len(set(ranks) & set(range(size))) < len(ranks):
        raise ValueError(f"init: got comm={list(ranks)}, expected different ranks from 0 to {size - 1}")


def shutdown() -> None:
    """Shut the Horovod API down. Every rank must call this or exit; others' outstanding collectives fail."""
    if (ending := _Current.world) is None:
        return
    _Current.world = None
    _write_timeline(ending)
    if not exits.MPI_ENDS.is_set():
        ending.close()
    for members in ending.sets.values():
        if members is not global_process_set:
            members.process_set_id = None


def restart(transport: Transport) -> None:
    """Reinitialise over the ranks of ``transport`` (collective). All process sets but the global one end."""
    old_world = world()
    old_world.abandon()
    for members in old_world.sets.values():
        if members is not global_process_set:
            members.process_set_id = None
    begin(transport, (), old_world.group)
    world().call = old_world.call


def _close_before_mpi() -> None:
    """End all communication. The script can still ask for its rank, as for the work that follows."""
    if (ending := _Current.world) is not None:
        ending.close()
        for engine in ending.engines.values():
            engine.abandon("the script has called MPI.Finalize(); make all collectives before that")


atexit.register(shutdown)
exits.BEFORE_MPI_ENDS.append(_close_before_mpi)


def is_initialized() -> bool:
    """Return whether ``init`` has been called, and ``shutdown`` has not been called since."""
    return _Current.world is not None


def is_waiting() -> bool:
    """Return whether this is a joiner or spare that has not entered its elastic function yet."""
    return _Current.world is not None and _Current.world.expected_size > 0


def uses_store() -> bool:
    """Return whether this is a worker of an elastic job on the store backend."""
    return _Current.world is not None and _Current.world.group is not None


def add_process_set(process_set: ProcessSet | Sequence[int]) -> ProcessSet:
    """Register a process set. Every rank must call this, including those outside the set.

    Args:
        process_set: A ProcessSet, or a list of ranks.

    Returns:
        The registered set.

    Raises:
        ValueError: On all ranks, if a rank does not exist or the set is already registered.
    """
    members = process_set if isinstance(process_set, ProcessSet) else ProcessSet(process_set)
    world().add(members)
    return members


def remove_process_set(process_set: ProcessSet) -> bool:
    """Unregister a process set. Every rank must call this. Returns False for the global or an unknown set."""
    set_id = process_set.process_set_id
    if not set_id or _Current.world is None:  # The global set has the id 0.
        return False
    _Current.world.sets.pop(tuple(process_set.ranks or ()))
    if (engine := _Current.world.engines.pop(set_id, None)) is not None:
        engine.close()
    process_set.process_set_id = None
    return True


def start_timeline(file_path: str, mark_cycles: bool = False) -> None:  # noqa: ARG001 - Horovod's
    """Start recording when rank 0 waits for and runs collectives, for chrome://tracing or Perfetto.

    Args:
        file_path: The trace file, which :func:`stop_timeline` or :func:`shutdown` writes.
        mark_cycles: Ignored, because this implementation has no cycles.
    """
    current_world = world()
    current_world.timeline = Path(file_path)
    for engine in current_world.engines.values():
        engine.trace = Trace(current_world.transport.rank)


def stop_timeline() -> None:
    """Stop recording and write the timeline file. ``shutdown`` also does this."""
    _write_timeline(world())


def _write_timeline(ending_world: HorovodWorld) -> None:
    """Stop all engines' traces and, on rank 0, write them to the timeline file."""
    path = ending_world.timeline
    ending_world.timeline = None
    if path is None:
        return

    merged_trace = Trace(ending_world.transport.rank)
    for engine in ending_world.engines.values():
        trace = engine.trace
        engine.trace = None
        if trace is not None:
            merged_trace.extend(trace)
    if ending_world.transport.rank == 0:
        merged_trace.write(path)


def barrier(process_set: ProcessSet = global_process_set) -> None:
    """Block until every rank of the process set has called this."""
    if is_waiting():
        return
    engine = engine_of(process_set)
    engine.run(CollectiveRequest(engine.named("barrier", None), (("operation", "barrier"),), lambda: None))


def join(device: int = -1) -> int:  # noqa: ARG001 - Horovod's signature
    """Contribute zeros to the other ranks' allreduces until every rank has called this.

    Use it when ranks have different numbers of batches.

    Args:
        device: Ignored; accepted for compatibility with Horovod.

    Returns:
        The rank that joined last.
    """
    return engine_of(global_process_set).join()
