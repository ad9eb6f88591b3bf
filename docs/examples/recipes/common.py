"""The command line and the call of `hpc_fl.train` that all recipes share. Copy this file with a recipe."""

import argparse
import json
import sys
from pathlib import Path
from typing import Any

import hpc_fl


def make_parser(description: str, default_model: str) -> argparse.ArgumentParser:
    """Return a parser that also takes `--run-dir` and `--resume`, which slurm/train.sbatch passes."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("data", type=Path, help="the data of all sites")
    parser.add_argument("--model", default=default_model, help="the pretrained model")
    parser.add_argument("--set", nargs="+", action="extend", default=[], metavar="KEY=VALUE", help="settings")
    parser.add_argument("--run-dir", type=Path, help="the folder of the run")
    parser.add_argument("--resume", action="store_true", help="continue from the newest checkpoint")
    return parser


def read_sites(folder: Path) -> tuple[dict[str, list[dict]], list[dict]]:
    """Return the rows of each site's file `SITE.jsonl`, and the rows of `test.jsonl`."""
    sites = {}
    for file in sorted(folder.glob("*.jsonl")):
        with file.open(encoding="utf-8") as lines:
            sites[file.stem] = [json.loads(line) for line in lines if line.strip()]
    if "test" not in sites or len(sites) < 2:
        sys.exit(f"{folder} must hold test.jsonl, and a file SITE.jsonl for each site")
    test = sites.pop("test")
    return sites, test


def train(arguments: argparse.Namespace, settings: dict[str, Any], **options: Any) -> None:
    """Run the job, and print its scores. `options` are passed to `hpc_fl.train`."""
    config = hpc_fl.make_config(settings, arguments.set)
    result = hpc_fl.train(config, run_dir=arguments.run_dir, resume=arguments.resume, **options)
    if result.rank == 0:
        print(f"test loss {result.initial_scores.loss:.4f} -> {result.loss:.4f}")
        print(f"the result is in {result.run_dir}")
