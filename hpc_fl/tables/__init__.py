"""Data sets from the user's files: CSV, Excel, Parquet and NumPy arrays.

Parsing (``readers``), turning columns into features (``preprocessing``) and warnings about columns
(``checks``) belong here. A run loads this package only if its configuration names such files.
"""
