"""The ranks' agreement on a run: rank 0 proposes a configuration, and every rank accepts or refuses it."""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from hpc_fl.comm.control import broadcast_bytes
from hpc_fl.comm.gate import declare, gate_of
from hpc_fl.comm.gate.declaration import worker_of
from hpc_fl.comm.gate.kinds.policy import CONFIGURATION
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config, make_config
from hpc_fl.config.data import Files, with_private_partition
from hpc_fl.config.yaml_limits import MAX_SIZE, YamlLimitError, check_tree
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.data import Dataset, LocalData
from hpc_fl.data.local import as_local, training_people
from hpc_fl.engine.agreement.conflict import Conflict, require_consent
from hpc_fl.engine.assemble import RunContext
from hpc_fl.engine.rundir import OWN_FOLDERS, RunDir, choose_folder, config_for_resume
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

Opened = Dataset | LocalData


@dataclass(frozen=True)
class Agreement:
    """A run that all ranks have accepted, with the checks that remain for this rank.

    Attributes:
        config: The configuration that this rank runs.
        first: Rank 0's run folder. At a site of a lead, it is the site's own unless both are one folder.
        own_folder: The folder that this rank asks for.
        transport: All ranks of the run.
        site: This rank's name in messages.
        policy: This rank's policy. Without one, a policy that has no condition.
        values: The leaves of ``config`` that the run uses.
        limits: What each rank has told the others about its policy.
    """

    config: Config
    first: RunDir
    own_folder: Path
    transport: Transport
    site: str
    policy: Policy
    values: Mapping[str, Any]
    limits: Sequence[Mapping[str, Any]]

    @property
    def min_sites(self) -> int:
        """The largest ``min_sites`` of any rank's policy, or 0."""
        return max(int(one.get("min_sites", 0)) for one in self.limits)

    def open_data(self, read: Callable[[], Opened]) -> Opened:
        """Read this rank's data within the policies' limits. Every rank must call this, also for a reload.

        Raises:
            ConfigError: On every rank, if a site has a forbidden file or too few people, or too few sites
                have data. Nothing that is derived from the data has been sent.
        """
        if not self.min_sites and not any("data" in one for one in self.limits):
            return read()
        # A pattern may match more files than when the run was reviewed.
        require_consent(self.transport, self.site, [*forbidden_files(self.values, self.policy.files)])
        opened, fewest = read(), self.policy.min_people
        local, conflicts = as_local(opened), []
        has_data = bool(local.parties) or local.waits
        if has_data and fewest is not None and training_people(local) < fewest:
            conflicts.append(Conflict("min_people", f"the training rows are of fewer than {fewest} people"))
        answers = require_consent(self.transport, self.site, conflicts, has_data=has_data)
        self.require_sites(answers)
        return opened

    def require_sites(self, answers: Sequence[Mapping[str, Any]]) -> None:
        """Raise ConfigError if fewer ranks answer that they have data than a policy requires."""
        if (sites := sum(bool(one.get("has_data")) for one in answers)) < self.min_sites:
            raise ConfigError(
                f"min_sites: {sites} sites with data take part, but a site's policy requires {self.min_sites}"
            )

    def make_limits(self, context: RunContext, rounds_done: int) -> SiteLimits | None:
        """Return the callback for the policies' limits, or None if there are none. Every rank must call this.

        Raises:
            ConfigError: On every rank, if a site's budget does not allow a round.
        """
        any_budget = any("budget" in one for one in self.limits)
        if not (any_budget or self.min_sites):
            return None
        ledger = _ledger_of(self.policy, self.config) if len(context.parties.store.party_ids) else None
        budget = None if ledger is None else SiteBudget(ledger, context.record, context.config)
        limits = SiteLimits(context, self.site, budget, any_budget=any_budget)
        limits.open(rounds_done)
        return limits


def agree_on_run(
    config: Config,
    transport: Transport,
    rules: SiteRules,
    *,
    run_dir: Path | str | None,
    resume: bool,
    given: Sequence[str],
    held: ExitStack | None,
    job: tuple[str, int] | None = None,
    resolved: Config | None = None,
) -> Agreement:
    """Broadcast rank 0's folder and final configuration, and have every rank review it.

    Every rank must call this. See :class:`hpc_fl.engine.session.Session` for the arguments, and
    :func:`hpc_fl.checkpoint.lock.locked` for ``job``. A ``resolved`` configuration is used in place of the
    stored one.

    Raises:
        ConfigError: On every rank, if any refuses. No data have been opened.
    """
    config, policy = with_private_partition(config, own_data="data" in given), rules.policy or Policy()
    if policy.refuse_undeclared_messages and (gate := gate_of(transport)) is not None:
        gate.refuse_undeclared = True
    # Only the first rank 0 of an elastic run was chosen to lead, so a later one discloses nothing of its own.
    withholds = (worker := worker_of(transport)) is not None and worker.generation > 1
    folder, proposal = None, None
    if transport.rank == 0:
        config = _with_policy(config, rules.policy)
        folder = choose_folder(config, run_dir, resume, held, job)
        chosen = resolved or (_stored(folder, config, given, any_data=withholds) if resume else config)
        proposal = _proposal(folder, chosen, config, withholds=withholds)
    path, offered, requested = _share_proposal(transport, proposal, limited=config.data.local)
    if withholds:
        tree = config.model_dump(mode="json")
        offered, requested = (complete(**one, own=tree) for one in (offered, requested))
    reviewed = review(offered, requested, config, rules, given)
    own = Path(run_dir or reviewed.config.runs / (Path(os.path.normpath(f"/{path}")).name or "run"))
    first = (folder or RunDir(own)) if withholds else RunDir(Path(path))
    site = _site_name(config, rules, transport)
    if rules.settings is not None and not (first.sent(0).exists() and first.sent(transport.rank).exists()):
        first = RunDir(own)  # The lead's path is used only if this site has shared that folder before.
    if resume and reviewed.config.data.local and _holds_every_sites_state(first):
        own = first.path
    conflicts = [*reviewed.conflicts, *_exhausted(policy, reviewed.config)]
    if rules.settings is not None and run_dir is None and not resume and RunDir(own).holds_run():
        conflicts.append(
            Conflict("name", f"the lead's new run would overwrite {own}; give another --run-dir")
        )
    if not conflicts:
        if resolved is None:  # Otherwise this site has seen the plan in an earlier generation.
            _announce(site, reviewed, rules, own)
        conflicts += refused_objects(reviewed.unchecked)
    limits = require_consent(transport, site, conflicts, **_facts(policy, reviewed.config, given))
    agreement = Agreement(reviewed.config, first, own, transport, site, policy, reviewed.values or {}, limits)
    agreement.require_sites(limits)
    return agreement


def _stored(folder: RunDir, config: Config, given: Sequence[str], *, any_data: bool) -> Config:
    """Return the configuration with which to resume. With ``any_data``, another site may have stored it."""
    if any_data and folder.config.exists():
        config = config.model_copy(update={"data": folder.kept_config().data})
    return config_for_resume(folder, config, given)


def _proposal(folder: RunDir, chosen: Config, requested: Config, *, withholds: bool) -> bytes:
    path, trees = str(folder.path.absolute()), [one.model_dump(mode="json") for one in (chosen, requested)]
    if withholds:  # A spare names its own folder after this one, if that name is not the site's choice.
        path = folder.path.name if folder.path.name.startswith(f"{chosen.name}-") else chosen.name
        trees = [withhold(tree) for tree in trees]
    return json.dumps([path, *trees]).encode()


def _share_proposal(
    transport: Transport, proposal: bytes | None, *, limited: bool
) -> tuple[str, dict[str, Any], dict[str, Any]]:
    """Return rank 0's folder and its chosen and requested configurations, each within the limits of YAML.

    Only a rank with local data is ``limited``: other ranks share one user, who may build any configuration.
    """
    limit = 2 * MAX_SIZE if limited else None
    try:
        match json.loads(broadcast_bytes(declare(transport, CONFIGURATION), proposal, limit=limit)):
            case [str(path), dict(offered), dict(requested)] if "\0" not in path:
                for tree in (offered, requested) if limited else ():
                    check_tree(tree)
                return path, offered, requested
        problem = "it is malformed"
    except RecursionError:
        problem = "it is nested too deeply"
    except (OverflowError, ValueError, YamlLimitError) as error:
        problem = str(error)
    raise ConfigError(f"the configuration of the lead (rank 0) cannot be read: {problem}; correct it there")


def _holds_every_sites_state(first: RunDir) -> bool:
    """Return whether this rank sees rank 0's folder, and an earlier release has kept all sites' state there.

    Today a site keeps its own folder even if it can see rank 0's, so that its state and notes stay with it.
    """
    return os.access(first.versions, os.R_OK) and not first.facts().get(OWN_FOLDERS)


def _with_policy(config: Config, policy: Policy | None) -> Config:
    """Return rank 0's configuration with the settings that its policy fixes, as the run stores them."""
    if policy is None:
        return config
    tree = config.model_dump(mode="json")
    for warning in impose(policy, tree):
        print_and_log(__name__, logging.WARNING, f"warning: {warning}")
    return make_config(tree)


def _site_name(config: Config, rules: SiteRules, transport: Transport) -> str:
    if rules.settings:
        return rules.settings.name
    worker = worker_of(transport)
    return getattr(config.data, "site", None) or (f"rank {transport.rank}" if worker is None else worker.name)


def _announce(site: str, reviewed: Review, rules: SiteRules, folder: Path) -> None:
    """Log the warnings, and print the plan at a site that has a lead or a policy."""
    for warning in reviewed.warnings:
        print_and_log(__name__, logging.WARNING, f"warning: {site}: {warning}")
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
