"""A transport that consists of the collectives of torch's process groups.

NCCL's traffic stays on the script's group, in one order with the script's own. gloo's moves to a twin of that
group, because a thread of the script, such as that of ``async_save``, may use the original at any time. The
transport has no thread, socket or listener, so timeouts, restarts, networks and the flight recorder are
torch's. :mod:`hpc_fl.comm.torch` has connections of its own instead, with which it can poll and survive dead
ranks.
"""

from hpc_fl.comm.group.transport import GroupTransport, transport_on

__all__ = ["GroupTransport", "transport_on"]
