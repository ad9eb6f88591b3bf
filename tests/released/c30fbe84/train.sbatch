#!/bin/bash
# Train on CPU nodes, one or many. The run resumes automatically after the time limit.
#
#   sbatch slurm/train.sbatch CONFIG.yaml rounds=500
#   sbatch slurm/train.sbatch SCRIPT.py [ARGUMENTS]    (a script that takes --run-dir DIR and --resume)
#   sbatch -N 4 --ntasks-per-node=8 --time=08:00:00 -p PARTITION slurm/train.sbatch CONFIG.yaml [key.sub=value ...]
#
# Submit from any folder that all nodes see. The job uses the active environment, or else ./.venv. All templates
# are used like this one; options given to sbatch override the #SBATCH lines below.
#
# Quick reference
#   Where is it?        runs/job-JOBID, or the --run-dir that was given: metrics.jsonl grows by a line a round,
#                       and report.html appears after a normal end (otherwise: hpc-fl report DIR).
#                       slurm-JOBID.out: the ranks' output from every start of this job.
#   Watch it            hpc-fl status JOBID, or hpc-fl logs -f JOBID
#   Stop it now         scancel JOBID                          (the newest checkpoint stays)
#   Stop it gently      hpc-fl cancel JOBID                    (ends the round, writes a checkpoint)
#   Move it elsewhere   scancel --signal=USR1 --batch JOBID    (the same, and requeues it)
#   It waits, BeginTime Slurm lets a requeued job wait for two minutes; scontrol update JobId=JOBID StartTime=now
#   Survive a lost node sbatch --no-kill slurm/train.sbatch CONFIG.yaml --elastic [--spares K]
#   Resume by hand      sbatch slurm/train.sbatch CONFIG.yaml ... --run-dir runs/job-JOBID
#   It ends with 2      the configuration is wrong: one line in slurm-JOBID.out says which key.
#   It ends with 1, 137 a rank failed, or was killed (for memory, often): slurm-JOBID.out names it. It is not
#                       requeued; once the cause is gone, resume by hand from the newest checkpoint.
#   It does not fit     a whole job was too short for one round, or for a script's work before or after train:
#                       raise --time, and resume by hand as above.

#SBATCH --job-name=hpc-fl
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=4        # ranks of a node; each hosts one or more parties
#SBATCH --cpus-per-task=1          # cores of a rank: its OpenMP and torch threads, unless OMP_NUM_THREADS is set
#SBATCH --hint=nomultithread       # count cores, not hardware threads
#SBATCH --time=01:00:00
#SBATCH --signal=B:USR1@120        # ask for an orderly stop 120 s before the limit (Slurm may be 60 s early)
#SBATCH --requeue                  # resume after that stop, and after a node failure
##SBATCH --no-kill                 # if a node fails, continue on the others instead of requeueing
#SBATCH --open-mode=append         # keep the output of earlier starts

# Ranks share a node's cores and are not bound. To bind each to cores of one NUMA domain, where a rank has several:
#   launcher=(mpirun -n $((SLURM_NNODES * SLURM_NTASKS_PER_NODE))
#       --map-by "numa:PE=$SLURM_CPUS_PER_TASK" --bind-to core)
package="$(PATH="${VIRTUAL_ENV:-$PWD/.venv}/bin:$PATH" python3 -P -c 'import hpc_fl; print(*hpc_fl.__path__)' 2>/dev/null)" ||
    { echo "hpc-fl job $SLURM_JOB_ID: python3 has no hpc_fl: activate your environment, then submit again" >&2 && exit 2; }
source "$package/cluster/slurm/job.sh" "$@"
