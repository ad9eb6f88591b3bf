#!/bin/bash
# A preemptible queue (see train.sbatch):
#
#   sbatch -p PARTITION slurm/preemptible.sbatch CONFIG.yaml [key.sub=value ...]
#
# The job is requeued after each preemption until its last round. With PreemptParameters=send_user_signal, the
# current round finishes first. Otherwise the ranks are killed and the run resumes from its newest checkpoint, so
# this template writes one after every round.

#SBATCH --job-name=hpc-fl-low
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=4
#SBATCH --time=04:00:00            # short jobs start sooner
#SBATCH --signal=B:USR1@120
#SBATCH --requeue                  # without it a job that is preempted is cancelled
#SBATCH --open-mode=append

package="$(PATH="${VIRTUAL_ENV:-$PWD/.venv}/bin:$PATH" python3 -P -c 'import hpc_fl; print(*hpc_fl.__path__)' 2>/dev/null)" ||
    { echo "hpc-fl job $SLURM_JOB_ID: python3 has no hpc_fl: activate your environment, then submit again" >&2 && exit 2; }
source "$package/cluster/slurm/job.sh" "$@" checkpoint.every=1
