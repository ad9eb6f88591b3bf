#!/bin/bash
# A heterogeneous job: different kinds of nodes in one federation (see train.sbatch):
#
#   sbatch slurm/hetjob.sbatch CONFIG.yaml [key.sub=value ...]
#
# Needs a Slurm with PMIx (`srun --mpi=list`): mpirun sees the first group of nodes only.

#SBATCH --job-name=hpc-fl-hetjob
#SBATCH --nodes=1                  # the first group: a fat node with 2 ranks; --partition, --gpus-per-node go here
#SBATCH --ntasks-per-node=2
#SBATCH --time=01:00:00
#SBATCH --signal=B:USR1@120
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH hetjob
#SBATCH --nodes=2                  # the second group: thin nodes with a rank each
#SBATCH --ntasks-per-node=1
#SBATCH --time=01:00:00

launcher=(srun --mpi=pmix --het-group=0,1)
package="$(PATH="${VIRTUAL_ENV:-$PWD/.venv}/bin:$PATH" python3 -P -c 'import hpc_fl; print(*hpc_fl.__path__)' 2>/dev/null)" ||
    { echo "hpc-fl job $SLURM_JOB_ID: python3 has no hpc_fl: activate your environment, then submit again" >&2 && exit 2; }
source "$package/cluster/slurm/job.sh" "$@"
