"""Handling of late elements, which get their first gradient after Adam's variance has been frozen.

The embedding row of a rare word is an example. Such an element cannot step without a variance, so it is given
the mean variance of its parameter.
"""

import warnings
from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from hpc_fl.collectives.collective import Reduced
from hpc_fl.core.flat import Segment
from hpc_fl.errors import few


def reported_late_elements(reduced: Reduced, parameters: int) -> NDArray[np.int64]:
    """Return the sorted indices of the late elements that any contributing rank has reported.

    Each rank's note holds ``parameters`` flag bytes, followed by these indices as int64.
    """
    notes = [note for rank, note in enumerate(reduced.notes) if rank not in reduced.left_out]
    return np.unique(np.concatenate([np.frombuffer(note[parameters:], np.int64) for note in notes]))


def mean_variances(
    variance: Tensor, segments: Sequence[Segment], late: NDArray[np.int64]
) -> list[tuple[str, Tensor, float]]:
    """Return (name, late indices, substitute variance) for each parameter that has ``late`` elements.

    The substitute is the mean of the parameter's positive variances, or of the model's if it has none.
    """
    of_model = variance.cpu().numpy()  # unlike torch's, NumPy's sums do not depend on the thread count
    substitutes = []
    for segment in segments:
        indices = late[(late >= segment.start) & (late < segment.stop)]
        of_param = of_model[segment.start : segment.stop]
        positive = of_param[of_param > 0] if of_param.any() else of_model[of_model > 0]
        if len(indices) and len(positive):
            substitutes.append(
                (segment.name, torch.from_numpy(indices), float(positive.mean(dtype=np.float64)))
            )
    return substitutes


def warn_late_elements(optimizer: str, names: Sequence[str], elements: int) -> None:
    """Warn that elements of the named parameters got their first gradient after the warm-up."""
    warnings.warn(
        f"{optimizer}: {elements} elements of {few(names)} got their first gradient after the variance was "
        "frozen; such elements take the mean variance of their parameter, and a longer warm-up would measure "
        "theirs",
        RuntimeWarning,
        stacklevel=2,
    )
