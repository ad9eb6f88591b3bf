"""The per-round records of metrics.jsonl, which rank 0 gathers from all ranks' measurements.

``bytes_simulated`` is missing for asynchronous, streaming and vertical runs and under secure aggregation. A
codec that encodes nothing on one rank counts as dense there.
"""

import resource
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import compress
from math import log
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.scores import ROUND_COSTS
from hpc_fl.comm.transport import Transport
from hpc_fl.config.modes import Mode
from hpc_fl.core.telemetry.ledger import MESSAGES, RECOVERY, REPLICATION, Ledger
from hpc_fl.core.telemetry.spans import PHASES, Spans
from hpc_fl.engine.assemble import RunContext
from hpc_fl.exchange import ExchangeResult
from hpc_fl.training.evaluation.evaluate import Scores
from hpc_fl.training.objectives.losses import LOSSES

KINDS: Final = (
    "allreduce", "shared_memory", "allgather", "gossip", "activations", "broadcast", "headers", "measuring",
    "control",
)  # fmt: skip
"""The categories of bytes sent.

``allreduce`` and ``shared_memory`` are sums between and within machines. ``allgather`` and ``gossip`` are
payloads to all ranks and to neighbours. ``activations`` belong to vertical runs, ``broadcast`` to results
that one rank distributes, and ``headers`` to the framing of payloads. ``measuring`` covers algorithm tuning
and the averaging of models for evaluation, and ``control`` the scores and these records.
"""
COUNTS: Final = ("clipped",)
"""The events that transforms count. Each appears in the records from its first occurrence on."""
_SIZES: Final = 3
"""The number of size entries: the encoded, float32 and dense-exchange bytes of a round's updates."""
_EXCHANGED: Final = 7
"""The number of leading entries of ``KINDS`` that belong to the exchange."""


@dataclass(frozen=True)
class Measurement:
    """One rank's measurements of a round.

    Attributes:
        values: The seconds by phase, the bytes by kind and the events of ``COUNTS``.
        sent: The bytes by kind.
        worked: The processor seconds.
        wall: The wall seconds.
        elapsed: The run's wall seconds at the round's end.
        time: The round's end in Unix time.
    """

    values: Sequence[float]
    sent: Mapping[str, int]
    worked: float
    wall: float
    elapsed: float
    time: float


class RoundRecords:
    """Builds the records of metrics.jsonl. Every rank must measure every round, and later gather it.

    Args:
        transport: All ranks of the run.
        ledger: This rank's bytes by kind.
        spans: This rank's seconds by phase.
        counts: This rank's events of ``COUNTS``. Under secure aggregation, rank 0 has the totals.
        peers: The number of ranks in each exchange, which has one rank of each party. None means all ranks.
        servers: The number of last ranks that only sum updates.
        tokens_per_byte: The tokens per byte of the test text, to report the loss in bits per byte.
        further_kinds: The categories of bytes that this run has besides ``KINDS``.
        simulate: On one rank, returns the bytes that the parties would send in an exchange.

    Attributes:
        sent: On rank 0, the bytes that all ranks have sent. A resumed run sets it to the earlier total.
    """

    def __init__(
        self,
        transport: Transport,
        ledger: Ledger,
        spans: Spans,
        counts: Ledger,
        peers: int | None = None,
        servers: int = 0,
        tokens_per_byte: float | None = None,
        further_kinds: tuple[str, ...] = (),
        simulate: Callable[[ExchangeResult], int] | None = None,
    ) -> None:
        self._kinds = KINDS + further_kinds
        self._simulate = simulate
        self._transport = declare(transport, ROUND_COSTS)
        self._ledger = ledger
        self._spans = spans
        self._counts = counts
        self._peers = peers or transport.size
        self._servers = servers
        self._worked = time.process_time()
        self._bits = None if tokens_per_byte is None else tokens_per_byte / log(2)
        # One rank's row in ``gather``, in float64. Its last entry is the processor time.
        self._row_bytes = 8 * (len(PHASES) + len(self._kinds) + len(COUNTS) + _SIZES + 1)
        self._began = self._round_began = time.perf_counter()
        self._before = 0.0
        self.sent = 0
        self.trained = 0.0
        """Seconds in which parties of this rank have trained, in this session."""
        self._cost = np.zeros(2)  # The wall seconds and the total bytes up to the last record.
        self._used = {"control"}  # The kinds and counts that have occurred. Records omit the others.
        # Totals for ``savings``, in bytes: the updates as encoded and as float32, what the exchanges sent,
        # and what dense exchanges would have sent.
        self._updates = 0
        self._plain = 0
        self._exchanged = 0
        self._dense = 0
        self._sent_since_start = (
            0  # Unlike ``sent``, it lacks the rounds before a resume, as ``_dense`` does.
        )

    def begin(self, elapsed: float) -> None:
        """Start the timers. ``elapsed`` is the number of seconds that the run took before it was resumed."""
        self._before = elapsed
        self._cost[:] = elapsed, self.sent
        self._began = self._round_began = time.perf_counter()
        self._spans.take()
        self._ledger.take()

    @property
    def elapsed(self) -> float:
        """The run's wall time so far in seconds, including the time before a resume."""
        return self._before + time.perf_counter() - self._began

    def cost(self) -> tuple[float, int]:
        """Return the run's wall seconds and total bytes up to the last record. Every rank must call this."""
        self._transport.broadcast(self._cost)
        return float(self._cost[0]), int(self._cost[1])

    def make(
        self, round_: int, cohort: Sequence[int], mixed: ExchangeResult, scores: Scores | None
    ) -> dict[str, Any] | None:
        """Measure and gather one round. Return its record on rank 0, and None elsewhere."""
        return self.gather(round_, [(cohort, mixed, self.measure())], scores)[0]

    def measure(self) -> Measurement:
        """End this rank's measurement of a round, and begin that of the next. This does not communicate."""
        seconds = self._spans.take()
        sent = self._ledger.take()
        if unknown := sent.keys() - set(self._kinds):
            raise ValueError(
                f"bytes of kinds {sorted(unknown)} would be missing from the record: add them to KINDS"
            )
        self._used |= sent.keys()
        self.trained += seconds["train"]
        counted = self._counts.take()
        worked_before = self._worked
        self._worked = time.process_time()
        values = [
            *[seconds[phase] for phase in PHASES],
            *[sent.get(kind, 0) for kind in self._kinds],
            *[counted.get(name, 0) for name in COUNTS],
        ]
        if self._transport.size > 1:
            # Charged to the round after: this round's sum is already in the message.
            self._ledger.add("control", self._row_bytes if self._transport.rank else 0)
        now = time.perf_counter()
        wall = now - self._round_began
        self._round_began = now
        return Measurement(values, sent, self._worked - worked_before, wall, self.elapsed, time.time())

    def gather(
        self,
        last: int,
        rounds: Sequence[tuple[Sequence[int], ExchangeResult, Measurement]],
        scores: Scores | None,
    ) -> list[dict[str, Any] | None]:
        """Return the records of consecutive rounds on rank 0, and None for each elsewhere (collective).

        Args:
            last: The number of the last round, from 1.
            rounds: The cohort, the result and this rank's measurement of each round.
            scores: The evaluation of the last round, if any.
        """
        local_rows = np.array(
            [
                [*measured.values, mixed.payload_bytes, mixed.plain_bytes, mixed.dense_bytes, measured.worked]
                for _, mixed, measured in rounds
            ]
        )
        tables = local_rows[None]  # (ranks, rounds, values)
        if self._transport.size > 1:
            tables = np.zeros((self._transport.size, *local_rows.shape))
            self._transport.gather(
                local_rows.reshape(-1), tables.reshape(-1) if self._transport.rank == 0 else None
            )
        if self._transport.rank:
            return [None] * len(rounds)

        first = last + 1 - len(rounds)
        return [
            self._record(number, *finished, scores if number == last else None, tables[:, number - first])
            for number, finished in enumerate(rounds, first)
        ]

    def _record(
        self,
        round_: int,
        cohort: Sequence[int],
        mixed: ExchangeResult,
        local: Measurement,
        scores: Scores | None,
        table: NDArray[np.float64],
    ) -> dict[str, Any]:
        """Build one round's record on rank 0, and add the round to the run's totals.

        ``table`` has a row for each rank. Its columns are the seconds by phase, the bytes by kind, the events
        of ``COUNTS``, the ``_SIZES`` sizes and the processor seconds. ``local`` is rank 0's measurement.
        """
        # The table has few numbers, for which lists are faster than NumPy's reductions.
        seconds: list[list[float]] = table.T[: len(PHASES)].tolist()
        counts: list[list[int]] = table.T[len(PHASES) : -1].astype(np.int64).tolist()  # by kind and rank
        communicate = seconds[PHASES.index("communicate")]
        sums = list(map(sum, counts))
        sent = counts[: len(self._kinds)]
        totals = sums[: len(self._kinds)]
        exchanging = min(communicate)
        counted = dict(zip(COUNTS, sums[len(self._kinds) : -_SIZES], strict=True))
        self._used.update(compress(self._kinds + COUNTS, sums))
        payload, plain, dense = sums[-_SIZES:]
        # Each rank of an exchange reports the size of all parties' updates, so count that only once.
        payload = payload // self._peers
        plain = plain // self._peers

        self._updates += payload
        self._plain += plain
        self._exchanged += sum(totals[:_EXCHANGED])
        self._dense += dense
        self._sent_since_start += sum(totals)
        self.sent += sum(totals)
        self._cost[:] = local.elapsed, self.sent

        return {
            "round": round_,
            "world_size": self._transport.size,
            "cohort": list(cohort),
            "counted": list(mixed.counted),
            "weight": mixed.weight,
            "train_loss": mixed.loss,
            "left_out": list(mixed.left_out),
            **{name: number for name, number in counted.items() if name in self._used},
            **({} if scores is None else scores.record() | scores.party_labels()),
            **({} if scores is None or self._bits is None else {"bits_per_byte": scores.loss * self._bits}),
            **(
                {"estimated": [*scores.estimated, "bits_per_byte"]}
                if scores and scores.estimated and self._bits
                else {}
            ),
            "bytes_sent": {
                kind: by_rank for kind, by_rank in zip(self._kinds, sent, strict=True) if kind in self._used
            },
            # The processor seconds of the busiest server, as a share of the round's wall time.
            **(
                {"server_load": float(table[-self._servers :, -1].max()) / local.wall}
                if self._servers
                else {}
            ),
            "bytes_total": sum(totals),
            "bytes_dense": dense,
            **({} if self._simulate is None else {"bytes_simulated": self._simulate(mixed)}),
            "payload_bytes": payload,
            "payload_ratio": payload / plain if plain else None,
            "seconds": dict(zip(PHASES, map(max, seconds), strict=True)),
            # The last rank to arrive does not wait, so the others' extra time is waiting.
            "exchange_seconds": exchanging,
            "wait_seconds": sum([duration - exchanging for duration in communicate]) / len(communicate),
            "round_seconds": local.wall,
            "elapsed": local.elapsed,
            "bytes_so_far": self.sent,
            "time": local.time,
        }

    def savings(self) -> dict[str, str]:
        """Return the rows of the final table on what compression and gossip saved. Only rank 0 has them."""
        rows = {}
        if self._updates != self._plain:
            rows["encoded updates"] = f"{100 * self._updates / self._plain:.3g} % of float32"
        times = self._exchanged / self._dense if self._dense else 1.0
        if f"{100 * times:.3g}" != "100":  # Omit a row that would read "100 %".
            rows["exchange sent"] = f"{_format_share(times)} what a dense allreduce sends, headers included"
            in_all = _format_share(self._sent_since_start / self._dense)
            if in_all != _format_share(times):
                rows["all messages"] = f"{in_all} that allreduce, with the evaluation"
        return rows


def _format_share(times: float) -> str:
    return f"{100 * times:.3g} % of" if times < 10 else f"{times:.3g} times"


def make_records(context: RunContext) -> RoundRecords:
    """Build the records of a run from its objects on this rank."""
    is_cross_entropy = context.work.loss is LOSSES["cross_entropy"]
    further_kinds: tuple[str, ...] = (REPLICATION, RECOVERY) if context.config.elastic.enabled else ()
    if context.server is not None:
        further_kinds += (MESSAGES,)
    return RoundRecords(
        context.world,
        context.ledger,
        context.spans,
        context.counts,
        peers=context.transport.size,
        servers=context.config.comm.servers,
        tokens_per_byte=context.parties.tokens_per_byte if is_cross_entropy else None,
        further_kinds=further_kinds,
        simulate=partial(_simulated_bytes, context) if _simulates_collective(context) else None,
    )


def _simulates_collective(context: RunContext) -> bool:
    """Return whether one rank stands in for parties that would join one plain collective in each round."""
    config = context.config
    has_own_exchange = config.mode in (Mode.GOSSIP, Mode.VERTICAL, Mode.STREAMING) or config.exchange.secure
    return context.world.size == 1 and config.keeps_pace == "synchronous" and not has_own_exchange


def _simulated_bytes(context: RunContext, mixed: ExchangeResult) -> int:
    """Return the bytes of a round's collective among one rank for each party, without headers.

    A codec that encodes only the ranks' sums is idle on one rank, so such a run counts as dense.
    """
    others = context.config.parties - 1
    messages = context.buffers.mail.simulated_bytes
    if context.config.exchange.carrier == "allgather" or context.shares_nothing:
        return messages + others * mixed.payload_bytes
    update_bytes = mixed.plain_bytes // mixed.parties if mixed.plain_bytes else 4 * context.model.n
    return messages + 2 * others * update_bytes  # A ring allreduce among N ranks sends 2 (N - 1) buffers.


def peak_megabytes(transport: Transport) -> float:
    """Return the largest peak of resident memory on any rank, in MB. Every rank must call this."""
    peak = np.array([resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6])
    declare(transport, ROUND_COSTS).allreduce(peak, "max")
    return float(peak[0])
