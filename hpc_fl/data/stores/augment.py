"""Data augmentation that tops up small parties with perturbed copies of their own samples."""

from dataclasses import dataclass
from math import prod

import numpy as np

from hpc_fl.core.memory_limit import require_memory
from hpc_fl.core.rng import key
from hpc_fl.data.source import Array, Int64Array
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.errors import DataError


@dataclass(frozen=True, kw_only=True)
class Augmentation:
    """Tops up every non-empty party to ``size`` samples with perturbed copies of its own samples.

    Zhang, Cisse, Dauphin, Lopez-Paz: mixup, ICLR 2018; within a class: Chawla, Bowyer, Hall, Kegelmeyer:
    SMOTE, JAIR 2002.

    Attributes:
        size: The minimum number of samples per party.
        flip: Mirror half of the new images horizontally.
        crop: Shift new images by up to this many pixels in each direction, padding with zeros.
        noise: The scale of added Gaussian noise, in standard deviations of each feature within the party.
        mix: Interpolate between two samples of one class. With floating-point targets, interpolate between
            any two samples and their targets.
        seed: The seed, which is combined with each party's id.
    """

    size: int
    flip: bool = False
    crop: int = 0
    noise: float = 0.0
    mix: bool = False
    seed: int = 0

    def sizes(self, before: Int64Array) -> Int64Array:
        """Return each party's number of samples after augmentation, given the numbers ``before``."""
        after: Int64Array = np.where(before > 0, np.maximum(before, self.size), 0)
        return after

    def __call__(self, store: PartyStore) -> PartyStore:
        """Return a store in which each party's original samples are followed by its augmented ones.

        Raises:
            DataError: If the samples are tokens, or ``flip`` or ``crop`` is set and they are not images, or
                the result cannot fit into memory.
        """
        import torch

        counts = self.sizes(store.counts)
        if not store.whole:  # A lazy store augments each party when it is read.
            read = store.of
            return PartyStore(
                store.x, store.y, store.party_ids, counts, store.names, read=lambda ids: self(read(ids))
            )

        self._check(store)
        self._require_fit(store, counts)
        parts: list[tuple[Array, Array]] = []
        for party, count in zip(store.party_ids, counts.tolist(), strict=True):
            x, y = (part.cpu().numpy() for part in store[party])
            parts += [(x, y), self._generate(x, y, count - len(x), party)]
        # The empty pair gives the shapes on a rank without parties.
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
        if (self.flip or self.crop) and store.y.dim() > 2:
            raise DataError(
                f"data.augment: flip and crop would move an image but not its targets "
                f"{tuple(store.y.shape[1:])}; use noise, or transform both in a data set for from_torch"
            )

    def _require_fit(self, store: PartyStore, counts: Int64Array) -> None:
        shape = store.x.shape[1:]
        itemsize = store.x.element_size()
        # The parties' samples exist twice while they are joined.
        what = f"data.augment: a rank's {counts.sum():,} samples"
        require_memory(what, 2 * int(counts.sum()) * prod(shape) * itemsize, "lower data.augment.size")
        if self.crop:
            most_added = int((counts - store.counts).max(initial=0))
            padded = prod(shape[:-2]) * prod(side + 2 * self.crop for side in shape[-2:])
            what = f"data.augment: {most_added:,} images that are padded by {self.crop:,} pixels"
            require_memory(what, most_added * padded * itemsize, "lower data.augment.crop")

    def _generate(self, x: Array, y: Array, count: int, party: int) -> tuple[Array, Array]:
        """Generate ``count`` augmented samples from one party's ``x`` and ``y``."""
        if count <= 0:
            return x[:0], y[:0]
        rng = np.random.Generator(np.random.Philox(key=key(self.seed, party)))
        chosen = rng.integers(len(x), size=count)
        generated = x[chosen]
        targets = y[chosen]

        if self.mix:
            others = self._partners(y, chosen, rng)
            weights = rng.random(count, np.float32)
            generated += _per_row(weights, generated) * (x[others] - generated)
            if y.dtype.kind == "f":
                targets = targets + _per_row(weights, targets) * (y[others] - targets)
        if self.crop:
            height, width = generated.shape[-2:]
            # (count, 2): the top left corner of each image's window in its padded copy.
            corners = self.crop - rng.integers(-self.crop, self.crop + 1, (count, 2))
            padded = np.pad(generated, ((0, 0), (0, 0), (self.crop, self.crop), (self.crop, self.crop)))
            pairs = zip(padded, corners.tolist(), strict=True)
            generated = np.stack(
                [image[:, top : top + height, left : left + width] for image, (top, left) in pairs]
            )
        if self.flip:
            mirrored = rng.random(count) < 0.5
            generated[mirrored] = generated[mirrored][..., ::-1]
        if self.noise:
            generated += rng.standard_normal(generated.shape, np.float32) * (self.noise * x.std(0))
        return generated.astype(x.dtype, copy=False), targets.astype(y.dtype, copy=False)

    @staticmethod
    def _partners(y: Array, chosen: Int64Array, rng: np.random.Generator) -> Int64Array:
        """Draw a mixing partner for each ``chosen`` row: any row of its class, or any row in a regression."""
        if y.dtype.kind == "f":
            return rng.integers(len(y), size=len(chosen))
        classes = np.unique(y.reshape(len(y), -1), axis=0, return_inverse=True)[1].reshape(-1)
        order = np.argsort(classes, kind="stable")
        ends = np.cumsum(np.bincount(classes))

        # In ``order``, the rows of a class are adjacent. Draw a position within each chosen row's class.
        chosen_classes = classes[chosen]
        starts = np.concatenate([[0], ends[:-1]])[chosen_classes]
        offsets = (rng.random(len(chosen)) * (ends[chosen_classes] - starts)).astype(np.int64)
        partners: Int64Array = order[starts + offsets]
        return partners


def _per_row(weights: Array, like: Array) -> Array:
    """Reshape one weight per row so that it broadcasts against ``like``."""
    return weights.reshape(-1, *[1] * (like.ndim - 1))
