"""The ranks' agreement on a new name for their connections, and on the addresses on which they listen."""

import os
import secrets
from typing import NamedTuple

from torch._C._distributed_c10d import Store

from hpc_fl.comm.torch import addresses
from hpc_fl.comm.torch.rendezvous import Meeting, Message
from hpc_fl.errors import ConfigError


class Introduction(NamedTuple):
    """A random `name` that the ranks share and no earlier attempt had, and this rank's `address`."""

    name: str
    address: str


def introduce(
    meeting: Meeting, rank: int, interface: str | None, master: str | None, address: str | None = None
) -> Introduction:
    """Wait for all ranks, and choose this rank's address. Every rank must call this.

    On one host the address is loopback. Otherwise, unless the user has chosen an interface, the ranks use the
    network on which the first rank of another host reaches `master`. Rank 0 cannot tell which of its networks
    that is, because its own name often resolves to loopback.

    Args:
        meeting: The way to the other ranks.
        rank: This rank.
        interface: The value of ``comm.interface``.
        master: The host of the store in which the ranks meet. None stands for MASTER_ADDR.
        address: An address that replaces the choice.

    Raises:
        ConfigError: On all ranks, if a rank lacks its interface, or other hosts cannot reach that interface.
    """
    # In each meeting, rank 0 applies the function to all ranks' offers, and every rank gets the result.
    job = meeting("hosts", {"host": addresses.host_id()}, _count_hosts)
    if job["hosts"] == 1:
        return Introduction(job["name"], address or addresses.loopback())

    offer = _offer(interface, master or os.environ.get("MASTER_ADDR"), address)
    root = meeting("addresses", offer, _choose_for_rank_0)
    if "error" in root:
        raise ConfigError(root["error"])
    if rank == 0:
        return Introduction(job["name"], root["address"])
    return Introduction(job["name"], _address_for(offer, root["address"]))


def host_of(store: Store) -> str | None:
    """Return the host that serves a store, or None if the store is not a TCPStore."""
    while hasattr(store, "underlying_store"):
        store = store.underlying_store
    return getattr(store, "host", None)


def _count_hosts(offers: list[Message]) -> Message:
    return {"hosts": len({offer["host"] for offer in offers}), "name": secrets.token_hex(8)}


def _offer(interface: str | None, master: str | None, address: str | None) -> Message:
    """Return an address at which other hosts can reach this rank, or the error that all ranks must raise."""
    try:
        chosen = address or addresses.chosen_address(interface)
    except ConfigError as error:
        return {"error": str(error)}
    address = chosen or addresses.outward_address(master)
    return {"host": addresses.host_id(), "address": address, "chosen": chosen is not None}


def _choose_for_rank_0(offers: list[Message]) -> Message:
    """Return rank 0's address, or an error."""
    if failed := next((offer for offer in offers if "error" in offer), None):
        return failed
    for rank, offer in enumerate(offers):
        if addresses.is_loopback(offer["address"]):
            hosts = len({offer["host"] for offer in offers})
            return {
                "error": f"comm.interface: the ranks are on {hosts} hosts, but rank {rank} would listen on "
                "loopback. Set comm.interface or GLOO_SOCKET_IFNAME to a network that they share."
            }
    remote = next(offer for offer in offers if offer["host"] != offers[0]["host"])
    return {"address": _address_for(offers[0], remote["address"])}


def _address_for(offer: Message, peer: str) -> str:
    """Return the offered address if the user chose it, and otherwise the one on the route to `peer`."""
    if not offer["chosen"] and (routed := addresses.address_towards(peer)):
        return routed
    return str(offer["address"])
