"""For every option, settings that switch it on."""

from hpc_fl.config.modes import Mode

CLIP = {"name": "clip", "norm": 0.5}
TOP_K = {"exchange.codec": {"name": "topk", "k": 3}}

_VALUES = {
    "cohort.first": 4,
    "cohort.late": "next",
    "cohort.within": 600.0,
    "comm.balance": True,
    "comm.servers": 1,
    "data.augment": {"size": 8, "noise": 0.1},
    "data.online": 1,
    "evaluate.holdout": 0.25,
    "exchange.codec": "bf16",
    "exchange.collective": "allgather",
    "exchange.dense.algorithm": "ring",
    "exchange.error_feedback": False,
    "exchange.error_feedback.local": True,
    "exchange.error_feedback.momentum": 0.5,
    "exchange.exact": ["*weight"],
    "exchange.gossip.method": "dense",
    "exchange.gossip.radius": 1.0,
    "exchange.gossip.step": "codec",
    "exchange.gossip.weights": "metropolis",
    "exchange.levels": 2,
    "exchange.overlap": True,
    "exchange.secure": {},
    "exchange.sparse": {"scheme": "gather"},
    "exchange.sparse.global_k": True,
    "exchange.topology": "ring",
    "exchange.warmup": 1,
    "parallel.party_ranks": 2,
    "parallel.stages": 2,
    "privacy.epsilon": 2.0,
    "simulate": {"periods": [2.0]},
    "stop": {"patience": 2},
    "student": {"model": "logistic"},
    "training.accumulate": 2,
    "training.autocast": "bfloat16",
    "training.balance_classes": True,
    "training.batch_size": 2,
    "training.buffers": {"*": "local"},
    "training.clip_norm": 1.0,
    "training.dp": {"multiplier": 1.0},
    "training.drop_last": True,
    "training.epochs": 2,
    "training.keep_optimizer": True,
    "training.local": "support.local_functions:tripled",
    "training.loss": "hinge",
    "training.optimizer": "Adam",
    "training.optimizer_groups": {"*weight": {"weight_decay": 0.5}},
    "training.optimizer_rest": "SGD",
    "training.personal": ["*idle"],
    "training.schedule": {"name": "StepLR", "step_size": 1, "gamma": 0.5},
    "training.server": "support.local_functions:doubles_the_step",
    "training.steps": 3,
    "training.steps_by": "speed",
    "training.stragglers": 0.5,
}
_ARGUMENTS = {
    **{f"cohort={name}": {"size": 4} for name in ("uniform", "weighted", "clustered", "norm")},
    **{
        f"training.prune={name}": {"keep": 0.5, "rounds": 3}
        for name in ("magnitude", "structured", "lottery")
    },
    "cohort=fixed": {"rounds": [[0, 1, 2, 3]]},
    "cohort=ornstein_uhlenbeck": {"size": 2},
    "cohort=poisson": {"rate": 0.9},
    "cohort=power_of_choice": {"size": 4, "candidates": 5},
    "exchange.transforms=clip": {"norm": 0.5},
    "partition=file": {"path": "split.json"},
    "partition=sample": {"size": 4},
    "strategy=fedbuff": {"buffer": 4},
    "training.solver=cocoa": {"l2": 1.0},
}
_SPECIAL = {
    "exchange.codec.personal": TOP_K | {"exchange.codec.personal": True},
    "exchange.error_feedback.local": TOP_K | {"exchange.error_feedback.local": True},
    "exchange.error_feedback.momentum": TOP_K | {"exchange.error_feedback.momentum": 0.5},
    "exchange.transforms=noise": {"exchange.transforms": [CLIP, {"name": "noise", "multiplier": 1.0}]},
    "pace.pull": {"pace.pull": 2},
    "pace.push": {"pace.push": 2},
}

ALL_OPTIONS = frozenset().union(*(mode.options for mode in Mode))


def example(option):
    """Return dotted settings that switch ``option`` on."""
    if option in _SPECIAL:
        return _SPECIAL[option]
    key, is_choice, name = option.partition("=")
    if not is_choice:
        return {key: _VALUES[key]}
    section = {"name": "my.module:make" if name == "custom" else name, **_ARGUMENTS.get(option, {})}
    if key == "cohort":  # Keep cohort.first and cohort.late, which select the mode.
        return {f"cohort.{argument}": value for argument, value in section.items()}
    if key in ("training.dtype", "training.executor"):
        return {key: name}
    return {key: [section] if key == "exchange.transforms" else section}
