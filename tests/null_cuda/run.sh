#!/usr/bin/env bash
# Usage: run.sh DIR COMMAND...   Runs a command, and all that it starts, on the null GPUs that install.sh put in DIR.
# NULL_CUDA_GPUS is their number, and NULL_CUDA_VALUES=0 turns values off. The project's environment must be active.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd) dir=$(cd "$1" && pwd)
shift
export NULL_CUDA_VALUES=${NULL_CUDA_VALUES:-1} CUPY_CACHE_DIR=$dir/cupy_cache CUPY_ACCELERATORS=
NULL_CUDA_WIRE=$(mktemp)
export NULL_CUDA_WIRE
trap 'rm -f "$NULL_CUDA_WIRE"' EXIT
PYTHONPATH=$here/site:$dir/site:$here/..${PYTHONPATH:+:$PYTHONPATH} LD_PRELOAD=$dir/libcuda.so.1 "$@"
