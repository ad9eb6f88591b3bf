#!/bin/bash
# Your own script that calls hpc_fl.optimizers.party_mesh(), with a rank for each task and a party on each node:
#
#   sbatch -N 2 --ntasks-per-node=4 --gpus-per-node=4 -c 8 slurm/parties.sbatch train.py [ARGUMENT ...]
#
# Shortly before its time limit, the job requeues itself, at most MAX_REQUEUES times (20). The script then starts
# again, and must load its own checkpoint, so save one after each round. Submit from any folder that all nodes see.
# The job uses the active environment, or else ./.venv.

#SBATCH --job-name=hpc-fl-parties
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --time=01:00:00
#SBATCH --signal=B:USR1@60
#SBATCH --requeue
#SBATCH --open-mode=append

set -euo pipefail
fail() { echo "hpc-fl job $SLURM_JOB_ID: $*" >&2 && exit 2; }
(($#)) || fail "name your script: sbatch slurm/parties.sbatch train.py"
PATH="${VIRTUAL_ENV:-$PWD/.venv}/bin:$PATH"
export OMP_NUM_THREADS="${OMP_NUM_THREADS:-${SLURM_CPUS_PER_TASK:-1}}"

requeue() {
    ((${SLURM_RESTART_COUNT:-0} < ${MAX_REQUEUES:-20})) || fail "out of requeues: submit again to continue"
    echo "hpc-fl job $SLURM_JOB_ID: the time limit is near, so the job requeues"
    exec scontrol requeue "${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID}"
}
trap requeue USR1

# NCCL needs each rank to see all GPUs of its node. The shell handles a signal only while it waits.
srun --mpi=none --kill-on-bad-exit --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}" python "$@" &
wait $!
