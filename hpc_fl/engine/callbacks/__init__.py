"""Optional features of a run, each of which joins the round loop as a callback."""

__all__: list[str] = []
