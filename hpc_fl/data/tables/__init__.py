"""Tables as people save them: text in any usual form, Excel workbooks, Parquet -> columns of numbers.

What a person would read out of a table without a second look is read, and what was assumed is said; what can
mean two things is refused with its line.
"""

from hpc_fl.data.tables.delimited import read_delimited as read_delimited
from hpc_fl.data.tables.raw import RawTable as RawTable
from hpc_fl.data.tables.table import Table as Table
from hpc_fl.data.tables.table import read_parquet as read_parquet
