"""The settings with which a rank reads batches on demand."""

from dataclasses import dataclass
from typing import Final

from hpc_fl.errors import DataError


@dataclass(frozen=True, slots=True, kw_only=True)
class LoaderOptions:
    """The settings of a rank's data loader. The number of workers does not change the batches.

    Attributes:
        workers: The number of worker processes of each rank. With 0, the rank reads the batches itself.
        prefetch: The number of batches that each worker reads ahead.
        pin_memory: Whether batches for a GPU pass through page-locked memory, so that copies do not block.
        on_demand: True reads even arrays batch by batch, and False reads every sample once and keeps it in
            memory. None keeps arrays in memory, and reads on demand your own sources and memory maps that
            are too large.

    Raises:
        DataError: If ``workers`` is negative or ``prefetch`` is below 1.

    Example:
        ```python
        data = hpc_fl.Dataset("scans", train, test, 2, loading=hpc_fl.LoaderOptions(workers=4))
        ```
    """

    workers: int = 0
    prefetch: int = 2
    pin_memory: bool = True
    on_demand: bool | None = None

    def __post_init__(self) -> None:
        for name, least in (("workers", 0), ("prefetch", 1)):
            value = getattr(self, name)
            if not isinstance(value, int) or value < least:
                raise DataError(f"{name}: got {value!r}, expected an integer of at least {least}")


DEFAULT_LOADING: Final = LoaderOptions()
