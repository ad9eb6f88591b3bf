"""Local training and evaluation. The package exports no names, so import from its modules."""

__all__: list[str] = []
