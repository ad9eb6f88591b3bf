"""The laws of optimisers with gossip over threads."""

from collections.abc import Callable

import pytest
from laws import gossip_optimizer_laws

from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.comm.transport import Transport


@pytest.mark.wide
@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 5])  # 2 to 4: under mpirun, tests/system/test_mpirun.py
@pytest.mark.parametrize("law", gossip_optimizer_laws.LAWS)
def test_law(law: Callable[[Transport], None], size: int) -> None:
    run_ranks(size, law)
