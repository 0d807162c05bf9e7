#!/bin/sh
# Tells dcgm-exporter which jobs hold which GPUs. Install it on each GPU node, and add to slurm.conf:
#   Prolog=/etc/slurm/gpu-jobs.sh
#   Epilog=/etc/slurm/gpu-jobs.sh
#   PrologFlags=Alloc
# Start dcgm-exporter with --hpc-job-mapping-dir=/run/gpu-jobs. It reads a file per GPU index, with a job ID per line.
# Slurm and DCGM must number the GPUs alike, which they do not with MIG or shards.
PATH=/usr/bin:/bin
dir=${GPU_JOBS_DIR:-/run/gpu-jobs}
umask 022

mkdir -p "$dir" && (
  flock -w 10 9 || exit
  case $SLURM_SCRIPT_CONTEXT in
  prolog_slurmd)
    for gpu in $(echo "$SLURM_JOB_GPUS" | tr , ' '); do
      echo "$SLURM_JOB_ID" >>"$dir/$gpu"
    done
    ;;
  epilog_slurmd)
    for file in "$dir"/[0-9]*; do
      [ -f "$file" ] && sed -i "/^$SLURM_JOB_ID\$/d" "$file"
    done
    ;;
  esac
) 9>"$dir.lock"
exit 0 # Any other status would drain the node.
