"""Split a run's model over a party's devices and ranks.

``choice`` decides between the ``traced`` and the ``untraced`` split. Both have the methods of ``interface``,
so no other code asks which one a run has.
"""
