#!/bin/bash
# GPU nodes, a rank for each GPU (see train.sbatch):
#
#   sbatch slurm/gpu.sbatch CONFIG.yaml [key.sub=value ...]
#
# For a model that does not fit on one GPU, add parallel.party_ranks=2: each party then has 2 ranks and 2 GPUs.

#SBATCH --job-name=hpc-fl-gpu
#SBATCH --nodes=2
#SBATCH --gpus-per-node=2
#SBATCH --ntasks-per-node=2        # as many ranks as GPUs: each takes the one with its number on the node
#SBATCH --cpus-per-task=2          # cores that load the data of a GPU
#SBATCH --time=01:00:00
#SBATCH --signal=B:USR1@120        # an orderly stop before the limit, then the requeue
#SBATCH --requeue
#SBATCH --open-mode=append

# Several GPUs for each rank instead, with parallel.devices=[cuda:0,cuda:1]: half the ranks, and Slurm's own launcher,
# which shows a rank its GPUs only:
#   launcher=(srun --mpi=pmix --cpus-per-task="$SLURM_CPUS_PER_TASK" --gpus-per-task=2)
package="$(PATH="${VIRTUAL_ENV:-$PWD/.venv}/bin:$PATH" python3 -P -c 'import hpc_fl; print(*hpc_fl.__path__)' 2>/dev/null)" ||
    { echo "hpc-fl job $SLURM_JOB_ID: python3 has no hpc_fl: activate your environment, then submit again" >&2 && exit 2; }
source "$package/cluster/slurm/job.sh" "$@"
