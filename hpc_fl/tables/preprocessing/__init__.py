"""The preprocessing that turns a table's columns into model inputs, declared or fitted."""
