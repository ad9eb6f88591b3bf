# shellcheck shell=bash
# When a batch job requeues itself. job.sh and the templates that call srun themselves source this file.

# Exit codes of hpc-fl train: invalid configuration, and stopped by a signal after writing a checkpoint.
readonly EXIT_CONFIG=2 EXIT_RESUME=75
# Slurm does not say who has sent SIGUSR1. With more seconds left than these, it counts as sent by hand.
readonly EARLIEST_WARNING=1800

# A job that was submitted from an array's task inherits that task's variables.
if [[ -v SLURM_ARRAY_JOB_ID ]] && record="$(scontrol show job "$SLURM_JOB_ID")" &&
    [[ "$record" == JobId=* && "$record" != *ArrayJobId=* ]]; then
    unset "${!SLURM_ARRAY_@}"
fi
# In an array, one task's plain job id is also the id of the whole array, so use ARRAY_TASK.
job_id="$SLURM_JOB_ID"
[[ -z "${SLURM_ARRAY_JOB_ID:-}" ]] || job_id="${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID"

say() { echo "hpc-fl job $job_id: $*"; }

# A running job shows as SIGNALING while Slurm delivers a signal to it.
show_job() { SLURM_TIME_FORMAT=%s scontrol show job "$job_id" | sed 's/JobState=SIGNALING/JobState=RUNNING/'; }
preempted() { [[ "$(show_job)" == *PreemptTime=[0-9]* ]]; }
ended_by_slurm() { [[ "$(show_job)" =~ JobState=([A-Z]+) && "${BASH_REMATCH[1]}" != RUNNING ]]; }
# After Slurm's SIGTERM, the exit code can be 0: that of mpirun, or of a script's own handler.
may_be_killed() { preempted || ended_by_slurm; }
# Print the least number that the field $1 has in scontrol's records. A heterogeneous job has one for each component.
least() { sed -n "s/^\(.* \)\?$1=\([0-9][0-9]*\)\( .*\)\?$/\2/p" | sort -n | sed -n 1p; }
# Print the job's end as Unix time, or nothing if it has no limit.
end_time() { show_job | least EndTime || true; }

# A cancelled job shows as COMPLETING, as does one whose grace time is over. Only its earlier end tells them apart.
# Slurm shows when the grace time will end only while the job runs, and the job looks only if it gets a signal.
grace_end=''
note_grace() {
    local job
    job="$(show_job)" || return 0
    [[ "$job" != *JobState=RUNNING*PreemptTime=[0-9]* ]] || grace_end="$(least EndTime <<<"$job")"
}
# Succeed only if the job has provably ended before its grace time was over.
cancelled_in_grace() {
    local job config end began grace
    job="$(show_job)" && end="$(least EndTime <<<"$job")" && [[ -n "$end" ]] || return 1
    [[ "$job" == *JobState=COMPLETING*PreemptTime=[0-9]* && "$job" != *Reason=TimeLimit* ]] || return 1
    if [[ -n "$grace_end" ]]; then return $((end >= grace_end)); fi
    config="$(scontrol show config)" began="$(least PreemptTime <<<"$job")"
    # Since 22.05, Slurm resets PreemptTime when the grace time is over, and then reads its clock again for EndTime.
    if ((end - began <= 1)); then
        began="$(least StartTime <<<"$job")" # The grace time cannot have begun earlier.
    elif [[ "$config" =~ SLURM_VERSION\ +=\ ([0-9]+) ]] && ((BASH_REMATCH[1] >= 22)); then
        return 0
    fi
    [[ "$config" == *preempt/partition_prio* && "$job" =~ Partition=([^ ]+) ]] || return 1
    grace="$(scontrol show partition "${BASH_REMATCH[1]}" | least GraceTime)"
    ((end < ${began:-0} + ${grace:-0})) || return 1
    # The time limit, as [days-]hours:minutes:seconds, cuts a grace time short.
    [[ "$job" =~ TimeLimit=(([0-9]+)-)?([0-9]+):([0-9]+):([0-9]+) ]] || return 0
    local hours=$((24 * ${BASH_REMATCH[2]:-0} + 10#${BASH_REMATCH[3]}))
    ((end < $(least StartTime <<<"$job") + 60 * (60 * hours + 10#${BASH_REMATCH[4]}) + 10#${BASH_REMATCH[5]}))
}

# A signal interrupts wait. Bash remembers the exit code for a final wait.
wait_for() { while kill -0 "$1" 2>/dev/null; do wait "$1" 2>/dev/null || true; done; }

by_hand='' cancelled=''
note_usr1() {
    local end
    note_grace
    end="$(end_time)"
    if ((${end:-0} - $(date +%s) > EARLIEST_WARNING)) || [[ "$(show_job)" == *TimeLimit=UNLIMITED* ]]; then
        by_hand=yes
    fi
}
note_term() { note_grace && preempted || cancelled=yes; }

# Say why the job does not requeue itself ($2), and end it with the exit code $1.
end_without_requeue() {
    local restarts
    restarts="$(show_job | least Restarts)" || true
    if ((${restarts:-0} > ${SLURM_RESTART_COUNT:-0})); then # Such a job gets the signals of a cancelled one.
        say "Slurm has already requeued the job" >&2
    else
        say "$2, so the job is not requeued" >&2
    fi
    exit "$1"
}

# End the job. An unfinished job is requeued if it was preempted, was told to by hand, or was stopped after making
# progress. Crashes and cancellations are not requeued.
#   $1  the ranks' exit code: 0 if they have finished, and $EXIT_RESUME if they were stopped
#   $2  a function that succeeds if the job has made progress, and otherwise says what to do
end_job() {
    local code="$1" made_progress="$2" reason
    if ((code == 0)); then
        exit 0
    elif ((code == EXIT_CONFIG)); then
        end_without_requeue "$code" "exit code $code means a wrong configuration or command line"
    elif [[ -n "$cancelled" && "$(show_job)" == *Reason=TimeLimit* ]]; then
        end_without_requeue "$code" "the time limit came without a warning (sbatch --signal=B:USR1@120)"
    elif [[ -n "$cancelled" || "$(show_job)" == *JobState=CANCELLED* ]]; then
        end_without_requeue "$code" cancelled
    elif cancelled_in_grace; then
        end_without_requeue "$code" "cancelled during the grace time of a preemption"
    elif preempted; then # Many clusters kill the ranks at once, and Slurm would count that exit as a failure.
        reason=preempted
    elif ((code != EXIT_RESUME)); then
        end_without_requeue "$code" "the ranks failed with exit code $code"
    elif [[ -n "$by_hand" ]]; then
        reason="stopped by hand"
    else
        "$made_progress" >&2 || exit 1
        reason="stopped before the end"
    fi
    [[ "$(show_job)" != *Requeue=0* ]] ||
        end_without_requeue "$code" "$reason, but hpc-fl cancel or the lack of sbatch --requeue has set Requeue=0"
    say "$reason, so the job requeues (exit code $code is not a failure)"
    exec scontrol requeue "$job_id"
}

# The job cannot see a script's own checkpoints, so it assumes progress for a limited number of starts.
has_requeues_left() {
    ((${SLURM_RESTART_COUNT:-0} >= ${MAX_REQUEUES:-20})) || return 0
    say "out of requeues (MAX_REQUEUES=${MAX_REQUEUES:-20}): check that the script advances, and submit it again"
    return 1
}
# On SIGUSR1, such a script has no round to finish. The requeue sends SIGTERM to its ranks.
requeue_script() {
    note_usr1
    end_job "$EXIT_RESUME" has_requeues_left
}

# Run the srun command of a script that keeps its own checkpoints, and end the job.
run_script() {
    local step code=0
    "$@" & # The shell handles a signal only while it waits.
    step=$!
    trap requeue_script USR1
    # If Slurm has signalled the ranks too, let them save their state: on SIGTERM, srun would kill them.
    trap 'note_term; preempted || ended_by_slurm || kill "$step" 2>/dev/null || true' TERM
    wait_for "$step"
    wait "$step" || code=$?
    if ((code == 0)) && may_be_killed; then code=1; fi
    end_job "$code" has_requeues_left
}
