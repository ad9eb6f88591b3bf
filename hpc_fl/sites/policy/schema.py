"""The keys of a site's policy, and its file."""

from __future__ import annotations

import glob
from pathlib import Path
from typing import Annotated

from pydantic import Field, model_validator

from hpc_fl.config.accept import UNDECLARED_MESSAGES, Entries
from hpc_fl.config.load import make_section, read_yaml
from hpc_fl.config.section import Section
from hpc_fl.config.yaml_loader import Text
from hpc_fl.core.filesystem import expand_home
from hpc_fl.core.limits import Count, Positive
from hpc_fl.errors import ConfigError


class Policy(Section):
    """The conditions under which a site takes part in a run. A key that is not set imposes no condition.

    Attributes:
        require_secure_aggregation: Refuse a run without ``exchange.secure``.
        require_full_cohort: Refuse sampled cohorts and deadlines, under which sums over different sets of
            sites can be subtracted from each other.
        min_sites: The fewest sites with data, including this one, that must contribute to a round.
        min_people: The fewest people in this site's training rows.
        min_category_count: The lowest ``data.least`` at this site. A lower value is raised to it.
        subject: This site's ``data.subject``, the column by which people are counted.
        max_epsilon: The epsilon that all runs under this policy may spend together.
        max_delta: The delta at which ``max_epsilon`` holds.
        ledger: The file that records what the runs have spent.
        files: Glob patterns of the files that a run may open. A symbolic link counts as its target.
        functions: The ``package.module:function`` names that a run may import. ``*`` matches any text.
        forbid: The entries that a run's ``accept`` must not list.
        refuse_undeclared_messages: The same as ``undeclared_messages`` in ``forbid``.

    Example:
        ```python
        policy = Policy(require_secure_aggregation=True, min_sites=3, functions=["hospital.models:*"])
        hpc_fl.train(config, policy=policy)
        ```
    """

    require_secure_aggregation: bool = False
    require_full_cohort: bool = False
    min_sites: Count | None = None
    min_people: Count | None = None
    min_category_count: Count | None = None
    subject: Text | None = None
    max_epsilon: Positive | None = None
    max_delta: Annotated[float, Field(gt=0, lt=1)] = 1e-5
    ledger: Path | None = None
    files: tuple[Text, ...] | None = None
    functions: tuple[Annotated[str, Field(pattern=r"^[\w.*]+:[\w*]+$")], ...] | None = Field(
        None, description="package.module:function, in which * stands for any text"
    )
    forbid: Entries = ()
    refuse_undeclared_messages: bool = False

    @property
    def forbidden(self) -> frozenset[str]:
        """The entries of ``accept`` that either key forbids."""
        if self.refuse_undeclared_messages:
            return frozenset({*self.forbid, UNDECLARED_MESSAGES})
        return frozenset(self.forbid)

    @model_validator(mode="after")
    def _check_budget(self) -> Policy:
        if self.max_epsilon is not None and self.ledger is None:
            raise ValueError("ledger: max_epsilon needs a file that records what runs have spent; name one")
        if self.max_epsilon is None and self.max_delta != Policy.model_fields["max_delta"].default:
            raise ValueError("max_delta: it has no effect without max_epsilon; set both")
        return self


def load_policy(path: Path | str) -> Policy:
    """Read a site's policy from a YAML file.

    Relative paths in ``files`` and ``ledger`` start at the file's folder. The default ledger of
    ``policy.yaml`` is ``policy.spent.json``.

    Args:
        path: The YAML file.

    Returns:
        The validated policy.

    Raises:
        ConfigError: If the file is unreadable or empty, or a key is unknown, repeated, invalid or blank.

    Example:
        ```python
        hpc_fl.train(config, policy=load_policy("policy.yaml"))
        ```
    """
    path = Path(path)
    tree = read_yaml(path, unique_keys=True)
    folder = path.absolute().parent
    if not tree:
        raise ConfigError(f"{path}: the policy is empty; give it a condition, or leave the policy out")
    if blank := [key for key, value in tree.items() if value is None]:
        # `functions:` above a list whose entries are commented out must not read as "no limit".
        raise ConfigError(
            f"{path}: {blank[0]}: it has no value; give one ([] allows none), or remove the key"
        )
    if "max_epsilon" in tree:
        tree.setdefault("ledger", f"{path.stem}.spent.json")
    try:
        policy = make_section(Policy, tree)
    except ConfigError as error:
        raise ConfigError("\n".join(f"{path}: {line}" for line in str(error).splitlines())) from error

    # Anchor the relative paths at the file's folder. A key that is None or empty stays so.
    base = Path(glob.escape(str(folder)))
    files = policy.files and tuple(str(base / expand_home(pattern)) for pattern in policy.files)
    ledger = policy.ledger and folder / expand_home(policy.ledger)
    return policy.model_copy(update={"files": files, "ledger": ledger})
