"""Using a model that was trained on tables: scoring new rows, and reading its coefficients."""
