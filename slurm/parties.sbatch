#!/bin/bash
# Your own script that calls hpc_fl.optimizers.party_mesh(), with a rank for each task and a party on each node:
#
#   sbatch -N 2 --ntasks-per-node=4 --gpus-per-node=4 -c 8 slurm/parties.sbatch train.py [ARGUMENT ...]
#
# The job requeues itself when it is preempted, and shortly before its time limit, at most MAX_REQUEUES times (20).
# The script then starts again, and must load its own checkpoint, so save one after each round. Submit from any folder
# that all nodes see. The job uses the active environment, or else ./.venv.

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

package="$(python3 -P -c 'import hpc_fl; print(*hpc_fl.__path__)' 2>/dev/null)" || package=hpc_fl
source "$package/cluster/slurm/requeue.sh" || fail "python3 has no hpc_fl: activate your environment, then submit again"

# NCCL needs each rank to see all GPUs of its node.
run_script srun --mpi=none --kill-on-bad-exit --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}" python "$@"
