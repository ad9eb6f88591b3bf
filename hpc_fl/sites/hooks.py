"""The set-up of a run with sites, as :class:`hpc_fl.engine.addons.run_hooks.RunHooks` declares it."""

from pathlib import Path

from hpc_fl.errors import ConfigError
from hpc_fl.sites.policy import Policy, load_policy
from hpc_fl.sites.policy.agreement import agree_as_site
from hpc_fl.sites.policy.review import SiteRules
from hpc_fl.sites.policy.withheld import own_keys
from hpc_fl.sites.scores.site_scores import make_masking

__all__ = ["agree_as_site", "as_rules", "make_masking", "own_keys"]


def as_rules(policy: object) -> SiteRules:
    """Return the rules that the ``policy`` of :func:`hpc_fl.train` stands for."""
    if isinstance(policy, Path | str):
        return SiteRules(load_policy(policy))
    if not isinstance(policy, Policy | SiteRules):
        raise ConfigError(
            f"policy: got a {type(policy).__name__}; expected a Policy, or the path of its file"
        )
    return policy if isinstance(policy, SiteRules) else SiteRules(policy)
