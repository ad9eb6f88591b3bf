"""Draw the README's figure of accuracy against bytes for four codecs.

    python docs/tools/codec_figure.py FOLDER

This first trains the runs that FOLDER lacks.
"""

import subprocess
import sys
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Final

from hpc_fl.comm.launch.python import module_command
from hpc_fl.core.telemetry.units import format_bytes
from hpc_fl.engine.report.canvas import STACK, curve, grid, logarithmic_x, plotting, save_figure
from hpc_fl.engine.report.groups import mean_and_spread, read_groups

IMAGE: Final = Path(__file__).resolve().parents[1] / "images" / "codecs.png"
LABELS: Final = {"identity": "dense", "fourbit": "4 bits", "onebit": "1-bit", "qtopk": "top-k"}
SEEDS: Final = range(3)
MEGABYTE: Final = 1e6


def train_missing(sweep: Path) -> None:
    """Train the default run on two ranks, with each codec and seed."""
    for codec, seed in product(LABELS, SEEDS):
        folder = sweep / f"{codec}-{seed}"
        if not (folder / "model.safetensors").exists():
            settings = [f"exchange.codec={codec}", f"seed={seed}", "--run-dir", str(folder), "--resume"]
            subprocess.run([*module_command(), "train", "-n", "2", *settings], check=True)


def draw(sweep: Path) -> None:
    """Plot each codec's mean accuracy over the seeds, with a band from the worst seed to the best."""
    groups = {group.shown("exchange.codec"): group for group in read_groups([sweep])}
    with plotting():
        figure, [[axis]] = grid(1, 1, height=3.6, width=7.5)
        for (codec, name), colour in zip(LABELS.items(), STACK, strict=False):
            group = groups[codec]
            _, accuracies, sent, _ = zip(*group.curve, strict=True)
            megabytes = [nbytes / MEGABYTE for nbytes in sent]
            worst = [100 * min(by_seed) for by_seed in accuracies]
            best = [100 * max(by_seed) for by_seed in accuracies]
            means = [100 * fmean(by_seed) for by_seed in accuracies]
            final, spread = mean_and_spread(group.values("accuracy"))
            label = f"{name}: {100 * final:.1f}% ± {100 * spread:.1f} after {format_bytes(sent[-1])}"
            axis.fill_between(megabytes, worst, best, color=colour, alpha=0.15)
            curve(axis, megabytes, means, color=colour, label=label)

        logarithmic_x(axis)
        axis.set(xlabel="sent in training by all ranks [MB]", ylabel="test accuracy [%]")
        axis.legend(loc="upper left", bbox_to_anchor=(0.0, -0.18), ncols=2)
        save_figure(figure, IMAGE)


if __name__ == "__main__":
    train_missing(Path(sys.argv[1]))
    draw(Path(sys.argv[1]))
