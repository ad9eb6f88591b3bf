"""A model that travels in fragments, each at its own time, while the training goes on; it is blended in when
it arrives (Douillard, Donchev, Rush et al.: Streaming DiLoCo with overlapping communication, 2025):

    step        1    2    3    4    5    6    7    8    9   10        every 4, 2 fragments, delay 1
    fragment 0  .    sent here .    .    sent here .    .    sent
    fragment 1  .    .    .    sent here .    .    .    sent here
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from itertools import pairwise

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.errors import CheckpointError, ConfigError
from hpc_fl.exchange import Exchange, ExchangeResult, Updates
from hpc_fl.exchange.exchange import PendingExchange
from hpc_fl.flat import Segment
from hpc_fl.multidevice import layout_of, place_like
from hpc_fl.state import PartyStates, flatten_party_states, party_substates
from hpc_fl.strategies.diloco import DiLoCo


def cut(segments: Sequence[Segment], fragments: int) -> list[Sequence[Segment]]:
    """The parameters of each fragment, which are whole, as even as these allow. Raises :class:`ConfigError`
    where there are fewer parameters than fragments.
    """
    if fragments > len(segments):
        raise ConfigError(
            f"fragments: got {fragments}, and the model has {len(segments)} parameters; expected at most that"
        )
    ends, places = [segment.stop for segment in segments], [0]
    for number in range(1, fragments):
        free = range(places[-1] + 1, len(ends) - (fragments - number) + 1)  # the later ones need some, too
        wanted = ends[-1] * number / fragments
        places.append(min(free, key=lambda place: abs(ends[place - 1] - wanted)))
    return [segments[start:stop] for start, stop in pairwise([*places, len(ends)])]


@dataclass(eq=False)
class Fragment:
    """The ``place`` of some parameters, and the ``exchange`` that they travel by. ``due``: after how many
    steps the mean ``update`` is taken, of parties with this ``weight``; 0 where none is expected.
    """

    place: slice
    exchange: Exchange
    due: int = 0
    weight: float = 0.0
    under_way: PendingExchange | None = None
    update: Tensor = field(init=False)

    def __post_init__(self) -> None:
        self.update = torch.zeros(1).expand(self.place.stop - self.place.start)

    def arrived(self, mixed: ExchangeResult) -> None:
        self.update, self.weight, self.under_way = mixed.buffers["update"], mixed.weight, None

    def wait(self) -> None:
        """Returns when the update is here."""
        if self.under_way is not None:
            self.arrived(self.under_way.wait())


@dataclass(eq=False)
class PartyModel:
    """A party of this rank: its own ``model`` (n,), its weight and the loss of its last steps, (1,) each."""

    model: Tensor
    weights: NDArray[np.float32] = field(default_factory=lambda: np.ones(1, np.float32))
    losses: Tensor = field(default_factory=lambda: torch.zeros(1))


@dataclass(eq=False)
class Streams:
    """The fragments of a model, each of which travels once in ``every`` steps; ``agreed`` (n,): the same bits
    on every rank. ``local``: parties keep what nobody has sent, see
    :class:`hpc_fl.exchange.personal_sparsity.LocalResidualSparsifier`.

    Every rank must make the same calls. ``serve``: called with each exchange before it begins. ``left_out``:
    called with each party of this rank whose update is not finite, and that update; the party goes on with
    what is agreed.
    """

    strategy: DiLoCo
    every: int
    agreed: Tensor
    fragments: Sequence[Fragment]
    _: KW_ONLY
    local: bool = False
    serve: Callable[[Exchange], object] = lambda _: None
    left_out: Callable[[int, Tensor], object] = lambda *_: None

    def __post_init__(self) -> None:
        momentum = self.strategy.init(len(self.agreed), torch.device("cpu"))["momentum"]
        self.momentum = place_like(momentum, self.agreed)

    def _sent(self, steps: int) -> list[Fragment]:
        """Those that leave after so many steps, from 1."""
        times = [(number + 1) * self.every // len(self.fragments) for number in range(len(self.fragments))]
        pairs = zip(self.fragments, times, strict=True)
        return [fragment for fragment, at in pairs if steps and (steps - at) % self.every == 0]

    def meets(self, steps: int) -> bool:
        """Whether something leaves or is taken after so many steps."""
        return bool(self._sent(steps)) or any(fragment.due == steps for fragment in self.fragments)

    def meet(
        self, steps: int, parties: Mapping[int, PartyModel], round_: int = 0, total: float = 0.0
    ) -> bool:
        """Sends and takes what is due; whether something was taken. ``total``: see :class:`Exchange`."""
        delay, taken = self.strategy.delay, False
        for fragment in self._sent(steps):
            self._send(fragment, parties, round_, total, wait=not delay)
            fragment.due = steps + delay
        for fragment in self.fragments:
            if fragment.due == steps:
                self._take(fragment, parties)
                taken = True
        return taken

    def finish(
        self, steps: int, parties: Mapping[int, PartyModel], round_: int = 0, total: float = 0.0
    ) -> None:
        """Ends the training after so many steps, :meth:`meet` included: takes what is under way, and lets
        travel what has changed since it was sent.
        """
        for fragment in self.fragments:
            if fragment.due:
                self._take(fragment, parties)
            if steps and fragment not in self._sent(steps):
                self._send(fragment, parties, round_, total, wait=True)
                self._take(fragment, parties)

    def _send(
        self, fragment: Fragment, parties: Mapping[int, PartyModel], round_: int, total: float, *, wait: bool
    ) -> None:
        updates, exchange = self._updates(fragment, parties), fragment.exchange
        self.serve(exchange)
        if wait:
            fragment.arrived(exchange(updates, round_, total=total))
        else:
            fragment.under_way = exchange.start(updates, round_, total=total)

    def _updates(self, fragment: Fragment, parties: Mapping[int, PartyModel]) -> Iterator[Updates]:
        for party, own in parties.items():
            change = own.model[fragment.place] - self.agreed[fragment.place]
            yield Updates([party], {"update": change[None]}, own.weights, own.losses)
            if party in fragment.exchange.left_out:
                self.left_out(party, own.model - self.agreed)
                own.model.copy_(self.agreed)

    def _take(self, fragment: Fragment, parties: Mapping[int, PartyModel]) -> None:
        fragment.wait()
        fragment.due = 0
        self.apply_now(fragment.place, fragment.update, parties, counted=fragment.weight > 0)

    def apply_now(
        self, place: slice, update: Tensor, parties: Mapping[int, PartyModel], *, counted: bool = True
    ) -> None:
        """Take the outer step on a range of the global model and blend the result into the parties' models.

        Args:
            place: The range of the flat model.
            update: The mean update for that range, on any device.
            parties: The parties of this rank.
            counted: Whether any party contributed to ``update``. If not, the outer step is skipped.
        """
        agreed = self.agreed[place]
        update = place_like(update, agreed)
        sent = update != 0 if self.local else None
        if counted:
            self.strategy.step(agreed, update, {"momentum": self.momentum[place]})
        for party in parties.values():
            own = party.model[place]
            mixed = agreed.lerp(own, self.strategy.blend) if self.strategy.blend else agreed
            mixed = mixed if sent is None else torch.where(sent, mixed, own)
            own.copy_(mixed if mixed.isfinite().all() else agreed)

    def shared_state(self) -> dict[str, Tensor]:
        """Wait for fragments in flight and return the state that all ranks share, apart from ``agreed``."""
        update = torch.empty_like(self.agreed)
        for fragment in self.fragments:
            fragment.wait()
            update[fragment.place].copy_(fragment.update)
        due = torch.tensor([[one.due, one.weight] for one in self.fragments], dtype=torch.float64)
        return {"momentum": self.momentum, "update": update, "due": due}

    def restore_shared(self, shared: Mapping[str, Tensor]) -> None:
        """Restore the result of :meth:`shared_state` from tensors on any device.

        Raises:
            CheckpointError: If the state belongs to another model or another number of fragments.
        """
        if shared["momentum"].shape != self.agreed.shape or len(shared["due"]) != len(self.fragments):
            raise CheckpointError("DiLoCo: this is the state of another model, or of other fragments")
        self.momentum.copy_(shared["momentum"])
        for fragment, (due, weight) in zip(self.fragments, shared["due"].tolist(), strict=True):
            fragment.update = layout_of(self.agreed)[fragment.place].distribute(
                shared["update"][fragment.place]
            )
            fragment.due, fragment.weight, fragment.under_way = int(due), weight, None

    def state(self) -> tuple[dict[str, Tensor], PartyStates]:
        """Return :meth:`shared_state` and the per-party state of each fragment's exchange."""
        shared = self.shared_state()
        kept = {f"{number}": fragment.exchange.state() for number, fragment in enumerate(self.fragments)}
        return shared, flatten_party_states(kept)

    def restore(self, shared: Mapping[str, Tensor], kept: PartyStates) -> None:
        """Restore the result of :meth:`state`. ``shared`` also holds the global model as ``params``.

        Raises:
            CheckpointError: If the state belongs to another model or another number of fragments.
        """
        self.restore_shared(shared)
        self.agreed.copy_(shared["params"])
        for number, fragment in enumerate(self.fragments):
            fragment.exchange.restore(party_substates(kept, f"{number}"))
