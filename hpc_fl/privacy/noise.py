"""Noise that hides what any one party has brought: differential privacy for parties.

McMahan, Ramage, Talwar, Zhang: Learning Differentially Private Recurrent Language Models, ICLR 2018. Noise in
shares, under masks: Kairouz, Liu, Steinke: The Distributed Discrete Gaussian Mechanism, ICML 2021.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar, Literal

import torch
from torch import Tensor

from hpc_fl.collectives.dense.algorithm import dense_bytes
from hpc_fl.comm.transport import Transport
from hpc_fl.multidevice import place_like
from hpc_fl.privacy.adaptive_clip import AdaptiveClip
from hpc_fl.privacy.clip import Clip
from hpc_fl.telemetry.ledger import Ledger
from hpc_fl.training.context import Round


@dataclass(eq=False)
class Noise:
    """Gaussian noise of ``multiplier`` times the norm to which ``clip`` holds every update.

    ``where``: ``local``, each party adds it to its own update; ``central``, rank 0 draws it for the sum and
    sends it to all; ``distributed``, each adds a share under its masks, which a secure sum sees to.

    The mean is over as many parties as were expected, not over those that came: their number would say
    something about each.
    """

    multiplier: float
    clip: Clip | AdaptiveClip
    transport: Transport
    ledger: Ledger
    where: Literal["local", "distributed", "central"] = "local"
    round: ClassVar[Round] = Round()

    @property
    def always(self) -> bool:
        """Whether there is something to say when nobody took part, or that would be known."""
        return self.where == "central"

    @property
    def deviation(self) -> float:
        """Of the noise in a sum of updates."""
        return self.multiplier * self.clip.norm * getattr(self.clip, "more", 1.0)

    def per_party(self, rows: Mapping[str, Tensor], ids: Sequence[int], round_: int) -> None:
        if self.where == "local":
            for buffer in rows.values():
                buffer.add_(self._drawn(self.deviation, buffer))

    def aggregate(self, mixed: Mapping[str, Tensor]) -> None:
        for buffer in mixed.values():
            buffer.mul_(len(self.round.counted) / self.round.expected)
            if self.where == "central":
                noise = torch.zeros(buffer.shape, dtype=buffer.dtype)
                if self.transport.rank == 0:
                    noise = self._drawn(self.deviation / self.round.expected, noise)
                self.transport.broadcast(noise)
                self.ledger.add("broadcast", dense_bytes(noise.numel(), self.transport.size) // 2)
                buffer.add_(place_like(noise, buffer))

    @staticmethod
    def _drawn(deviation: float, like: Tensor) -> Tensor:
        from hpc_fl.privacy.gaussian import gaussian  # the privacy extra

        return place_like(torch.from_numpy(gaussian(deviation, like.numel())).reshape(like.shape), like)
