"""The benchmarks of gossip and of compression in two levels."""

from collections.abc import Mapping
from typing import Final

from benchmarks.catalog.common import CONFIG, ENCODER, FASHION, SEEDS, TEXT, WORDNET
from hpc_fl.bench.catalog.entry import HOSTS, RATE, TIMES, WARMUP, Benchmark

# fmt: off
BENCHMARKS: Final[Mapping[str, Benchmark]] = {
    "gossip": Benchmark(
        "Gossip's accuracy and exchange time, against FedAvg and Horovod.",
        17, "where=digits,small case=ring seeds=0 rounds=20", {
        "where": ("digits,lab,small", (
            "Accuracy; time on the virtual cluster (needs root); 4 KB latency. "
            "Also defaults: the accuracy that each codec loses on Fashion-MNIST; "
            "strategies: the loss of each strategy with each codec on each graph, after 150 rounds; "
            "table: accuracy and bytes of allreduce and gossip; step: processor time of a round; "
            "adam: the loss of a decoder under gossip with AdamW; stragglers: time to an accuracy when "
            "ranks sleep; kernels: processor time of fused mixing; placement: neighbours on one rank."
        )),
        "case": (
            "fedavg,fedavg-equal,ring,exponential,iid-fedavg,iid-exponential,skewed,skewed-plain,tracking,"
            "quasi-global,choco-topk5,choco-topk1,choco-sign",
            "digits: comparisons to run.",
        ),
        "config": CONFIG,
        "seeds": SEEDS,
        "rounds": ("", "Rounds of each run (default: 100 for digits and stragglers, otherwise 30)."),
        "ranks": ("1", "digits: MPI ranks of each run."),
        "jobs": (None, "digits, defaults, stragglers: concurrent runs (default: one for each core)."),
        "fashion": (FASHION[0], "defaults, stragglers: folder of Fashion-MNIST's files."),
        "models": ("mlp,cnn", "defaults: models to train."),
        "partitions": ("dirichlet,iid", "defaults, stragglers: Dirichlet 0.1 or 0.3, and IID data."),
        "methods": (
            "fedavg,fedavg-1bit,fedavgm,ring,one-peer,exponential,quasi-global,quasi-global-1bit",
            "stragglers: methods to time. There are also fedavg-overlap and ring-overlap.",
        ),
        "rates": ("100,150,210,300,420", "stragglers: learning rates to try, in thousandths."),
        "sleep": ("200", "stragglers: median sleep after training, in ms."),
        "rtt": ("0", "stragglers: round trip between virtual hosts, in ms (needs root). 0 uses none."),
        "graphs": (
            "none,ring,exponential,hypercube,one_peer_exponential,allreduce",
            "defaults: topologies. With none, the parties train alone.",
        ),
        "codecs": ("onebit,topk5,topk1", "defaults: codecs to compare with dense."),
        "parties": ("", "Parties of each run (default: 8 for table, 4 for adam, otherwise 16)."),
        "steps": ("", "defaults: local steps per round (default: 40 for mlp, 5 for cnn); adam: all (400)."),
        "text": TEXT,
        "data": WORDNET,
        "schemes": (
            "one-peer,ring,exponential,ring bf16,choco topk 1%,choco sign,lookahead topk 1%,lookahead sign",
            "lab: schemes to time.",
        ),
        "n": ("25e6", "lab, kernels: buffer size in elements."),
        "hosts": HOSTS,
        "rate": RATE,
        "times": TIMES,
        "warmup": WARMUP,
        "peers": ("1", "lab: 0 skips Horovod."),
        "exchanges": ("1000", "small: exchanges to average over."),
    }),
    "nodes": Benchmark(
        "Two levels against one, in bytes, time and loss, and bounded top-k against the exact sum.",
        60, "case=bounded ranks=4 steps=5 seeds=0", {
        "case": ("link,levels,bounded", "link (2 virtual hosts of 2 ranks; needs root), levels, bounded."),
        "n": ("25e6", "link: the buffer's elements."),
        "rate": ("100mbit", RATE[1]),
        "times": TIMES,
        "task": ("decoder", "levels: tasks of the benchmark final_loss, each on 4 ranks."),
        "methods": ("20,50,onebit,topk", "levels: savings of ddp.compress with an optimiser, and codecs."),
        "ranks": ("64", "bounded: ranks, which are threads."),
        "steps": ("", "Steps of each run (default: as in the benchmark final_loss)."),
        "fashion": FASHION,
        "seeds": SEEDS,
        "text": TEXT,
        "model": ENCODER,
        "data": WORDNET,
    }),
}
# fmt: on
