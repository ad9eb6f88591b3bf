"""The benchmarks and their options, which both ``hpc-fl bench --help`` and the benchmarks read.

This module imports no benchmark, so that the help does not wait for torch.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple, TypeAlias

Options: TypeAlias = Mapping[str, tuple[str | None, str]]
"""The default and the meaning of each option. A default of None is computed by the benchmark."""


class Benchmark(NamedTuple):
    """The description of one benchmark.

    Attributes:
        summary: What the benchmark measures, and its baseline.
        minutes: The approximate duration on 2 cores.
        quick: The options that ``--quick`` sets.
        options: The benchmark's options.
        case_options: Further options by case, if the cases have different ones.
    """

    summary: str
    minutes: float
    quick: str
    options: Options
    case_options: Mapping[str, Options] = {}


_SEEDS: Final = ("0,1,2", "Seeds, one run for each.")
_RANKS: Final = ("2", "MPI ranks of each run.")
_HOSTS: Final = ("4", "Hosts of the virtual cluster, with one rank each.")
_RATE: Final = ("1gbit", "Link rate of the virtual cluster, in tc's notation.")
_TIMES: Final = ("5", "Timed calls of each scheme.")
_WARMUP: Final = ("8", "Untimed calls of each scheme that has an error-feedback residual.")
_CONFIG: Final = (None, "Configuration file (default: the digits example).")
_FIGURE: Final = ("", "Write a plot to this file.")
_ENCODER: Final = ("sentence-transformers/all-MiniLM-L6-v2", "A Hugging Face encoder's name, or its folder.")
_TEXT: Final = ("", "The decoder's text file (default: WordNet's definitions).")
_WORDNET: Final = ("/usr/share/wordnet", "Folder of the WordNet database (Debian's wordnet-base).")
_FASHION: Final = ("/usr/share/datasets/fashion-mnist", "Folder of Debian's dataset-fashion-mnist.")
_ROUNDS: Final = "Rounds of each run."

TUNE_OPTIONS: Final[Options] = {"n": ("25e6", "Parameters of the transformer, if no configuration is given.")}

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
        "rate": ("50mbit", _RATE[1]),
        "times": ("3", _TIMES[1]),
        "schemes": ("ring,bf16", "Schemes of bench collectives that have a formula for their bytes."),
    },
    "parties": {
        "parties": ("1e6", "Simulated parties."),
        "cohort": ("1000", "Parties in each round."),
        "rounds": ("20", _ROUNDS),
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
        "rounds": ("5", _ROUNDS),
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
        "codec": ("", "Values of exchange.codec (default: identity, topk, onebit and the configured one)."),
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
    "kernels": Benchmark("Compression kernels, against torch.add and torch.topk.", 1, "n=2e6 times=3", {
        "device": ("cpu", "cpu or cuda."),
        "n": ("", "Buffer sizes in elements (default: 25e6 on a CPU; 2^20, 2^24 and 2^27 on a GPU)."),
        "threads": ("1", "CPU threads."),
        "times": ("9", "Timed calls of each kernel."),
        "peers": ("1", "0 skips the comparison with plain torch implementations."),
        "only": ("", "Measure only the operations whose name contains this text."),
    }),
    "collectives": Benchmark(
        "Dense and compressed allreduce, against Horovod, gloo and MPI.",
        6, "where=local n=1e6 p=2 times=3 warmup=3", {
        "where": ("both", "lab (the virtual cluster; needs root), local (shared memory) or both."),
        "n": ("", "Buffer sizes in elements (default: 25e6 in the lab, 2^24 in shared memory)."),
        "hosts": _HOSTS,
        "rate": _RATE,
        "ranks": ("2", "Ranks in shared memory."),
        "p": ("2,4,8", "Numbers of ranks at which bytes are counted, with at most 1e6 elements."),
        "times": _TIMES,
        "warmup": _WARMUP,
        "peers": ("1", "0 skips Horovod, gloo and MPI.Allreduce."),
        "runs": ("50", "Short PowerSGD runs in the lab, none of which may hang."),
        "plot": _FIGURE,
        "schemes": (
            "dense,ring,dense mean,bf16,qsgd 4 bit,onebit,vote,topk 1%,topk 0.1%,regions 1%,ternary 1%,"
            "randomk 1%,lowrank 4",
            "Schemes to measure.",
        ),
    }),
    "compression": Benchmark(
        "The accuracy that 1-bit and top-k cost each strategy, against its dense run.",
        25, "tasks=regression strategies=fedavgm optimizers=SGD codecs=onebit seeds=0 rounds=30", {
        "tasks": ("fashion,characters,regression", "Tasks. Only fashion has targets."),
        "strategies": (
            "fedavg,fedavgm,fedadam,diloco,fedyogi,fedadagrad,fedprox,fednova,scaffold,feddyn,admm,easgd,"
            "ditto,fedsgd",
            "Strategies. The tasks without targets run only the first four.",
        ),
        "optimizers": ("SGD,Adam", "Local optimisers."),
        "codecs": ("onebit,topk", "Codecs to compare with dense. Also fourbit, which the warnings advise."),
        "rounds": ("120", "Lengths of the runs."),
        "seeds": _SEEDS,
        "jobs": (None, "Concurrent runs (default: one for each core)."),
        "fashion": _FASHION,
    }),
    "gossip": Benchmark(
        "Gossip's accuracy and exchange time, against FedAvg and Horovod.",
        17, "where=digits,small case=ring seeds=0 rounds=20", {
        "where": ("digits,lab,small", (
            "Accuracy; time on the virtual cluster (needs root); 4 KB latency. "
            "Also defaults: the accuracy that each codec loses on Fashion-MNIST; "
            "strategies: the loss of each strategy with each codec on each graph, after 150 rounds; "
            "table: accuracy and bytes of allreduce and gossip; step: processor time of a round; "
            "adam: the loss of a decoder under gossip with AdamW; stragglers: time to an accuracy when "
            "ranks sleep; kernels: processor time of 1-bit mixing; placement: neighbours on one rank."
        )),
        "case": (
            "fedavg,fedavg-equal,ring,exponential,iid-fedavg,iid-exponential,skewed,skewed-plain,tracking,"
            "quasi-global,choco-topk5,choco-topk1,choco-sign",
            "digits: comparisons to run.",
        ),
        "config": _CONFIG,
        "seeds": _SEEDS,
        "rounds": ("", "Rounds of each run (default: 100 for digits and stragglers, otherwise 30)."),
        "ranks": ("1", "digits: MPI ranks of each run."),
        "jobs": (None, "digits, defaults, stragglers: concurrent runs (default: one for each core)."),
        "fashion": (_FASHION[0], "defaults, stragglers: folder of Fashion-MNIST's files."),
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
        "text": _TEXT,
        "data": _WORDNET,
        "schemes": (
            "one-peer,ring,exponential,ring bf16,choco topk 1%,choco sign,lookahead topk 1%,lookahead sign",
            "lab: schemes to time.",
        ),
        "n": ("25e6", "lab, kernels: buffer size in elements."),
        "hosts": _HOSTS,
        "rate": _RATE,
        "times": _TIMES,
        "warmup": _WARMUP,
        "peers": ("1", "lab: 0 skips Horovod."),
        "exchanges": ("1000", "small: exchanges to average over."),
    }),
    "round": Benchmark("Time of a round, against a plain torch loop.", 4, "shape=lr,mlp rounds=50", {
        "shape": ("lr,mlp,dropout,cifar,lr-one-party,two-at-once", "Workloads to measure."),
        "ranks": ("", "Numbers of ranks (default: depends on the shape)."),
        "rounds": ("", "Timed rounds (default: depends on the shape)."),
        "executor": ("auto", "The value of training.executor."),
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
    "accuracy": Benchmark("Test accuracy of the example configurations.", 3, "case=digits seeds=0 ranks=2", {
        "case": ("digits,breast_cancer", "Configurations to train."),
        "configs": (None, "Their folder (default: configs/ of the source checkout)."),
        "seeds": _SEEDS,
        "rounds": ("", "Rounds of each run (default: 30)."),
        "ranks": ("4", _RANKS[1]),
    }),
    "convergence": Benchmark(
        "Accuracy with compressed updates, against dense updates.", 6, "codec=onebit seeds=0 rounds=20", {
        "codec": (
            "topk10,topk1,onebit",
            "Codecs; also fp16, bf16, randomk10, threshold, signsgd, qsgd4, ternary, lowrank4 and chain.",
        ),
        "config": _CONFIG,
        "seeds": _SEEDS,
        "rounds": ("100", _ROUNDS),
        "ranks": _RANKS,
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
        "seeds": _SEEDS,
        "ranks": _RANKS,
        "figure": _FIGURE,
    }),
    "pace": Benchmark("Asynchronous and overlapped rounds, against synchronous ones.", 5, "seeds=0", {
        "case": ("virtual,real,arrivals,server,overlap", "Cases to measure."),
        "accuracy": ("95", "virtual: test accuracy to reach, in per cent."),
        "seeds": _SEEDS,
        "rounds": ("100", "virtual: a run ends after at most four times this many rounds."),
        "ranks": ("2", "virtual: MPI ranks of each run."),
        "rate": _RATE,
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
        "seeds": _SEEDS,
        "figure": _FIGURE,
        "rate": ("20mbit", _RATE[1]),
        "delay": ("25", "link: one-way latency in milliseconds."),
        "n": ("25000000", "encode: buffer size in elements."),
    }),
    "time_to_loss": Benchmark(
        "Time to a held-out loss on two hosts, against Horovod and torch.",
        60, "steps=2 batch=2 tuning=8 held_out=8 seeds=0 stage=curves", {
        "task": ("minilm", "Fine-tune an encoder (minilm), or train a decoder from scratch (decoder)."),
        "case": (
            "search",
            "Tune and compare all methods (search), or only ddp.compress, DDP's bf16 hook and PowerSGD at "
            "known settings (default).",
        ),
        "stage": ("curves,times", "Loss curves in shared memory; step times on virtual hosts (needs root)."),
        "results": ("runs/time_to_loss", "Folder of finished runs and timings, from which a run resumes."),
        "model": _ENCODER,
        "data": _WORDNET,
        "text": _TEXT,
        "steps": ("", "Steps of dense training, which sets the target (default: 80; 600 for decoder)."),
        "batch": ("", "Rows of each host in a step (default: 16; 4)."),
        "tokens": ("", "Tokens of each row (default: 12; 64)."),
        "tuning": ("", "Rows on which settings are chosen (default: 384; 256)."),
        "held_out": ("", "Rows on which the loss is reported (default: 768; 640)."),
        "seeds": _SEEDS,
        "rates": ("1gbit,100mbit", "Link rates. One run is confirmed end to end on the last."),
        "figure": _FIGURE,
    }),
    "final_loss": Benchmark(
        "Held-out loss of ddp.compress with an optimiser after equal steps, against DDP.",
        240, "task=cnn steps=20 seeds=0 lr=100 saving=7.5,20 nodes=1", {
        "task": (
            "small_decoder,muon,nesterov,non_iid,rare_rows,regression,series,columns,hash_grid,cnn,decoder,minilm",
            "Tasks to train. The last two take most of the time.",
        ),
        "saving": (
            "7.5,3.8,15,20",
            "Factors by which the bytes shrink. Only the first also runs at other rates, nodes and "
            "simulated ranks. Without any, DDP's losses at the rates are compared.",
        ),
        "against": ("", "Plain codecs to pair with the first saving: nearest (4 bits), onebit, topk."),
        "lr": ("100,50,200", "Learning rates, in per cent of the one that is tuned for DDP."),
        "steps": ("", "Steps of each run (default: 80 to 600, by task)."),
        "nodes": ("1,2", "Nodes that the ranks play. Several have 2 ranks each, and compress in two levels."),
        "where": (
            "ddp",
            "Ranks are processes under DDP (ddp), or simulated in one process (simulation), which is cheaper "
            "but excludes decoder, minilm and savings above 15.",
        ),
        "simulated": ("16", "Further numbers of ranks, always simulated, for the tasks before cnn."),
        "results": ("runs/final_loss", "Folder of finished runs, which are not repeated."),
        "fashion": _FASHION,
        "seeds": _SEEDS,
        "text": _TEXT,
        "model": _ENCODER,
        "data": _WORDNET,
    }),
    "nodes": Benchmark(
        "Two levels against one, in bytes, time and loss, and bounded top-k against the exact sum.",
        60, "case=bounded ranks=4 steps=5 seeds=0", {
        "case": ("link,levels,bounded", "link (2 virtual hosts of 2 ranks; needs root), levels, bounded."),
        "n": ("25e6", "link: the buffer's elements."),
        "rate": ("100mbit", _RATE[1]),
        "times": _TIMES,
        "task": ("decoder", "levels: tasks of bench final_loss, each on 4 ranks."),
        "methods": ("20,50,onebit,topk", "levels: savings of ddp.compress with an optimiser, and codecs."),
        "ranks": ("64", "bounded: ranks, which are threads."),
        "steps": ("", "Steps of each run (default: as in bench final_loss)."),
        "fashion": _FASHION,
        "seeds": _SEEDS,
        "text": _TEXT,
        "model": _ENCODER,
        "data": _WORDNET,
    }),
    "hsdp": Benchmark(
        "Loss, bytes and step time of ddp.compress on a sharded Llama, against plain HSDP.",
        15, "case=loss optimizer=adamw steps=5 seeds=0 lr=", {
        "case": ("loss,link", "loss (4 ranks), link (2 virtual hosts of 2 ranks; needs root)."),
        "optimizer": (
            "",
            "adamw, muon (on matrices that are gathered inside a host), muon_dtensor (on FSDP2's own "
            "parameters). By default, link runs all three and loss the first two.",
        ),
        "steps": ("200", "loss: steps of each run."),
        "seeds": _SEEDS,
        "lr": ("50,200", "loss: other learning rates for plain HSDP, in per cent of the tuned one."),
        "width": ("256", "link: the Llama's hidden size, a multiple of 8."),
        "layers": ("2", "link: the Llama's layers."),
        "rate": ("100mbit", _RATE[1]),
        "times": ("3", "link: timed steps of each exchange."),
        "text": _TEXT,
        "data": _WORDNET,
    }),
    "parties": Benchmark(
        "Loss and bytes of FedAvg with 1-bit against dense, between parties of 2 FSDP2 ranks.",
        12, "case=allreduce rounds=2 seeds=0", {
        "case": ("allreduce,ring,link", "allreduce (2 parties), ring (4), link (2 hosts; needs root)."),
        "rounds": ("30", "allreduce, ring: rounds of each run."),
        "seeds": _SEEDS,
        "text": _TEXT,
        "data": _WORDNET,
    }),
    "prox": Benchmark("FedProx on its paper's synthetic data, against FedAvg.", 12, "rounds=10 seeds=0", {
        "rounds": ("200", _ROUNDS),
        "seeds": _SEEDS,
        "ranks": _RANKS,
        "mu": ("1", "Weight of the proximal term."),
    }),
    "robust": Benchmark(
        "Robust aggregation with 3 Byzantine parties of 10.", 10, "alpha=100 rounds=10 lie=inner_product", {
        "alpha": ("100,0.5", "Dirichlet alphas of the partition."),
        "rounds": ("30", _ROUNDS),
        "seeds": ("0", _SEEDS[1]),
        "rule": (
            "mean,median,trimmed_mean,geometric_median,krum,multi_krum,norm_bound,centred_clipping",
            "Aggregation rules.",
        ),
        "lie": ("sign_flip,gaussian,label_flip,a_little,inner_product,nan", "Attacks."),
    }),
    "secure": Benchmark("Secure aggregation, against a plain allreduce.", 2, "times=3", {
        "case": (
            "time,encryption,learning,ids",
            "Time on the virtual cluster (needs root); homomorphic encryption; accuracy of sparse secure "
            "aggregation; private set intersection.",
        ),
        "n": ("25e6", "time: buffer size in elements."),
        "hosts": _HOSTS,
        "rate": _RATE,
        "times": _TIMES,
        "rounds": ("100", _ROUNDS),
        "seeds": _SEEDS,
        "ids": ("1e6", "ids: identifiers on each rank."),
    }),
    "dp_sgd": Benchmark(
        "Accuracy and speed of DP-SGD, against Opacus.",
        8, "epochs=10 batches=6 lr=2,4 tuning=2 seeds=10 times=5", {
        "case": ("accuracy,step", "Cases to measure."),
        "epsilon": ("1,3", "accuracy: privacy budgets."),
        "epochs": ("10,30", "Tuning grid: epochs."),
        "batches": ("3,6", "Tuning grid: batches per epoch."),
        "lr": ("0.5,1,2,4,8", "Tuning grid: learning rates."),
        "tuning": ("8", "Number of seeds for tuning."),
        "seeds": ("100", "Number of further seeds for the measurement."),
        "model": ("linear,mlp,cnn", "step: models to time."),
        "times": ("15", "step: timed repetitions."),
    }),
    "privacy_audit": Benchmark(
        "Empirical lower bounds on epsilon, against the reported one.",
        2, "case=dp_sgd/poisson/synchronous,party/central", {
        "case": (None, "Configurations to audit, such as party/central or dp_sgd/scaffold (default: all)."),
        "seed": ("0", "Seed that decides which canaries are present."),
    }),
    "step": Benchmark("Per-step exchange, against Horovod and DDP.", 15, "case=mlp,latency times=3", {
        "case": (
            "resnet18,mlp,transformer,latency,lab,ddp,hidden,accuracy,overhead,memory",
            "Cases; lab, ddp and hidden need root.",
        ),
        "times": ("8", "Repetitions of two timed steps."),
        "ranks": ("2", "Ranks in shared memory."),
        "subjects": ("all", "overhead and memory: all, or default for only DDP and ddp.compress's default."),
        "nodes": ("1", "memory: nodes that the ranks play, each with that many ranks."),
        "hosts": _HOSTS,
        "rate": _RATE,
        "steps": ("400", "accuracy: steps of each run."),
        "seeds": _SEEDS,
    }),
    "parallel": Benchmark(
        "Pipeline parallelism, against torch and an unsplit model.", 8, "case=piece,chain times=3", {
        "case": (
            "piece,memory,chain,torch,exchange,accuracy",
            "Against the unsplit model; peak memory; the partitioner's time; against "
            "torch.distributed.pipelining; concurrent exchange (needs root); multi-rank parties.",
        ),
        "stages": ("2", "Pipeline stages."),
        "microbatches": ("8", "Micro-batches of a step."),
        "depth": ("8", "Transformer blocks."),
        "batch": ("16", "Batch size."),
        "times": ("9", "Timed steps."),
        "n": ("5e6", "exchange: elements of each stage."),
        "rate": _RATE,
        "rounds": ("30", _ROUNDS),
        "seeds": _SEEDS,
    }),
    "startup": Benchmark("Time to the first round, against importing torch.", 2, "ranks=2 times=1", {
        "ranks": ("4", _RANKS[1]),
        "times": ("5", "Timed starts."),
    }),
    "predict": Benchmark("Error of the cost model of hpc-fl predict.", 4, "points=4:20mbit times=1", {
        "points": ("4:20mbit,6:15mbit,8:10mbit", "Virtual clusters to predict, as HOSTS:RATE (needs root)."),
        "times": ("4", _TIMES[1]),
    }),
    "memory": Benchmark(
        "Peak memory with many parties, and with a split model.",
        8, "executor=loop ranks=1 times=1 features=512", {
        "case": ("parties,ranks,gpus", "1,000 parties on a rank; a model split over ranks; over two GPUs."),
        "executor": ("loop,auto", "parties: values of training.executor."),
        "ranks": ("1,2", "parties: numbers of ranks."),
        "width": ("4096", "parties: width of the MLP's two hidden layers."),
        "times": ("3", "parties: repetitions."),
        "features": ("3072", "ranks and gpus: width of the 16 linear layers."),
    }),
    "preempt": Benchmark("Rounds lost to preemption, against an uninterrupted run.", 4, "times=6", {
        "times": ("30", "Number of preemptions."),
        "ranks": _RANKS,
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
        "rate": _RATE,
    }),
    "scaling": Benchmark("Time and memory as ranks, parties and models grow.", 12, "case=parties rounds=5", {
        "case": ("weak,growth,parties,memory,size,ranks", "Also sweep, replay, real; growth needs root."),
        "figure": ("", "A file for the plot of the cases ranks and replay, or else of sweep."),
    }, _SCALING_CASES),
}
"""The benchmarks, by the name of their module in this package.

Each module has a function ``run(options)`` that yields lists of records as soon as they are measured, and
raises :class:`ConfigError` for invalid options. A module's ``show(records)``, if it has one, replaces the
default printing.
"""
# fmt: on
