"""One rank's saved error-feedback residuals of a DistributedOptimizer."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, Final, Self

from torch import Tensor, nn

from hpc_fl.core.state import substate
from hpc_fl.errors import CheckpointError, few

_FORMAT: Final = 1


@dataclass(frozen=True)
class SavedResiduals:
    """The fields of a compression state. A parameter's number is its place in the optimiser.

    Attributes:
        job: The rank, the number of ranks, the compression and the parameters' shapes, which must all match.
        exchanges: The number of exchanges so far.
        buckets: The numbers of each bucket's parameters.
        tensors: Host tensors, whose names start with a bucket's number, or with ``unsent``.
    """

    job: Mapping[str, object]
    exchanges: int = 0
    buckets: Sequence[Sequence[int]] = ()
    tensors: Mapping[str, Tensor] = field(default_factory=dict)

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as built-in types and tensors, which ``torch.load`` accepts by default."""
        return {"format": _FORMAT, **vars(self)}

    @classmethod
    def from_dict(cls, state: Mapping[str, Any], job: Mapping[str, object]) -> Self:
        """Invert :meth:`to_dict`. Raise CheckpointError unless the state is of ``job``."""
        names = [one.name for one in fields(cls)]
        if not isinstance(state, Mapping) or state.get("format") != _FORMAT or set(names) - set(state):
            found = few(list(state)) if isinstance(state, Mapping) else type(state).__name__
            raise CheckpointError(
                f"load_compression_state needs a result of compression_state(), but got {found}"
            )
        for name, now in job.items():
            if state["job"][name] != now:
                raise CheckpointError(
                    f"load_compression_state: {name} was {str(state['job'][name])[:80]}, and is now "
                    f"{str(now)[:80]}. Give each rank its own state, or skip the call to start without "
                    "residuals."
                )
        return cls(**{name: state[name] for name in names})

    def layout(self, parameters: Sequence[nn.Parameter]) -> list[list[nn.Parameter]]:
        """Return each bucket's parameters, given all of the optimiser's."""
        return [[parameters[number] for number in bucket] for bucket in self.buckets]

    def unsent(self, parameters: Sequence[nn.Parameter]) -> dict[nn.Parameter, Tensor]:
        """Return the residuals of the parameters that were in no bucket."""
        return {parameters[int(number)]: one for number, one in substate(self.tensors, "unsent").items()}
