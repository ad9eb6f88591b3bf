"""A process group whose ranks play several nodes."""

from collections.abc import Iterator
from contextlib import contextmanager

from torch import distributed

from hpc_fl.bench.collectives.cases import gloo_group
from hpc_fl.comm.group import transport_on
from hpc_fl.comm.transport import Transport


@contextmanager
def gloo_nodes(transport: Transport, nodes: int) -> Iterator[None]:
    """Open :func:`gloo_group`, whose ranks ``ddp.compress`` takes for those of ``nodes`` machines."""
    with gloo_group(transport):
        assert distributed.group.WORLD is not None
        transport_on(distributed.group.WORLD, f"node {transport.rank * nodes // transport.size}")
        yield
