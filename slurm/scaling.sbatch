#!/bin/bash
# Measure strong and weak scaling on this job's nodes: allreduce and gossip, each dense and with fourbit, topk and onebit.
#
#   sbatch -N 8 --ntasks-per-node=8 slurm/scaling.sbatch [CONFIG.yaml] [exchange.levels=2 total=256 ...]
#   sbatch -N 4 --ntasks-per-node=2 --gpus-per-node=4 -c 8 slurm/scaling.sbatch CONFIG.yaml parallel.stages=2
#
# Submit as train.sbatch says. The arguments are those of `hpc-fl bench scaling case=sweep`. The results are
# scaling.png, scaling.csv and, for `hpc-fl predict`, machine.yaml in runs/scaling-JOBID. A requeued job skips what it
# has measured.

#SBATCH --job-name=hpc-fl-scaling
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=4
#SBATCH --cpus-per-task=1
#SBATCH --hint=nomultithread
#SBATCH --time=02:00:00
#SBATCH --requeue
#SBATCH --open-mode=append

set -euo pipefail
# Slurm 23.02.3 and 23.02.4 do not derive SLURM_NTASKS from --ntasks-per-node.
[[ -v SLURM_NTASKS || ! -v SLURM_NTASKS_PER_NODE ]] || export SLURM_NTASKS=$((SLURM_NNODES * SLURM_NTASKS_PER_NODE))
run_dir="runs/scaling-$SLURM_JOB_ID"
machine="$run_dir/machine.yaml"
mkdir -p "$run_dir"
export OMP_NUM_THREADS="${SLURM_CPUS_PER_TASK:-1}"

[[ -s "$machine" ]] || .venv/bin/python -P -m hpc_fl probe -n "$SLURM_NTASKS" --output "$machine"
own_ranks=yes
source hpc_fl/cluster/slurm/job.sh bench scaling case=sweep "machine=$machine" "csv=$run_dir/scaling.csv" "$@"
