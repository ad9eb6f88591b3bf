"""The metadata of a process group that outlives a transport: its ranks' hosts, and its subgroups."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any, Final, cast
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore, Store

from hpc_fl.comm.process_group import backends_of, new_backend, timeout_of
from hpc_fl.errors import ConfigError

_SUBGROUPS: Final[WeakKeyDictionary[dist.ProcessGroup, dict[object, tuple[dist.ProcessGroup, Members]]]] = (
    WeakKeyDictionary()
)
"""The subgroups of each group, by their ranks. They live as long as their parent."""
_CONSTRUCTED: Final = ("GLOO", "NCCL")
"""The backends of which :func:`_construct` can make a subgroup without ``new_group``."""
_TWIN: Final = "the gloo group of all ranks"
"""The key in ``_SUBGROUPS`` of the group that :meth:`Members.on_host` returns."""
_LAZY_GLOO: Final = "TORCH_GLOO_LAZY_INIT"
"""With this variable, gloo tells connections apart by the peer's rank, so groups cannot share a device."""


@dataclass(frozen=True)
class Members:
    """The ranks of one process group.

    Attributes:
        hosts: A number for each rank, which is equal for the ranks of one machine.
        name: A text that no other group has, not even one from before a restart.
    """

    hosts: list[int]
    name: str

    def subgroup(
        self, group: dist.ProcessGroup, parts: Sequence[Sequence[int]], *, register: bool = False
    ) -> tuple[dist.ProcessGroup, Members]:
        """Return this rank's part of ``group``. Every rank must call this, with ascending ranks in a part.

        ``register`` allows ``new_group``. It needs all ranks to have the same number of :func:`known_groups`.
        """
        subgroups = _SUBGROUPS.setdefault(group, {})
        key = tuple(map(tuple, parts))
        if key not in subgroups:
            part_index, part_ranks = next((i, part) for i, part in enumerate(parts) if group.rank() in part)
            name = f"{self.name}.{len(subgroups)}.{part_index}"
            subgroups[key] = (
                _create(group, parts, part_index, name, register=register),
                Members([self.hosts[rank] for rank in part_ranks], name),
            )
        return subgroups[key]

    def on_host(self, group: dist.ProcessGroup) -> dist.ProcessGroup:
        """Return a gloo group of the same ranks that the script does not use. The first call is collective.

        A group without gloo, or of a single rank, is returned itself.
        """
        backend = backends_of(group).get("cpu")
        if not isinstance(backend, dist.ProcessGroupGloo) or group.size() == 1:
            return group
        subgroups = _SUBGROUPS.setdefault(group, {})
        if _TWIN not in subgroups:
            twin = _construct(group, range(group.size()), f"{self.name}.host", {"cpu": backend})
            subgroups[_TWIN] = twin, self
        return subgroups[_TWIN][0]


def with_subgroups(groups: Iterable[dist.ProcessGroup]) -> Iterator[dist.ProcessGroup]:
    """Yield these groups, and all that transports have derived from them."""
    for group in groups:
        yield group
        yield from with_subgroups(child for child, _ in _SUBGROUPS.get(group, {}).values())


def known_groups() -> int:
    """Return the number of this rank's process groups, which some versions of torch hash into a new name."""
    return len(dist.distributed_c10d._world.pg_names)


def _create(
    group: dist.ProcessGroup, parts: Sequence[Sequence[int]], part_index: int, name: str, *, register: bool
) -> dist.ProcessGroup:
    """Create the subgroup number ``part_index``, with the backend and the timeout of ``group``.

    Each rank names only its own part. If the job's group has a device, all parts are then one split of its
    NCCL communicator, and not one split for each part.
    """
    backends = backends_of(group)
    ranks = parts[part_index]
    is_registered = dist.is_initialized() and group in dist.distributed_c10d._world.pg_map
    is_the_job = is_registered and group.size() == dist.get_world_size()
    can_construct = all(_kind(backend) in _CONSTRUCTED for backend in backends.values())
    if not is_the_job or (can_construct and not register):
        return _construct(group, ranks, name, backends)

    world_ranks = dist.get_process_group_ranks(group)
    create = partial(dist.new_group, timeout=_timeout(group), backend=dist.get_backend(group))
    if can_construct:
        subgroup = create([world_ranks[rank] for rank in ranks], use_local_synchronization=True)
    else:  # Other backends, such as MPI, need all ranks for each part.
        subgroup = [create([world_ranks[rank] for rank in part]) for part in parts][part_index]
    return cast("dist.ProcessGroup", subgroup)  # This rank is a member.


def _construct(
    group: dist.ProcessGroup, ranks: Sequence[int], name: str, backends: Mapping[str, Any]
) -> dist.ProcessGroup:
    """Construct a subgroup from copies of ``backends``, since ``new_group`` needs all ranks of the job."""
    store = PrefixStore(name, group.get_group_store())
    rank = ranks.index(group.rank())
    subgroup: Any = dist.ProcessGroup(store, rank, len(ranks))
    copies: dict[str, Any] = {}
    for device_type, backend in backends.items():
        # One gloo backend serves both "cpu" and "cuda". torch would drop a second copy at once, and so close
        # its connections while a slower peer is still waiting for them.
        kind = _kind(backend)
        if kind not in copies:
            copies[kind] = _copy_backend(
                backend, PrefixStore(kind, store), rank, len(ranks), name, _timeout(group)
            )
        if backend is group:  # The script has passed a bare backend as its group, so the subgroup is one too.
            return cast("dist.ProcessGroup", copies[kind])
        backend_type = getattr(dist.ProcessGroup.BackendType, kind)
        subgroup._set_default_backend(backend_type)
        subgroup._register_backend(torch.device(device_type), backend_type, copies[kind])
    return cast("dist.ProcessGroup", subgroup)


def _copy_backend(backend: Any, store: Store, rank: int, size: int, name: str, timeout: timedelta) -> Any:
    """Return a new backend of the same kind, which finds its ``size`` ranks through ``store``."""
    kind = _kind(backend)
    if kind not in _CONSTRUCTED:
        raise ConfigError(
            f"subgroups of a process group with only some of the job's ranks need gloo or NCCL, but its "
            f"backend is {backend.name()}. Pass levels=1."
        )
    if kind == "GLOO" and _LAZY_GLOO in os.environ:
        return type(backend)(store, rank, size, timeout)
    options = backend._Options() if kind == "GLOO" else backend.Options()
    options._timeout = timeout
    if kind == "GLOO":  # They are the network interfaces, each with a listening socket and a thread.
        options._devices = backend.options._devices
    if hasattr(options, "group_name"):  # The flight recorder tells the groups apart by it.
        options.group_name = name
    return new_backend(type(backend), store, rank, size, options, getattr(backend, "bound_device_id", None))


def _kind(backend: Any) -> str:
    """Return the name of a backend's type. Since 2.15, torch calls its NCCL backend "nccl2"."""
    name: str = backend.name().upper()
    return "NCCL" if name == "NCCL2" else name


def _timeout(group: dist.ProcessGroup) -> timedelta:
    seconds = timeout_of(group)
    return timedelta(seconds=seconds) if seconds else dist.default_pg_timeout
