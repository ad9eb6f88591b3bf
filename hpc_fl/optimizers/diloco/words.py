"""The words in which the code that DiLoCo and FedAvg share addresses the user."""

from collections.abc import Collection
from typing import Final, NamedTuple


class Words(NamedTuple):
    """The ``name`` of a public class, and what its manual calls an ``island`` and several ``islands``."""

    name: str
    island: str
    islands: str


DILOCO: Final = Words("DiLoCo", "island", "islands")
FEDAVG: Final = Words("FedAvg", "party", "parties")


def describe_layout(sizes: Collection[int]) -> str:
    """Return a phrase such as "2 parties of 4 ranks", given each party's number of ranks."""
    ranks = " or ".join(map(str, sorted({*sizes})))
    party_noun = "party" if len(sizes) == 1 else "parties"
    rank_noun = "rank" if ranks == "1" else "ranks"
    return f"{len(sizes)} {party_noun} of {ranks} {rank_noun}"
