"""A site's part in the agreement on a run: it reviews rank 0's proposal, and then keeps its policy.

The lead is rank 0 of a run to which the sites connect. An elastic run continues after a failure with a new
group of ranks, its next generation, in which another site may be rank 0.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from hpc_fl.comm.gate.declaration import worker_of
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config, make_config
from hpc_fl.config.data import Files
from hpc_fl.config.values import as_stored_through_json
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.data.local import as_local, training_people
from hpc_fl.engine.agreement import base
from hpc_fl.engine.agreement.base import Opened
from hpc_fl.engine.agreement.conflict import Conflict, require_consent
from hpc_fl.engine.agreement.proposal import Application, Proposal, share_proposal, warn_of_changes
from hpc_fl.engine.assemble import RunContext
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.engine.rundir import OWN_FOLDERS, RunDir
from hpc_fl.errors import ConfigError
from hpc_fl.sites.policy.budget import SiteBudget
from hpc_fl.sites.policy.conditions import impose
from hpc_fl.sites.policy.functions import references_in, refused_objects
from hpc_fl.sites.policy.ledger import BudgetLedger
from hpc_fl.sites.policy.limits import SiteLimits
from hpc_fl.sites.policy.paths import forbidden_files
from hpc_fl.sites.policy.plan import describe_plan
from hpc_fl.sites.policy.review import Review, SiteRules, review
from hpc_fl.sites.policy.schema import Policy
from hpc_fl.sites.policy.withheld import complete, withhold
from hpc_fl.sites.report.site_report import make_site_report
from hpc_fl.sites.scores.site_scores import make_score_sharing


@dataclass(frozen=True)
class Agreement(base.Agreement):
    """A run that all sites have accepted, with the checks and callbacks that remain for this rank.

    Attributes:
        transport: All ranks of the run.
        site: This rank's name in messages.
        policy: This rank's policy. Without one, a policy that has no condition.
        values: The leaves of ``config`` that the run uses.
        limits: What each rank has told the others about its policy.
    """

    transport: Transport
    site: str
    policy: Policy
    values: Mapping[str, Any]
    limits: Sequence[Mapping[str, Any]]

    @property
    def min_sites(self) -> int:
        """The largest ``min_sites`` of any rank's policy, or 0."""
        return max(int(limits.get("min_sites", 0)) for limits in self.limits)

    @property
    def forbidden(self) -> frozenset[str]:
        return self.policy.forbidden

    def open_data(self, read: Callable[[], Opened]) -> Opened:
        """Read this rank's data within the policies' limits. Every rank must call this, also for a reload.

        Raises:
            ConfigError: On every rank, if a site has a forbidden file or too few people, or too few sites
                have data. Nothing that is derived from the data has been sent.
        """
        # Without a policy that limits the data, the collectives below are not needed.
        if not self.min_sites and not any("data" in limits for limits in self.limits):
            return read()
        # A pattern may match more files than when the run was reviewed.
        require_consent(self.transport, self.site, [*forbidden_files(self.values, self.policy.files)])
        opened = read()

        min_people = self.policy.min_people
        local = as_local(opened)
        conflicts = []
        has_data = bool(local.parties) or local.waits
        if has_data and min_people is not None and training_people(local) < min_people:
            conflicts.append(
                Conflict("min_people", f"the training rows are of fewer than {min_people} people")
            )
        answers = require_consent(self.transport, self.site, conflicts, has_data=has_data)
        self.require_sites(answers)
        return opened

    def require_sites(self, answers: Sequence[Mapping[str, Any]]) -> None:
        """Raise ConfigError if fewer ranks answer that they have data than a policy requires."""
        if (sites := sum(bool(answer.get("has_data")) for answer in answers)) < self.min_sites:
            raise ConfigError(
                f"min_sites: {sites} sites with data take part, but a site's policy requires {self.min_sites}"
            )

    def make_limits(
        self, context: RunContext, rounds_done: int, on_regroup: ExitStack | None = None
    ) -> SiteLimits | None:
        """Return the callback for the policies' limits, or None if there are none. Every rank must call this.

        Raises:
            ConfigError: On every rank, if a site's budget does not allow a round.
        """
        any_budget = any("budget" in rank_limits for rank_limits in self.limits)
        if not (any_budget or self.min_sites):
            return None
        ledger = _ledger_of(self.policy, self.config) if len(context.parties.store.party_ids) else None
        budget = None if ledger is None else SiteBudget(ledger, context.record, context.config)
        limits = SiteLimits(context, self.site, budget, any_budget=any_budget)
        limits.open(rounds_done)
        if on_regroup is not None:
            on_regroup.callback(limits.interrupt)
        return limits

    def make_score_sharing(self, context: RunContext, folder: RunDir) -> Callback | None:
        return make_score_sharing(context, folder)

    def make_own_report(
        self, context: RunContext, folder: RunDir, *, keeps_files: bool, after_round: int | None
    ) -> base.OwnReport | None:
        return make_site_report(folder, context, keeps_files=keeps_files, after_round=after_round)


def agree_as_site(application: Application, rules: object, proposal: Proposal | None = None) -> Agreement:
    """Review rank 0's proposal under this site's ``rules``, if it has any. Every rank must call this.

    Without a ``proposal``, this rank first takes part in sharing one.

    Raises:
        ConfigError: On every rank, if any refuses. No data have been opened.
    """
    assert rules is None or isinstance(rules, SiteRules)
    rules = rules or SiteRules()
    transport = application.transport
    resume = application.resume
    policy = rules.policy or Policy()
    folder = None

    # Only the first rank 0 of an elastic run was chosen to lead, so a later one discloses nothing of its own.
    worker = worker_of(transport)
    withholds = worker is not None and worker.generation > 1
    if proposal is None:
        if transport.rank == 0:
            application = replace(application, config=_with_policy(application.config, rules.policy))
        folder, proposal = _share(application, withholds=withholds)
    reviewed = review(proposal.offered, proposal.requested, application.config, rules, application.given)

    # Choose this rank's own run folder, and the one that counts as rank 0's.
    own_path = application.own_folder(proposal, reviewed.config)
    # A withheld proposal has only a folder's name, and ``folder`` is set on rank 0 alone.
    first_folder = (folder or RunDir(own_path)) if withholds else RunDir(Path(proposal.path))
    site = rules.settings.name if rules.settings else application.name
    # The lead's path is used only if this site has shared that folder before, as both audit logs show.
    if rules.settings is not None and not (
        os.access(first_folder.sent(0), os.F_OK) and os.access(first_folder.sent(transport.rank), os.F_OK)
    ):
        first_folder = RunDir(own_path)
    if resume and reviewed.config.data.local and _holds_every_sites_state(first_folder):
        own_path = first_folder.path

    # Collect the reasons to refuse. The run's functions are imported only if there is no other reason.
    conflicts = [*reviewed.conflicts, *_exhausted(policy, reviewed.config)]
    if reviewed.config.data.local and not (resume and RunDir(own_path).holds_run()):
        conflicts += _taken_folder(own_path, reviewed.config)
    if not conflicts:
        if application.resolved is None:  # Otherwise this site has seen the plan in an earlier generation.
            _announce(site, reviewed, rules, own_path)
        conflicts += refused_objects(reviewed.unchecked)

    limits = require_consent(transport, site, conflicts, **_facts(policy, reviewed.config, application.given))
    config = _with_begun_arguments(reviewed.config, RunDir(own_path)) if resume else reviewed.config
    agreement = Agreement(
        config, first_folder, own_path, transport, site, policy, reviewed.values or {}, limits
    )
    agreement.require_sites(limits)
    return agreement


def _with_begun_arguments(config: Config, folder: RunDir) -> Config:
    """Give this site's data function its arguments as the run first did, if that was through JSON."""
    tree = config.tree()
    if not (tree["data"].get("args") and folder.holds_run() and folder.began_through_json()):
        return config
    begun = as_stored_through_json(tree["data"]["args"], folder.kept_config().tree()["data"].get("args"))
    return config.model_copy(update={"data": config.data.model_copy(update={"args": begun})})


def _taken_folder(path: Path, config: Config) -> list[Conflict]:
    """Return a conflict if a new run cannot use the site's folder."""
    try:
        RunDir(path).require_unused(config)
    except ConfigError as error:
        return [Conflict("--run-dir", str(error).removeprefix("--run-dir: "))]
    return []


def _share(application: Application, *, withholds: bool) -> tuple[RunDir | None, Proposal]:
    """Return rank 0's proposal on every rank, and on rank 0 also its folder (collective)."""
    config = application.config
    folder = None
    message = None
    if application.transport.rank == 0:
        folder, proposed = application.propose(any_data=withholds)
        if withholds:  # A spare names its own folder after this one, if that name is not the site's choice.
            name = proposed.offered["name"]
            path = folder.path.name if folder.path.name.startswith(f"{name}-") else name
            proposed = Proposal(path, withhold(proposed.offered), withhold(proposed.requested))
        message = proposed.encode()
    proposal = share_proposal(application.transport, message, limited=config.data.local)
    if not withholds:
        return folder, proposal

    # Each rank fills in the withheld keys with its own values.
    tree = config.tree()
    return folder, Proposal(
        proposal.path,
        *(
            complete(**partial_config, site_tree=tree)
            for partial_config in (proposal.offered, proposal.requested)
        ),
    )


def _holds_every_sites_state(first: RunDir) -> bool:
    """Return whether this rank sees rank 0's folder, and an earlier release has kept all sites' state there.

    Today a site keeps its own folder even if it can see rank 0's, so that its state and notes stay with it.
    """
    return os.access(first.versions, os.R_OK) and not first.facts().get(OWN_FOLDERS)


def _with_policy(config: Config, policy: Policy | None) -> Config:
    """Return rank 0's configuration with the settings that its policy fixes, as the run stores them."""
    if policy is None:
        return config
    tree = config.tree()
    for warning in impose(policy, tree):
        print_and_log(__name__, logging.WARNING, f"warning: {warning}")
    return make_config(tree)


def _announce(site: str, reviewed: Review, rules: SiteRules, folder: Path) -> None:
    """Log the warnings, and print the plan at a site that has a lead or a policy."""
    warn_of_changes(site, reviewed.warnings)
    if rules.policy is not None or rules.settings is not None:
        values = reviewed.values or {}
        plan = describe_plan(site, reviewed.config, values, references_in(values), rules.policy, folder)
        print_and_log(__name__, logging.INFO, plan)


def _ledger_of(policy: Policy, config: Config) -> BudgetLedger | None:
    if policy.max_epsilon is None or policy.ledger is None:
        return None
    return BudgetLedger(policy.ledger, policy.max_epsilon, policy.max_delta, config.name)


def _exhausted(policy: Policy, config: Config) -> list[Conflict]:
    """Return a conflict if the ledger cannot be used, or earlier runs have spent the whole budget."""
    try:
        ledger = _ledger_of(policy, config)
        if ledger is not None and (spent := ledger.spent()) >= ledger.epsilon:
            return [Conflict("max_epsilon", f"earlier runs have spent {spent:.3g} of {ledger.epsilon:g}")]
    except ConfigError as error:
        return [Conflict("ledger", str(error))]
    return []


def _facts(policy: Policy, config: Config, given: Sequence[str]) -> dict[str, object]:
    """Return what the other ranks must know of this rank's policy to take part in its checks."""
    data = config.data
    facts = {
        "has_data": data.local and ("data" in given or not isinstance(data, Files) or data.train is not None),
        "min_sites": policy.min_sites,
        "data": policy.files is not None or policy.min_people is not None,
        "budget": policy.max_epsilon is not None,
    }
    return {key: value for key, value in facts.items() if value}
