"""Draws a run from a seed, and predicts the errors and warnings that the manual gives it."""

import random
from dataclasses import dataclass
from inspect import signature

import torch
from drawn_tasks import LOSSES, MODELS

DECAY = {"weight_decay": [0.05]}
ADAM = {"betas": [[0.7, 0.95]], "eps": [1e-4], **DECAY}
OPTIMIZERS = {
    "SGD": {"momentum": [0.5, 0.9], "dampening": [0.3], "nesterov": [True], "foreach": [True], **DECAY},
    "ASGD": {"lambd": [0.1], "alpha": [0.5], "t0": [2], **DECAY},
    "Adadelta": {"rho": [0.5], "eps": [1e-3], **DECAY},
    "Adafactor": {"beta2_decay": [-0.5], "d": [2.0], **DECAY},
    "Adagrad": {"lr_decay": [0.2], "initial_accumulator_value": [0.1], **DECAY},
    "Adam": {"amsgrad": [True], "fused": [True], **ADAM},
    "AdamW": {"amsgrad": [True], "foreach": [True], **ADAM},
    "Adamax": {"maximize": [True], **ADAM},
    "LBFGS": {"history_size": [2], "max_eval": [3]},
    "Muon": {"momentum": [0.6], "nesterov": [False], "adjust_lr_fn": ["match_rms_adamw"], **DECAY},
    "NAdam": {"momentum_decay": [0.5], "decoupled_weight_decay": [True], **ADAM},
    "RAdam": {"decoupled_weight_decay": [True], **ADAM},
    "RMSprop": {"alpha": [0.8], "momentum": [0.6], "centered": [True], "eps": [1e-4], **DECAY},
    "Rprop": {"etas": [[0.4, 1.1]], "step_sizes": [[1e-3, 0.02]]},
}
"""The options that a draw may set, with their values."""
RATES = {"SGD": 0.1, "ASGD": 0.1, "Adadelta": 0.8, "LBFGS": 0.1, "RAdam": 0.05, "RMSprop": 0.003}
WITHOUT_MOMENTUM = ("ASGD", "Adadelta", "Adafactor", "Adagrad", "LBFGS", "Rprop")
ABSOLUTE_RATES = ("base_lr", "max_lr")


def rate_of(optimizer):
    """Return the rate of an optimiser's section. The default is torch's, except for SGD."""
    torchs = signature(getattr(torch.optim, optimizer["name"])).parameters["lr"].default
    return optimizer.get("lr", 0.1 if optimizer["name"] == "SGD" else torchs)


def slowing(step):
    return 1 / (1 + 0.2 * step)


def schedules(lr, length):
    """Return the needed and the optional arguments of each schedule, with their values."""
    functions = [f"{__name__}:slowing", lambda step: 0.95**step]
    cyclic = {"cycle_momentum": [False], "base_momentum": [0.4], "max_momentum": [0.85]}
    return {
        "ConstantLR": ({}, {"factor": [0.5], "total_iters": [1, 3]}),
        "CosineAnnealingLR": ({"T_max": [2, length]}, {"eta_min": [lr / 3]}),
        "CosineAnnealingWarmRestarts": ({"T_0": [2]}, {"T_mult": [2], "eta_min": [lr / 3]}),
        "CyclicLR": (
            {"base_lr": [lr / 4], "max_lr": [lr], "step_size_up": [1, 2]},
            {"step_size_down": [3], "mode": ["triangular2"], "scale_fn": functions, **cyclic},
        ),
        "ExponentialLR": ({"gamma": [0.7]}, {}),
        "LambdaLR": ({"lr_lambda": [*functions, lambda step: 1 - 1.1 * step / (length - 1)]}, {}),
        "LinearLR": ({}, {"start_factor": [1.0], "end_factor": [0.0, 0.5], "total_iters": [2]}),
        "MultiStepLR": ({"milestones": [[1, 3], [0, 2, 2]]}, {"gamma": [0.5]}),
        "MultiplicativeLR": ({"lr_lambda": functions}, {}),
        "OneCycleLR": (
            {"max_lr": [2 * lr], "total_steps": [length, length + 5]},
            {"anneal_strategy": ["linear"], "three_phase": [True], "div_factor": [3], **cyclic},
        ),
        "PolynomialLR": ({}, {"total_iters": [2], "power": [2.0]}),
        "StepLR": ({"step_size": [1, 2]}, {"gamma": [0.5]}),
        "warmup_cosine": ({}, {"warmup": [1, 2], "floor": [0.2], "total_steps": [length + 3]}),
    }


@dataclass
class Run:
    """`training` is the configuration's section. A run with two `ranks` stops after `stop` rounds."""

    seed: int
    model: str
    data: str
    sizes: list
    cohorts: list
    weighting: str
    training: dict
    parallel: dict
    ranks: list
    stop: int

    @property
    def in_memory(self):
        return self.data in ("arrays", "sites", "tensors")

    @property
    def cycles_momentum(self):
        schedule = self.training.get("schedule", {})
        return schedule.get("name") in ("CyclicLR", "OneCycleLR") and schedule.get("cycle_momentum", True)


def some(rng, options, share=0.4):
    """Keep each key with the probability `share`, and draw one of its values."""
    return {key: rng.choice(values) for key, values in options.items() if rng.random() < share}


def draw_optimizer(rng, name):
    options = some(rng, OPTIMIZERS[name]) | ({"max_iter": 2} if name == "LBFGS" else {})
    if name == "SGD" and options.get("nesterov"):
        options |= {"momentum": 0.8, "dampening": 0}
    return {"name": name, "lr": RATES.get(name, 0.01), **options}


def draw_training(rng, name, executor, model, rounds):
    optimizer = {"name": "SGD", "lr": 0.1} if executor == "hogwild" else draw_optimizer(rng, name)
    lr = optimizer["lr"]
    losses = list(LOSSES)
    training = {
        "optimizer": optimizer,
        "executor": executor,
        "batch_size": rng.choice([3, 4, 7, None]),
        "loss": rng.choice(losses[:2] if MODELS[model].positions else losses),
        **rng.choice([{"epochs": 1}, {"epochs": 2}, {"steps": 1}, {"steps": 3}, {"steps": 4}]),
        **some(rng, {"drop_last": [True], "clip_norm": [0.1, 0.7], "keep_optimizer": [True]}),
        **some(rng, {"accumulate": [2, 3]}, 0.3),
    }
    if name == "LBFGS":  # Curvature from changing or clipped gradients makes it chaotic.
        training |= {"batch_size": 16, "clip_norm": None}
    if training["loss"] == "cross_entropy" and not MODELS[model].positions:
        training["balance_classes"] = rng.random() < 0.5
    if rng.random() < 0.35:
        group_options = {
            key: values for key, values in OPTIMIZERS[name].items() if key in ("momentum", *ADAM)
        }
        groups = {"*bias*": some(rng, group_options) or {"lr": lr / 2}}
        training["optimizer_groups"] = groups | some(rng, {"*weight": [{"lr": 1.5 * lr}]})
    if name == "Muon" and rng.random() < 0.6:
        training["optimizer_rest"] = draw_optimizer(rng, rng.choice(["SGD", "Adam", "RMSprop"]))
    if rng.random() < 0.85:
        per = rng.choice(["round", "step", "step"]) if "steps" in training else "round"
        known = schedules(lr, rounds * (training["steps"] if per == "step" else 1))
        schedule = rng.choice([*known, "CyclicLR", "OneCycleLR"])
        needed, optional = known[schedule]
        training["schedule"] = {"name": schedule, "per": per, **some(rng, needed, 1), **some(rng, optional)}
    if name in ("SGD", "Adadelta", "Adagrad", "Adamax") and rng.random() < 0.2:
        del optimizer["lr"]
    return training


def draw_any(rng, seed, name, executor):
    model = rng.choice(list(MODELS))
    rounds = rng.randint(3, 4)
    sizes = [rng.randint(2 if model == "batch_norm" else 1, 13) for _ in range(rng.randint(0, 3))] + [11]
    parties = range(len(sizes))
    samples_cohorts = rng.random() < 0.3
    cohorts = [
        sorted(rng.sample(parties, rng.randint(1, len(sizes)) if samples_cohorts else len(sizes)))
        for _ in range(rounds)
    ]
    # Ranks that are threads share torch's generator, and so would draw each other's dropout masks.
    ranks = [1 if model == "dropout" else rng.choice([1, 1, 2, 3, 4]) for _ in range(rng.choice([1, 1, 2]))]
    parallel = {}
    if MODELS[model].splits and rng.random() < 0.25:
        parallel = {"stages": 2, "balance": "layers", "microbatches": rng.randint(1, 4)}
        parallel |= some(rng, {"schedule": ["fill_drain", "zero_bubble"], "checkpointing": ["always"]})
    data = rng.choice(["arrays", "sites", "tensors", "tuples", "dictionaries", "subsets"])
    weighting = rng.choice(["samples", "samples", "equal", *["tokens"] * (model == "tagger")])
    training = draw_training(rng, name, executor, model, rounds)
    return Run(seed, model, data, sizes, cohorts, weighting, training, parallel, ranks, rng.randint(1, 2))


def draw(seed):
    """Return the run of a seed. The optimisers take turns, and one run in 20 has a documented error."""
    rng = random.Random(seed)
    names = [name for name in (*OPTIMIZERS, "SGD", "SGD", "SGD") if hasattr(torch.optim, name)]
    name = names[seed % len(names)]
    executors = ["loop", "loop", "auto", *["hogwild"] * (name == "SGD")]
    executor = rng.choice(executors + ["vmap"] * 2 * (name not in ("Adafactor", "LBFGS", "Muon")))
    wanted_errors = 1 if seed % 20 == 19 else 0
    while True:
        run = draw_any(rng, seed, name, executor)
        if len(predicted_errors(run)) == wanted_errors:
            return run


def predicted_errors(run):
    """Return a pattern for each error that the run's settings must give."""
    training = run.training
    model = MODELS[run.model]
    name = training["optimizer"]["name"]
    executor = training["executor"]
    extras = training.keys() & {"optimizer_groups", "accumulate", "keep_optimizer"}
    is_plain = not (extras or run.parallel or run.model == "float64")
    needs_trace = run.parallel.get("microbatches", 1) > 1 or "checkpointing" in run.parallel
    errors = {
        "vmap|many parties at once": executor == "vmap"
        and not (is_plain and model.batches and run.in_memory),
        "hogwild": executor == "hogwild" and not (is_plain and "clip_norm" not in training),
        "nothing to accumulate": "accumulate" in training and training["batch_size"] is None,
        "training.accumulate.*without a trace": "accumulate" in training and needs_trace,
        "has no parameter groups": name in ("Muon", "LBFGS") and "optimizer_groups" in training,
        "training.keep_optimizer: LBFGS": name == "LBFGS" and "keep_optimizer" in training,
        "hidden matri": name == "Muon" and not model.hidden,
        "training.schedule.*cycle_momentum": run.cycles_momentum and name in WITHOUT_MOMENTUM,
    }
    return [pattern for pattern, applies in errors.items() if applies]


def predicted_warnings(run):
    """Return whether the run must warn, by a phrase of each warning about its settings."""
    return {
        "does not cycle the momentum": run.cycles_momentum and run.training["executor"] == "hogwild",
    }
