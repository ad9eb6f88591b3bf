"""The words in which the code that DiLoCo and FedAvg share addresses the user."""

from typing import Final, NamedTuple


class Words(NamedTuple):
    """The ``name`` of a public class, and what its manual calls an ``island`` and several ``islands``."""

    name: str
    island: str
    islands: str


DILOCO: Final = Words("DiLoCo", "island", "islands")
FEDAVG: Final = Words("FedAvg", "party", "parties")
