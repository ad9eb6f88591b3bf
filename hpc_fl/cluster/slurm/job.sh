# shellcheck shell=bash
# The body of every batch job. It starts the ranks, stops them gracefully when Slurm reclaims the nodes, requeues
# itself, and resumes from the newest checkpoint when it runs again.
#
# Sourced as the last line of slurm/*.sbatch and of the scripts that `hpc-fl submit` writes, with the arguments of
# `hpc-fl train`. The caller may set these variables first (defaults on the right):
#   run_dir    the run's folder; the same at each start of the job       runs/job-JOBID, or what --run-dir says
#   python     array: the command of a Python that has hpc_fl            the active environment's, or ./.venv's
#   launcher   array: the command that starts a process for each task    mpirun, or srun if there is none
#   doctor     if set, the job runs `hpc-fl doctor --cluster` instead of training
#   own_ranks  if set, the arguments are another hpc-fl command, which starts its ranks itself and is not resumed
#   hpc_fl_scaling  if set, the job runs `hpc-fl bench scaling case=sweep` with the arguments
#   hpc_fl_passes   which of its own options the job adds to the arguments    "--run-dir --resume"
# If the first argument is a .py file, the job runs that script in place of `hpc-fl train`. The script gets
# --run-dir DIR, and --resume from its second start on. Without them, hpc_fl.train finds both in the job's notes.
# With --elastic among the arguments, the default is no launcher: hpc-fl starts a job step for each task itself.
set -euo pipefail
# Slurm 23.02.3 and 23.02.4 do not derive SLURM_NTASKS from --ntasks-per-node.
[[ -v SLURM_NTASKS || ! -v SLURM_NTASKS_PER_NODE ]] || export SLURM_NTASKS=$((SLURM_NNODES * SLURM_NTASKS_PER_NODE))

declare -F end_job >/dev/null || source "$(dirname -- "${BASH_SOURCE[0]}")/requeue.sh"
unset HPC_FL_JOB_NOTES # These would be the notes of a job that has submitted this one.

readonly KILLED_BY_USR1=138
# The seconds before the time limit at which a round that is still running is given up. Past the limit, Slurm
# would end the job as TIMEOUT, and not requeue it.
readonly LAST_MOMENT=10
# The seconds that ranks get to end after another's crash, or after a cancellation outside of train. This is
# Slurm's default KillWait.
readonly CANCEL_WAIT=30

[[ -v python ]] || python=("$(PATH="${VIRTUAL_ENV:-$PWD/.venv}/bin:$PATH" command -v python3 || echo python3)")
# Without -P, a checkout in the working directory would hide the installed package, such as a container's.
hpc_fl=("${python[@]}" -P -m hpc_fl)
train=("${hpc_fl[@]}" train)
is_script=''
[[ "${1:-}" != *.py ]] || is_script=yes
[[ ! -v own_ranks && ! -v hpc_fl_scaling ]] || launcher=(env)
for argument in "$@"; do
    if [[ "$argument" == --elastic && ! -v launcher && -z "$is_script" ]]; then
        launcher=(env)
        set -- --elastic-backend store "$@"
    fi
done
export HOME="${HOME:-/dev/null}" # Open MPI does not start without it.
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
if [[ "${launcher[0]##*/}" == mpirun ]] && found="$(command -v -- "${launcher[0]}")" &&
    [[ -x "${found%run}exec.hydra" && "$("$found" --version 2>&1)" == *'Intel(R) MPI'* ]]; then
    # Intel's mpirun is a shell script, which would die of a signal instead of forwarding it.
    launcher[0]="${found%run}exec.hydra"
    [[ -v I_MPI_HYDRA_BOOTSTRAP_EXEC ]] || export I_MPI_HYDRA_BOOTSTRAP="${I_MPI_HYDRA_BOOTSTRAP:-slurm}"
fi
if [[ "${launcher[0]##*/}" == mpi* && -v SLURM_GPUS_PER_TASK && -v SLURM_GPUS_ON_NODE ]]; then
    # mpirun's daemon is a node's only task, so all its ranks would share the GPUs of one task.
    unset SLURM_GPUS_PER_TASK SLURM_TRES_PER_TASK SLURM_TRES_BIND
    export SLURM_GPUS_PER_NODE="$SLURM_GPUS_ON_NODE" SLURM_GPU_BIND=none
fi
if [[ "${launcher[0]##*/}" != srun && -v SLURM_NTASKS_PER_GPU ]]; then
    # srun refuses to start mpirun's daemons under this variable, and would bind each elastic worker to the first GPU.
    unset SLURM_NTASKS_PER_GPU SLURM_NTASKS_PER_TRES SLURM_TRES_BIND
    export SLURM_GPU_BIND=none
fi
for program in "${python[0]}" "${launcher[0]}"; do
    command -v -- "$program" >/dev/null || {
        say "no $program on $(hostname): activate an environment that all nodes see, then submit again" >&2
        exit "$EXIT_CONFIG"
    }
done
if ((EUID == 0)); then # in containers
    export OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1
fi
# A rank aborts when it loses its connection to a dead rank. Delay the abort, or mpirun may blame the wrong rank.
export OMPI_MCA_mpi_abort_delay="${OMPI_MCA_mpi_abort_delay:-1}"

# mpirun reports every stop as a crash, with advice on debugging. Copy the launcher's errors, but hold such reports
# back until the line "$LAST_LINE EXIT-CODE", and drop them if the job was stopped.
# `read` discards the NUL byte after a report.
readonly LAST_LINE=hpc-fl-launcher-has-ended
relay_errors() {
    trap '' TERM USR1
    local LC_ALL=C line rule='' held='' inside=''
    local report='^(prterun|mpirun|srun returned|Primary job|[OP]RTE has lost|An? .*daemon has)'
    # Outside its reports, mpirun logs each message to a daemon that Slurm has already ended.
    local log_line='^(Abort is in progress|\[[^ ]+\] (oob:tcp|\[prterun-))'
    local crash='^srun: error: .* tasks? [-,0-9]+: (Exited with|Killed|Out Of Memory|Segmentation|Abort|Bus|Illegal|Floating)'
    while true; do
        IFS= read -r -t 20 line || {
            (($? > 128)) || break
            printf %s "$held$rule$line" # A launcher that hangs must not hide why.
            held='' rule='' inside=''
            continue
        }
        [[ ! "$line" =~ $crash || "$line" == *"code $EXIT_RESUME" ]] || kill -URG $$ # See rank_crashed.
        if [[ "$line" == *"$LAST_LINE "* ]]; then
            if [[ -z "$held" || "$line" == *" $EXIT_RESUME" ]] || preempted || ended_by_slurm; then held=''; fi
            break
        elif [[ -n "$inside" || "$line" =~ $log_line ]]; then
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
    # SIGUSR1 kills ranks that do not handle it yet, or no longer.
    if [[ -v asked_to_stop ]] && ((code == KILLED_BY_USR1)); then code=$EXIT_RESUME; fi
    if [[ -v out_of_time && ! -v crashed ]] && ((code != EXIT_CONFIG)); then code=$EXIT_RESUME; fi
    if [[ -v srun_hung && ! -v crashed ]]; then code=0; fi # The run's records then say how it has ended.
    if [[ -v killed ]] && ((code == 0)); then code=$EXIT_RESUME; fi
    ranks=''
    # Closing the pipe would not end the relay, because the srun of a lost node may still hold it.
    (echo "$LAST_LINE $code" >&"$errors") || true
    exec {errors}>&-
    wait_for "$relay"
}

: "${hpc_fl_passes=--run-dir --resume}"
previous=''
if [[ "$hpc_fl_passes" == *--run-dir* ]]; then
    for argument in "$@"; do
        [[ "$argument" != --run-dir=* ]] || run_dir="${argument#*=}"
        [[ "$previous" != --run-dir ]] || run_dir="$argument"
        previous="$argument"
    done
fi
if [[ -v hpc_fl_scaling ]]; then
    : "${run_dir:=runs/scaling-$SLURM_JOB_ID}"
    machine="$run_dir/machine.yaml"
    mkdir -p -- "$run_dir"
    export OMP_NUM_THREADS="${SLURM_CPUS_PER_TASK:-1}"
    trap requeue_script USR1
    [[ -s "$machine" ]] || "${hpc_fl[@]}" probe -n "$SLURM_NTASKS" --output "$machine"
    set -- bench scaling case=sweep "machine=$machine" "csv=$run_dir/scaling.csv" "$@"
fi
: "${run_dir:=runs/job-$SLURM_JOB_ID}"
if [[ -v doctor || -v own_ranks || -v hpc_fl_scaling ]]; then
    [[ ! -v doctor ]] || set -- doctor --cluster --json "$run_dir/doctor.json"
    trap 'note_term; signal_ranks TERM' TERM
    trap requeue_script USR1
    launch "${hpc_fl[@]}" "$@"
    if ((code == 0)) && may_be_killed; then code=1; fi
    end_job "$code" has_requeues_left
fi
say "the run's folder is $(realpath -ms -- "$run_dir")" # hpc-fl status reads this line.

# comm/launch/job_notes.py is the script's side of these notes.
notes="$(realpath -ms -- "$run_dir")/.job"
rm -f -- "$notes/stop" "$notes/phase"
export HPC_FL_SIGNAL_FILE="$notes/stop" # The ranks get SIGUSR1, and read here which signal the job got.
leave_note() { mkdir -p -- "$notes" && touch -- "$notes/$1"; }
phase() { cat -- "$notes/phase" 2>/dev/null || true; }
if [[ -n "$is_script" ]]; then
    # SIGUSR1 must not kill a script that loads its model or saves its result. Launchers reset ignored signals,
    # so each rank ignores it for itself.
    train=(sh -c 'trap "" USR1; export HPC_FL_JOB_NOTES="$0" HPC_FL_JOB_SCRIPT="$1"; shift; exec "$@"'
        "$notes" "$1" "${python[@]}")
fi

# Call a function with the folder of each of the job's runs, whose files may be missing.
each_run() {
    local folder
    { realpath -m -- "$run_dir" && cat -- "$notes"/run-*; } 2>/dev/null | sort -u |
        while IFS= read -r folder; do "$1" "$folder" 2>/dev/null; done || true
}
write_times() { stat -c %y -- "$1/config.yaml" "$1/metrics.jsonl"; }
last_round() { tail -n 1 -- "$1/metrics.jsonl" | sed -n 's/^{"round": *\([0-9]*\).*/\1/p'; }
saved_round() { printf '%s\n' "$1"/checkpoints/* | sed -n 's/.*round-\([0-9]*\)$/\1/p' | tail -n 1; }
total() { each_run "$1" | awk '{ sum += $1 } END { print sum + 0 }'; }
writes_before="$(each_run write_times)" rounds_before="$(total last_round)" saved_before="$(total saved_round)"
has_written() { [[ "$(each_run write_times)" != "$writes_before" ]]; }
resumes="$writes_before"

# mpirun and srun forward SIGUSR1 to the ranks on all nodes, which finish the round and write a checkpoint.
ask_to_stop() {
    say "SIG$1: asking the ranks to stop"
    asked_to_stop=yes
    { leave_note stop && echo "SIG$1" >"$notes/stop"; } || true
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
watches=()
# The subshell keeps a trap from changing $!, which launch may be about to read.
start_watch() { watches+=("$("$@" >/dev/null 2>&1 & echo $!)"); }
after() { sleep "$1" && "${@:2}"; }
warned() {
    ask_to_stop USR1
    note_usr1
    [[ -v watches_limit ]] || start_watch watch_time_limit
    watches_limit=yes
}
trap warned USR1

# On SIGTERM, mpirun and srun kill the ranks on all nodes. Killing the launcher instead could leave ranks that
# still write to the run. An elastic job's launcher only asks its workers to stop, and the requeue ends their steps.
give_up_round() {
    [[ -n "$ranks" ]] || return 0
    say "the time limit has come before the ranks could stop"
    out_of_time=yes by_hand=''
    signal_ranks TERM
    start_watch after $((LAST_MOMENT / 2)) signal_ranks KILL
}
trap give_up_round USR2

cancel() {
    if [[ "$(show_job)" == *Reason=TimeLimit* ]]; then # without a warning, or a lowered limit
        give_up_round
        return
    fi
    note_term
    ask_to_stop TERM
    # Slurm also sends SIGTERM to a job that it requeues, which must stay in the queue.
    [[ -n "$cancelled" && "$(show_job)" == *JobState=RUNNING* ]] || return 0
    if ! has_written; then
        say "cancelled before the ranks were ready"
        scancel "$job_id" || true
        [[ -z "$is_script" ]] || kill_script
    elif [[ -n "$(phase)" && "$(phase)" != training ]]; then
        say "the script has $CANCEL_WAIT s to end"
        start_watch after "$CANCEL_WAIT" kill -ALRM $$
    fi
}
kill_script() { killed=yes && signal_ranks TERM; }
trap kill_script ALRM
trap cancel TERM

# Under srun, ranks would wait for one that has crashed before they met. --kill-on-bad-exit would also act on
# $EXIT_RESUME, and hide that code.
rank_crashed() {
    [[ "${launcher[0]##*/}" == srun && ! -v crashed && ! -v out_of_time ]] || return 0
    crashed=yes
    start_watch after "$CANCEL_WAIT" kill -ALRM $$
}
trap rank_crashed URG

# The srun of a heterogeneous job can hang after all its tasks have ended, and then obeys only SIGKILL. In Slurm
# 22.05, the groups' threads race for the one thread of the PMIx plugin, in about one start of a hundred.
has_no_step() {
    local name groups='' steps
    for name in "${!SLURM_JOB_ID_HET_GROUP_@}"; do groups+=",${!name}"; done
    steps="$(unset "${!SQUEUE_@}" && squeue --all --noheader --steps --format=%i --jobs="${groups#,}")" || return 1
    # An answer that lacks this script's own step proves nothing.
    [[ "$steps" == *.batch* && ! "$steps" =~ \.[0-9] ]]
}
watch_steps() {
    trap '' USR1
    while sleep 60; do
        if has_no_step && sleep 10; then kill -WINCH $$; fi
    done
}
end_hung_srun() {
    [[ -n "$ranks" ]] && has_no_step || return 0
    say "srun hangs after its tasks have ended"
    srun_hung=yes
    signal_ranks KILL
}
if [[ -v SLURM_HET_SIZE && "${launcher[0]##*/}" == srun ]]; then
    trap end_hung_srun WINCH
    start_watch watch_steps
fi

# Run the ranks and set $code to their exit code. Start nothing if a stop was already requested.
run() {
    code=$EXIT_RESUME
    [[ -z "$early" ]] || return 0
    [[ -z "$resumes" || "$hpc_fl_passes" != *--resume* ]] || set -- "$@" --resume
    [[ "$hpc_fl_passes" != *--run-dir* ]] || set -- "$@" --run-dir "$run_dir"
    # All ranks must agree on the runs that earlier starts have begun, while they add notes of their own.
    [[ ! -d "$notes" ]] || cat -- "$notes"/begun-* >"$notes/resumable" 2>/dev/null || true
    # The ranks start no round that would outlast the job. Slurm sets this variable only since 23.02.
    SLURM_JOB_END_TIME="$(end_time)" launch "${train[@]}" "$@"

    local last_event
    last_event="$(tail -n 1 "$run_dir/events.jsonl" 2>/dev/null || true)"
    if ((code == 0)) && [[ "$(phase)" == stopped || "$last_event" == *'"reason": "stopped by'* ]]; then
        code=$EXIT_RESUME # The script has ended normally, with an unfinished model.
    elif ((code == 0)) && [[ "$(phase)" != returned && "$last_event" != *RunFinished* ]]; then
        say "the ranks are gone, but the run is not finished"
        if [[ -v asked_to_stop ]]; then code=$EXIT_RESUME; else code=1; fi
    elif [[ -n "$is_script" ]]; then # A complete run does not show that the rest of the script has finished.
        if ((code == 0)) && may_be_killed; then code=1; fi
    elif ((code == EXIT_RESUME)) && [[ "$last_event" == *'"reason": "completed'* ]] && has_written; then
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

made_progress() {
    if (($(total last_round) > rounds_before || $(total saved_round) > saved_before)); then
        rm -f -- "$notes/idle"
        return
    fi
    # Ranks that stop with time left get one more start: the signal may have been sent by hand, or an elastic
    # run may have lacked workers.
    if [[ ! -v out_of_time && ! -e "$notes/idle" ]] && leave_note idle; then return; fi
    rm -f -- "$notes/idle"
    local problem advice="Ask for more time (--time)"
    if [[ ! -v out_of_time ]]; then
        problem="the ranks were stopped twice before they had trained a round"
    elif [[ "$(phase)" == returned ]]; then
        problem="the script's work after train does not fit into the time limit"
    elif ! has_written; then
        problem="loading the model and the data does not fit into the time limit"
    else
        problem="round $(($(total last_round) + 1)) does not fit into the time limit"
        advice+=", or shorten the rounds (training.steps, cohort.size)"
    fi
    say "$problem, so the job is not requeued. $advice, and submit it with --run-dir $run_dir"
    return 1
}

run "$@"
# Without --no-kill Slurm ends the job a little later, and requeues it.
while ((code != 0 && code != EXIT_CONFIG && code != EXIT_RESUME)) && [[ -z "$cancelled" ]] &&
    ! preempted && lost_nodes; do
    resumes=yes
    run "$@"
done

kill "${watches[@]}" 2>/dev/null || true
end_job "$code" made_progress
