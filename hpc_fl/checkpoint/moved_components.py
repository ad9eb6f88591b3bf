"""The components of hpc_fl that a stored configuration may name as ``module:name``, and that have moved."""

import re
from typing import Any, Final

_MODULES: Final = {
    r"topology(\.(static|dynamic))?": "gossip.topology",
    r"topology\.(\w+)": r"gossip.topology.\1",
    r"robust(\.\w+)?": r"exchange.robust\1",
    r"compression\.(half|identity|onebit|signsgd|ternary|threshold|topk)": "compression",
    r"strategies\.fed(adagrad|adam|yogi)": "strategies",
    r"models\.logistic": "models",
    r"data\.(breast_cancer|cifar10|digits|function|mnist)": "data",
    r"data\.(embedded|images|synthetic|text)": r"data.builtin.\1",
    r"data\.(array_files|files|npz)": "tables",
    r"training\.losses": "training.objectives.losses",
    r"training\.(binary_metrics|chances)": "training.evaluation.binary_metrics",
}
"""The present path of the modules that match each pattern, both without ``hpc_fl.``."""
_NAMES: Final = {
    "data:files": "tables:files",
    "data:npz": "tables:npz",
    "exchange.robust.attack:Broken": "exchange.robust.attack:NanAttack",
    "training.cohort:Drawn": "training.cohort:RandomCohort",
    "training.cohort:Listed": "training.cohort:FixedCohort",
    "training.objectives.losses:Balanced": "training.objectives.losses:BalancedCrossEntropy",
    "training.optim:warmup_cosine": "training.lr_schedule:warmup_cosine",
}
"""The components that have also left their module, or have another name."""
_REFERENCE: Final = re.compile(r"hpc_fl\.([\w.]+):([\w.]+)")


def with_current_names(value: Any) -> Any:
    """Return a copy of nested settings, in which each moved component has its present module and name."""
    if isinstance(value, dict):
        return {key: with_current_names(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [with_current_names(inner) for inner in value]
    if not isinstance(value, str) or not (reference := _REFERENCE.fullmatch(value)):
        return value

    module, name = reference.groups()
    for pattern, present in _MODULES.items():
        if match := re.fullmatch(pattern, module):
            module = match.expand(present)
            break
    component = f"{module}:{name}"
    return f"hpc_fl.{_NAMES.get(component, component)}"
