"""The callback that keeps the limits of the sites' policies from round to round."""

from __future__ import annotations

import logging
from collections.abc import Sequence

import numpy as np

from hpc_fl.comm.control import allgather_integers
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.policy import BUDGET_STATUS
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.engine.agreement.conflict import Conflict, require_consent
from hpc_fl.engine.assemble import RunContext
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.errors import PrivacyError, few
from hpc_fl.exchange import ExchangeResult
from hpc_fl.sites.policy.budget import SiteBudget


class SiteLimits(Callback):
    """Ends a run before a site's budget is exceeded, or when too few sites contribute.

    Every rank has this callback if any site has such a limit. Every rank must call :meth:`open` first.

    Args:
        context: The run's objects on this rank, with the largest ``min_sites`` of any policy.
        site: This site's name.
        budget: This site's budget, or None.
        any_budget: Whether any site has a budget.
    """

    def __init__(
        self, context: RunContext, site: str, budget: SiteBudget | None, *, any_budget: bool
    ) -> None:
        self._context = context
        self._site = site
        self._budget = budget
        self._any_budget = any_budget
        self._hosts = {party: rank for rank, ids in enumerate(context.parties.placement) for party in ids}
        self._stop: str | None = None
        self._failure: str | None = None
        self._in_round = False

    def open(self, rounds_done: int) -> None:
        """Reserve the first round, if there is one left.

        Raises:
            ConfigError: On every rank, if a site's budget has no bound or does not last for one round.
        """
        if not self._any_budget:
            return
        budget = self._budget
        reason = ""
        if budget is not None and budget.unbounded:
            reason = f"no epsilon holds, because {'; and '.join(budget.unbounded)}"
        elif budget is not None and rounds_done < self._context.config.rounds and not budget.reserve_round():
            reason = f"one more round would exceed it. This site has spent {budget.describe()}"
        try:
            require_consent(
                self._context.world, self._site, [Conflict("max_epsilon", reason)] if reason else []
            )
        except BaseException:
            self.after_run()  # Releases the reservation.
            raise

    def before_round(self, round_: int) -> None:
        self._in_round = True
        if self._budget is not None and self._budget.unbounded:  # Data that were just read may have no bound.
            why = "; and ".join(self._budget.unbounded)
            raise PrivacyError(f"the max_epsilon of this site's policy cannot be kept, because {why}")

    def after_round(self, round_: int, cohort: Sequence[int], result: ExchangeResult) -> None:
        world = self._context.world
        min_sites = self._context.min_sites
        sites = len({self._hosts.get(party) for party in result.counted})
        if 0 < sites < min_sites:
            self._failure = (
                f"only {sites} sites contributed to round {round_ + 1}, but a site's policy has min_sites: "
                f"{min_sites}. Resume when more can take part."
            )
        if self._budget is not None and any(self._hosts.get(party) == world.rank for party in cohort):
            self._budget.count_update()
        self._in_round = False
        # Reserve the next round. All ranks stop if any site cannot afford it.
        if self._any_budget and round_ + 1 < self._context.config.rounds:
            exhausted = self._budget is not None and not self._budget.reserve_round()
            flags = allgather_integers(declare(world, BUDGET_STATUS), exhausted)
            if ranks := np.flatnonzero(flags).tolist():
                self._stop = f"the max_epsilon of the policy at {self._names(ranks)} allows no further round"

    def _names(self, ranks: Sequence[int]) -> str:
        parties = self._context.parties
        names = [parties.store.names[party] for rank in ranks for party in parties.placement[rank]]
        return few(names or [f"rank {rank}" for rank in ranks])

    def stop_reason(self) -> str | None:
        return self._stop

    def failure(self) -> str | None:
        return self._failure

    def interrupt(self) -> None:
        """Release the reservation after a change of the group, unless its round has begun."""
        if self._budget is not None and not self._in_round:
            self._budget.settle()

    def after_run(self) -> None:
        if self._budget is not None:
            self._budget.settle()
            print_and_log(__name__, logging.INFO, f"{self._site} has spent {self._budget.describe()}")
