"""Local training and evaluation: what a party computes between two exchanges.

The loops that take local steps (``executors``), their batches (``batching``), losses (``objectives``) and
metrics (``evaluation``) belong here, as does the choice of a round's cohort. The package exports no names, so
import from its modules.
"""

__all__: list[str] = []
