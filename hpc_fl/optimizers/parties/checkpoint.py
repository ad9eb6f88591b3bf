"""A party's whole training state, as one entry of a ``torch.distributed.checkpoint``."""

import re
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass
from typing import Any, Final, Protocol

from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.optim import Optimizer

_WRAPPERS: Final = re.compile(r"\b(module|_orig_mod|_checkpoint_wrapped_module)\.")
"""torch leaves these out of the names in a distributed state dict."""


class _Federation(Protocol):
    @property
    def party(self) -> int: ...
    @property
    def key(self) -> str: ...
    @property
    def frozen(self) -> Set[str]: ...
    def state_dict(self) -> dict[str, Any]: ...
    def load_state_dict(self, state: Mapping[str, Any]) -> None: ...


@dataclass(frozen=True)
class PartyCheckpoint:
    """The result of :meth:`hpc_fl.optimizers.FedAvg.checkpoint`.

    Parameters that were frozen from the start are equal in all parties, and are written only once.
    """

    federation: _Federation
    model: nn.Module
    optimizers: Sequence[Optimizer]
    others: Mapping[str, Any]

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's part of the checkpoint."""
        federation = self.federation
        model, optimizers = get_state_dict(self.model, self.optimizers)
        still_frozen = (name for name, one in self.model.named_parameters() if not one.requires_grad)
        shared = {_WRAPPERS.sub("", name) for name in still_frozen if name in federation.frozen}
        return {
            "frozen": {name: model.pop(name) for name in list(model) if name in shared},
            f"party_{federation.party}": {"model": model, "optimizers": optimizers},
            "federation": federation.state_dict(),
            # A tuple is saved whole, so its entries may differ from those of a new object.
            "others": {federation.key: tuple((name, one.state_dict()) for name, one in self.others.items())},
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load what ``dcp.load`` has put into a :meth:`state_dict`. Every rank must call this."""
        federation = self.federation
        own = state[f"party_{federation.party}"]
        model = {**state["frozen"], **own["model"]}
        set_state_dict(
            self.model, self.optimizers, model_state_dict=model, optim_state_dict=own["optimizers"]
        )
        saved = dict(state["others"][federation.key])
        for name, one in self.others.items():
            one.load_state_dict(saved[name])
        federation.load_state_dict(state["federation"])
