"""Training across organisations that do not share their data: an add-on to the engine.

Site policies, TLS connections, joint preprocessing, masked scores and a site's own report belong here. The
engine reaches this package only through :mod:`hpc_fl.engine.addons`.
"""
