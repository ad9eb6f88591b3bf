"""Ties a checkpoint to the named parties that wrote it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.errors import CheckpointError


@dataclass(frozen=True)
class PartyNames(Callback):
    """Saves the parties' names, and refuses to resume with other parties.

    Attributes:
        names: The name of each party. Empty if the parties have none.
        classes: The number of classes in the data.
        sizes: The current number of samples of each party.
        may_join: Whether further parties may follow those of the checkpoint.
        are_groups: Whether the parties are the groups of one data set. Earlier releases stored no names for
            those, and the data's fingerprint shows whether the groups have changed.
        are_sites: Whether the user has named those groups, so that a number means a name before an id.
    """

    names: Sequence[str]
    classes: int | None
    sizes: NDArray[np.int64]
    may_join: bool
    are_groups: bool = False
    are_sites: bool = False

    def checkpoint_meta(self) -> Mapping[str, Any]:
        if not self.names:
            return {}
        meta = {"names": list(self.names), "classes": self.classes, "samples": self.sizes.tolist()}
        if self.are_groups and not self.are_sites:
            return {**meta, "names_are_groups": True}
        return meta

    def restore_meta(self, meta: Mapping[str, Any]) -> None:
        stored = meta.get("names", [])
        if self.are_groups and not stored:
            return
        names_to_match = self.names[: len(stored)] if self.may_join else self.names
        if stored != list(names_to_match):
            raise CheckpointError(
                f"the run was begun by {', '.join(stored) or 'parties without names'}, and now there are "
                f"{', '.join(self.names) or 'none with names'}. Resume with the same parties, or start a "
                "new run."
            )
