"""Tells whether the local step in a machine file was measured for the run that is predicted."""

from collections.abc import Mapping
from typing import Final

from torch import nn

from hpc_fl.cluster.prediction.machine import Machine
from hpc_fl.config import Config
from hpc_fl.config.scopes import leaves
from hpc_fl.data.source import BatchSource, ConcatSource, Int64Array, Source

_SETTINGS: Final = (
    "model", "training.batch_size", "training.accumulate", "training.dtype", "training.autocast",
    "training.optimizer.name", "training.loss", "training.executor", "training.clip_norm", "training.dp",
    "training.local", "device", "parallel", "deterministic",
)  # fmt: skip
"""The keys and sections that decide the time of a local step."""


def describe_step(config: Config, module: nn.Module, samples: Source, sizes: Int64Array) -> dict[str, str]:
    """Return the facts that decide the time of a local step, as text by name.

    Args:
        config: The run's configuration.
        module: The model. Its size shows a change in the user's code, which the configuration does not.
        samples: Training samples of any party.
        sizes: Each party's number of samples.
    """
    parameters = list(module.parameters())
    facts: dict[str, object] = {
        "the number of parameters": sum(param.numel() for param in parameters),
        "the number of trained parameters": sum(param.numel() for param in parameters if param.requires_grad),
        "the dtype of the parameters": ", ".join(sorted({str(param.dtype) for param in parameters})),
    }
    settings = leaves(config.tree())
    sections = tuple(f"{section}." for section in _SETTINGS)
    facts |= {key: value for key, value in settings.items() if f"{key}.".startswith(sections)}

    first_part = samples.parts[0] if isinstance(samples, ConcatSource) else samples
    if isinstance(first_part, BatchSource):  # Its batches may vary in shape, as padded texts do.
        facts |= {key: value for key, value in settings.items() if key.startswith("data.")}
    else:
        facts["the shape of a sample"] = list(samples.shape)
    if config.training.batch_size is None:
        facts["the size of a full batch"] = round(sizes.mean())
    return {name: str(value) for name, value in facts.items()}


def step_warning(machine: Machine, step_of: Mapping[str, str]) -> str:
    """Return a warning if the machine has a measured step, but not of the one that ``step_of`` describes."""
    if machine.step is None or machine.step.source != "measured" or machine.step_of == step_of:
        return ""
    if machine.step_of is None:
        reason = "the file does not say for which model it was measured"
    elif not step_of:
        reason = "--parameters stands for another model"
    else:
        measured = machine.step_of
        name = next(name for name in {**step_of, **measured} if step_of.get(name) != measured.get(name))
        reason = (
            f"it was measured for another model or other settings: {name} was {measured.get(name)}, and is "
            f"{step_of.get(name)}"
        )
    return (
        f"warning: the machine file's local step is not used, because {reason}. Run hpc-fl probe with this "
        f"configuration, or use that time with --step-seconds {machine.step.value:.3g}"
    )
