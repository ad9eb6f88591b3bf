"""Checks of a table's columns: identifiers, leaked targets, and differences between sites."""
