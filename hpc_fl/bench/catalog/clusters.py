"""The benchmarks of prediction and scaling."""

from collections.abc import Mapping
from typing import Final

from hpc_fl.bench.catalog.entry import RATE, ROUNDS, TIMES, Benchmark, Options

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
        "total": ("", "Parties in strong scaling (default: as in train; for the MLP, 4 per rank or 16)."),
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
    "predict": Benchmark("Error of the cost model of hpc-fl predict.", 4, "points=4:20mbit times=1", {
        "points": ("4:20mbit,6:15mbit,8:10mbit", "Virtual clusters to predict, as HOSTS:RATE (needs root)."),
        "times": ("4", TIMES[1]),
    }),
    "scaling": Benchmark("Time and memory as ranks, parties and models grow.", 12, "case=parties rounds=5", {
        "case": ("weak,growth,parties,memory,size,ranks", "Also sweep, replay, real; growth needs root."),
        "figure": ("", "A file for the plot of the cases ranks and replay, or else of sweep."),
    }, _SCALING_CASES),
}
# fmt: on
