"""The add-on's part in setting up a run whose data stay at their sites."""

from collections.abc import Mapping
from typing import Any, Protocol

from hpc_fl.engine.addons.loader import load_sites
from hpc_fl.engine.agreement.base import Agreement
from hpc_fl.engine.agreement.proposal import Application, Proposal
from hpc_fl.engine.assemble.context import RunContext
from hpc_fl.training.evaluation.pooling import ScoreMasking


class RunHooks(Protocol):
    """The functions of :mod:`hpc_fl.sites.hooks`."""

    def as_rules(self, policy: object) -> object:
        """Validate the ``policy`` of :func:`hpc_fl.train`, and return the rules that the site reviews by."""

    def agree_as_site(self, application: Application, rules: object, proposal: Proposal | None) -> Agreement:
        """Review rank 0's ``proposal``, or first take part in making it. Every rank must call this."""

    def make_masking(self, context: RunContext) -> ScoreMasking | None:
        """Return the limits on the scores of all sites together. Every rank must call this."""

    def own_keys(self, tree: Mapping[str, Any]) -> list[str]:
        """Return the keys of a configuration that hold this site's own paths and settings."""


def run_hooks() -> RunHooks:
    """Load the add-on's functions for the set-up."""
    hooks: RunHooks = load_sites("hooks")
    return hooks
