"""The benchmarks of the accuracy and loss that ``train`` reaches."""

from collections.abc import Mapping
from typing import Final

from benchmarks.catalog.common import CONFIG, FASHION, RANKS, SEEDS
from hpc_fl.bench.catalog.entry import FIGURE, RATE, ROUNDS, Benchmark

# fmt: off
BENCHMARKS: Final[Mapping[str, Benchmark]] = {
    "compression": Benchmark(
        "The accuracy that 1-bit and top-k cost each strategy, against its dense run.",
        25, "tasks=regression strategies=fedavgm optimizers=SGD codecs=onebit seeds=0 rounds=30", {
        "tasks": (
            "fashion,characters,regression",
            "Tasks. Also factors, pooled, physical, siren, surrogate, normed, adapters, raw, separable, "
            "table, and the pretrained resnet and minilm.",
        ),
        "strategies": (
            "fedavg,fedavgm,fedadam,diloco,fedyogi,fedadagrad,fedprox,fednova,scaffold,feddyn,admm,easgd,"
            "ditto,fedsgd",
            "Strategies. Tasks that are judged by their loss run only the first four.",
        ),
        "optimizers": ("SGD,Adam", "Local optimisers."),
        "codecs": ("onebit,qtopk,topk", "Codecs to compare with dense. Also unrotated, fourbit, bf16."),
        "rounds": ("120", "Lengths of the runs."),
        "steps": ("", "Numbers of local steps in a round (default: each task's own)."),
        "ranks": ("4", "Numbers of ranks, each of which hosts one party."),
        "nodes": ("1", "Nodes that the ranks are on. Several compress in two levels."),
        "seeds": SEEDS,
        "jobs": (None, "Concurrent runs (default: one for each core)."),
        "fashion": FASHION,
    }),
    "panel": Benchmark(
        "The accuracy and the warnings of compression's defaults, against the last release.",
        15, "rows=physical,raw draws=0-2 codecs=onebit seeds=0", {
        "rows": (None, "Fixed rows (default: all, unless draws are given)."),
        "draws": (None, "Seeds of drawn runs, such as 100-199 (default: 0-99, unless rows are given)."),
        "codecs": (None, "Codecs besides dense (default: onebit,qtopk, and fourbit in the draws)."),
        "seeds": (SEEDS[0], "Seeds of the rows, one run for each."),
        "baseline": (None, "Recorded scores to compare with, or empty (default: the last release's)."),
        "record": ("", "Write the scores to this file, as a later baseline."),
        "jobs": (None, "Concurrent runs (default: one for each core)."),
        "fashion": FASHION,
    }),
    "accuracy": Benchmark("Test accuracy of the example configurations.", 3, "case=digits seeds=0 ranks=2", {
        "case": ("digits,breast_cancer", "Configurations to train."),
        "configs": (None, "Their folder (default: configs/ of the source checkout)."),
        "seeds": SEEDS,
        "rounds": ("", "Rounds of each run (default: 30)."),
        "ranks": ("4", RANKS[1]),
    }),
    "convergence": Benchmark(
        "Accuracy with compressed updates, against dense updates.", 6, "codec=onebit seeds=0 rounds=20", {
        "codec": (
            "topk10,topk1,onebit",
            "Codecs; also fp16, bf16, randomk10, threshold, signsgd, qsgd4, ternary, lowrank4 and chain.",
        ),
        "config": CONFIG,
        "seeds": SEEDS,
        "rounds": ("100", ROUNDS),
        "ranks": RANKS,
    }),
    "strategies": Benchmark(
        "Rounds to an accuracy on non-IID data, against FedAvg.",
        40, "strategy=scaffold skew=0.1 seeds=0 rounds=20", {
        "strategy": (
            "fedavg,fedprox,scaffold,fednova,feddyn,admm,easgd,fedavgm,fedadam,distil,ensemble",
            "Strategies to compare.",
        ),
        "skew": ("0.1,0.5,100", "Dirichlet alphas of the partition."),
        "accuracy": ("95", "Test accuracy to reach, in per cent."),
        "rounds": ("60", "Maximum rounds of each run."),
        "seeds": SEEDS,
        "ranks": RANKS,
        "figure": FIGURE,
    }),
    "language": Benchmark(
        "DiLoCo and its variants, against an allreduce in every step.", 40, "case=quality rounds=3 seeds=0", {
        "case": (
            "quality,link,encode",
            "Test loss; compute share on slow links (needs root); kernel time. Also sweep, which takes hours "
            "with all trials: test loss by optimiser settings and model size.",
        ),
        "rounds": ("150", "quality and sweep: rounds of 30 steps."),
        "trial": (
            "step,step-lr0.01,step-lr0.04,step-inner,diloco,diloco-outer,diloco-inner,diloco-tuned,chunks,"
            "chunks-inner,chunks-keep256,chunks-decay",
            "sweep: settings to train with. The best of those named step is the baseline.",
        ),
        "width": ("32", "sweep: widths of the decoder, in multiples of 4."),
        "results": ("runs/language-sweep", "sweep: the results folder. Runs that it has are not repeated."),
        "seeds": SEEDS,
        "figure": FIGURE,
        "rate": ("20mbit", RATE[1]),
        "delay": ("25", "link: one-way latency in milliseconds."),
        "n": ("25000000", "encode: buffer size in elements."),
    }),
    "prox": Benchmark("FedProx on its paper's synthetic data, against FedAvg.", 12, "rounds=10 seeds=0", {
        "rounds": ("200", ROUNDS),
        "seeds": SEEDS,
        "ranks": RANKS,
        "mu": ("1", "Weight of the proximal term."),
    }),
    "robust": Benchmark(
        "Robust aggregation with 3 Byzantine parties of 10.", 10, "alpha=100 rounds=10 lie=inner_product", {
        "alpha": ("100,0.5", "Dirichlet alphas of the partition."),
        "rounds": ("30", ROUNDS),
        "seeds": ("0", SEEDS[1]),
        "rule": (
            "mean,median,trimmed_mean,geometric_median,krum,multi_krum,norm_bound,centred_clipping",
            "Aggregation rules.",
        ),
        "lie": ("sign_flip,gaussian,label_flip,a_little,inner_product,nan", "Attacks."),
    }),
}
# fmt: on
