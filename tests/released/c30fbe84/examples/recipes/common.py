"""The command line and the reader of sites' files that all recipes share. Copy this file with a recipe."""

import argparse
import json
import sys
from collections.abc import Sequence
from pathlib import Path

import hpc_fl


def read_sites(folder: str) -> tuple[dict[str, list[dict]], list[dict]]:
    """Return the rows of each site's file `SITE.jsonl`, and the rows of `test.jsonl`."""
    sites = {}
    for file in sorted(Path(folder).glob("*.jsonl")):
        with file.open(encoding="utf-8") as lines:
            sites[file.stem] = [json.loads(line) for line in lines if line.strip()]
    if "test" not in sites or len(sites) < 2:
        raise hpc_fl.HpcFlError(f"{folder} must hold test.jsonl, and a file SITE.jsonl for each site")
    test = sites.pop("test")
    return sites, test


def make_parser(description: str) -> argparse.ArgumentParser:
    """Return a parser that also takes `--run-dir` and `--resume`, which a Slurm job passes."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("data", type=Path, help="the data of all sites")
    parser.add_argument("--model", help="the pretrained model, in place of the YAML file's")
    parser.add_argument("--set", nargs="+", action="extend", default=[], metavar="KEY=VALUE", help="settings")
    parser.add_argument("--run-dir", type=Path, help="the folder of the run")
    parser.add_argument("--resume", action="store_true", help="continue from the newest checkpoint")
    return parser


def train(script: str, arguments: argparse.Namespace, settings: Sequence[str] = ()) -> None:
    """Run the YAML file beside `script` with `settings` and the command line's, and print the scores."""
    file = Path(script).with_suffix(".yaml")
    module = hpc_fl.load_config(file).model.name.partition(":")[0]
    if module != file.stem:
        sys.exit(f"{file} names the functions of {module}.py. Write {file.stem}: in place of {module}:")

    # The quotes keep a name such as 2024 a text.
    overrides = [*settings, f"data.args.path={json.dumps(str(arguments.data), ensure_ascii=False)}"]
    if arguments.model:
        overrides.append(f"model.args.pretrained={json.dumps(arguments.model, ensure_ascii=False)}")
    config = hpc_fl.load_config(file, [*overrides, *arguments.set])
    result = hpc_fl.train(config, run_dir=arguments.run_dir, resume=arguments.resume)
    if result.rank == 0:
        print(f"test loss {result.initial_scores.loss:.4f} -> {result.loss:.4f}")
        print(f"the result is in {result.run_dir}")
