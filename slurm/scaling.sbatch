#!/bin/bash
# Measure strong and weak scaling on this job's nodes: allreduce and gossip, each dense and with fourbit, topk and onebit.
#
#   sbatch -N 8 --ntasks-per-node=8 slurm/scaling.sbatch [CONFIG.yaml] [exchange.levels=2 total=256 ...]
#   sbatch -N 4 --ntasks-per-node=2 --gpus-per-node=4 -c 8 slurm/scaling.sbatch CONFIG.yaml parallel.stages=2
#
# Submit as train.sbatch says. The arguments are those of `hpc-fl bench scaling case=sweep`. The results are
# scaling.png, scaling.csv and, for `hpc-fl predict`, machine.yaml in runs/scaling-JOBID. A requeued job skips what it
# has measured. `hpc-fl submit --scaling` writes such a script.

#SBATCH --job-name=hpc-fl-scaling
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=4
#SBATCH --cpus-per-task=1
#SBATCH --hint=nomultithread
#SBATCH --time=02:00:00
#SBATCH --requeue
#SBATCH --open-mode=append

hpc_fl_scaling=yes
package="$(PATH="${VIRTUAL_ENV:-$PWD/.venv}/bin:$PATH" python3 -P -c 'import hpc_fl; print(*hpc_fl.__path__)' 2>/dev/null)" ||
    { echo "hpc-fl job $SLURM_JOB_ID: python3 has no hpc_fl: activate your environment, then submit again" >&2 && exit 2; }
source "$package/cluster/slurm/job.sh" "$@"
