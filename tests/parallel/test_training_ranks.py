"""The laws of whole runs on the launched ranks. Rank 0's folder is used by all."""

from collections.abc import Callable
from pathlib import Path

import pytest
from laws import gossip_training_laws, stage_laws, training_laws, vertical_laws
from support.grids import FULL

from hpc_fl.comm.control import broadcast_bytes
from hpc_fl.comm.runtime import launched
from hpc_fl.comm.transport import Transport

LAWS = [*training_laws.LAWS, *gossip_training_laws.LAWS, *stage_laws.LAWS, *vertical_laws.LAWS]
OF_EVERY_CODEC = {
    training_laws.law_with_every_codec_ranks_agree_and_their_number_changes_nothing,
    training_laws.law_ranks_agree_with_every_reduction_and_resume_it,
    training_laws.law_what_error_feedback_keeps_is_resumed,
}
"""They take as long as all others together, and so run on 3 ranks only."""
OF_GROUPS = {
    *stage_laws.LAWS,
    gossip_training_laws.law_a_hierarchy_is_an_allreduce_inside_and_gossip_between,
    gossip_training_laws.law_pairs_average_in_no_order,
}
"""The laws in which four ranks cover more than two or three. The other laws are skipped on four ranks."""


def runs_here(law: object) -> bool:
    launch = launched()
    ranks = 1 if launch is None else launch.size
    if ranks == 1 and (law in stage_laws.LAWS or not FULL):  # The unit tests train on one rank.
        return law is LAWS[0]
    if law in OF_GROUPS and not FULL:
        return ranks == 4
    return ranks == 3 if law in OF_EVERY_CODEC else ranks != 4 or law in OF_GROUPS


@pytest.mark.slow
@pytest.mark.parametrize("law", [law for law in LAWS if runs_here(law)])
def test_law(
    law: Callable[[Transport, Path], None],
    transport: Transport,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    folder = Path(
        broadcast_bytes(transport, str(tmp_path).encode() if transport.rank == 0 else None).decode()
    )
    monkeypatch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
    law(transport, folder)
    transport.barrier()
