"""Data sets from the user's files: CSV, Excel, Parquet and NumPy arrays.

Parsing (``readers``), turning columns into features (``preprocessing``) and warnings about columns
(``checks``) belong here. A run loads this package only if its configuration names such files.
"""

from typing import TYPE_CHECKING

from hpc_fl.core.lazy import lazy_exports

if TYPE_CHECKING:
    from hpc_fl.tables.array_files import npz, unlabelled
    from hpc_fl.tables.datasets import files
    from hpc_fl.tables.preprocessing.prepare import RawSiteTables, fit_preprocessing
    from hpc_fl.tables.preprocessing.preprocessor import Preprocessor
    from hpc_fl.tables.vertical_table import VerticalTable

__all__ = [
    "Preprocessor",
    "RawSiteTables",
    "VerticalTable",
    "files",
    "fit_preprocessing",
    "npz",
    "unlabelled",
]

__getattr__, __dir__ = lazy_exports(__name__)
