"""The benchmarks of split models, faults and scaling."""

from collections.abc import Mapping
from typing import Final

from hpc_fl.bench.catalog.entry import RANKS, RATE, ROUNDS, SEEDS, TIMES, Benchmark, Options

# fmt: off
_BUCKET: Final[Options] = {
    "n": ("6553600", "Elements of the buffer (25 MB), rounded up to give all ranks equal parts."),
    "schemes": ("dense,onebit,topk,gossip", "Exchanges to record."),
}
_SCALING_CASES: Final[Mapping[str, Options]] = {
    "weak": {
        "codecs": ("identity,bf16,qsgd,onebit,signsgd,topk,randomk,ternary,lowrank", "Codecs to measure."),
        "samples": ("400", "Samples of each party."),
        "turns": ("7", "Timed pairs of rounds."),
    },
    "growth": {
        "hosts": ("2,4,8", "Sizes of the virtual cluster."),
        "n": ("2.5e6", "float32 elements. Other schemes get as many as send the same bytes."),
        "rate": ("50mbit", RATE[1]),
        "times": ("3", TIMES[1]),
        "schemes": ("ring,bf16", "Schemes of bench collectives that have a formula for their bytes."),
    },
    "parties": {
        "parties": ("1e6", "Simulated parties."),
        "cohort": ("1000", "Parties in each round."),
        "rounds": ("20", ROUNDS),
    },
    "memory": {
        "n": ("500e6", "Elements of the large 1-bit exchange."),
        "table": ("50e6", "Elements for the table of memory by scheme."),
        "schemes": ("", "Schemes of bench collectives in that table (default: all)."),
    },
    "size": {"n": ("105e6", "Elements of each rank's update."), "times": ("3", "Timed exchanges.")},
    "ranks": {
        "ranks": ("4,8,16,32,64,256,1024,4096", "Numbers of ranks, which are powers of two; 8 on each node."),
        **_BUCKET,
    },
    "replay": {
        "ranks": ("64,256,1024", "Numbers of ranks, which are powers of two; 8 on each node."),
        **_BUCKET,
        "gbit": ("10", "The rate of a node's link, in Gbit/s."),
        "latency_us": ("50", "The latency between two nodes, in microseconds."),
    },
    "real": {
        "processes": ("32", "The number of ranks."),
        "launchers": ("mpirun,torchrun", "The programs that start them."),
        "rounds": ("5", ROUNDS),
    },
    "sweep": {
        "config": ("", (
            "Your configuration file, also without config= (default: an MLP on synthetic data). "
            "Its keys can be set as for train: model=mine:network parallel.stages=2 exchange.levels=2."
        )),
        "scaling": ("strong,weak", "strong keeps the total of parties; weak keeps the parties per rank."),
        "ranks": ("", "Numbers of ranks (default: doubling up to the Slurm job's tasks, or the cores)."),
        "parties": ("2", "Parties per rank in weak scaling. If given, also the default of total."),
        "total": ("", "Parties in strong scaling (default: as configured; for the MLP, 4 per rank or 16)."),
        "params": ("1e6", "Approximate parameter counts of the MLP."),
        "codec": ("", "Values of exchange.codec (default: identity, fourbit, topk, onebit and your own)."),
        "collective": ("auto", "Values of exchange.collective."),
        "topology": ("", "Gossip graphs; none is allreduce (default: none, and the configured one or ring)."),
        "link": ("none", "Link rates of a virtual cluster, such as 1gbit; none uses plain mpirun."),
        "rounds": ("6", "Rounds of each run. The first is a warm-up."),
        "turns": ("1", "Runs of each point, of which the fastest counts. Raise it on a noisy machine."),
        "accuracy": ("0", "Also measure the time to this test accuracy, in per cent; 0 does not."),
        "machine": ("", "A file of hpc-fl probe, for the prediction (default: the links of each job)."),
        "csv": ("scaling.csv", "The results file. Points that it already has are skipped."),
        "plot": ("", "The figure's file, PNG, PDF or SVG; also figure= (default: beside the CSV file)."),
        "predict": ("1", "0 shows only the measured points."),
        "measure": ("1", "0 draws the last sweep in the CSV file again, on any machine."),
    },
}

BENCHMARKS: Final[Mapping[str, Benchmark]] = {
    "parallel": Benchmark(
        "Pipeline parallelism, against torch and an unsplit model.", 8, "case=piece,chain times=3", {
        "case": (
            "piece,memory,chain,torch,exchange,accuracy,untraced",
            "Against the unsplit model; peak memory; the partitioner's time; against "
            "torch.distributed.pipelining; concurrent exchange (needs root); multi-rank parties; "
            "the host's time without a trace (needs GPUs).",
        ),
        "stages": ("2", "Pipeline stages."),
        "microbatches": ("8", "Micro-batches of a step."),
        "depth": ("8", "Transformer blocks."),
        "batch": ("16", "Batch size."),
        "times": ("9", "Timed steps."),
        "layers": ("12", "untraced: blocks of GPT-2."),
        "n": ("5e6", "exchange: elements of each stage."),
        "rate": RATE,
        "rounds": ("30", ROUNDS),
        "seeds": SEEDS,
    }),
    "predict": Benchmark("Error of the cost model of hpc-fl predict.", 4, "points=4:20mbit times=1", {
        "points": ("4:20mbit,6:15mbit,8:10mbit", "Virtual clusters to predict, as HOSTS:RATE (needs root)."),
        "times": ("4", TIMES[1]),
    }),
    "preempt": Benchmark("Rounds lost to preemption, against an uninterrupted run.", 4, "times=6", {
        "times": ("30", "Number of preemptions."),
        "ranks": RANKS,
        "seed": ("0", "Seed of the preemption times."),
    }),
    "faults": Benchmark(
        "Elastic training under faults, against torchft and torchrun (needs root).",
        25, "case=schedule,fallback workload=scaffold,topk faults=28", {
        "case": (
            "schedule,fallback,recovery,overhead",
            "Correctness under many faults; the fallback to disk; time to recover; cost without faults.",
        ),
        "workload": (
            "fedavg,scaffold,topk,topk-replicate,onebit,onebit-replicate,gossip,diloco",
            "schedule: workloads.",
        ),
        "kind": (
            "kill,kill_rank0,second_kill,joiner_killed,freeze,hang,cut_link,cut_off,partition_3_1,"
            "partition_2_2,minority_with_store,full_disk,store_killed,store_and_worker_killed",
            "schedule: kinds of fault.",
        ),
        "faults": ("500", "schedule: faults, divided among the workloads."),
        "seed": ("0", "Seed of the faults' order, victims and moments."),
        "silence": ("500", "The value of elastic.silence, in milliseconds."),
        "times": ("7", "recovery: timed faults of each kind."),
        "calm": ("15", "recovery: seconds without faults for which a timeout of torchft must be stable."),
        "torchft": (None, "recovery: torchft's environment (default: that of scripts/install_torchft.sh)."),
        "turns": ("6", "overhead: runs of each side, with five timed rounds each."),
        "rate": RATE,
    }),
    "scaling": Benchmark("Time and memory as ranks, parties and models grow.", 12, "case=parties rounds=5", {
        "case": ("weak,growth,parties,memory,size,ranks", "Also sweep, replay, real; growth needs root."),
        "figure": ("", "A file for the plot of the cases ranks and replay, or else of sweep."),
    }, _SCALING_CASES),
}
# fmt: on
