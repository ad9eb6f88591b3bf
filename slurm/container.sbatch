#!/bin/bash
# hpc_fl from an Apptainer image, ranks started by Slurm itself (see train.sbatch):
#
#   sbatch --export=ALL,IMAGE=/images/hpc_fl.sif slurm/container.sbatch CONFIG.yaml [key.sub=value ...]

#SBATCH --job-name=hpc-fl-container
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=2
#SBATCH --cpus-per-task=1
#SBATCH --time=01:00:00
#SBATCH --signal=B:USR1@120
#SBATCH --requeue
#SBATCH --open-mode=append

# Load the cluster's modules here, if any. The image's MPI must be compatible with this Slurm's PMIx (srun --mpi=list).
#   module load apptainer
: "${IMAGE:?the image with hpc_fl: sbatch --export=ALL,IMAGE=/path/to/hpc_fl.sif ...}"
python=(apptainer exec --bind "$PWD" "$IMAGE" python3) # with GPUs: exec --nv
# srun does not take --cpus-per-task from sbatch since Slurm 22.05.
launcher=(srun --mpi=pmix --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}")
# The job's body comes from the image, so the node needs no installation.
body="$("${python[@]}" -P -c 'import hpc_fl, pathlib
for name in "requeue.sh", "job.sh":
    print(pathlib.Path(*hpc_fl.__path__, "cluster/slurm", name).read_text())')" || exit 2
source <(echo "$body") "$@"
