"""Refuses masked arrays, whose masks NumPy and torch drop without a word."""

import numpy as np

from hpc_fl.errors import DataError


def require_unmasked(values: object, what: str) -> None:
    """Raise DataError for a masked array with masked entries, which any conversion would uncover."""
    if isinstance(values, np.ma.MaskedArray) and np.ma.getmask(values).any():
        raise DataError(
            f"{what} has masked entries, and the run would train on the fill values under the mask. Replace "
            "them with .filled(value), or leave these samples out."
        )
