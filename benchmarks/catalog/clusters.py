"""The benchmarks of split models and faults."""

from collections.abc import Mapping
from typing import Final

from benchmarks.catalog.common import RANKS, SEEDS
from hpc_fl.bench.catalog.entry import RATE, ROUNDS, Benchmark

# fmt: off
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
}
# fmt: on
