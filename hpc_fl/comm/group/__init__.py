"""A transport that consists of the collectives of a script's own process group.

It has no thread, socket or listener, so timeouts, restarts, networks and the flight recorder are torch's.
:mod:`hpc_fl.comm.torch` has connections of its own instead, with which it can poll and survive dead ranks.
"""

from hpc_fl.comm.group.transport import GroupTransport, transport_on

__all__ = ["GroupTransport", "transport_on"]
