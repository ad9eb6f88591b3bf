"""Smaller models: weights that matter little are set to zero, more of them from round to round, and stay
there.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from hpc_fl.errors import ModelError
from hpc_fl.flat import FlatModel, Segment
from hpc_fl.multidevice import MultiDeviceTensor, concatenate


def _mask_of_largest(scores: Tensor, count: int) -> Tensor:
    """Return a uint8 mask that selects exactly the ``count`` largest scores."""
    if not isinstance(scores, MultiDeviceTensor):
        return torch.zeros_like(scores, dtype=torch.uint8).index_fill_(0, scores.topk(count).indices, 1)
    # topk would gather most of the model on one device. A threshold does not; ties go to the lower index.
    threshold = scores.kthvalue(len(scores) - count + 1).values
    above, tied = scores > threshold, scores == threshold
    return (above | (tied & (tied.cumsum(0) <= count - above.count_nonzero()))).to(torch.uint8)


@dataclass(eq=False, kw_only=True)
class Pruning:
    """Zhu, Gupta: To Prune, or Not to Prune, 2017: after round t of ``rounds`` a share
    keep + (1 - keep) (1 - t / rounds)^3 of all weights is left, those of the largest magnitude in the whole
    model. Weights are the parameters of two and more dimensions; biases and normalisation stay.

    ``structured``: whole rows (units of a layer, channels of a convolution) go, the same share of each layer
    but the last, whose rows are the outputs; those of the least root mean square first. ``initial``
    (trainable,): the weights that are left go back to these values after round ``rounds``: Frankle, Carbin:
    The Lottery Ticket Hypothesis, ICLR 2019.
    """

    model: FlatModel
    keep: float
    rounds: int
    structured: bool = False
    initial: Tensor | None = None
    mask: Tensor = field(init=False)
    rewound: Tensor = field(default_factory=lambda: torch.zeros((), dtype=torch.uint8), init=False)

    def __post_init__(self) -> None:
        self.mask = torch.ones_like(self.model.params, dtype=torch.uint8)
        self._weights = [segment for segment in self.model.shared_segments if len(segment.shape) > 1]
        if self.structured:
            del self._weights[-1:]
        if not self._weights:
            raise ModelError("training.prune: the model has no weights that could go; leave it out")

    def __call__(self, params: Tensor, round_: int) -> None:
        """Changes ``params`` (n,) after round ``round_`` (from 0), the same way on every rank."""
        done = min(1.0, (round_ + 1) / self.rounds)
        share = self.keep + (1 - self.keep) * (1 - done) ** 3
        for together in [[one] for one in self._weights] if self.structured else [self._weights]:
            self._shrink(params, together, share)
        trainable = params[: self.model.trainable]
        if self.initial is not None and done == 1.0 and not self.rewound:
            trainable.copy_(self.initial)
            self.rewound.fill_(1)
        trainable.mul_(self.mask)

    def _shrink(self, params: Tensor, segments: Sequence[Segment], share: float) -> None:
        """Mask all but the largest ``share`` of the weights of ``segments``, or of their rows."""
        sizes = [self._size(segment, segment.of(params)) for segment in segments]
        every, lengths = concatenate(sizes), [len(size) for size in sizes]
        wanted = max(1, round(share * len(every)))
        if int((every >= 0).sum()) <= wanted:
            return
        chosen = _mask_of_largest(every, wanted)
        for segment, part in zip(segments, torch.split(chosen, lengths), strict=True):
            shape = (-1, *[1] * (len(segment.shape) - 1)) if self.structured else segment.shape
            segment.of(self.mask).mul_(part.view(shape))

    def _size(self, segment: Segment, values: Tensor) -> Tensor:
        """How much each weight, or row of them, matters; -1 for those that are gone."""
        mask = segment.of(self.mask)
        alive, sizes = mask.flatten(), values.abs().flatten()
        if self.structured:
            alive, sizes = mask.flatten(1).amax(1), values.flatten(1).square().mean(1).sqrt()
        return sizes.where(alive > 0, -1.0)

    @property
    def left(self) -> float:
        """The share of the weights that is left."""
        weights = [segment for segment in self.model.shared_segments if len(segment.shape) > 1]
        total = sum(segment.stop - segment.start for segment in weights)
        return sum(float(segment.of(self.mask).sum()) for segment in weights) / total
