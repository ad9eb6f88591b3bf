"""More samples for parties that have few: changed copies of their own."""

from dataclasses import dataclass

import numpy as np

from hpc_fl.data.parties import PartyStore
from hpc_fl.data.source import Array, Int64Array
from hpc_fl.errors import DataError
from hpc_fl.rng import key


@dataclass(frozen=True, kw_only=True)
class Augmentation:
    """Parties with fewer than ``size`` samples, but some, get as many.

    ``crop``: images are moved by up to so many pixels either way, and what comes in is 0; ``flip``: half of
    them are mirrored left to right. ``noise``: normal, in standard deviations of each feature over the
    party's own samples. ``mix``: each is a point between two samples of the same class (of a regression: of
    any two, and so is its target).

    Zhang, Cisse, Dauphin, Lopez-Paz: mixup, ICLR 2018; within a class: Chawla, Bowyer, Hall, Kegelmeyer:
    SMOTE, JAIR 2002.
    """

    size: int
    flip: bool = False
    crop: int = 0
    noise: float = 0.0
    mix: bool = False
    seed: int = 0

    def sizes(self, before: Int64Array) -> Int64Array:
        """How many samples parties have with what is made."""
        found: Int64Array = np.where(before > 0, np.maximum(before, self.size), 0)
        return found

    def __call__(self, store: PartyStore) -> PartyStore:
        """The same parties with what is made; theirs come first. Raises :class:`DataError` for samples to
        which this cannot be done.
        """
        import torch

        counts = self.sizes(store.counts)
        if not store.whole:
            read = store.of
            return PartyStore(
                store.x, store.y, store.party_ids, counts, store.names, read=lambda ids: self(read(ids))
            )
        self._check(store)
        parts: list[tuple[Array, Array]] = []
        for party, count in zip(store.party_ids, counts.tolist(), strict=True):
            x, y = (part.cpu().numpy() for part in store[party])
            parts += [(x, y), self._made(x, y, count - len(x), party)]
        empty = [(store.x[:0].cpu().numpy(), store.y[:0].cpu().numpy())]
        joined = (np.concatenate(part) for part in zip(*empty, *parts, strict=True))
        rows, targets = (torch.from_numpy(part).to(store.x.device) for part in joined)
        return PartyStore(rows, targets, store.party_ids, counts, store.names)

    def _check(self, store: PartyStore) -> None:
        if not store.x.is_floating_point():
            raise DataError("data.augment: tokens cannot be changed a little; leave it out")
        if (self.flip or self.crop) and store.x.dim() < 4:
            raise DataError(
                f"data.augment: flip and crop are for images, and a sample has the shape "
                f"{tuple(store.x.shape[1:])}; use noise or mix"
            )

    def _made(self, x: Array, y: Array, count: int, party: int) -> tuple[Array, Array]:
        """So many samples made of these."""
        if count <= 0:
            return x[:0], y[:0]
        rng = np.random.Generator(np.random.Philox(key=key(self.seed, party)))
        chosen = rng.integers(len(x), size=count)
        made, targets = x[chosen], y[chosen]
        if self.mix:
            others = self._partners(y, chosen, rng)
            share = rng.random(count, np.float32)
            made += _column(share, made) * (x[others] - made)
            if y.dtype.kind == "f":
                targets = targets + _column(share, targets) * (y[others] - targets)
        if self.crop:
            height, width = made.shape[-2:]
            corners = self.crop - rng.integers(-self.crop, self.crop + 1, (count, 2))
            wider = np.pad(made, ((0, 0), (0, 0), (self.crop, self.crop), (self.crop, self.crop)))
            pairs = zip(wider, corners.tolist(), strict=True)
            made = np.stack([image[:, y : y + height, x0 : x0 + width] for image, (y, x0) in pairs])
        if self.flip:
            mirrored = rng.random(count) < 0.5
            made[mirrored] = made[mirrored][..., ::-1]
        if self.noise:
            made += rng.standard_normal(made.shape, np.float32) * (self.noise * x.std(0))
        return made.astype(x.dtype, copy=False), targets.astype(y.dtype, copy=False)

    @staticmethod
    def _partners(y: Array, chosen: Int64Array, rng: np.random.Generator) -> Int64Array:
        """For each of the ``chosen`` rows one with the same target, itself where there is no other."""
        if y.dtype.kind == "f":
            return rng.integers(len(y), size=len(chosen))
        classes = np.unique(y.reshape(len(y), -1), axis=0, return_inverse=True)[1].reshape(-1)
        order = np.argsort(classes, kind="stable")
        ends = np.cumsum(np.bincount(classes))
        mine = classes[chosen]
        first = np.concatenate([[0], ends[:-1]])[mine]
        found: Int64Array = order[first + (rng.random(len(chosen)) * (ends[mine] - first)).astype(np.int64)]
        return found


def _column(share: Array, like: Array) -> Array:
    """One number for each row of ``like``."""
    return share.reshape(-1, *[1] * (like.ndim - 1))
