"""The former paths of packages and modules that have moved whole. Each imports the module itself."""

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Final

_REGROUPED: Final[dict[str, dict[str, str]]] = {
    "": {
        "checkpoint": "migrations",
        "cluster": "doctor netlab prediction",
        "comm": "launch",
        "compression": "backends",
        "core": "flat forward limits multidevice rng slots state telemetry versions",
        "engine": "assemble federation metrics report rounds rundir session",
        "exchange": "robust",
        "gossip": "topology",
        "sites": "policy",
    },
    "assemble": {
        "engine.assemble.data": (
            "data_privacy in_memory local_parties online parties party_data resume stores"
        ),
        "engine.assemble.exchanges": (
            "aggregation codec exchange exchange_context gossip opened paired secure transforms"
        ),
        "engine.assemble.models": "devices fit footprint kept_module memory model stages",
        "engine.assemble.training": "dp_sgd evaluation executor loss masked_sums student work",
        "sites.data": "alignment preprocess site_checks site_settings",
        "sites.export": "apply coefficients",
        "sites.scores": "site_scores",
    },
    "comm": {
        "elastic": "membership",
        "sites": "tls",
    },
    "data": {
        "data.builtin": "embedded images synthetic text",
        "data.loading": "loader loader_options reading seeded workers",
        "data.splits": "label_distribution party_test rows split",
        "data.stores": "augment on_demand parties streams",
        "tables": "array_files file_reader site_files vertical_table",
        "tables.checks": "column_warnings identifier_names identifiers screening site_comparison",
        "tables.preprocessing": (
            "anonymous_union categories column_rules column_summary declared fitting joint_columns "
            "prepare profile training_table"
        ),
    },
    "optimizers": {
        "optimizers.buckets": "bucket",
        "optimizers.diloco": "across_islands island journal local_shard",
        "optimizers.onebit": "late_gradients master_weights moments zero_one_adam",
    },
    "parallel": {
        "parallel.traced": (
            "aliases batch_sizes batchnorm capture cut failures independence links loss_check loss_trace "
            "loss_weights messages microbatches operations ownership parameter_writes pipeline placement "
            "plan planner profile python_state randomness remote restoring retrace rewrite samples schedule "
            "shapes snapshots split stage standard_losses tensor_parallel trace_check"
        ),
    },
    "policy": {
        "engine.agreement": "conflict privacy_requests",
    },
    "report": {
        "sites.report": "site_page",
    },
    "resilience": {
        "checkpoint.split": (
            "original_parameters rank_layout remote resharding split_state unrecorded_split whole_module"
        ),
        "elastic": "commit failures replicas rescue scripts tensor_messages",
    },
    "rounds": {
        "engine": "callbacks",
    },
    "rounds.callbacks": {
        "sites.scores": "score_sharing",
    },
    "session": {
        "sites.report": "site_report",
    },
    "training": {
        "sites.scores": "coarse_scores masking",
        "training.batching": "batches feed rows upload",
        "training.evaluation": (
            "auroc_interval binary_metrics ensemble evaluate measure pooling scores targets user_metrics"
        ),
        "training.executors": "auto batched cocoa graph group hogwild loop rewrite svrg whole_gradient",
        "training.objectives": "losses objective probe target_shapes",
    },
}
"""For each former package, "" being hpc_fl itself: the packages that have taken in its members."""

PATHS: Final[dict[str, str]] = {
    **{
        f"{old}.{member}".lstrip("."): f"{new}.{member}"
        for old, homes in _REGROUPED.items()
        for new, members in homes.items()
        for member in members.split()
    },
    "batch": "cluster.slurm",
    "batch.slurm": "cluster.slurm.commands",
    "collectives.dense.twolevel": "collectives.dense.hierarchical",
    "collectives.rotated_coder": "collectives.host_rounded_coder",
    "collectives.sign_batch": "collectives.row_coders",
    "collectives.two_levels": "collectives.node_sum",
    "comm.membership.protocol": "comm.membership_protocol",
    "config.numbers": "config.yaml_loader",
    "core.output_paths": "core.outputs",
    "data.files": "tables.datasets",
    "data.preprocessing": "tables.preprocessing.preprocessor",
    "data.tables": "tables.readers",
    "ddp.loss_scale": "optimizers.loss_scale",
    "ddp.side_streams": "optimizers.side_streams",
    "ddp.use_watch": "optimizers.use_watch",
    "exchange.swing": "exchange.oscillation",
    "gossip.neighbor_allreduce": "gossip.neighbors",
    "optimizers.bucket_reductions": "optimizers.buckets.reductions",
    "optimizers.diloco_state": "optimizers.diloco.state",
    "optimizers.elastic_diloco": "optimizers.diloco.elastic",
    "optimizers.island_exchange": "optimizers.diloco.exchange",
    "optimizers.island_phases": "optimizers.diloco.phases",
    "optimizers.island_streams": "optimizers.diloco.streams",
    "optimizers.island_training": "optimizers.diloco.trained_parameters",
    "optimizers.island_votes": "optimizers.diloco.votes",
    "optimizers.parties.local_work": "optimizers.diloco.local_work",
    "optimizers.onebit_adam": "optimizers.onebit.adam",
    "optimizers.onebit_lamb": "optimizers.onebit.lamb",
    "policy.keys": "config.scopes",
    "report.sites": "sites.report.audit_summary",
    "resilience": "checkpoint",
    "resilience.checkpoint": "checkpoint.store",
    "resilience.elastic": "elastic.loop",
}
"""The current path of each former one, without ``hpc_fl.``. A package's entry also covers its modules."""


def current_path(name: str) -> str:
    """Return the current name of the module ``name``, by the longest of its prefixes that has moved."""
    top, *parts = name.split(".")
    if top == "hpc_fl":
        for end in range(len(parts), 0, -1):
            if (new := PATHS.get(".".join(parts[:end]))) is not None:
                return ".".join([top, new, *parts[end:]])
    return name


class FormerPaths:
    """An import finder and loader that makes a former path a second name of the current module.

    Both names are one object, so pickles, ``isinstance`` and patched attributes work through either.
    """

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        current = current_path(fullname)
        if current == fullname or (spec := find_spec(current)) is None:
            return None
        return ModuleSpec(fullname, self, is_package=spec.submodule_search_locations is not None)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        """Replace the empty module by the current one, which the import then returns."""
        sys.modules[module.__name__] = import_module(current_path(module.__name__))
