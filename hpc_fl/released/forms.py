"""Adapters that give functions and classes the signatures that they had in earlier releases."""

from collections import Counter
from collections.abc import Callable, Sequence
from math import isfinite
from pathlib import Path

from torch import Tensor

from hpc_fl import gossip
from hpc_fl.checkpoint.files import FileRecord
from hpc_fl.checkpoint.lazy import materialize_all
from hpc_fl.checkpoint.tensor_file import open_tensors
from hpc_fl.collectives.dense.algorithm import cut, length
from hpc_fl.collectives.dense.ring import ring_bytes
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec
from hpc_fl.core.state import PartyStates, party_substates
from hpc_fl.core.telemetry import totals
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.gossip import Placement
from hpc_fl.gossip.topology import Graph, Topology, varying


class ChocoMixer(gossip.ChocoMixer):
    """The CHOCO mixer, with the step size under its old name ``gamma``."""

    def __init__(
        self,
        transport: Transport,
        ledger: Ledger,
        placement: Placement,
        codec: Codec,
        *,
        gamma: float | None = None,
    ) -> None:
        super().__init__(transport, ledger, placement, codec, gamma)


class SqueezeMixer(gossip.DeepSqueezeMixer):
    """The DeepSqueeze mixer, with the step size under its old name ``eta``."""

    def __init__(
        self,
        transport: Transport,
        ledger: Ledger,
        placement: Placement,
        codec: Codec,
        *,
        eta: float | None = None,
    ) -> None:
        super().__init__(transport, ledger, placement, codec, eta)


class Totals(totals.Totals):
    """Run totals with the old attributes, such as ``best_accuracy``. Non-finite scores are ignored."""

    accuracy: totals.Score | None
    best_accuracy: totals.Score | None
    loss: totals.Score | None
    best_loss: totals.Score | None
    train_loss: totals.Score | None
    consensus_distance: totals.Score | None
    model_accuracy: totals.Score | None

    def _add_score(self, key: str, score: totals.Score) -> None:
        if isfinite(score.value):
            super()._add_score(key, score)

    def __getattr__(self, name: str) -> totals.Score | None:
        scores = self.best if name.startswith("best_") else self.last
        key = name.removeprefix("best_")
        if key not in totals.SCORES:
            raise AttributeError(f"Totals has no {name!r}")
        return scores.get(key)


def endless(name: str, size: int, graph: Callable[[int], Graph], window: int | None = None) -> Topology:
    """Return a topology with a new graph in every round. See :func:`hpc_fl.gossip.topology.varying`."""
    return varying(size, graph, name=name, window=window)


def part(parties: PartyStates, prefix: str) -> PartyStates:
    """Return the party state whose names start with ``prefix``, with the prefix removed."""
    return party_substates(parties, prefix.removesuffix("."))


def read_tensors(path: Path, record: FileRecord, wanted: Callable[[str], bool]) -> dict[str, Tensor]:
    """Verify a checkpoint file against ``record``, and read its ``wanted`` tensors into host memory."""
    return materialize_all(open_tensors(path, record, wanted))


def twolevel_bytes(n: int, nodes: Sequence[int], rank: int, *, shared: bool) -> int:
    """Return the bytes that ``rank`` sends in a two-level allreduce of ``n`` float32 values.

    ``nodes`` gives each rank's machine. Without ``shared`` memory, the ranks of a machine exchange messages.
    """
    # The buffer has a slice for each rank of the smallest machine. A larger one's extra ranks own none.
    slices = cut(n, min(Counter(nodes).values()))
    local_ranks = [sum(other == node for other in nodes[:peer]) for peer, node in enumerate(nodes)]
    local_rank = local_ranks[rank]

    # The ranks with the same local rank reduce one slice in a ring across the machines.
    ring = [peer for peer, peer_local_rank in enumerate(local_ranks) if peer_local_rank == local_rank]
    slice_length = length(slices[local_rank]) if local_rank < len(slices) else 0

    # Within its machine, a rank sends the other slices to their owners, and its own slice to every peer.
    local_peers = nodes.count(nodes[rank]) - 1
    intra_node_bytes = 0 if shared else 4 * (n - slice_length + slice_length * local_peers)
    inter_node_bytes = ring_bytes(slice_length, len(ring), ring.index(rank)) if slice_length else 0
    return intra_node_bytes + inter_node_bytes


def as_csv(path: Path, target: str) -> tuple[str, str]:
    """Return a workbook's sheet as CSV text, and a remark that names the sheet."""
    from hpc_fl.tables.readers.workbook import read_sheet

    sheet, remark = read_sheet(path, target)
    return sheet.text, remark
