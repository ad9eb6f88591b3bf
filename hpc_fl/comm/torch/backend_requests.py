"""Requests for the operations that NCCL runs itself."""

import time
from collections.abc import Sequence
from math import inf
from typing import Any, Final

from hpc_fl.comm.torch.group import Group
from hpc_fl.comm.torch.mailbox import Pending
from hpc_fl.comm.torch.mesh import first_line
from hpc_fl.comm.torch.nccl import ABORTED, Nccl
from hpc_fl.comm.transport import backoff_delays
from hpc_fl.errors import DeadRanksError, TransportError

_EXITED_GRACE: Final = 10.0
"""The seconds that an NCCL operation may still take after one of its ranks has exited in good order."""
_DIAGNOSIS_SECONDS: Final = 1.0
"""The time for the links to notice a death that the backend has reported first."""


class BackendRequest(Pending):
    """A Request whose `future` gives NCCL's launched works. They are polled, as their wait does not block.

    Args:
        what: The description of the operation.
        group: The group of the operation.
        peers: The other ranks that take part.
        nccl: The communicators.
    """

    def __init__(self, what: str, group: Group, peers: Sequence[int], nccl: Nccl) -> None:
        super().__init__(what, group.timeout, group.calls)
        self._group = group
        self._peers = peers
        self._nccl = nccl
        self._give_up = inf

    def order_stream_after(self, work: Any) -> None:
        """Take on NCCL's `work`, and make the current stream wait for it, but not the host."""
        self._finish(work)
        self.future.set_result([work])

    def done(self) -> bool:
        if not super().done():
            return False
        # The future holds the list of launched works. Finished ones are removed from that list for good.
        works: list[Any] = self.future.result()
        while works and works[-1].is_completed():
            self._finish(works[-1])
            works.pop()
        if works:
            self._check_peers()
        return not works

    def _block(self, limit: float | None) -> None:
        end = inf if limit is None else time.monotonic() + limit
        self.future.result(limit)
        for delay in backoff_delays():
            if self.done():
                return
            if time.monotonic() >= end:
                raise TimeoutError
            time.sleep(delay)

    def _finish(self, work: Any) -> None:
        try:
            work.wait()
        except RuntimeError as error:
            raise self._diagnose(error) from None
        # torch reports aborted work as complete and without an error, although its result is missing.
        if self._nccl.is_broken:
            raise self._group.failure(self.what) or DeadRanksError(f"{self.what}: {ABORTED}", ())

    def _exited_peer(self) -> TransportError | None:
        errors = (self._group.failure(self.what, peer) for peer in self._peers)
        return next((error for error in errors if error is not None), None)

    def _check_peers(self) -> None:
        """Raise if a rank is gone, because NCCL would wait for it for ever."""
        if error := self._group.failure(self.what):
            raise error
        if error := self._exited_peer():
            self._give_up = min(self._give_up, time.monotonic() + _EXITED_GRACE)
            if time.monotonic() > self._give_up:
                raise error

    def _diagnose(self, cause: RuntimeError) -> TransportError:
        """Return the error for a failure of NCCL. It names the dead rank if the links notice one in time."""
        end = time.monotonic() + _DIAGNOSIS_SECONDS
        while time.monotonic() < end:
            if error := self._group.failure(self.what) or self._exited_peer():
                return error
            time.sleep(0.01)
        return DeadRanksError(f"{self.what}: {first_line(cause)}", ())
