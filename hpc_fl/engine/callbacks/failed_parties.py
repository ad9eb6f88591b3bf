"""Ends a run that keeps training without one of its parties."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.errors import listed
from hpc_fl.exchange import ExchangeResult

_KEY: Final = "failed rounds by party"


@dataclass(eq=False)
class FailedPartyLimit(Callback):
    """Fails the run when a party's updates are not finite in ``limit`` of its rounds in a row.

    A round in which the party is not drawn or misses the deadline neither counts nor ends the series.

    Attributes:
        name_of: Returns a party's name.
        how_to_accept: The sentence that says how to continue without such a party.
        attackers: The number of first parties whose NaN is simulated.
    """

    may_run_late = True

    limit: int
    name_of: Callable[[int], str]
    how_to_accept: str
    attackers: int = 0
    _failed_rounds: dict[int, int] = field(default_factory=dict, init=False)
    _failed_parties: list[int] = field(default_factory=list, init=False)

    def after_round(self, round_: int, cohort: Sequence[int], result: ExchangeResult) -> None:
        if self._failed_parties:  # Gossip may have run further rounds before the failure is known.
            return
        if self._failed_rounds:
            for party in self._failed_rounds.keys() & result.counted:
                del self._failed_rounds[party]
        for party in sorted(set(result.left_out)):
            if party < self.attackers:
                continue
            self._failed_rounds[party] = self._failed_rounds.get(party, 0) + 1
            if self._failed_rounds[party] >= self.limit:
                self._failed_parties.append(party)

    def checkpoint_meta(self) -> Mapping[str, Any]:
        # A run that has failed gets all its attempts again when it is resumed.
        if self._failed_parties or not self._failed_rounds:
            return {}
        return {_KEY: sorted(self._failed_rounds.items())}

    def restore_meta(self, meta: Mapping[str, Any]) -> None:
        self._failed_rounds = dict(meta.get(_KEY, ()))

    def failure(self) -> str | None:
        if not self._failed_parties:
            return None
        noun = "party" if len(self._failed_parties) == 1 else "parties"
        names = listed(map(self.name_of, self._failed_parties))
        return (
            f"the update or loss of {noun} {names} was not finite {self.limit} times in a row "
            "(max_failed_rounds), so the model does not learn from those samples. Remove or fill any NaN or "
            "infinity in them. If there is none, lower training.optimizer.lr or set training.clip_norm. "
            f"{self.how_to_accept}"
        )
