"""A reduction whose buffers, kernel arguments and views are made once, because a GPU outruns Python.

A bucket's kernel needs a few microseconds, but finding its arguments again takes thousands of Python calls.
:meth:`Compressed.prepare` therefore returns a call that only launches. It has the collectives, the bytes and
the results of an ordinary call, so each rank may choose either in any step.
"""

import operator
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from hpc_fl.collectives.call import Checks
from hpc_fl.collectives.residual import FixedResidual
from hpc_fl.collectives.rows import Kind
from hpc_fl.comm.group import GroupTransport
from hpc_fl.comm.phases import Phases
from hpc_fl.compression.backends.prepared import KernelRecorder, Launch
from hpc_fl.core.telemetry.ledger import Ledger


class Prepared(NamedTuple):
    """An optimistic call on the buffer and on the stream that it was prepared for.

    Attributes:
        run: Runs the exchange, which leaves the residuals unchanged unless they are disposable.
        pauses: The number of times that ``run`` yields.
        delivery: Stores the new residuals and writes a deferred result. To roll back, skip these launches.
    """

    run: Callable[[Checks], Phases[None]]
    pauses: int
    delivery: Sequence[Launch]


class Phase(NamedTuple):
    """The ``launches`` that write the parts of the rows ``sent``, and the collective that moves each part."""

    launches: Sequence[Launch]
    kind: Kind
    sent: Sequence[Tensor]
    received: Sequence[Tensor]


def prepare_phases(
    transport: GroupTransport,
    ledger: Ledger,
    phases: Sequence[Phase],
    residuals: Sequence[FixedResidual],
    *,
    check: Sequence[Launch] = (),
    write: Sequence[Launch],
    deferred: bool,
) -> Prepared:
    """Return the call that runs ``phases``, ``check`` and ``write``, and then stores the new ``residuals``.

    With ``deferred``, the buffer holds a new residual, so ``write`` waits until that has been stored.
    """
    # For each phase: its kernel launches, and for each part a function that starts its collective.
    plan = [
        (launches, [transport.prepare(kind, *pair) for pair in zip(sent, received, strict=True)])
        for launches, kind, sent, received in phases
    ]
    # Each other rank gets one row of each part.
    nbytes = (transport.size - 1) * sum(part[0].nbytes for phase in phases for part in phase.sent)
    final_launches = check if deferred else [*check, *write]

    def run(_: Checks) -> Phases[None]:
        ledger.add("allreduce", nbytes)
        for launches, transfers in plan:
            for launch in launches:
                launch()
            requests = list(map(operator.call, transfers))
            yield None
            for request in requests:
                request.wait()
        for launch in final_launches:
            launch()

    # An ordinary call swaps its two buffers, but the addresses in a launch are fixed.
    # The new state is therefore copied over the current one, unless the kernels have written it in place.
    changed = [(now[name], new[name]) for now, new in residuals for name in new if new[name] is not now[name]]
    targets = [now for now, _ in changed]
    sources = [new for _, new in changed]
    store: list[Launch] = [partial(torch._foreach_copy_, targets, sources)] if changed else []
    delivery = [*store, *write] if deferred else store
    return Prepared(run, pauses=len(phases), delivery=delivery)


class Workspace:
    """The memory that the prepared reductions of one stream share. Create it while that stream is current.

    Attributes:
        kernels: Prepares the launches, which all report a NaN in its ``flag``.
        stream: The stream of all launches.
    """

    def __init__(self, device: torch.device) -> None:
        self.kernels = KernelRecorder(device)
        self.stream = torch.cuda.current_stream(device)
        self._scratch = torch.empty(0, dtype=torch.float32, device=device)

    def scratch(self, n: int) -> Tensor:
        """Return at least n floats, which any other reduction may overwrite between two phases."""
        if len(self._scratch) < n:  # Earlier reductions keep the smaller memory, so grow in few steps.
            self._scratch = self._scratch.new_empty(n + n // 8)
        return self._scratch
