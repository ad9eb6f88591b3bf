"""The federated training engine behind :func:`hpc_fl.train`.

``session`` opens a run. ``plan`` decides how it trains, ``assemble`` builds its objects, and ``advice`` says
what the user should know. ``federation`` then loops over the ``rounds`` and calls the ``callbacks``.
Gossip, privacy and elastic runs are ``features``, which all of these call through hooks.
"""
