#!/bin/sh
# Exports the account and user of each running job, which Varve uses as the team and user of its GPUs. Run it every
# minute on one host, with a file in the directory of node_exporter's --collector.textfile.directory:
#   * * * * * root /etc/slurm/job-info.sh /var/lib/node_exporter/slurm.prom
set -eu
jobs=$(squeue --all --noheader --states=RUNNING --format='%A|%a|%u')
echo "$jobs" | tr -d '"\\' | awk -F'|' 'NF == 3 {
  printf "slurm_job_info{job_id=\"%s\",account=\"%s\",user=\"%s\"} 1\n", $1, $2 == "(null)" ? "" : $2, $3
}' >"$1.tmp"
mv "$1.tmp" "$1"
