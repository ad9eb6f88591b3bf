"""Describes a run by topic, for its header, its report and its log."""

from __future__ import annotations

from collections.abc import Mapping

import torch

from hpc_fl.compression.defaults import describe_signs
from hpc_fl.compression.four_bits import short_name
from hpc_fl.engine.assemble.context import RunContext
from hpc_fl.engine.plan.algorithm import Algorithm
from hpc_fl.engine.plan.training.loss import loss_name
from hpc_fl.engine.rundir import NAMED_PARTIES
from hpc_fl.errors import few
from hpc_fl.training.executors.loop import LoopExecutor


def describe_run(context: RunContext) -> dict[str, str]:
    """Return short descriptions of the run's data, model and methods, by topic."""
    config = context.config
    choice = context.executor_choice
    return {
        **{
            topic: text
            for feature in context.features
            for topic, text in feature.header_lines(context).items()
        },
        "data": str(context.parties),
        "partition": _describe_partition(context),
        "model": type(context.model.module).__name__ if context.own_model else config.model.name,
        **_describe_loss(context),
        "strategy": config.strategy.name,
        "codec": describe_codec(context.algorithm),
        **({} if config.exchange.secure is None else {"aggregation": "secure"}),
        **_describe_split(context),
        "executor": f"{choice.name} ({'; '.join(filter(None, (choice.reason, choice.remark)))})",
        **({"placement": str(context.training_placement)} if context.world.size > 1 else {}),
        "transport": context.transport.name,
        "device": ", ".join(map(str, context.model.devices)),
        "threads": str(torch.get_num_threads()),
    }


def header_of(context: RunContext, description: Mapping[str, str]) -> dict[str, str]:
    """Shorten a run's ``description`` to what its user can act on. The report and the log have all of it."""
    threads = torch.get_num_threads()
    choice = context.executor_choice
    header = {
        **description,
        "codec": describe_codec(context.algorithm, brief=True),
        "executor": f"{choice.name} ({choice.remark})" if choice.remark else choice.name,
        "device": f"{description['device']}, {threads} thread{'' if threads == 1 else 's'}",
    }
    hidden = {"placement", "threads"}
    if header["codec"] == "identity":
        hidden.add("codec")
    if header["executor"] == LoopExecutor.name:
        hidden.add("executor")
    if context.world.size == 1:
        hidden.add("transport")
    return {topic: text for topic, text in header.items() if topic not in hidden}


def _describe_partition(context: RunContext) -> str:
    if context.config.data.local and context.parties.linked is None:
        return "each rank's own"
    if NAMED_PARTIES in (context.parties.facts or {}):
        return "as given"
    name = str(context.config.partition.name)
    return f"{name} ({context.parties.coverage})" if context.parties.coverage else name


def _describe_loss(context: RunContext) -> dict[str, str]:
    if context.config.training.loss != "auto" or not context.config.calls_model:
        return {}
    return {"loss": loss_name(context.work.loss)}


def _describe_split(context: RunContext) -> dict[str, str]:
    if context.stages is None or context.config.parallel.total == 1:
        return {}
    return {"split": context.stages.describe()}


def describe_codec(algorithm: Algorithm, *, brief: bool = False) -> str:
    """Return the codec's name and how the run applies it. The header and ``hpc-fl plan`` are ``brief``."""
    name = short_name(algorithm.configured)
    if algorithm.is_codec_idle:
        return f"{name} (encodes nothing on one rank)"
    codec = algorithm.codec
    remarks = []
    if codec.spec.has_rotated_form or codec.rotates:
        remarks.append(describe_signs(codec.options()))
    elif ratio := codec.options().get("ratio"):
        remarks.append(f"{100 * ratio:g}% of the elements")
    if algorithm.starts_ahead and not brief:
        remarks.append("step-ahead")
    elif codec.spec.coarse and not brief:
        remarks.append(f"no step-ahead, because {algorithm.why_not_ahead}")
    if algorithm.exact:
        remarks.append(f"float32 for {few(sorted(algorithm.exact), 3)}")
    if algorithm.why_codec:
        remarks.append(algorithm.why_codec.removeprefix(f"{name}: "))
    return f"{name} ({'; '.join(remarks)})" if remarks else name
