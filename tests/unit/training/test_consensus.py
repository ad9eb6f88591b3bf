"""Properties of the consensus evaluation in gossip runs, on thread ranks."""

from collections.abc import Callable

import pytest
from laws import consensus_laws

from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.comm.transport import Transport


@pytest.mark.pairwise
@pytest.mark.parametrize("size", [1, 5])  # 2 to 4: under mpirun, tests/system/test_mpirun.py
@pytest.mark.parametrize("case", consensus_laws.CASES.values(), ids=consensus_laws.CASES)
@pytest.mark.parametrize("law", consensus_laws.LAWS)
def test_consensus_evaluation_property(
    law: Callable[[Transport, consensus_laws.Case], None], case: consensus_laws.Case, size: int
) -> None:
    run_ranks(size, lambda transport: law(transport, case))
