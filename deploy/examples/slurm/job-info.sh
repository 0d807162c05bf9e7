#!/bin/sh
# Exports the account, user, partition, name and number of GPUs of each running job. Varve takes the first two as the
# team and user of its GPUs, and checks that the job holds some. Slurm counts them only with
# AccountingStorageTRES=gres/gpu. Run it every minute on one host, with a file in the directory of node_exporter's
# --collector.textfile.directory:
#   * * * * * root /etc/slurm/job-info.sh /var/lib/node_exporter/slurm.prom
set -eu
export LC_ALL=C
jobs=$(squeue --all --noheader --states=RUNNING --Format='JobID:|,Account:|,UserName:|,tres-alloc:|,Partition:')
# Users choose the names. They are read separately, so that one with a line break cannot forge a job's account.
names=$(squeue --all --noheader --states=RUNNING --Format='JobID:|,Name:')
{
  printf '%s\n' "$names" | tr -c '\n -~' '?' | sed 's/^/name|/'
  printf '%s\n' "$jobs"
} | tr -d '"\\' | awk -F'|' '
$1 == "name" { name[$2] = substr($3, 1, 100); next }
NF >= 3 {
  account = $2 == "(null)" ? "" : $2
  gpus = match($4, /gres\/gpu=[0-9]+/) ? ",gpus=\"" substr($4, RSTART + 9, RLENGTH - 9) "\"" : ""
  printf "slurm_job_info{job_id=\"%s\",account=\"%s\",user=\"%s\",partition=\"%s\",name=\"%s\"%s} 1\n",
    $1, account, $3, $5, name[$1], gpus
}' >"$1.tmp"
mv "$1.tmp" "$1"
