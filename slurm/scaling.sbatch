#!/bin/bash
# Measure weak and strong scaling on this job's nodes, and draw it against the cost model's prediction.
#
#   sbatch -N 8 --ntasks-per-node=8 slurm/scaling.sbatch [params=1e7 codec=identity,onebit ...]
#
# Submit as train.sbatch says. The arguments are options of `hpc-fl bench scaling case=sweep`. The results are
# scaling.png, scaling.csv and machine.yaml in runs/scaling-JOBID. A requeued job skips what it has measured.

#SBATCH --job-name=hpc-fl-scaling
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=4
#SBATCH --cpus-per-task=1
#SBATCH --hint=nomultithread
#SBATCH --time=01:00:00
#SBATCH --requeue
#SBATCH --open-mode=append

set -euo pipefail
python="$PWD/.venv/bin/python"
folder="runs/scaling-$SLURM_JOB_ID"
mkdir -p "$folder"
# A job of few ranks would otherwise get more threads for each than a job of many.
export OMP_NUM_THREADS="${SLURM_CPUS_PER_TASK:-1}"

ranks="$SLURM_NTASKS"
for ((fewer = SLURM_NTASKS / 2; fewer >= 1; fewer /= 2)); do ranks="$fewer,$ranks"; done

[[ -s "$folder/machine.yaml" ]] || "$python" -m hpc_fl probe -n "$SLURM_NTASKS" --output "$folder/machine.yaml"
"$python" -m hpc_fl bench scaling case=sweep scaling=weak,strong "ranks=$ranks" "total=$((2 * SLURM_NTASKS))" \
    "machine=$folder/machine.yaml" "csv=$folder/scaling.csv" "plot=$folder/scaling.png" "$@"
