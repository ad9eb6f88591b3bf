#!/usr/bin/env bash
# From a fresh checkout to trained models: makes .venv where needed, trains the digits example on 4 ranks of this
# machine, once as it is and once with compressed updates, and shows both side by side.
#
#   bash scripts/quickstart.sh [-n RANKS] [key.sub=value ...]
#
# Arguments go to both runs. Works from any directory.
set -euo pipefail

cd -- "$(dirname -- "${BASH_SOURCE[0]}")/.."
bash scripts/setup.sh all

folder="runs/quickstart-$(date +%Y%m%d-%H%M%S)"
for name in digits digits_topk; do
    .venv/bin/hpc-fl train "configs/$name.yaml" -n 4 --run-dir "$folder/$name" "$@"
done
.venv/bin/hpc-fl compare "$folder" -o "$folder/compare.png"
printf 'plot: %s\nreports: %s\n' "$PWD/$folder/compare.png" "$PWD/$folder/*/report.html"
