"""Training across organisations that do not share their data: an add-on to the engine.

Site policies, TLS connections, joint preprocessing, masked scores and a site's own report belong here. The
engine reaches this package only through :mod:`hpc_fl.engine.addons`.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:  # The type checker compares the modules with what the engine expects of them.
    from hpc_fl.engine.addons.data_hooks import DataHooks
    from hpc_fl.engine.addons.run_hooks import RunHooks
    from hpc_fl.sites import hooks
    from hpc_fl.sites.data import hooks as data_hooks

    _DATA_HOOKS: DataHooks = data_hooks
    _RUN_HOOKS: RunHooks = hooks
