#!/bin/sh
# Runs Varve's prolog and epilog with a directory for each node. n3 is a node on which they are not installed.
[ "$SLURMD_NODENAME" = n3 ] && exit
GPU_JOBS_DIR="@DIR@/jobs-$SLURMD_NODENAME" exec "@EXAMPLES@/gpu-jobs.sh"
