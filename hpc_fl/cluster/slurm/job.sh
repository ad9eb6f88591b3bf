# shellcheck shell=bash
# The body of every batch job. It starts the ranks, stops them gracefully when Slurm reclaims the nodes, requeues
# itself, and resumes from the newest checkpoint when it runs again.
#
# Sourced as the last line of slurm/*.sbatch and of the scripts that `hpc-fl submit` writes, with the arguments of
# `hpc-fl train`. The caller may set these variables first (defaults on the right):
#   run_dir    the run's folder; the same at each start of the job       runs/job-JOBID, or what --run-dir says
#   python     array: the command of a Python that has hpc_fl            .venv/bin/python
#   launcher   array: the command that starts a process for each task    mpirun, or srun if there is none
#   doctor     if set, the job runs `hpc-fl doctor --cluster` instead of training
#   own_ranks  if set, the arguments are another hpc-fl command, which starts its ranks itself and is not resumed
# If the first argument is a .py file, the job runs that script in place of `hpc-fl train`. The script gets
# --run-dir DIR, and --resume from its second start on, and passes both to hpc_fl.train.
# With --elastic among the arguments, the default is no launcher: hpc-fl starts a job step for each task itself.
set -euo pipefail

# Exit codes of hpc-fl train: invalid configuration, and stopped by a signal after writing a checkpoint.
readonly EXIT_CONFIG=2 EXIT_RESUME=75
readonly KILLED_BY_USR1=138
# The seconds before the time limit at which a round that is still running is given up. Past the limit, Slurm
# would end the job as TIMEOUT, and not requeue it.
readonly LAST_MOMENT=10

say() { echo "hpc-fl job $job_id: $*"; }

# In an array, one task's plain job id is also the id of the whole array, so use ARRAY_TASK.
job_id="$SLURM_JOB_ID"
[[ -z "${SLURM_ARRAY_JOB_ID:-}" ]] || job_id="${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID"

[[ -v python ]] || python=("$PWD/.venv/bin/python")
# Without -P, a checkout in the working directory would hide the installed package, such as a container's.
hpc_fl=("${python[@]}" -P -m hpc_fl)
train=("${hpc_fl[@]}" train)
[[ "${1:-}" != *.py ]] || train=("${python[@]}")
[[ ! -v own_ranks ]] || launcher=(env)
for argument in "$@"; do
    if [[ "$argument" == --elastic && ! -v launcher ]]; then
        launcher=(env)
        set -- --elastic-backend store "$@"
    fi
done
# mpirun must belong to mpi4py's MPI library, which is a wheel's if one is installed next to Python.
mpirun="$(dirname -- "${python[0]}")/mpirun"
[[ -x "$mpirun" ]] || mpirun=mpirun
if [[ ! -v launcher ]] && ! command -v -- "$mpirun" >/dev/null; then
    # srun does not take --cpus-per-task from sbatch since Slurm 22.05.
    launcher=(srun --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}")
    no_default='MpiDefault +=[ (]+(none|null)'
    if [[ ! -v SLURM_MPI_TYPE ]] && command -v -- "${python[0]}" >/dev/null &&
        [[ "$(scontrol show config)" =~ $no_default ]]; then
        if [[ "$(srun --mpi=list 2>&1)" == *pmix* ]]; then launcher+=(--mpi=pmix); else launcher+=(--mpi=pmi2); fi
    fi
elif [[ ! -v launcher ]]; then
    # Slurm has confined the job to its cores, and hpc_fl divides a node's cores among the ranks there: mpirun
    # would pin each rank to a single one.
    launcher=("$mpirun" -n "$SLURM_NTASKS" --bind-to none)
    # A step that has lost a node still holds the job's cores, so the next step needs --overlap.
    # Keep the arguments that Slurm sets for mpirun (--external-launcher since 23.11).
    on_others=("$mpirun" --prtemca plm_slurm_args "${PRTE_MCA_plm_slurm_args:-} --overlap" --bind-to none)
fi
if [[ "${launcher[0]##*/}" == mpi* && -v SLURM_GPUS_PER_TASK && -v SLURM_GPUS_ON_NODE ]]; then
    # mpirun's daemon is a node's only task, so all its ranks would share the GPUs of one task.
    unset SLURM_GPUS_PER_TASK SLURM_TRES_PER_TASK SLURM_TRES_BIND
    export SLURM_GPUS_PER_NODE="$SLURM_GPUS_ON_NODE" SLURM_GPU_BIND=none
fi
for program in "${python[0]}" "${launcher[0]}"; do
    command -v -- "$program" >/dev/null || {
        say "no $program on $(hostname): submit from the checkout, after bash scripts/setup.sh there" >&2
        exit "$EXIT_CONFIG"
    }
done
if ((EUID == 0)); then # in containers
    export OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1
fi
# A rank aborts when it loses its connection to a dead rank. Delay the abort, or mpirun may blame the wrong rank.
export OMPI_MCA_mpi_abort_delay="${OMPI_MCA_mpi_abort_delay:-1}"

# Many clusters kill the ranks as soon as the job is preempted, and Slurm would count that exit as a failure.
preempted() { [[ "$(scontrol show job "$job_id")" == *PreemptTime=[0-9]* ]]; }
ended_by_slurm() { [[ "$(scontrol show job "$job_id")" =~ JobState=([A-Z]+) && "${BASH_REMATCH[1]}" != RUNNING ]]; }
# Print the job's end as Unix time, or nothing if it has no limit.
end_time() { SLURM_TIME_FORMAT=%s scontrol show job "$job_id" | sed -n 's/.* EndTime=\([0-9][0-9]*\) .*/\1/p' || true; }

# mpirun reports every stop as a crash, with advice on debugging. Copy the launcher's errors, but hold such reports
# back until the line "$LAST_LINE EXIT-CODE", and drop them if the job was stopped.
# `read` discards the NUL byte after a report.
readonly LAST_LINE=hpc-fl-launcher-has-ended
relay_errors() {
    trap '' TERM USR1
    local LC_ALL=C line rule='' held='' inside=''
    local report='^(prterun|mpirun|srun returned|Primary job|[OP]RTE has lost|An? .*daemon has)'
    while true; do
        IFS= read -r -t 20 line || {
            (($? > 128)) || break
            printf %s "$held$rule$line" # A launcher that hangs must not hide why.
            held='' rule='' inside=''
            continue
        }
        if [[ "$line" == *"$LAST_LINE "* ]]; then
            if [[ -z "$held" || "$line" == *" $EXIT_RESUME" ]] || preempted || ended_by_slurm; then held=''; fi
            break
        elif [[ -n "$inside" || "$line" == 'Abort is in progress'* ]]; then
            held+="$line"$'\n'
            [[ "$line" != ----------* ]] || inside=''
        elif [[ -n "$rule" && "$line" =~ $report ]]; then
            held+="$rule$line"$'\n' rule='' inside=yes
        elif [[ "$line" == ----------* ]]; then
            printf %s "$rule"
            rule="$line"$'\n'
        else
            printf '%s\n' "$rule$line"
            rule=''
        fi
    done
    printf %s "$rule${line%"$LAST_LINE "*}$held"
}

# A signal interrupts wait. Bash remembers the exit code for a final wait.
wait_for() { while kill -0 "$1" 2>/dev/null; do wait "$1" 2>/dev/null || true; done; }

# $ranks is the launcher's process, and $early a signal that arrived while there was none.
ranks='' early=''
signal_ranks() { if [[ -n "$ranks" ]]; then kill "-$1" "$ranks" 2>/dev/null || true; else early="$1"; fi; }

# Run a command under the launcher, and set $code to its exit code.
launch() {
    local errors relay
    exec {errors}> >(relay_errors >&2)
    relay=$!
    "${launcher[@]}" "$@" 2>&"$errors" {errors}>&- &
    ranks=$!
    [[ -z "$early" ]] || signal_ranks "$early"
    wait_for "$ranks"
    code=0
    wait "$ranks" || code=$?
    # SIGUSR1 kills ranks that do not handle it yet, or no longer. Neither have anything to save.
    if [[ -v asked_to_stop ]] && ((code == KILLED_BY_USR1)); then code=$EXIT_RESUME; fi
    if [[ -v out_of_time ]] && ((code != EXIT_CONFIG)); then code=$EXIT_RESUME; fi
    ranks=''
    # Closing the pipe would not end the relay, because the srun of a lost node may still hold it.
    (echo "$LAST_LINE $code" >&"$errors") || true
    exec {errors}>&-
    wait_for "$relay"
}

previous=''
for argument in "$@"; do
    [[ "$argument" != --run-dir=* ]] || run_dir="${argument#*=}"
    [[ "$previous" != --run-dir ]] || run_dir="$argument"
    previous="$argument"
done
: "${run_dir:=runs/job-$SLURM_JOB_ID}"
if [[ -v doctor || -v own_ranks ]]; then
    [[ ! -v doctor ]] || set -- doctor --cluster --json "$run_dir/doctor.json"
    trap 'signal_ranks TERM' TERM
    launch "${hpc_fl[@]}" "$@"
    if preempted; then # whatever the code, because mpirun can exit with 0 after Slurm has killed its ranks
        say "preempted; requeueing"
        exec scontrol requeue "$job_id"
    fi
    exit "$code"
fi
say "the run's folder is $(realpath -ms -- "$run_dir")" # hpc-fl status reads this line.
# A config.yaml in the folder is from an earlier start.
[[ ! -e "$run_dir/config.yaml" ]] || set -- "$@" --resume

# mpirun and srun forward SIGUSR1 to the ranks on all nodes, which finish the round and write a checkpoint.
ask_to_stop() {
    say "SIG$1: asking the ranks to stop"
    asked_to_stop=yes
    signal_ranks USR1
}

# The warning of the time limit also starts a watch, which sends SIGUSR2 if the round outlasts the job. It asks
# Slurm again after each sleep, because the limit may have been extended.
watch_time_limit() {
    local end
    trap '' USR1
    while end="$(end_time)" && [[ -n "$end" ]]; do
        if ((end - $(date +%s) <= LAST_MOMENT)); then
            kill -USR2 $$
            break
        fi
        sleep $((end - $(date +%s) - LAST_MOMENT))
    done
}
watch=''
warned() {
    ask_to_stop USR1
    [[ -z "$watch" ]] || return 0
    watch_time_limit >/dev/null 2>&1 &
    watch=$!
}
trap warned USR1

# On SIGTERM, mpirun and srun kill the ranks on all nodes. Killing the launcher instead could leave ranks that
# still write to the run. An elastic job's launcher only asks its workers to stop, and the requeue ends their steps.
give_up_round() {
    [[ -n "$ranks" ]] || return 0
    say "the time limit has come in the middle of a round"
    out_of_time=yes
    signal_ranks TERM
    (sleep $((LAST_MOMENT / 2)) && signal_ranks KILL) >/dev/null 2>&1 &
    watch=$!
}
trap give_up_round USR2

# Until the ranks have written to the run there is nothing to save, and SIGUSR1 would kill them or be lost.
last_writes() { stat -c %y -- "$run_dir/config.yaml" "$run_dir/metrics.jsonl" 2>/dev/null || true; }
writes_before="$(last_writes)"
last_round() { tail -n 1 -- "$run_dir/metrics.jsonl" 2>/dev/null | sed -n 's/^{"round": *\([0-9]*\).*/\1/p' || true; }
round_before="$(last_round)"
again=yes
cancel() {
    if [[ "$(scontrol show job "$job_id")" == *Reason=TimeLimit* ]]; then # without a warning, or a lowered limit
        give_up_round
        return
    fi
    again=no
    # Slurm also sends SIGTERM to a job that it requeues, which must stay in the queue.
    if [[ "$(last_writes)" == "$writes_before" && "$(scontrol show job "$job_id")" == *JobState=RUNNING* ]] &&
        ! preempted; then
        say "cancelled before the ranks were ready"
        scancel "$job_id" || true
    fi
    ask_to_stop TERM
}
trap cancel TERM

# Run the ranks and set $code to their exit code. Start nothing if a stop was already requested.
run() {
    code=$EXIT_RESUME
    [[ -z "$early" ]] || return 0
    # The ranks start no round that would outlast the job. Slurm sets this variable only since 23.02.
    SLURM_JOB_END_TIME="$(end_time)" launch "${train[@]}" "$@" --run-dir "$run_dir"

    local last_event
    last_event="$(tail -n 1 "$run_dir/events.jsonl" 2>/dev/null || true)"
    # mpirun can exit with 0 after Slurm has killed its ranks.
    if ((code == 0)) && [[ "$last_event" != *RunFinished* ]]; then
        say "the ranks are gone, but the run is not finished"
        code=1
    elif ((code == 0)) && [[ "$last_event" == *'"reason": "stopped by'* ]]; then # a script that has ended normally
        code=$EXIT_RESUME
    elif ((code == EXIT_RESUME)) && [[ "$last_event" == *'"reason": "completed'* ]] &&
        [[ "$(last_writes)" != "$writes_before" ]]; then
        say "the run was complete before the signal"
        code=0
    fi
}

# Succeed if some of the job's nodes no longer start a task, and point the launcher at the remaining nodes.
nodes="${SLURM_NNODES:-1}"
lost_nodes() {
    [[ -v on_others ]] && ((nodes > 1)) || return 1
    local alive per_node=$((SLURM_NTASKS / SLURM_NNODES))
    mapfile -t alive < <(scontrol show hostnames "$SLURM_JOB_NODELIST" | xargs -P 32 -I NODE bash -c \
        'timeout 60 srun --overlap --nodes=1 --ntasks=1 --nodelist=NODE true 2>/dev/null && echo NODE' | sort -V)
    ((0 < ${#alive[@]} && ${#alive[@]} < nodes)) || return 1
    say "${#alive[@]} of $nodes nodes are left; the run resumes there, from the newest checkpoint"
    nodes=${#alive[@]}
    launcher=("${on_others[@]}" -n $((nodes * per_node)) --host "$(IFS=, && echo "${alive[*]/%/:$per_node}")")
}

run "$@"
# Without --no-kill Slurm ends the job a little later, and requeues it.
while ((code != 0 && code != EXIT_CONFIG && code != EXIT_RESUME)) && [[ "$again" == yes ]] &&
    ! preempted && lost_nodes; do
    run "$@" --resume
done

[[ -z "$watch" ]] || kill "$watch" 2>/dev/null || true
round_now="$(last_round)"
if [[ -v out_of_time ]] && ((code == EXIT_RESUME && ${round_now:-0} <= ${round_before:-0})); then
    say "round $((${round_now:-0} + 1)) does not fit into the time limit, so the job is not requeued. Ask for more" \
        "time (--time), or shorten the rounds (training.steps, cohort.size), and submit it with --run-dir $run_dir" >&2
    exit 1
fi
if ((code == EXIT_RESUME)) && [[ "$again" == yes ]] || { ((code != 0 && code != EXIT_CONFIG)) && preempted; }; then
    say "requeueing (exit code $code is not a failure); it resumes from the newest checkpoint in $run_dir"
    exec scontrol requeue "$job_id"
fi
exit "$code"
