"""When ranks die, the survivors restart in whole parties. Threads stand in for ranks."""

import pytest
from hpc_fl.resilience.survival import survive

from hpc_fl.comm.threads.transport import InProcessTransport, run_ranks
from hpc_fl.comm.transport import Transport

DEAD = "exit code 9"
SPARE = "exit code 0"


@pytest.mark.parametrize(
    ("size", "party_ranks", "deaths", "ends_with"),
    [
        (1, 1, {}, [1]),
        (3, 1, {}, [3, 3, 3]),
        (4, 1, {1: 1}, [3, DEAD, 3, 3]),
        (4, 1, {0: 1, 3: 2}, [DEAD, 2, 2, DEAD]),
        (5, 1, {0: 1, 2: 1, 4: 1}, [DEAD, 2, DEAD, 2, DEAD]),
        (4, 2, {1: 1}, [2, DEAD, 2, SPARE]),
        (4, 2, {1: 1, 0: 2}, [DEAD, DEAD, 2, 2]),
        (5, 2, {}, [4, 4, 4, 4, SPARE]),
        (5, 2, {0: 1, 1: 1, 2: 1, 3: 1}, [DEAD, DEAD, DEAD, DEAD, 1]),
        (6, 3, {5: 1, 0: 2, 1: 2}, [DEAD, DEAD, 3, 3, 3, DEAD]),
    ],
)
def test_surviving_ranks_finish_the_same_attempt(
    size: int, party_ranks: int, deaths: dict[int, int], ends_with: list[object]
) -> None:
    """``deaths`` maps a rank to the attempt from which it dies. ``ends_with`` has each rank's outcome.

    For a rank that finishes, the outcome is the number of ranks in the last attempt.
    """

    def program(first: Transport) -> object:
        attempts = 0

        def attempt(transport: Transport, dead: str) -> int:
            nonlocal attempts
            attempts += 1
            assert dead or attempts == 1
            transport.barrier()
            if deaths.get(first.rank, attempts + 1) <= attempts:
                assert isinstance(transport, InProcessTransport)
                transport.leave()
                raise SystemExit(9)
            transport.barrier()
            return transport.size

        try:
            return survive(first, attempt, party_ranks)
        except SystemExit as end:
            return f"exit code {end.code}"

    assert run_ranks(size, program) == ends_with
