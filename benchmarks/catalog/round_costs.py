"""The benchmarks of the time and memory that ``train`` needs."""

from collections.abc import Mapping
from typing import Final

from benchmarks.catalog.common import RANKS, SEEDS
from hpc_fl.bench.catalog.entry import RATE, ROUNDS, Benchmark

# fmt: off
BENCHMARKS: Final[Mapping[str, Benchmark]] = {
    "round": Benchmark("Time of a round, against a plain torch loop.", 4, "shape=lr,mlp rounds=50", {
        "shape": ("lr,mlp,dropout,cifar,lr-one-party,two-at-once", "Workloads to measure."),
        "ranks": ("", "Numbers of ranks (default: depends on the shape)."),
        "rounds": ("", "Timed rounds (default: depends on the shape)."),
        "executor": ("auto", "The value of training.executor."),
    }),
    "pretrained": Benchmark(
        "Fine-tuning a pretrained language model, against a hand-written mpi4py loop.",
        65, "model=tiny links=shared rounds=3 steps=2 seeds=0", {
        "model": (
            "distilbert/distilgpt2",
            "A causal language model's name on the Hugging Face hub, or its folder. tiny needs no download.",
        ),
        "links": (
            "shared,1gbit,100mbit",
            "shared is shared memory. A rate is that of two hosts of the virtual cluster (needs root).",
        ),
        "runs": (
            "loop,dense,fourbit,no_feedback",
            "The hand-written loop; train without compression; with 4 bits; also without error feedback.",
        ),
        "rounds": ("5", ROUNDS),
        "steps": ("8", "Local steps of a round."),
        "batch": ("4", "Rows of a batch."),
        "length": ("32", "Tokens of a row."),
        "test": ("16", "Held-out rows."),
        "text": ("", "A text file (default: the topics of Python's documentation)."),
        "seeds": SEEDS,
    }),
    "commands": Benchmark(
        "Time of train, a resume, export, plan and compare, against the least work that each needs.",
        20, "tasks=mlp times=1", {
        "tasks": ("mlp,flan-t5,vit", "A small MLP; flan-t5-small with LoRA; a ViT under gossip."),
        "times": ("3", "Repetitions of each command."),
    }),
    "cnn": Benchmark(
        "Local training of the built-in CNN, against the usual order and layout of its layers.",
        7, "case=loop times=1", {
        "case": ("loop,vmap,split", "Ways of training: two executors, and two pipeline stages on the CPU."),
        "tasks": ("femnist,cifar", "The shapes of the images and the batches."),
        "times": ("7", "Timed runs of each model."),
    }),
    "simulators": Benchmark(
        "FedAvg's MNIST recipe or the standard jobs, against Flower and pfl-research (needs root).",
        13, "rounds=5 turns=1 layouts=workers", {
        "jobs": ("mnist", "Any of mnist, emnist, lstm, cifar; device and scaling, whose steps are sleeps."),
        "peers": ("flwr,pfl", "The other frameworks. device runs in pfl only, and scaling in neither."),
        "data": ("data/mnist", "The folder of MNIST's four uncompressed files."),
        "rounds": ("", "Rounds of each run (default: 20 for mnist, and 4 to 12 for the others)."),
        "layouts": ("one,threads,workers", "For mnist: one thread; a thread a core; a worker a core."),
        "ranks": ("1,2,4,8,16", "For scaling: the numbers of ranks, each of which runs once."),
        "turns": ("3", "Runs of each setting."),
        "flwr": (None, "Flower's environment (default: that of scripts/install_baseline.sh)."),
        "pfl": (None, "The environment of pfl-research (default: likewise)."),
    }),
    "methods": Benchmark(
        "FedProto and FedAMP by local= and server=, against a plain loop and Flower.",
        7, "case=round,fixed,memory,large parties=2 ranks=1 turns=1 runs=1 megabytes=8 hidden=500", {
        "case": (
            "round,flower,fixed,memory,large",
            "Against the loop; against Flower (needs root); a party's fixed cost; memory; a large model.",
        ),
        "methods": ("fedproto,fedamp,fedper,fedavg", "fixed: the methods. round runs only the first two."),
        "parties": ("20,200", "Numbers of parties. fixed takes the largest up to 50, and large up to 8."),
        "ranks": ("1,2", "round and large: numbers of ranks, 1 or 2."),
        "turns": ("3", "Timed rounds of a run. round and flower take twice as many below 50 parties."),
        "runs": ("2", "flower and memory: runs of each side."),
        "megabytes": ("120", "memory: the size of all parties' messages of a round."),
        "hidden": ("30200", "large: the width of the hidden layer, with 331 parameters a unit."),
        "flwr": (None, "Flower's environment (default: that of scripts/install_baseline.sh)."),
    }),
    "gpu": Benchmark(
        "Kernels, large jobs and simulations on one GPU, against plain PyTorch.",
        12, "size=tiny models=gpt2 tasks=cifar,gossip rounds=3 steps=2 processes=1", {
        "case": ("kernels,jobs,simulate", "Cases to measure."),
        "size": ("full", "full needs a GPU with about 120 GB. tiny also runs on a CPU, to try the program."),
        "kernels": (
            "fourbit,onebit,topk,sum4,sum1,gossip_encode,gossip_add,torch.topk,torch.compile",
            "kernels: seven operations against a device copy, and two against torch.",
        ),
        "n": ("", "kernels: the number of values (default: 2^27)."),
        "models": ("gpt2,llama1b,lora7b", "jobs: GPT-2; a Llama under DiLoCo; LoRA with 4 parties."),
        "runs": ("", "jobs: loop (hand-written), dense, fourbit (default: loop and those with a target)."),
        "ranks": ("2", "jobs: MPI ranks, which share the GPU."),
        "steps": ("20", "jobs: local steps of a round, for all models or for each."),
        "tasks": ("cifar,femnist,resnet,lstm,bert,untuned,gossip", "simulate: the simulations."),
        "executors": ("auto,loop", "simulate: values of training.executor. The first has the targets."),
        "peers": ("graphs10,pfl", "simulate: hand-written CUDA graphs; pfl-research, if it can be imported."),
        "processes": ("1,3,5", "simulate: the numbers of pfl-research's processes."),
        "rounds": ("", "Rounds of each run, at least 3 (default: 4 for jobs, and 9 for simulate)."),
        "seeds": ("0", "Seeds, one run for each. Runs alternate with their baselines."),
        "set": ("", "Further settings of train, as key=value with spaces between them."),
        "timeout": ("600", "Seconds after which a run counts as failed."),
    }),
    "data": Benchmark(
        "Time and memory with a torch data set, against a plain DataLoader loop.",
        2, "rounds=5 memory=1000", {
        "workers": ("0,1", "Numbers of DataLoader workers."),
        "samples": ("2048", "Training images of the timed rounds."),
        "rounds": ("15", "Timed rounds."),
        "memory": ("5000", "Training images whose peak memory is compared with that of ten times as many."),
    }),
    "tables": Benchmark(
        "Time and memory of reading a table, against a table of a quarter of the size.",
        3, "percent=10 format=csv", {
        "case": ("wide,long,ids,cell", "What grows: columns, rows, repeated ids, or one cell."),
        "format": ("csv,parquet,xlsx", "File formats."),
        "percent": ("100", "The size of the tables, in percent of 25,000 columns or 400,000 rows."),
    }),
    "pace": Benchmark("Asynchronous and overlapped rounds, against synchronous ones.", 5, "seeds=0", {
        "case": ("virtual,real,arrivals,server,overlap", "Cases to measure."),
        "accuracy": ("95", "virtual: test accuracy to reach, in per cent."),
        "seeds": SEEDS,
        "rounds": ("100", "virtual: a run ends after at most four times this many rounds."),
        "ranks": ("2", "virtual: MPI ranks of each run."),
        "rate": RATE,
    }),
    "startup": Benchmark("Time to the first round, against importing torch.", 2, "ranks=2 times=1", {
        "ranks": ("4", RANKS[1]),
        "times": ("5", "Timed starts."),
    }),
    "memory": Benchmark(
        "Peak memory with many parties, and with a split model.",
        8, "executor=loop ranks=1 times=1 features=512", {
        "case": (
            "parties,ranks,gpus,untraced",
            "1,000 parties on a rank; a model split over ranks; over two GPUs; without a trace.",
        ),
        "executor": ("loop,auto", "parties: values of training.executor."),
        "ranks": ("1,2", "parties: numbers of ranks."),
        "width": ("4096", "parties: width of the MLP's two hidden layers."),
        "times": ("3", "parties: repetitions."),
        "features": ("3072", "ranks and gpus: width of the 16 linear layers. untraced: 6 times the width."),
    }),
}
# fmt: on
