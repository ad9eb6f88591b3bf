"""Modules and names of earlier releases that have moved or were renamed. The old ones stay importable."""

from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final

MOVED: Final[dict[str, dict[str, str]]] = {
    "assemble.before": {
        "engine.assemble.data.resume": (
            "Before=ResumeInfo NOTHING=NEW_RUN known_before=read_resume_info may_be_away=allows_absent_sites"
        )
    },
    "assemble.linked": {"sites.data.alignment": "Linked=AlignedTables linked=align_tables"},
    "assemble.pace": {"engine.assemble.scheduler": "buffer_of=buffer_size make_pace=in_virtual_time"},
    "assemble.site": {"engine.assemble.context": "Site=RunContext make_site=make_context"},
    "collectives.sparse.largest": {
        "collectives.sparse.global_topk": "Largest=GlobalTopK gathered=allgather_selected"
    },
    "collectives.world": {"collectives.cluster_model": "World=ClusterModel"},
    "comm.attendance": {
        "comm.stall_detector": (
            "Attendance=StallDetector GLANCE=CHECK_INTERVAL SAY_AFTER=WARN_AFTER WAITS=REPORT_AFTER "
            "attend=start_stall_detector"
        )
    },
    "comm.measured": {"comm.measurement_cache": "KeptAnswer=CachedMeasurement slowest=max_over_ranks"},
    "comm.tls.parcels": {"sites.tls.serialization": "packed=pack_fields unpacked=unpack_fields"},
    "config.pairing": {
        "config.compatibility": ("problems_of=check_config problems_of_counts=check_party_counts")
    },
    "counter": {"core.rng": ""},
    "data.linked": {
        "tables.vertical_table": ("LinkedRows=AlignedRows LinkedTable=VerticalTable alike=normalise_id")
    },
    "data.picture": {"data.splits.label_distribution": ""},
    "data.recipe": {
        "tables.preprocessing.preprocessor": "Recipe=Preprocessor",
        "tables.preprocessing.categories": (
            "answers=are_yes_no meaning=category_normaliser order_of=sorted_categories"
        ),
    },
    "data.tables.form": {
        "tables.readers.layout": ("Form=TableLayout find_form=detect_layout is_beside=is_blank_or_comment")
    },
    "data.tables.opening": {"tables.readers.typed": "", "tables.readers.formats": ""},
    "data.tables.separated": {
        "tables.readers.delimited": "open_separated=open_delimited read_separated=read_delimited"
    },
    "data.tables.words": {"tables.readers.type_inference": "Words=UntypedColumn"},
    "data.told": {"tables.preprocessing.column_summary": "Told=ColumnSummary"},
    "exchange.common": {"exchange.shared_indices": "CommonElements=SharedIndices"},
    "exchange.elements": {
        "exchange.personal_sparsity": ("OwnElements=PersonalSparsifier Unsent=LocalResidualSparsifier")
    },
    "formats": {
        "checkpoint.migrations": (
            "Checkpoint=MigratableSnapshot MEANT_BY_NULL=LEGACY_NULL_VALUES Step=Migration "
            "checkpoint_of_today=migrate_checkpoint config_of_today=migrate_config "
            "require_known=require_known_format unsaid_format=infer_format"
        )
    },
    "models.small_weights": {"models.int8": "make_small=quantize_int8"},
    "optimizers.late": {
        "optimizers.onebit.late_gradients": "noted=reported_late_elements say_late=warn_late_elements"
    },
    "engine.assemble.models.splitting": {"engine.assemble.models.splits.choice": ""},
    "engine.assemble.models.stages": {
        "engine.assemble.models.memory": "",
        "engine.assemble.models.splits.backward": "backward_of=pipeline_backward",
        "engine.assemble.models.splits.party_ranks": "",
        "engine.assemble.models.splits.separable_loss": "require_apart=require_separable_loss",
        "engine.assemble.models.splits.traced": "",
    },
    "parallel.picture": {"parallel.display": "Shown=TimelineEntry"},
    "parallel.proof": {"parallel.traced.trace_check": "require_same=require_same_gradients"},
    "parallel.shards": {"parallel.traced.tensor_parallel": "Apart=ShardedValue"},
    "parallel.shares": {"parallel.traced.loss_weights": ""},
    "prediction.picture": {"cluster.prediction.display": "growth_of=growth_table table_of=forecast_table"},
    "privacy.budget": {"released.privacy_budget": ""},
    "privacy.integers": {"privacy.fixed_point": "Integers=FixedPoint"},
    "privacy.intersection": {"privacy.psi": "common=intersect"},
    "privacy.schemes": {"privacy.homomorphic": "Scheme=HomomorphicScheme"},
    "privacy.steps": {"privacy.dp_sgd": "", "privacy.per_sample": ""},
    "report.pace": {"engine.report.staleness": "who_when=training_timeline"},
    "resilience.behind": {"checkpoint.rejoin": "read_behind=read_for_rejoin"},
    "resilience.survival": {"released.survival": ""},
    "rounds.agreed": {"engine.rounds.global_model": "AgreedRounds=GlobalModelRounds"},
    "rounds.ahead": {"engine.rounds.asynchronous.overlap": "Ahead=OverlapScheduler"},
    "rounds.apart": {"engine.rounds.asynchronous.push_pull": "Apart=PushPullExecutor Legs=Pulls"},
    "rounds.aside": {
        "engine.rounds.asynchronous.background": "Aside=BackgroundTrainer Done=BackgroundResult"
    },
    "rounds.balance": {"engine.callbacks.balancing": "Balance=LoadBalancing Placement=PartyPlacement"},
    "rounds.clock": {"engine.rounds.deadline": "Clock=RoundDeadline"},
    "rounds.distil": {"engine.callbacks.distillation": "Distiller=Distillation"},
    "rounds.goal": {"engine.callbacks.early_stopping": "Goal=EarlyStopping"},
    "rounds.kept": {"engine.rounds.rollback": "Kept=PartyStateRollback"},
    "rounds.live": {"engine.rounds.asynchronous.realtime": "Live=RealTimeScheduler"},
    "rounds.pace": {
        "engine.rounds.asynchronous.virtual_time": (
            "Asynchronous=VirtualAsynchronous Bounded=VirtualSSP Pace=ArrivalScheduler "
            "Synchronous=VirtualSynchronous Times=Durations Version=Arrivals"
        )
    },
    "rounds.prune": {"engine.callbacks.pruning": ""},
    "rounds.pupil": {"engine.rounds.student": "Pupil=StudentTrainer"},
    "strategies.earlier": {
        "strategies.legacy": ("agreed=adapt_global_strategy decentralised=adapt_gossip_strategy")
    },
    "training.chances": {"training.evaluation.binary_metrics": "area=auroc counts_of=log_odds_histogram"},
}
"""For each old module: the modules that hold its contents now, each with its renamed names as OLD=NEW."""

RENAMED: Final[dict[str, str]] = {
    "engine.assemble.exchanges.gossip": "stall_notices=gossip_notices",
    "engine.assemble": "Site=RunContext make_site=make_context",
    "sites.export.apply": "Scores=Predictions scores_of=to_predictions",
    "engine.assemble.parts": (
        "find=import_function no_rows=empty_batch personal_of=personal_patterns takes=has_parameter"
    ),
    "engine.assemble.training.work": "steps_of_each=steps_per_party",
    "compression.backends.backend": "Checked=CheckedBackend",
    "compression.backends.bits": "Bits=BitKernels",
    "compression.backends.chunks": ("Chunks=ChunkKernels LONGEST=MAX_CHUNK_SIZE sent=selected_count"),
    "compression.backends.cupy_launcher": "OLDEST=MIN_COMPUTE_CAPABILITY",
    "compression.backends.signature": "Kept=NextResidual Take=AsBackendArray eighths=bitmask_bytes",
    "compression.backends.sparse": "Sparse=SparseKernels",
    "cluster.slurm.allocation": "Request=AllocationRequest settle=resolve_request",
    "cluster.slurm.defaults": "Site=ClusterDefaults read_site=read_cluster_defaults",
    "cluster.slurm.script": "NUMBER=JOB_ID_FILE",
    "cluster.slurm.commands": (
        "Job=SlurmJob Nodes=NodeGroup ask=run_slurm_command end=cancel_job said=command_message "
        "seconds=parse_time_limit"
    ),
    "cluster.slurm.submit": "send=submit_job try_out=warn_if_unschedulable",
    "cluster.slurm.sweep": "ALONE=SINGLE_RUN Task=SweepTask",
    "bench.accuracy": "BARS=TARGETS Found=RunResults",
    "bench.collectives.records": "PAYS=BREAK_EVEN",
    "bench.convergence": "BARRED=WITH_TARGET POINTS=MARGIN",
    "bench.gossip.digits": "ABOVE=CORRECTED_MARGINS",
    "bench.kernels.cases": "Machine=KernelTarget",
    "bench.language": "SECONDS=STEP_SECONDS WAYS=METHODS",
    "bench.memory": "BAR=TARGET",
    "bench.pace": "KEPT=THROUGHPUT_TARGET VIRTUAL=VIRTUAL_TIME_TARGET",
    "bench.parallel.pipelines": "torchs=torch_step_seconds",
    "bench.prox": "END=LOSS_TARGET SPREAD=SPREAD_TARGET",
    "bench.robust": "LIARS=ATTACKERS LIES=ATTACKS",
    "bench.scaling.sweep": "Table=SweepResults",
    "bench.startup": "BAR=TARGET",
    "bench.step.ranks": "Found=StepTiming",
    "bench.strategies": "BAR=TARGET",
    "collectives": "TwoLevel=HierarchicalAllreduce TwoLevels=NodeSumCompression",
    "collectives.agreement": ("Facts=CallSignature compare=handshake difference=describe_mismatch"),
    "collectives.collective": "Lane=CollectiveQueue for_rank=with_thread_context",
    "collectives.compressed": "Call=CollectiveCall",
    "collectives.compressed_sum": "weigh=scale_by_share",
    "collectives.cost": "agreement=handshake_seconds",
    "collectives.dense.algorithm": "kept_if_it_fails=keep_alive_on_error",
    "collectives.dense.hierarchical": "TwoLevel=HierarchicalAllreduce",
    "collectives.dense.ring": "Course=RingPlan",
    "collectives.formulas": "union=expected_union_size",
    "collectives.host_rounded_coder": "RotatedCoder=HostRoundedCoder",
    "collectives.intranode": "Common=SharedBuffers make_common=make_shared_buffers",
    "collectives.messages": "Arrival=PendingPayload others=other_ranks",
    "collectives.node_sum": "TwoLevels=NodeSumCompression",
    "collectives.sparse.scheme": ("Load=SparseCall Scheme=SparseScheme sound=require_finite_parts"),
    "collectives.sparse.split": "Split=SplitScheme",
    "collectives.sparse.vector": ("added=sum_vectors growth_of=growth_exponent joined=concat_vectors"),
    "comm.buffers": ("NUMBERS=NUMERIC_KINDS UNLIKE=MISMATCH_HINT unusable=unusable_buffer_error"),
    "comm.consortium": "prove=verify_shared_key",
    "comm.horovod.engine": "failed=horovod_error",
    "comm.mpi.operations": ("DEATHS=RANK_FAILURE_ERRORS Length=ExpectedLength in_parts=with_displacements"),
    "comm.runtime": "HEARS_OF_DEATHS=FAULT_TOLERANT_TRANSPORTS",
    "comm.threads.hub": "Pending=HubRequest Shelf=WindowMemory",
    "sites.tls.hub": (
        "AGAIN=RETRY_SECONDS DistantHub=RemoteHub PATIENCE=CONNECT_TIMEOUT framed=frame_message"
    ),
    "sites.tls.keys": "context=tls_context",
    "comm.transport": (
        "Calls=CallCounters KNOWN=CALLS_BY_GROUP Repeated=RepeatedAllreduce Several=RequestGroup "
        "naps=backoff_delays"
    ),
    "compression.arrays": ("brought=move_like place=describe_location together=require_same_device"),
    "compression.codec": "faded=apply_decay keep_rest=encode_with_residual",
    "compression.indices": "most_bytes=max_index_bytes usual_bytes=expected_index_bytes",
    "compression.limits": "Limited=ValidatedOptions",
    "compression.randomk": "chosen=random_indices",
    "compression.reading": "parts_of=validated_parts",
    "compression.sparse": "reading_of=sparse_reading",
    "compression.specs": "Selection=SparsitySpec",
    "config.exchange": "Base=BaseGraphSection",
    "config.load": "change=apply_overrides",
    "config.privacy": "PrivateSteps=DpSgdSection",
    "config.torch_names": "nearest=did_you_mean",
    "config.training": "Cocoa=CocoaSection Towers=TowersSection",
    "config.yaml_loader": "Free=AnyValue Written=NumberWithText",
    "data": "coded_apart=label_offset_warnings",
    "tables.datasets": "matching=matching_files",
    "data.fingerprint": "Facts=Fingerprint",
    "data.local": ("at_hand=with_parties_loaded coded_apart=label_offset_warnings"),
    "tables.preprocessing.prepare": (
        "SumUp=SumOverSites Tell=GatherJson Unprepared=RawSiteTables together=fit_preprocessing"
    ),
    "data.splits.rows": "Dealt=SlicedRows Sampled=SampledRows",
    "tables.readers": "read_separated=read_delimited",
    "tables.readers.cells": "numbers=parse_numbers",
    "tables.readers.names": ("as_named=display_names is_number=is_id_name plain=normalise_name"),
    "tables.readers.raw": "Known=KnownType Order=DateOrder",
    "tables.readers.table": "Place=CellLocator numbering=describe_id_values",
    "tables.readers.text": "Text=TextFile",
    "exchange": "Mixed=ExchangeResult",
    "exchange.exchange": "Exchanging=PendingExchange Mixed=ExchangeResult",
    "exchange.gossip": "Mixing=PendingMixing",
    "exchange.outbox": (
        "Facts=RoundTotals names_everywhere=gather_party_ids share_facts=gather_round_totals"
    ),
    "exchange.secure": "FEWEST=MIN_SECURE_PARTIES",
    "gossip.columns": ("Columns=SegmentMixer UNASKED=MAX_UNCHECKED_BYTES beside_neighbours=bind_short_row"),
    "gossip.encoded": "Arrivals=IncomingPayloads",
    "gossip.pairwise_service": "Service=AveragingService",
    "gossip.routes": "REMEMBERED=MAX_CACHED_MATRICES",
    "gossip.steps": (
        "normal_share=gaussian_energy_share reach_of=stable_step_factor "
        "usual_eta=default_squeeze_step usual_gamma=default_choco_step"
    ),
    "horovod.combine": "Options=ReduceOptions sum_up=allreduce_into",
    "horovod.engine": "FOR_ABSENT=JOINED_HANDLERS",
    "horovod.gossip": "Parameters=ParameterMixer trained=trainable_parameters",
    "horovod.gradients": "Gradients=GradientReducer",
    "horovod.reduce": "absent_from_allreduce=allreduce_zeros_after_join",
    "horovod.request": "Request=CollectiveRequest",
    "horovod.tensors": "described=shape_facts plain=detached",
    "horovod.world": "World=HorovodWorld",
    "comm.launch.horovodrun": (
        "Given=HorovodrunOptions Option=OptionTranslation take=extract_horovodrun_options"
    ),
    "comm.launch.job": "Job=MpirunJob",
    "comm.launch.liveness": "named=format_ranks sign_lost=report_dead_ranks",
    "comm.launch.watchdog": "runs=is_running",
    "core.limits": "Whole=NonNegativeInt",
    "models": "Ensemble=EnsembleModule",
    "models.checks": "Trial=TrialResult try_out=trial_forward",
    "models.ensemble": ("Ensemble=EnsembleModule ballot=member_contribution verdict=combine_contributions"),
    "cluster.netlab.lab": "end=remove_lab",
    "cluster.netlab.namespaces": (
        "Layout=LabLayout run_whole=run_in_pid_namespace why_not=unavailable_reason"
    ),
    "optimizers.buckets": "Leaving=BucketWait Tuning=BucketSizeTuner cut=pack_buckets",
    "optimizers.local": (
        "ranks_with_other=ranks_differing_from_root require_one_start=require_identical_models"
    ),
    "optimizers.neighbours": "Neighbours=NeighbourGossip",
    "parallel.traced.batchnorm": (
        "Found=BatchMoments Running=RunningStatistics Statistics=DeferredBatchNormStatistics"
    ),
    "parallel.traced.cut": ("Part=StageGraph layers_by_hand=layers_at_cuts parts_of=compile_stages"),
    "parallel.traced.links": "Parcel=MessageKey",
    "parallel.traced.operations": (
        "Context=PassContext WEIGHTS_LATER=DEFERRED_WEIGHT_GRADIENTS WHOLE_BATCHES=DEFERRED_BATCHNORM"
    ),
    "parallel.traced.plan": "Options=PipelineOptions keeps_little=recomputes_activations",
    "parallel.traced.samples": (
        "by_sample=find_batched_inputs size_of=batch_symbols sizes_of=microbatch_sizes"
    ),
    "parallel.traced.schedule": "Kind=TaskKind",
    "cluster.prediction.forecast": "Round=RoundForecast",
    "cluster.prediction.job": "Job=Workload job_of=workload_of",
    "cluster.prediction.machine": "joined=average_machines",
    "cluster.prediction.simulate": "Outcome=SimulationResult",
    "privacy.masks": "Stream=KeyStream agree=derive_shared_key",
    "privacy.member": ("Public=PublicKeys SEALED=SEALED_SHARES_BYTES left_over=unmasking_streams"),
    "privacy.shamir": "weights_at=lagrange_coefficients",
    "engine.report.canvas": ("thinned=downsample whole_rounds=integer_ticks write_picture=save_figure"),
    "engine.report.comparison": "near=baseline_requirement",
    "engine.report.drawing": "MOST_NAMED=MAX_LABELLED_NODES",
    "engine.report.groups": "CHOSEN=AUTOMATIC_KEYS Group=RunGroup short=short_key",
    "engine.report.roofline": "Limits=RoundCost",
    "sites.report.audit_summary": "accounts=read_audit_logs",
    "exchange.robust.attack": "Broken=NanAttack LIES=UPDATE_FORGERIES",
    "engine.rounds.selection": "likely=optimal_probabilities",
    "engine.rounds.vertical": "Apart=LocalColumns",
    "engine.rundir": "continued=config_for_resume how_to_go_on=resume_hint",
    "core.slots": ("Constant=ConstantBuffer Share=ModelShare Whole=UnsplitShare fitting_input=cast_input"),
    "core.state": (
        "part_of=substate part_of_parties=party_substates parties_together=flatten_party_states "
        "together=flatten_state"
    ),
    "strategies": "Local=LocalWorkResult",
    "strategies.decentralised": "Local=LocalWorkResult rows_of=allocate_mixed_buffers",
    "strategies.dual": "Walking=OffsetStrategy held=proximal_dual_hook",
    "strategies.fedasync": "AGES=STALENESS_DISCOUNTS",
    "strategies.specs": ("AgreedSpec=GlobalModelSpec MixedSpec=GossipSpec Spec=StrategySpec"),
    "strategies.streams": "Local=PartyModel cut=split_into_fragments",
    "gossip.topology.hierarchy": (
        "contracted=contract_to_groups expanded=expand_to_nodes remaining=restrict_groups"
    ),
    "training.executors.auto": (
        "Choice=ExecutorChoice choose=measure_fastest_executor steps_a_second=measure_steps_per_second"
    ),
    "training.cohort": "Drawn=RandomCohort Listed=FixedCohort",
    "training.context": "serving=with_round",
    "training.executor": "Corrected=GradientHook rows_of=starting_rows",
    "training.executors.group": "width_of=padded_width",
    "training.objectives.losses": "Balanced=BalancedCrossEntropy",
    "training.evaluation.measure": "share_of=rank_sample_indices table_of=score_terms",
    "training.optim": "unmoved=preserve_values",
    "training.optimizer_state": (
        "moved_by=parameter_counts numbers_kept=state_elements_per_parameter "
        "remembered=extract_optimizer_state remind=load_optimizer_state"
    ),
    "training.evaluation.targets": "record_of=target_metrics sums_of=target_statistics",
    "training.executors.whole_gradient": "standing=frozen_epoch",
}
"""For each module, by its current path: its renamed names as OLD=NEW."""


class MovedModules:
    """An import finder and loader for the old paths in ``MOVED``. New modules are imported on first use."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not fullname.startswith("hpc_fl.") or fullname.removeprefix("hpc_fl.") not in MOVED:
            return None
        return ModuleSpec(fullname, self)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        """Make the module forward attribute lookups to its successors."""
        successors = MOVED[module.__name__.removeprefix("hpc_fl.")]

        def find(name: str) -> Any:
            # Names such as __path__ must not be forwarded: they describe this module to the import system.
            if not name.startswith("__"):
                for path, renamed in successors.items():
                    current = dict(pair.split("=") for pair in renamed.split()).get(name, name)
                    successor = import_module(f"hpc_fl.{path}")
                    if hasattr(successor, current):
                        return getattr(successor, current)
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

        vars(module)["__getattr__"] = find
