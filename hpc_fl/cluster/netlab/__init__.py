"""A virtual cluster on one machine, with rate-limited links. See :class:`.lab.NetLab`."""

__all__: list[str] = []
