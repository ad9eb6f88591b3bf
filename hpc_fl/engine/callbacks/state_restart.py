"""Restarts control variates and dual variables after a site has left or joined.

SCAFFOLD, FedDyn and ADMM converge to the optimum only while the server state is the weighted mean of the
parties' states. Both sides add up changes, so a mismatch never decays. One arises when the weights change,
and when a replayed round has the update of a party that has lost the matching state. Zero is a valid state
for any model, and unlike a new mean it needs no sum that could be subtracted from an earlier one.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import torch

from hpc_fl.core.state import PartyStates
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.engine.callbacks.server import ServerCallback
from hpc_fl.strategies.strategy import ServerState

_META: Final = "strategy_samples"
STALE_STATE: Final = "stale party state"
"""The key, in a snapshot's metadata, that is True if some site's party state is from an earlier round."""


@dataclass(eq=False)
class StateRestart(ServerCallback):
    """Sets the strategy's state to zero once it no longer matches the sites that take part.

    Attributes:
        samples: The number of samples of every party, which is 0 for an absent one.
        lossless: Whether the codec is the identity. Residuals of other codecs would outlive a restart, so
            the run only warns.
        prints: Whether this rank reports a mismatch.
    """

    samples: list[int]
    lossless: bool
    prints: bool
    _matches: bool = field(default=True, init=False)

    def checkpoint_meta(self) -> Mapping[str, Any]:
        return {_META: self.samples if self._matches else None}

    def restore_meta(self, meta: Mapping[str, Any]) -> None:
        self._matches = meta.get(_META, self.samples) == self.samples and not meta.get(STALE_STATE)

    def end_round(self, round_: int, server: ServerState, parties: PartyStates, *, replayed: bool) -> None:
        """Restart the state if necessary. Replayed rounds continue the old state, so a restart waits."""
        if self._matches or replayed:
            self._matches = not replayed
            return
        self._matches = True
        if self.lossless:
            names = {name for name, tensor in server.items() if tensor.dim()}
            for state in (server, *parties.values()):
                state.update({name: torch.zeros_like(state[name]) for name in names & state.keys()})
        if self.prints:
            self._report(f"round {round_ + 1}: the sites or their numbers of rows have changed")

    def _report(self, change: str) -> None:
        if self.lossless:
            print_and_log(__name__, logging.INFO, f"{change}, so the strategy's state restarts from zero")
            return
        print_and_log(
            __name__,
            logging.WARNING,
            f"warning: {change}. Under exchange.codec the strategy's state cannot be restarted, so the model "
            "converges to a shifted optimum. Remove the codec, or cohort.within and --elastic, for an exact "
            "fit.",
        )
