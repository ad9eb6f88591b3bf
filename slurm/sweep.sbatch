#!/bin/bash
# A run for each combination of settings (see train.sbatch):
#
#   sbatch slurm/sweep.sbatch CONFIG.yaml [key.sub=value ...]
#
# `hpc-fl submit CONFIG.yaml --array "seed=0..2 exchange.codec=identity,fourbit"` writes such a script, and checks every
# configuration before anything is submitted.

#SBATCH --job-name=hpc-fl-sweep
#SBATCH --array=0-5%4              # 6 runs, at most 4 at a time; the count must match `runs` below
#SBATCH --nodes=1                  # of each run
#SBATCH --ntasks-per-node=2
#SBATCH --time=01:00:00
#SBATCH --signal=B:USR1@120        # each run is requeued on its own
#SBATCH --requeue
#SBATCH --open-mode=append

runs=(seed={0..2}" exchange.codec="{identity,fourbit}) # bash writes out every combination
run_dir="runs/sweep-$SLURM_ARRAY_JOB_ID/$SLURM_ARRAY_TASK_ID"
read -ra settings <<<"${runs[$SLURM_ARRAY_TASK_ID]}"
package="$(PATH="${VIRTUAL_ENV:-$PWD/.venv}/bin:$PATH" python3 -P -c 'import hpc_fl; print(*hpc_fl.__path__)' 2>/dev/null)" ||
    { echo "hpc-fl job $SLURM_JOB_ID: python3 has no hpc_fl: activate your environment, then submit again" >&2 && exit 2; }
source "$package/cluster/slurm/job.sh" "$@" "${settings[@]}"
