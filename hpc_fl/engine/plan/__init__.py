"""Decides how a run trains and communicates, and returns frozen values from which ``assemble`` builds it.

``components`` constructs the strategy and a user's codec before the data are read. ``algorithm`` completes
the decisions once the model is known. ``resolve`` writes what a resumed run must keep into the configuration.
The subpackages decide on the data, the model and the local training, and refuse what cannot work.
"""
