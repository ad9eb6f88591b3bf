"""Keeps secure aggregation from opening a sum of too few sites, or again with other members.

Two sums of the same values that differ by one site reveal that site's values. A resumed run repeats the
rounds since its checkpoint, perhaps without a site, so each site records the members of every sum before it
lets the sum be opened. When a sum comes up again with other members::

    some rank has kept its result    that rank sends the result, and no site contributes again
    no rank has                      RepeatedSumError on every rank, unless the run can do without the sum

Each site decides by its own record as well as by those of the others, so no other rank can waive the rule.
To "open" a sum is to remove its masks or to decrypt it, so that the ranks learn the result.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from numpy.typing import NDArray
from safetensors.numpy import load, save

from hpc_fl.comm.control import allgather_json, broadcast_bytes
from hpc_fl.comm.gate import declare, gate_of
from hpc_fl.comm.gate.declaration import site_number
from hpc_fl.comm.gate.kinds.updates import OPENED_SUMS, SUM_MEMBERS
from hpc_fl.comm.transport import Transport
from hpc_fl.errors import PrivacyError
from hpc_fl.privacy.opened_log import Arrays, OpenedLog, SumKey, keep_run_id, run_id_in

MIN_SECURE_PARTIES: Final = 3
"""The fewest parties in a secure sum. Of two, each could compute the other's update."""
MIN_SECURE_SITES: Final = 3
"""The fewest sites in secure aggregation. Of two, each could compute the other's values."""
UPDATES_SUM: Final = "updates"
"""The purpose under which the sums of a round's updates are recorded."""

Shapes = Mapping[str, tuple[int, ...]]


class RepeatedSumError(PrivacyError):
    """Secure aggregation would open a sum again with other members, and its first result was not kept.

    It is raised on every rank.

    Attributes:
        missing: The names of the parties that were in the sum and are not now.
    """

    def __init__(self, message: str, missing: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.missing = tuple(missing)


@dataclass(eq=False)
class Claim:
    """The decision on one sum, which is the same on every rank. The default lets a sum be opened unrecorded.

    Attributes:
        members: The names of the parties in the sum, or of those in the earlier sum if it is repeated.
        sites: The number of ranks that contribute now.
        too_few: Whether that number is too small for the sum to be opened.
        repeated: Whether the sum was opened before with other members, and must not be opened again.
        result: The result of that earlier sum, or nothing if no rank has kept it.
    """

    members: Sequence[str] = ()
    sites: int = 0
    too_few: bool = False
    repeated: bool = False
    result: Arrays = field(default_factory=dict)
    _log: OpenedLog | None = None
    _key: SumKey = (0, "")
    _parts: int = 0

    def record(self) -> None:
        """Record the members on disk. Call this before sending anything that lets the sum be opened."""
        if self._log is not None:
            self._log.record(self._key, self.members)

    def keep(self, arrays: Callable[[], Arrays]) -> None:
        """Keep the result of the sum, or a further part of it. ``arrays`` is called only if it is kept."""
        self.record()
        if self._log is not None:
            self._log.keep(self._key, self._parts, arrays())
            self._parts += 1


class OpenedSums:
    """Decides whether a secure sum may be opened. Every rank must create one, and make the same calls.

    Without a gate under secure aggregation, that is without ``data.local``, all ranks have all data. Every
    sum may then be opened, and no method communicates.

    Args:
        transport: The ranks that take part, or None for no rules.
        names: The name of each party, by id.
        min_sites: The fewest ranks that must contribute to a sum.
        min_parties: The fewest parties that must contribute to a sum of updates.
        gives_up: Whether :meth:`sum` gives up a sum whose result was lost, so that the run continues.

    Attributes:
        round: The round to which the next sums belong, from 1, or 0 during the set-up.
    """

    def __init__(
        self,
        transport: Transport | None = None,
        names: Sequence[str] = (),
        min_sites: int = 0,
        *,
        min_parties: int = MIN_SECURE_PARTIES,
        gives_up: bool = False,
    ) -> None:
        self.names = names
        self.min_sites = min_sites
        self.min_parties = min_parties
        self.round = 0
        self._gives_up = gives_up
        self._repeated: set[SumKey] = set()
        # The transport and this site's log, or None if no rules apply.
        self._link: tuple[Transport, OpenedLog] | None = None
        gate = None if transport is None else gate_of(transport)
        if transport is not None and gate is not None and gate.secure and transport.size > 1:
            if gate.folder is None:
                raise PrivacyError("exchange.secure: the gate has no folder in which to record opened sums")
            transport = declare(transport, SUM_MEMBERS)
            run_id = broadcast_bytes(transport, None if transport.rank else run_id_in(gate.folder))
            self._link = transport, OpenedLog(gate.folder, site_number(transport), run_id)
            if gate.worker is not None:  # This site may become rank 0.
                keep_run_id(gate.folder, run_id)

    def claim(
        self,
        purpose: str,
        parties: Iterable[int],
        needs: Shapes,
        *,
        optional: bool = False,
        once: bool = False,
        round_: int | None = None,
    ) -> Claim:
        """Decide on a sum of the current round (collective).

        Args:
            purpose: What is summed, as a part of a file name.
            parties: The ids of this rank's parties that contribute.
            needs: The arrays that a kept result must have, by name.
            optional: Whether the caller can continue without a result.
            once: Whether the sum must not be opened again even with the same members.
            round_: The round under which the sum is recorded, if it is an earlier one.

        Raises:
            RepeatedSumError: If the sum must not be opened, and no rank has kept what the caller ``needs``.
        """
        if self._link is None:
            return Claim()

        transport, log = self._link
        key = (self.round if round_ is None else round_, purpose)
        local_members = [self.names[party] for party in parties]
        recorded = log.members(key)
        # Each rank reports its contributing parties, and the members that it has recorded for this sum.
        reports = allgather_json(transport, [local_members, recorded])
        members = sorted(name for names, _ in reports for name in names)
        sites = sum(bool(names) for names, _ in reports)

        # The sum may be opened unless some rank has recorded it with other members, or at all under `once`.
        records = [recorded, *(record for _, record in reports)]
        conflicting = (record for record in records if record is not None and (once or record != members))
        earlier = next(conflicting, None)
        if earlier is None:
            return Claim(members, sites, sites < self.min_sites, _log=log, _key=key)

        # The sum must not be opened again. A rank that has kept the earlier result sends that instead.
        self._repeated.add(key)
        kept = log.result(key)
        fits = bool(kept) and all(name in kept and kept[name].shape == shape for name, shape in needs.items())
        # A sum that rank 0 has not recorded belongs to an earlier run in a site's folder.
        recorded_by_rank_0 = reports[0][1]
        fits = fits and recorded == earlier == recorded_by_rank_0
        holders = [rank for rank, has_result in enumerate(allgather_json(transport, fits)) if has_result]
        if not holders:
            if not optional:
                raise _repeated_sum_error(key, earlier, members)
            return Claim(earlier, sites, repeated=True)

        data = save(kept) if transport.rank == holders[0] else None
        result = load(broadcast_bytes(declare(transport, OPENED_SUMS), data, holders[0]))
        return Claim(earlier, sites, repeated=True, result=result)

    def is_repeated(self, purpose: str) -> bool:
        """Return whether :meth:`claim` has found this sum of the current round to be repeated."""
        return (self.round, purpose) in self._repeated

    def sum(
        self, purpose: str, parties: Iterable[int], values: NDArray[Any], add: Callable[[], object]
    ) -> bool:
        """Replace ``values`` by their sum, or by the kept result of an earlier one (collective).

        Args:
            purpose: What is summed, as a part of a file name.
            parties: The ids of this rank's parties that contribute.
            values: This rank's values.
            add: Sums ``values`` over the ranks in place.

        Returns:
            False if too few sites contribute, or the sum is given up. The values are then zero.

        Raises:
            RepeatedSumError: If the sum was opened with other members, and no rank has kept its result.
        """
        claim = self.claim(purpose, parties, {"sum": values.shape}, optional=self._gives_up)
        if claim.repeated or claim.too_few:
            values[...] = claim.result.get("sum", 0)
            return bool(claim.result)
        claim.record()
        add()
        claim.keep(lambda: {"sum": values})
        return True

    def prune(self, first_round: int) -> None:
        """Delete the kept results of the rounds before ``first_round``."""
        if self._link is not None:
            _, log = self._link
            log.prune(first_round)


def require_first_sum(transport: Transport, purpose: str, names: Sequence[str]) -> None:
    """Record the members of set-up sums whose results are not kept. Every rank must call this before them.

    Args:
        transport: The ranks that take part.
        purpose: What is summed.
        names: The names of this rank's parties.

    Raises:
        RepeatedSumError: If the sums were opened before with other members.
    """
    OpenedSums(transport, names).claim(purpose, range(len(names)), {}).record()


def _repeated_sum_error(key: SumKey, earlier: Sequence[str], members: Sequence[str]) -> RepeatedSumError:
    round_, purpose = key
    when = f"round {round_}" if round_ else "the set-up"
    return RepeatedSumError(
        f"exchange.secure: the sum of the {purpose} in {when} was opened by {', '.join(earlier)}, and no "
        f"rank has its result. Repeating it with {', '.join(members) or 'nobody'} could reveal the values of "
        "single sites by subtraction. Resume with exactly the earlier parties, or start a new run in new "
        "folders at all sites.",
        sorted(set(earlier) - set(members)),
    )
