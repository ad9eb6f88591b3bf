"""Data sets, their partition over parties, and the placement of parties on ranks.

Built-in data sets, adapters for arrays and PyTorch data sets, loaders and each party's store of samples
belong here. Reading the user's CSV, Excel, Parquet and NumPy files belongs in :mod:`hpc_fl.tables`.

Cheap to import: no torch, scikit-learn or matplotlib until they are used.
"""

from typing import TYPE_CHECKING

from hpc_fl.core.lazy import lazy_exports
from hpc_fl.data import partition
from hpc_fl.data.arrays import DataLike, from_arrays, function
from hpc_fl.data.loading.loader_options import LoaderOptions
from hpc_fl.data.local import (
    LocalData,
    LocalParty,
    as_dataset,
    as_local,
    check_columns,
    label_offset_warnings,
    labels_of,
    notes_of,
)
from hpc_fl.data.partition import Partition
from hpc_fl.data.pytorch import from_torch
from hpc_fl.data.source import ArraySource, ConcatSource, Dataset, Source
from hpc_fl.data.stores.augment import Augmentation
from hpc_fl.data.stores.parties import PartyStore, place

if TYPE_CHECKING:
    from hpc_fl.data.builtin.embedded import breast_cancer, digits
    from hpc_fl.data.builtin.huggingface import huggingface
    from hpc_fl.data.builtin.images import cifar10, cifar100, fashion_mnist, mnist
    from hpc_fl.data.builtin.leaf import leaf
    from hpc_fl.data.builtin.synthetic import synthetic
    from hpc_fl.data.builtin.text import text

__all__ = [
    "ArraySource",
    "Augmentation",
    "ConcatSource",
    "DataLike",
    "Dataset",
    "LoaderOptions",
    "LocalData",
    "LocalParty",
    "Partition",
    "PartyStore",
    "Source",
    "as_dataset",
    "as_local",
    "breast_cancer",
    "check_columns",
    "cifar10",
    "cifar100",
    "digits",
    "fashion_mnist",
    "from_arrays",
    "from_torch",
    "function",
    "huggingface",
    "label_offset_warnings",
    "labels_of",
    "leaf",
    "mnist",
    "notes_of",
    "partition",
    "place",
    "synthetic",
    "text",
]

__getattr__, __dir__ = lazy_exports(__name__)
