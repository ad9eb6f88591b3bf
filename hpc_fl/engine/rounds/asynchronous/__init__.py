"""Schedulers, which decide whose updates form a round and from which model version each party starts."""

__all__: list[str] = []
