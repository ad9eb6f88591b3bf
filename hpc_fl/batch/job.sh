# shellcheck shell=bash
# Job scripts that were copied from the templates of earlier releases source this path.
source "$(dirname -- "${BASH_SOURCE[0]}")/../cluster/slurm/job.sh" "$@"
