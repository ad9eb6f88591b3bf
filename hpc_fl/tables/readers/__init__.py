"""Readers for tabular files: delimited text, Excel workbooks and Parquet.

The readers infer unambiguous conventions, such as the delimiter and the decimal mark, and report what they
assumed. Ambiguous input is rejected with its line number.

A two-digit year is read as 1930 to 2029. In workbooks other than ``.xlsb``, a merged cell gives its value to
each of its rows. It also fills several columns, except in titles and headings.
"""

from hpc_fl.tables.readers.formats import read_numbers
from hpc_fl.tables.readers.options import ReadOptions
from hpc_fl.tables.readers.raw import RawTable
from hpc_fl.tables.readers.table import Table

__all__ = ["RawTable", "ReadOptions", "Table", "read_numbers"]
