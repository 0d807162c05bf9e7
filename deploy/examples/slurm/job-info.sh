#!/bin/sh
# Exports Slurm's jobs with their accounts, GPUs and times, and its nodes with their states and drain reasons. Run it
# every minute on one host, with a file in the directory of node_exporter's --collector.textfile.directory:
#   * * * * * root /etc/slurm/job-info.sh /var/lib/node_exporter/slurm.prom
# It asks Slurm three or four times, however many jobs there are. If Slurm does not answer, the file stays as it is.
#
# Slurm prints names, comments and paths unescaped, so a user can imitate any line of its output. The script therefore
# has Slurm print a random mark, which is new in each run. squeue and sinfo end each field with it. scontrol, which
# alone has the GPUs by node, has no format option, but puts the mark after each time. See identify and allocation.
set -eu
export LC_ALL=C
unset SQUEUE_FORMAT # It would override SQUEUE_FORMAT2.
file=${1:?usage: job-info.sh FILE}
work=$(mktemp -d)
trap 'rm -rf "$work" "$file.$$"' EXIT
trap 'exit 1' HUP INT TERM

# Until the jobs have been read, the mark is passed only in the environment, because other users can see arguments.
MARK=$(od -An -N8 -tx8 /dev/urandom)
export MARK="@${MARK##* }"
# A job holds its GPUs in all of these. Its owner can enter STOPPED at will, with scancel --signal=STOP.
states=RUNNING,SUSPENDED,STOPPED,SIGNALING,RESIZING
listed_at=$(date +%s)

SLURM_TIME_FORMAT=%s$MARK scontrol --all --details show job >"$work/detailed"
# The plain list is needed only if a job seems to have two allocations.
if awk 'index($0, ENVIRON["MARK"]) { n = 0 } /^   JOB_GRES=/ && ++n > 1 { exit 1 }' "$work/detailed"; then
  : >"$work/plain"
else
  SLURM_TIME_FORMAT=%s$MARK scontrol --all show job >"$work/plain"
fi
# squeue comes after scontrol, so each of its jobs has a record. Without a sort key, both print the same order.
# Without --array, it would merge a requeued task into the pending rest of its array.
fields=$(printf "%s:$MARK," JobID SubmitTime StartTime NodeList Account UserName Partition Name tres-alloc \
  State EndTime RestartCnt)
SLURM_TIME_FORMAT=%s SQUEUE_FORMAT2=${fields%,} squeue --all --array --noheader --states=all --sort=+ >"$work/jobs"
sinfo --all --noheader --Node --format="%N$MARK%T$MARK%G$MARK%E$MARK" >"$work/nodes"

cat >"$work/export.awk" <<'EOF'
BEGIN {
  mark = ENVIRON["MARK"]
  # COMPLETING is not among these, because a job also passes through it on its way back to the queue.
  final_states = "BOOT_FAIL,CANCELLED,COMPLETED,DEADLINE,FAILED,NODE_FAIL,OUT_OF_MEMORY,PREEMPTED,TIMEOUT"
  # Printable UTF-8 without quotes and backslashes. One invalid byte would make node_exporter reject the file.
  more = "[\200-\277]"
  safe_prefix = "^([] !#-Z[^-~]|[\302-\337]" more \
    "|(\340[\240-\277]|[\341-\354\356\357]" more "|\355[\200-\237]|\360[\220-\277]" more ")" more ")*"
}

# label returns ,name="text" with a question mark for each unsafe byte.
function label(name, text,    value) {
  while (match(text, safe_prefix) && RLENGTH < length(text)) {
    value = value substr(text, 1, RLENGTH) "?"
    text = substr(text, RLENGTH + 2)
  }
  return "," name "=\"" value text "\""
}

function sample(metric, labels, value) { print metric "{" substr(labels, 2) "} " value }

function is_in(list, item) { return index("," list ",", "," item ",") }

function value_of(pair) { return substr(pair, index(pair, "=") + 1) }

function time_of(pair) { return value_of(substr(pair, 1, index(pair, mark) - 1)) }

# expand turns a[08-10,12],b into a08,a09,a10,a12,b.
function expand(list,    names, item) {
  while (match(list, /^([^,[]|\[[-0-9,]*\])+/)) {
    item = substr(list, 1, RLENGTH)
    list = substr(list, RLENGTH + 2)
    names = names expand_item(item)
  }
  return substr(names, 2)
}

# expand_item returns the names of an item such as r[1-2]n[1-4], each after a comma.
function expand_item(item,    names, prefix, suffix, ranges, n, i, bounds, last, number) {
  if (!match(item, /\[[-0-9,]*\]/)) return "," item
  prefix = substr(item, 1, RSTART - 1)
  suffix = substr(item, RSTART + RLENGTH)
  n = split(substr(item, RSTART + 1, RLENGTH - 2), ranges, ",")
  for (i = 1; i <= n; i++) {
    last = split(ranges[i], bounds, "-")
    for (number = bounds[1] + 0; number <= bounds[last] + 0; number++)
      names = names expand_item(prefix sprintf("%0" length(bounds[1]) "d", number) suffix)
  }
  return names
}

# parse_gres sums up a list such as gpu:h100:3(IDX:0-1,3),shard:2(0/4,2/4),nic(CNT:1) in gres. It counts MIG
# instances by their type, such as h100_3g.40gb, in instances. gres["type"] is that of the whole GPUs, if they agree.
function parse_gres(list, gres, instances,    item, name, parts, n, type) {
  split("", gres)
  split("", instances)
  gsub(/\(CNT:/, ":", list)
  gsub(/:\(null\)/, "", list) # A GPU without a type.
  while (match(list, /^[^,(]+(\([^)]*\))?/)) {
    name = item = substr(list, 1, RLENGTH)
    list = substr(list, RLENGTH + 2)
    sub(/[()].*/, "", name)
    n = split(name, parts, ":")
    if (name ~ /^(shard|mps):/) {
      gres["shares"] += parts[n]
    } else if (name ~ /^gpu:.*[0-9]g\.[0-9]+gb/) {
      instances[parts[2]] += parts[n]
      gres["has_mig"] = 1
    } else if (name ~ /^gpu:/) {
      type = n > 2 ? parts[2] : ""
      gres["type"] = !gres["gpus"] || gres["type"] == type ? type : ""
      gres["gpus"] += parts[n]
      if (match(item, /IDX:[-0-9,]+/))
        gres["indexes"] = gres["indexes"] expand_item("[" substr(item, RSTART + 4, RLENGTH - 4) "]")
    }
  }
}

# read_row collects lines of squeue or sinfo. Once they have n fields, it puts those into row and returns true.
function read_row(n) {
  partial[input] = partial[input] $0 "\n"
  if (!index($0, mark) || split(partial[input], row, mark) <= n) return 0
  partial[input] = ""
  return 1
}

function export_node(node, status, resources, reason,    gres, instances) {
  if (node in has_mig) return # sinfo repeats a node for each of its partitions.
  parse_gres(resources, gres, instances)
  has_mig[node] = gres["has_mig"]
  sample("slurm_node_status", label("node", node) label("status", status), 1)
  if (gres["gpus"]) sample("slurm_node_gpus", label("node", node), gres["gpus"])
  if (reason != "none")
    sample("slurm_node_drain_reason_info", label("node", node) label("reason", substr(reason, 1, 200)), 1)
}

input == "nodes" {
  if (read_row(4)) export_node(row[1], row[2], row[3], row[4])
  next
}

input == "jobs" {
  if (!read_row(12)) next
  id = row[1]
  state = row[10]
  has_ever_started = row[4] != "" || row[12] + 0 > 0 # The rest of the queue would only cost series.
  if (!has_ever_started || id in is_exported) next
  is_exported[id] = 1

  # Slurm resets this time when it requeues a job. It lists a job that has ended for MinJobAge.
  sample("slurm_job_submit_timestamp_seconds", label("job_id", id), row[2])
  has_ended = is_in(final_states, state) && row[11] ~ /^[0-9]+$/
  if (has_ended) sample("slurm_job_end_timestamp_seconds", label("job_id", id) label("state", state), row[11])

  is_too_new = row[3] + 0 >= listed_at + 0 # scontrol may have missed it.
  if (is_too_new || !is_in(states, state)) next
  jobs[++num_jobs] = id
  job_key[id] = row[2] " " row[3] " " row[4]

  info = label("job_id", id) label("account", row[5] == "(null)" ? "" : row[5]) label("user", row[6])
  info = info label("partition", row[7]) label("name", substr(row[8], 1, 100))
  # Slurm has this total only with AccountingStorageTRES=gres/gpu.
  if (match(row[9], /gres\/gpu=[0-9]+/)) info = info label("gpus", value_of(substr(row[9], RSTART, RLENGTH)))
  sample("slurm_job_info", info, 1)
  sample("slurm_job_start_timestamp_seconds", label("job_id", id), row[3])
  next
}

# The other rules read scontrol's records, of which r is the current one. No free text lies between the marked lines and
# the last JobState before them, or the first NodeList after them. offset counts lines from the last marked one.
FNR == 1 { num_ids = 0; has_input[input] = 1 }
{ offset++ }
block != "" {
  if (/^     Nodes=/) block_lines[block] = block_lines[block] " " $1 " " $4
  else block = ""
}
/^JobId=/ { id = value_of($1); num_ids++ }
/^   JobState=/ { state = value_of($1) }
index($0, mark) {
  if (/^   SubmitTime=/) {
    record_input[++r] = input
    if (num_ids == 1) record_id[r] = id
    num_ids = 0
    is_active[r] = is_in(states, state)
    times = time_of($1)
  }
  if (/^   StartTime=/) times = times " " time_of($1)
  offset = 0
  record_key[r] = block_offsets[r] = ""
}
/^   NodeList=/ && record_key[r] == "" { record_key[r] = times " " value_of($1) }
/^   JOB_GRES=/ {
  block_offsets[r] = block_offsets[r] " " offset " "
  block = r SUBSEP offset
  block_lines[block] = ""
}

# identify finds each job's record in one of scontrol's lists. A record's true JobId line lies between its marks and
# those of the previous record, so if only one lies there, it is true. The other records are paired with the remaining
# jobs by their key, which is their times and nodes, and in order if they share one.
function identify(list, record_of,    i, key, records, num_records, rank, num_ranked) {
  for (i = 1; i <= r; i++) {
    if (record_input[i] != list) continue
    key = record_key[i]
    if (i in record_id) record_of[record_id[i]] = i
    else if (is_active[i]) records[key, ++num_records[key]] = i
  }
  for (i = 1; i <= num_jobs; i++)
    if (!(jobs[i] in record_of)) rank[jobs[i]] = ++num_ranked[job_key[jobs[i]]]
  for (i in rank) {
    key = job_key[i]
    # If one of these jobs has ended between the calls, the order proves nothing.
    if (num_records[key] == num_ranked[key]) record_of[i] = records[key, rank[i]]
  }
}

# allocation returns a job's pairs of Nodes= and GRES=, or nothing if they are unknown. An imitation can precede the
# true block, by sbatch --batch. But that text cannot be changed, so the plain list has it in the same place.
function allocation(id,    offsets, n, i) {
  if (!(id in detailed)) return ""
  if (has_input["plain"] && !(id in plain)) return ""
  n = split(block_offsets[detailed[id]], offsets, " ")
  for (i = 1; i <= n; i++)
    if (n == 1 || !index(block_offsets[plain[id]], " " offsets[i] " ")) return block_lines[detailed[id], offsets[i]]
  return ""
}

function export_gpus(id, node_list, resources,    gres, instances, nodes, n, i, labels, type) {
  parse_gres(resources, gres, instances)
  n = split(expand(node_list), nodes, ",")
  for (i = 1; i <= n; i++) {
    labels = label("job_id", id) label("node", nodes[i])
    if (gres["shares"]) sample("slurm_job_gpu_shares", labels, gres["shares"])
    for (type in instances) sample("slurm_job_gpu_shares", labels label("profile", type), instances[type])
    # Slurm also numbers MIG instances, so its indexes on such a node are not the exporter's.
    if (gres["indexes"] != "" && !has_mig[nodes[i]]) labels = labels label("indexes", substr(gres["indexes"], 2))
    if (gres["type"] != "") labels = labels label("gpu_type", gres["type"])
    if (gres["gpus"]) sample("slurm_job_gpus", labels, gres["gpus"])
  }
}

function export_allocation(id,    pairs, n, i) {
  n = split(allocation(id), pairs, " ")
  if (n == 0) print "job-info.sh: cannot tell from scontrol's output which GPUs job " id " holds" | "cat >&2"
  for (i = 1; i < n; i += 2) export_gpus(id, value_of(pairs[i]), value_of(pairs[i + 1]))
}

END {
  if (partial["jobs"] != "" || partial["nodes"] != "") {
    print "job-info.sh: squeue or sinfo has not printed the requested fields" | "cat >&2"
    exit 1
  }
  identify("detailed", detailed)
  identify("plain", plain)
  for (job in job_key) export_allocation(job)
  print "slurm_job_list_timestamp_seconds " listed_at
}
EOF
awk -v states=$states -v listed_at="$listed_at" -f "$work/export.awk" input=nodes "$work/nodes" \
  input=jobs "$work/jobs" input=detailed "$work/detailed" input=plain "$work/plain" >"$work/samples"
sort "$work/samples" >"$file.$$" # The samples of a metric must be adjacent.
mv "$file.$$" "$file"
