"""The laws of pipeline parallelism across the ranks of one party."""

from collections.abc import Callable

import pytest
from laws import split_laws

from hpc_fl.comm.transport import Transport


@pytest.mark.slow
@pytest.mark.parametrize("law", split_laws.LAWS)
def test_law(law: Callable[[Transport], None], transport: Transport) -> None:
    law(transport)
