"""A site's control over a run that another rank configures: its own settings, and its policy.

``docs/privacy/policy.md`` is the manual. This package does not import torch until a run is agreed.
"""

from hpc_fl.sites.policy.schema import Policy, load_policy

__all__ = ["Policy", "load_policy"]
