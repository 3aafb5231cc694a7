#!/usr/bin/env bash
# Runs one program on a cluster inside a Slurm job (docs/guides/slurm.md):
#
#   sbatch --nodes=4 --cpus-per-task=16 --mem=64G deploy/slurm.sh python word_count.py
#
# This file only runs the script that `map-reduce slurm-script` prints (map_reduce/cli/slurm.sh).
# sbatch reads options only from the submitted file, so they are repeated here.
#SBATCH --job-name=map-reduce
#SBATCH --ntasks-per-node=1
#SBATCH --no-kill
if ! command -v map-reduce >/dev/null; then
    echo "slurm.sh: map-reduce is not in PATH; activate its environment before you submit the job" >&2
    exit 2
fi
script=$(map-reduce slurm-script </dev/null) || exit
eval "$script"
