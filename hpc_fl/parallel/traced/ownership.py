"""Track which rank of a party trains each tensor, and keep the other ranks' copies up to date."""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from hpc_fl.comm.buffers import is_split
from hpc_fl.comm.staging import uses_nccl
from hpc_fl.comm.transport import Transport
from hpc_fl.core.multidevice import place_like
from hpc_fl.core.slots import Slot, as_bytes, named_tensors, named_weights
from hpc_fl.errors import ModelError
from hpc_fl.parallel.traced.messages import receive_value, send_value


class TensorOwnership:
    """The owners of a module's tensors. Every rank of the party must make the same calls.

    A tensor belongs to the rank of the first stage that uses it. If no stage does, it belongs
    to rank 0, except that a buffer stays with the other tensors of its layer.

    Args:
        module: The module that is split.
        stages: For each stage, its rank and the names of the tensors that it uses.
        party: The ranks that share the module, or None if this rank has all stages.
        tag: A message tag that nothing else uses on ``party``.
    """

    def __init__(
        self,
        module: nn.Module,
        stages: Sequence[tuple[int, frozenset[str]]],
        party: Transport | None,
        tag: int,
    ) -> None:
        self._module = module
        self._party = party
        self._tag = tag

        # The ranks that use each tensor, in the order of their stages, so that the first is its owner.
        users = {
            name: list(dict.fromkeys(rank for rank, names in stages if name in names))
            for name in named_tensors(module)
        }
        by_layer = {name.rpartition(".")[0]: ranks[:1] for name, ranks in users.items() if ranks}
        for name, _ in module.named_buffers():  # BatchNorm does not use its counter in evaluation mode.
            users[name] = users[name] or by_layer.get(name.rpartition(".")[0], [])
        self.users = users = {name: ranks or [0] for name, ranks in users.items()}
        """The ranks that have the current value of each tensor."""
        self.owners = {name: ranks[0] for name, ranks in users.items()}
        self._tied = {name: users[name] for name, _ in module.named_parameters() if len(users[name]) > 1}

        parameters = dict(module.named_parameters())
        weights = named_weights(module)
        self.exclusive = frozenset(name for name in weights if name in parameters or len(users[name]) == 1)
        """The tensors that a placed module has only on the ranks that use them; all ranks keep the others."""

    def require_available(self, stages: Sequence[tuple[int, frozenset[str]]]) -> None:
        """Raise ModelError if one of ``stages``, given as above, uses a tensor that its rank lacks."""
        if self._party is None:
            return
        for rank, names in stages:
            if missing := [name for name in names if rank not in self.users.get(name, ())]:
                raise ModelError(
                    f"the model has changed since it was split, and now needs {min(missing)} on rank "
                    f"{rank} of its party, which lacks it: split the model while it uses all of its layers"
                )

    def lend_to_idle_ranks(self, trained: Collection[str]) -> frozenset[str]:
        """Make each rank without a trainable parameter the owner of a small one, and return their names.

        Such a rank can then take part in optimiser steps and exchanges like any other. The parameter is
        treated as a tied weight. A rank stays idle if the others have no parameter to spare.

        Args:
            trained: The names of the trainable parameters.
        """
        lent = set[str]()
        for rank in range(1 if self._party is None else self._party.size):
            counts = Counter(self.owners[name] for name in trained)
            spare = [name for name in trained if counts[self.owners[name]] > 1]
            if spare and not counts[rank]:
                name = min(spare, key=lambda name: (self._tensor(name).numel(), name))
                users = self._tied.get(name, [self.owners[name]])
                self._tied[name] = [rank, *(user for user in users if user != rank)]
                self.owners[name] = rank
                lent.add(name)
        return frozenset(lent)

    def _tensor(self, name: str) -> Tensor:
        return Slot(self._module, name).tensor

    def _tied_here(self, party: Transport) -> list[tuple[str, list[int]]]:
        """Return the trainable parameters that this rank shares with others, with their ranks."""
        tied = self._tied.items()
        return [
            (name, ranks) for name, ranks in tied if party.rank in ranks and self._tensor(name).requires_grad
        ]

    @torch.no_grad()
    def send_tied_weights(self) -> None:
        """Copy each tied parameter from its owner to the other ranks that use it."""
        if (party := self._party) is None:
            return
        for name, (owner, *others) in self._tied_here(party):
            weight = self._tensor(name)
            if party.rank != owner:
                weight.copy_(self._receive(party, owner, weight))
                continue
            for other in others:
                self._send(party, other, weight)

    def sum_tied_gradients(self, gradients: dict[str, Tensor]) -> None:
        """Add the gradients of each tied parameter on its owner, and remove them on the other ranks."""
        if (party := self._party) is None:
            return
        for name, (owner, *others) in self._tied_here(party):
            if party.rank != owner:
                self._send(party, owner, gradients.pop(name, None))
                continue
            for other in others:
                if (gradient := self._receive(party, other, self._tensor(name))) is not None:
                    gradients[name] = gradients[name].add_(gradient) if name in gradients else gradient

    def _send(self, party: Transport, dest: int, value: Tensor | None) -> None:
        send_value(value, partial(party.send, dest=dest, tag=self._tag), on_gpu=uses_nccl(party))

    def _receive(self, party: Transport, source: int, like: Tensor) -> Any:
        receive = partial(party.recv, source=source, tag=self._tag, shorter="no")
        on_gpu = uses_nccl(party) and not is_split(like)
        value = receive_value(receive, like.device if on_gpu else torch.device("cpu"), on_gpu=on_gpu)
        return value if value is None else place_like(value, like)

    @torch.no_grad()
    def broadcast(self, names: Iterable[str]) -> None:
        """Copy tensors from their owners to all ranks, each of which must have memory for them."""
        if (party := self._party) is None:
            return
        for name in names:
            tensor = self._tensor(name)
            message = as_bytes(tensor).cpu()
            party.broadcast(message, self.owners[name])
            if party.rank != self.owners[name]:
                tensor.copy_(message.view(tensor.dtype).view(tensor.shape))
