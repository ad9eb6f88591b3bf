"""The ranks' agreement on a run: rank 0 proposes a configuration, and every rank accepts or refuses it."""

from dataclasses import replace
from pathlib import Path

from hpc_fl.config import make_config
from hpc_fl.config.data import with_private_partition
from hpc_fl.engine.addons.run_hooks import run_hooks
from hpc_fl.engine.agreement.base import Agreement
from hpc_fl.engine.agreement.conflict import conflicts_of, require_consent
from hpc_fl.engine.agreement.proposal import Application, Proposal, share_proposal, warn_of_changes
from hpc_fl.engine.agreement.reconcile import with_rank_zero
from hpc_fl.engine.rundir import RunDir
from hpc_fl.errors import ConfigError


def agree(application: Application, rules: object = None) -> Agreement:
    """Broadcast rank 0's folder and configuration for all ranks to accept. Every rank must call this.

    A rank hands over to the add-on for sites if it has ``rules``, or if it or rank 0 has ``data.local``. Both
    paths send the same two messages, so the ranks may differ in this.

    Raises:
        ConfigError: On every rank, if any refuses. No data have been opened.
    """
    config = with_private_partition(application.config, own_data="data" in application.given)
    transport = application.transport
    application = replace(application, config=config)
    if rules is not None or config.data.local:
        return run_hooks().agree_as_site(application, rules, None)

    # ``propose`` returns the folder and the proposal.
    message = application.propose()[1].encode() if transport.rank == 0 else None
    proposal = share_proposal(transport, message, limited=False)
    data = proposal.offered.get("data")
    if isinstance(data, dict) and data.get("local"):
        return run_hooks().agree_as_site(application, None, proposal)
    return _accept(application, proposal)


def _accept(application: Application, proposal: Proposal) -> Agreement:
    """Combine the proposal with this rank's settings, and raise on all ranks if any refuses (collective)."""
    config = application.config
    try:
        result = with_rank_zero(make_config(proposal.offered), proposal.requested, config)
        config = make_config(result.tree)
        conflicts = result.conflicts
    except ConfigError as error:
        conflicts = conflicts_of(error)
    else:
        if not conflicts and application.resolved is None:  # Otherwise an earlier generation has warned.
            warn_of_changes(application.name, result.warnings)
    require_consent(application.transport, application.name, conflicts)
    return Agreement(config, RunDir(Path(proposal.path)), application.own_folder(proposal, config))
