"""Which ranks there are, and the process sets in which they run collectives."""

import atexit
import os
import threading
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from hpc_fl.comm import runtime
from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.transport import Transport
from hpc_fl.errors import TransportError
from hpc_fl.horovod.engine import Engine
from hpc_fl.horovod.request import CollectiveRequest, HorovodInternalError
from hpc_fl.telemetry.spans import Trace

if TYPE_CHECKING:
    from mpi4py import MPI

_GENERATIONS: Final = count()


class ProcessSet:
    """Some of the ranks, which run collectives among themselves; see Horovod's own.

    ``ranks``: sorted, by their numbers in the whole job. ``process_set_id``: None until it is added, and
    again after it was removed. Raises ValueError for anything but ranks or a communicator of mpi4py.
    """

    process_set_id: int | None = None
    ranks: list[int] | None = None

    def __init__(self, ranks_or_comm: "Iterable[int] | MPI.Comm") -> None:
        if hasattr(ranks_or_comm, "Get_group"):
            from mpi4py import MPI

            theirs = ranks_or_comm.Get_group()
            everyone = MPI.COMM_WORLD.Get_group()
            ranks_or_comm = MPI.Group.Translate_ranks(theirs, range(theirs.Get_size()), everyone)
        if not isinstance(ranks_or_comm, Iterable):
            raise ValueError("ProcessSet: give a list of ranks, or a communicator of mpi4py")
        self.ranks = sorted(ranks_or_comm)
        if any(not isinstance(rank, int) for rank in self.ranks):
            raise ValueError("ProcessSet: give a list of ranks, or a communicator of mpi4py")

    def included(self) -> bool | None:
        """Whether this rank is one of them; None before init."""
        return None if self.ranks is None or _Here.world is None else _Here.world.transport.rank in self.ranks

    def size(self) -> int | None:
        """How many ranks it has; None where it is not in use."""
        return None if self.process_set_id is None or self.ranks is None else len(self.ranks)

    def rank(self) -> int | None:
        """This process's number in it; None where it is not in use. Raises ValueError outside of it."""
        return None if self.process_set_id is None else self.position(world().transport.rank)

    def position(self, rank: int) -> int:
        """The number in this set of a rank of the whole job. Raises ValueError where it is not in the set."""
        if self.ranks is None or rank not in self.ranks:
            raise ValueError(f"rank {rank} is not in the process set {self}")
        return self.ranks.index(rank)

    def __reduce__(self) -> Any:
        """A copy of the set of all ranks is that set, also in a job of another size."""
        return "global_process_set" if self is global_process_set else super().__reduce__()

    def __str__(self) -> str:
        return f"ProcessSet(process_set_id={self.process_set_id}, ranks={self.ranks})"


global_process_set: Final = ProcessSet([])
global_process_set.process_set_id = 0


@dataclass(eq=False)
class HorovodWorld:
    """What stands between init and shutdown. ``transport``: of all ranks, for making process sets."""

    transport: Transport
    number: int = field(default_factory=lambda: next(_GENERATIONS))
    engines: dict[int, Engine] = field(default_factory=dict)
    sets: dict[tuple[int, ...], ProcessSet] = field(default_factory=dict)
    ids: Iterable[int] = field(default_factory=count)
    timeline: Path | None = None

    def __post_init__(self) -> None:
        here = self.transport.local_rank, self.transport.local_size
        self.places = allgather_integers(self.transport, *here)
        """By rank, its number on its machine, and how many ranks that has."""

    def add(self, members: ProcessSet) -> None:
        """Makes the set's engine on its ranks (collective over all ranks of the job)."""
        ranks = tuple(members.ranks or ())
        if not ranks or ranks[0] < 0 or ranks[-1] >= self.transport.size or len(set(ranks)) < len(ranks):
            raise ValueError(f"{members}: give different ranks from 0 to {self.transport.size - 1}")
        if ranks in self.sets:
            raise ValueError(f"{members}: a process set of these ranks exists already: {self.sets[ranks]}")
        members.process_set_id = number = next(iter(self.ids))
        included = self.transport.rank in ranks
        group = self.transport.split(0 if included else 1)
        self.sets[ranks] = members
        if included:
            self.engines[number] = Engine(group, f"process set {self.number}.{number}")
        else:
            group.close()


class _Here:
    """What this process has: a world between init and shutdown."""

    world: HorovodWorld | None = None


def world() -> HorovodWorld:
    """What init has made. Raises ValueError before init and after shutdown."""
    if _Here.world is None:
        raise ValueError("Horovod has not been initialized; use hvd.init().")
    return _Here.world


def engine_of(process_set: ProcessSet) -> Engine:
    """What carries out the collectives of a set. Raises ValueError on ranks that are not in it."""
    if _Here.world is None:
        raise HorovodInternalError("Horovod has not been initialized; use hvd.init().")
    engine = _Here.world.engines.get(-1 if process_set.process_set_id is None else process_set.process_set_id)
    if engine is None:
        raise ValueError(
            f"rank {world().transport.rank} is not in the process set {process_set}, or it was not added; "
            "call add_process_set on all ranks, and collectives on those of the set"
        )
    return engine


def init(
    comm: "Sequence[int] | MPI.Comm | None" = None, process_sets: Sequence[ProcessSet] | str | None = None
) -> None:
    """Starts the collectives; a second call does nothing. Every rank must call it.

    ``comm``: the ranks to take part, or their communicator; None: all. ``process_sets``: to be added at once;
    "dynamic", which Horovod needs for adding sets later, changes nothing here. ``HOROVOD_TIMELINE`` names a
    file for :func:`start_timeline`; after ``HOROVOD_STALL_SHUTDOWN_TIME_SECONDS`` a call that waits fails.
    """
    if _Here.world is not None:
        return
    hook = threading.excepthook
    patience = float(os.environ.get("HOROVOD_STALL_SHUTDOWN_TIME_SECONDS", "0"))
    transport = runtime.start(_communicator(comm), timeout=patience or None)
    threading.excepthook = hook  # a thread of the script's own may fail, and the job goes on
    begin(transport, process_sets or ())


def begin(transport: Transport, process_sets: Sequence[ProcessSet] | str = ()) -> None:
    """Starts the collectives over ``transport``, which is closed by shutdown (collective)."""
    runtime.set_threads(transport, None)
    _Here.world = HorovodWorld(transport)
    global_process_set.ranks = list(range(transport.size))
    _Here.world.add(global_process_set)
    for members in () if isinstance(process_sets, str) else process_sets:
        _Here.world.add(members)
    if path := os.environ.get("HOROVOD_TIMELINE"):
        start_timeline(path)


def _communicator(ranks: "Sequence[int] | MPI.Comm | None") -> "MPI.Comm | None":
    """The communicator that is given, or one of the ranks that are; None: of all."""
    if ranks is None or not isinstance(ranks, Sequence):
        return ranks
    if not ranks:
        return None
    from mpi4py import MPI

    everyone = MPI.COMM_WORLD
    if everyone.Get_rank() not in ranks:
        raise ValueError(
            f"init: rank {everyone.Get_rank()} is not in comm={list(ranks)}, and must not call it"
        )
    return everyone.Create_group(everyone.Get_group().Incl(list(ranks)))


def shutdown() -> None:
    """Ends the collectives; what other ranks still ask for fails there. Every rank must call it, or end."""
    if (ending := _Here.world) is None:
        return
    _Here.world = None
    _write_timeline(ending)
    with suppress(HorovodInternalError, TransportError):  # a rank has died: there is nobody to wait for
        for engine in ending.engines.values():
            engine.close()
        ending.transport.close()
    for members in ending.sets.values():
        if members is not global_process_set:
            members.process_set_id = None


def restart() -> None:
    """Begins anew with the ranks that are alive, after a collective has failed on all of them.

    Every living rank must call it. Other process sets than that of all ranks are gone then. Raises
    TransportError where a rank has died in a job that was started without ULFM.
    """
    failed, _Here.world = world(), None
    lost = any(engine.lost for engine in failed.engines.values())
    if lost:
        failed.transport.revoke()  # others may still wait in a collective
    transport = failed.transport.shrink() if lost else failed.transport.dup()
    for engine in failed.engines.values():
        engine.abandon()
    for members in failed.sets.values():
        if members is not global_process_set:
            members.process_set_id = None
    begin(transport)


atexit.register(shutdown)


def is_initialized() -> bool:
    """Whether init was called, and shutdown not since."""
    return _Here.world is not None


def add_process_set(process_set: ProcessSet | Sequence[int]) -> ProcessSet:
    """Adds a set, and returns it. Every rank must call it, those outside the set as well.

    Raises ValueError, on all ranks, for ranks that do not exist and where the set exists already.
    """
    made = process_set if isinstance(process_set, ProcessSet) else ProcessSet(process_set)
    world().add(made)
    return made


def remove_process_set(process_set: ProcessSet) -> bool:
    """Removes a set; False where it is the set of all ranks, or not in use. Every rank must call it."""
    number = process_set.process_set_id
    if not number or _Here.world is None:
        return False
    _Here.world.sets.pop(tuple(process_set.ranks or ()))
    if (engine := _Here.world.engines.pop(number, None)) is not None:
        engine.close()
    process_set.process_set_id = None
    return True


def start_timeline(file_path: str, mark_cycles: bool = False) -> None:  # noqa: ARG001 - Horovod's
    """Notes when rank 0 waits for collectives, and when they run; for chrome://tracing and Perfetto.

    There are no cycles to be marked: ``mark_cycles`` is there for scripts that have it.
    """
    here = world()
    here.timeline = Path(file_path)
    for engine in here.engines.values():
        engine.trace = Trace(here.transport.rank)


def stop_timeline() -> None:
    """Writes the file; shutdown does so too."""
    _write_timeline(world())


def _write_timeline(here: HorovodWorld) -> None:
    """On rank 0: the spans of all its process sets."""
    path, here.timeline = here.timeline, None
    if path is None:
        return
    whole = Trace(here.transport.rank)
    for engine in here.engines.values():
        trace, engine.trace = engine.trace, None
        if trace is not None:
            whole.extend(trace)
    if here.transport.rank == 0:
        whole.write(path)


def barrier(process_set: ProcessSet = global_process_set) -> None:
    """Returns when every rank of the set has called it."""
    engine = engine_of(process_set)
    engine.run(CollectiveRequest(engine.named("barrier", None), (("operation", "barrier"),), lambda: None))


def join(device: int = -1) -> int:  # noqa: ARG001 - Horovod's signature
    """Takes part in the allreduces of the other ranks, with zeros, until all have called it: for ranks that
    have fewer batches. The number of the rank that came last. ``device`` is not needed; Horovod has it.
    """
    return engine_of(global_process_set).join()
