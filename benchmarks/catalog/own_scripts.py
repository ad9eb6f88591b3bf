"""The benchmarks of the interfaces for a user's own training loop."""

from collections.abc import Mapping
from typing import Final

from benchmarks.catalog.common import ENCODER, FASHION, SEEDS, TEXT, WORDNET
from hpc_fl.bench.catalog.entry import FIGURE, HOSTS, RATE, Benchmark

# fmt: off
BENCHMARKS: Final[Mapping[str, Benchmark]] = {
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
        "model": ENCODER,
        "data": WORDNET,
        "text": TEXT,
        "steps": ("", "Steps of dense training, which sets the target (default: 80; 600 for decoder)."),
        "batch": ("", "Rows of each host in a step (default: 16; 4)."),
        "tokens": ("", "Tokens of each row (default: 12; 64)."),
        "tuning": ("", "Rows on which settings are chosen (default: 384; 256)."),
        "held_out": ("", "Rows on which the loss is reported (default: 768; 640)."),
        "seeds": SEEDS,
        "rates": ("1gbit,100mbit", "Link rates. One run is confirmed end to end on the last."),
        "figure": FIGURE,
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
        "fashion": FASHION,
        "seeds": SEEDS,
        "text": TEXT,
        "model": ENCODER,
        "data": WORDNET,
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
        "seeds": SEEDS,
        "lr": ("50,200", "loss: other learning rates for plain HSDP, in per cent of the tuned one."),
        "width": ("256", "link: the Llama's hidden size, a multiple of 8."),
        "layers": ("2", "link: the Llama's layers."),
        "rate": ("100mbit", RATE[1]),
        "times": ("3", "link: timed steps of each exchange."),
        "text": TEXT,
        "data": WORDNET,
    }),
    "parties": Benchmark(
        "Loss and bytes of FedAvg with 1-bit against dense, between parties of 2 FSDP2 ranks.",
        12, "case=allreduce rounds=2 seeds=0", {
        "case": ("allreduce,ring,link", "allreduce (2 parties), ring (4), link (2 hosts; needs root)."),
        "rounds": ("30", "allreduce, ring: rounds of each run."),
        "seeds": SEEDS,
        "text": TEXT,
        "data": WORDNET,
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
        "hosts": HOSTS,
        "rate": RATE,
        "steps": ("400", "accuracy: steps of each run."),
        "seeds": SEEDS,
    }),
}
# fmt: on
