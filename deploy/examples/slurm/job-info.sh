#!/bin/sh
# Exports the account, user and number of GPUs of each running job. Varve takes the first two as the team and user of
# its GPUs, and checks that the job holds some. Slurm counts them only with AccountingStorageTRES=gres/gpu. Run it every
# minute on one host, with a file in the directory of node_exporter's --collector.textfile.directory:
#   * * * * * root /etc/slurm/job-info.sh /var/lib/node_exporter/slurm.prom
set -eu
jobs=$(squeue --all --noheader --states=RUNNING --Format='JobID:|,Account:|,UserName:|,tres-alloc:')
echo "$jobs" | tr -d '"\\' | awk -F'|' 'NF >= 3 {
  account = $2 == "(null)" ? "" : $2
  gpus = match($4, /gres\/gpu=[0-9]+/) ? ",gpus=\"" substr($4, RSTART + 9, RLENGTH - 9) "\"" : ""
  printf "slurm_job_info{job_id=\"%s\",account=\"%s\",user=\"%s\"%s} 1\n", $1, account, $3, gpus
}' >"$1.tmp"
mv "$1.tmp" "$1"
