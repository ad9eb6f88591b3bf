"""Readers for tabular files: delimited text, Excel workbooks and Parquet.

The readers infer unambiguous conventions, such as the delimiter and the decimal mark, and report what they
assumed. Ambiguous input is rejected with its line number.
"""

from hpc_fl.tables.readers.delimited import read_delimited
from hpc_fl.tables.readers.formats import read_numbers
from hpc_fl.tables.readers.options import ReadOptions
from hpc_fl.tables.readers.parquet import read_parquet
from hpc_fl.tables.readers.raw import RawTable
from hpc_fl.tables.readers.table import Table

__all__ = [
    "RawTable",
    "ReadOptions",
    "Table",
    "read_delimited",
    "read_numbers",
    "read_parquet",
]
