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

source hpc_fl/cluster/slurm/job.sh "$@" checkpoint.every=1
