#!/usr/bin/env bash
# Installs each extra for users into an environment of its own, without constraints.txt, and runs its feature.
# The tests cannot do this: their pins and their other packages hold back the releases that a user gets.
#
#   bash scripts/test_extras.sh [EXTRA ...]      by default all
#
# It downloads a torch of up to 3 GB once, and leaves .venv alone. The features run without a network.
set -euo pipefail

root="$(cd -- "$(dirname -- "${BASH_SOURCE[0]}")/.." && pwd -P)"
# A model and data that need no extra.
train='hpc-fl train rounds=1 parties=3 partition=shuffle model=logistic data=synthetic'
declare -A features=(
    [openmpi]="$train -n 2"
    [data]='hpc-fl train rounds=1 data=digits'
    [tensorboard]="$train telemetry.tensorboard=true --run-dir run && test -d run/tensorboard"
    [report]="$train telemetry.report=true --run-dir run && test -f run/report.html"
    [mlflow]="MLFLOW_TRACKING_URI=file://\$PWD/store $train telemetry.mlflow=true && test -d store"
    [wandb]="$train telemetry.wandb=true --run-dir run && find . -name '*.wandb' | grep -q ."
    [excel]='hpc-fl train rounds=1 parties=2 model=logistic data=files data.train=../table.xlsx data.target=died'
    [text]='hpc-fl train rounds=1 parties=2 partition=shuffle model=lstm training.steps=1 data=text data.tokenizer=..'
    [huggingface]='hpc-fl train rounds=1 parties=2 model=logistic data=huggingface data.path=../table.parquet'
    [privacy]="$train -n 2 exchange.secure={} && $train training.dp.multiplier=1"
    [encryption]="$train -n 3 comm.servers=1 exchange.secure.by=ckks && $train -n 3 comm.servers=1 exchange.secure.by=paillier"
    [gpu]="python -c 'import cupy' && hpc-fl doctor"
    [gpu12]="python -c 'import cupy'"
)
(($#)) || set -- "${!features[@]}"

work="$(mktemp -d)"
trap 'rm -rf -- "$work"' EXIT
"${PYTHON:-python$(<"$root/.python-version")}" -m venv "$work/tools"
"$work/tools/bin/pip" -qq install uv openpyxl pyarrow
uv="$work/tools/bin/uv"

# Build from a copy, so that the build leaves nothing in the checkout.
mkdir -- "$work/checkout"
git -C "$root" ls-files -z --cached --others --exclude-standard | tar -c -C "$root" --null -T - | tar -x -C "$work/checkout"
cd -- "$work"
"$uv" build -q --wheel --python tools/bin/python --out-dir . checkout
wheel="$(echo "$work"/hpc_fl-*.whl)"

tools/bin/python - <<'PYTHON'
import json
from pathlib import Path

import openpyxl
import pyarrow.parquet

rows = [[row % 7 / 7, row % 5 / 5, row % 2] for row in range(70)]
book = openpyxl.Workbook()
for row in [["dose", "weight", "died"], *rows]:
    book.active.append(row)
book.save("table.xlsx")
columns = {"image": [row[:2] for row in rows], "label": [row[2] for row in rows]}
pyarrow.parquet.write_table(pyarrow.table(columns), "table.parquet")
words = {"type": "WordLevel", "vocab": {"?": 0, "the": 1, "a": 2}, "unk_token": "?"}
Path("tokenizer.json").write_text(json.dumps({"pre_tokenizer": {"type": "Whitespace"}, "model": words}))
PYTHON

export MLFLOW_ALLOW_FILE_STORE=true MLFLOW_DISABLE_TELEMETRY=true WANDB_MODE=offline WANDB_ERROR_REPORTING=false
export HF_HUB_OFFLINE=1 HF_HUB_DISABLE_TELEMETRY=1 HF_HOME="$work/huggingface_cache"
failed=()
for extra in "$@"; do
    feature="${features[$extra]:?is no extra for users}"
    folder="$work/$extra"
    if "$uv" venv -q --python tools/bin/python "$folder/venv" &&
        "$uv" pip install -q --python "$folder/venv/bin/python" "${wheel}[$extra,openmpi]" &&
        PATH="$folder/venv/bin:$PATH" timeout 600 env -C "$folder" unshare --map-root-user --net \
            bash -c "ip link set lo up && $feature" >"$work/log" 2>&1; then
        echo "$extra: ok"
    else
        tail -n 20 -- "$work/log" || true
        failed+=("$extra")
    fi
    rm -rf -- "$folder" "$work/log"
done
((${#failed[@]} == 0)) || { echo "test_extras: FAILED: ${failed[*]}" >&2 && exit 1; }
