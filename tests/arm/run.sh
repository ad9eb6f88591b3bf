#!/usr/bin/env bash
# Compares the CPU kernels on aarch64, under qemu, with those of this x86-64 machine.
#
#   bash tests/arm/run.sh BUILD_FOLDER [same] [count]
#
# same    Both builds must have no warning, and every case must give the bits of x86-64.
# count   No workload may execute more instructions per element than in limits.txt.
#
# It needs Debian's g++-aarch64-linux-gnu and qemu-user.
set -euo pipefail

here="$(cd -- "$(dirname -- "${BASH_SOURCE[0]}")" && pwd)"
kernels="$here/../../kernels/cpu"
build="$1"
shift
mkdir -p -- "$build"

# The numbers of kernels/cpu/isa.cpp.
portable=0
neon=3

# Build the driver named $1 with the compiler $2, the flags of setup.py and any further ones.
compile() {
    local objects="$build/$1.objects"
    mkdir -p -- "$objects"
    printf '%s\0' "$kernels"/*.cpp "$here/driver.cpp" | grep -zv -e /module.cpp -e /nanobind.cpp |
        (cd -- "$objects" && xargs -0 -n 1 -P "$(nproc)" "$2" -c -I "$kernels" \
            -std=c++17 -O3 -DNDEBUG -ffp-contract=off -fopenmp -Wall -Wextra -Werror "${@:3}")
    "$2" -fopenmp "$objects"/*.o -o "$build/$1"
}

on_arm() { qemu-aarch64 -L /usr/aarch64-linux-gnu "$@"; }

# Compare the hashes on the standard input with x86's, except for the cases that match $2.
compare() {
    diff <(grep -v -e "$2" "$build/x86.txt") <(grep -v -e "$2")
    echo "$1: $(grep -cv -e "$2" "$build/x86.txt") cases have the bits of x86-64"
}

same() {
    local none='^$'
    compile x86 g++
    "$build/x86" hashes $portable >"$build/x86.txt"
    on_arm -cpu neoverse-n1 "$build/arm" hashes $portable | compare 'portable' "$none"
    on_arm -cpu neoverse-n1 "$build/arm" hashes $neon | compare 'NEON' "$none"
    on_arm -cpu max -p 65536 "$build/arm" hashes $neon | compare 'NEON with 64 KiB pages' "$none"
    # A mean magnitude may depend on the threads.
    on_arm -cpu a64fx "$build/arm" hashes $neon 3 | compare 'NEON on 3 threads' ^sign_means
}

# Print the instructions that the driver executes with these arguments: the summed lengths of qemu's blocks.
executed() {
    on_arm -cpu neoverse-n1 -d in_asm,exec,nochain "$build/arm" "$@" 2>&1 | awk '
        /^IN:/ { start = "" }
        /^0x[0-9a-f]+:/ && $0 ~ /[0-9a-f]  +[a-z]/ {
            if (start == "") { start = $1; sub(/^0x0*/, "", start); sub(/:/, "", start); size[start] = 0 }
            size[start]++
        }
        /^Trace/ { split($4, field, "/"); sub(/^0*/, "", field[2]); total += size[field[2]] }
        END { print total }'
}

count() {
    local name limit failed=0
    printf '%-18s %8s %8s  instructions per element\n' '' NEON limit
    while read -r name limit; do
        # The difference is one call on 65,536 elements, without the start of the program.
        awk -v name="$name" -v limit="$limit" -v more="$(executed repeat $neon "$name" 3)" \
            -v fewer="$(executed repeat $neon "$name" 2)" 'BEGIN {
                count = (more - fewer) / 65536
                printf "%-18s %8.2f %8.2f\n", name, count, limit
                exit count <= 0 || count > limit
            }' || failed=1
    done < <(grep -v '^#' "$here/limits.txt")
    return $failed
}

compile arm aarch64-linux-gnu-g++ -fno-schedule-insns
for step in "$@"; do
    "$step"
done
