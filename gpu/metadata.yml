# The help of each series of the model, by its name without "varve:". The type and the unit follow from the name.
# docs/reference/gpu-model.md has the labels and the details.

gpu_info: 1 for each GPU in the GPU inventory, even if it is missing.
gpu_healthy: 1, or 0 while the GPU has a fault.
gpu_fault_timestamp_seconds: When a current fault of the GPU began.
gpu_xid_timestamp_seconds: When the GPU's last XID was first seen.
gpu_model_settings_hash: Hash of the sources, recording rules and flags with which the GPU model recorded a step.
gpu_model_checkpoint: Internal state from which the GPU model continues after a step.
gpu_model_checkpoint_hash: Hash of the internal state of the GPU model before and after a step.
gpu_model_timestamp_seconds: Time of the last evaluation of the GPU model.
gpu_model_reporting_gpus: GPUs that report.
gpu_model_skipped_series: Series of GPU exporters that identify no GPU, or of which one GPU has too many.
gpu_model_unmatched_series: Series of training jobs and inference servers that match no workload.
gpu_model_failed_reads: Queries of sources that failed or left out series.
ha_partners: Is 1 if another server scrapes a server's targets, as in an HA pair, and otherwise 0.
gpu_model_job_host_timestamp_seconds: When a set of pods last ran a Slurm job.
gpu_model_power_limit_watts: Highest power limit among the GPUs of a model.
gpu_model_idle_power_watts: Median power of the empty GPUs of a model.

gpu_utilization_ratio: Fraction of the time in which a kernel ran.
gpu_sm_activity_ratio: Fraction of cycles in which a streaming multiprocessor had work, averaged over all.
gpu_tensor_activity_ratio: Fraction of cycles in which the tensor cores were active.
gpu_memory_used_bytes: GPU memory in use.
gpu_memory_total_bytes: Size of the GPU's memory.
gpu_power_watts: Power of the board.
gpu_energy_joules_total: Energy since the driver was loaded.
gpu_clock_hertz: Clock of the compute units.
gpu_temperature_celsius: Temperature of the die.
gpu_memory_temperature_celsius: Temperature of the memory.

gpu_temperature_headroom_celsius: Distance of the die's temperature from its limit, while it is close.
gpu_memory_temperature_headroom_celsius: Distance of the memory's temperature from its limit, while it is close.
gpu_thermal_throttling_ratio: Fraction of the time in which heat lowered the clock, if any.
gpu_power_brake: 1 while the node has applied the power brake of the GPU.
gpu_hardware_slowdown: 1 while the hardware has cut the clock, for any reason.
gpu_recent_corrected_ecc_errors: Recently corrected memory errors, if any.
gpu_uncorrected_ecc_errors: Uncorrectable memory errors since the last reset, if any.
gpu_recent_uncorrectable_remapped_rows: Memory rows recently remapped after uncorrectable errors, if any.
gpu_row_remap_pending: 1 while a faulty memory row is still to be replaced.
gpu_row_remap_failed: 1 if a faulty memory row could not be replaced.
gpu_failed_check: 1 for each health check that the GPU fails.
gpu_recent_pcie_replays: Recently repeated PCIe transfers, if any.
gpu_pcie_width_ratio: Fraction of its usual PCIe lanes that the GPU uses, if it is below 1.
gpu_recent_link_errors: The largest of the recent NVLink error counts, if any.

gpu_allocated: 1 if a workload holds any part of the GPU, and otherwise 0.
gpu_workload_share_ratio: Fraction of the GPU that a workload holds.
gpu_workload_busy_ratio: A workload's share of the GPU times its utilization.
gpu_workload_power_watts: A workload's share of the GPU's power.
gpu_workload_memory_used_bytes: Memory in use on the GPU, or on the MIG instances, that a workload has to itself.
gpu_activity_timestamp_seconds: When a GPU that idles or looks hung last worked.
workload_hang_timestamp_seconds: The time of a step at which a hang has ended without a return to work.
workload_ignores_stalls: 1 for each workload that has opted out of the alert for stalls.
workload_replicas: Independent replicas of a service that hold GPUs.
gpu_busy_clock_hertz: Clock of a GPU, with the labels of each workload that is busy on it.
gpu_slow_clock_ratio: Clock of a busy GPU relative to its peers on the node, while it is low.
node_slow_clock_ratio: Clock of a node's slowest busy GPU relative to the workload's nodes, while it is low.
node_workload_clock_hertz: Clock of a workload's slowest busy GPU on the node.

gpu_model_scheduler_gpus: What the sources give for scheduler_gpus.
gpu_model_scheduler_queued_jobs: What the sources give for scheduler_queued_jobs.
scheduler_gpus: GPUs as the scheduler counts them, by state.
scheduler_queued_jobs: Pending Slurm jobs.
rack_gpu_temperature_celsius: Average temperature of the rack's GPUs.
rack_gpu_power_watts: Average power of the rack's GPUs.
rack_cooling_fault: 1 while the rack's cooling appears to have failed.
node_reporting_gpus: GPUs of the node that are not missing.
node_hot_gpus: GPUs of the node that are near a temperature limit, if any.
node_frozen_gpus: GPUs of the node whose readings are frozen without an XID, if any.
node_missing_gpus: GPUs of the node that are missing while others report, if any.
node_withdrawn_gpus: GPUs of the node that its scheduler has stopped offering, if any.
node_silent_gpus: GPUs of a node on which all are missing.
node_absent_gpus: GPUs by which the node is smaller than the others of its model, if any.
node_unaccounted_gpus: GPUs of the node on which the ledger and the scheduler disagree, if any.
node_fault: 1 for each current fault of the node or its parts.
node_power_limit_watts: Sum of the power limits of the node's GPUs.
node_nvlink_transmit_bytes_per_second: Traffic that the node's GPUs transmit over NVLink.
node_nvlink_receive_bytes_per_second: Traffic that the node's GPUs receive over NVLink.
node_pcie_transmit_bytes_per_second: Traffic that the node's GPUs transmit over PCIe.
node_pcie_receive_bytes_per_second: Traffic that the node's GPUs receive over PCIe.
cluster_silent_nodes: Nodes of a cluster in which all are silent.

port_link_downs: Times that the port's link went down during one step, if any.
port_errors: Errors of the port during one step, by kind, if any.
port_down: 1 while a port that was active is down.
port_expected_rate_bytes_per_second: The earlier rate of a port, while it runs below it.
coolant_flow_liters_per_minute: Flow through the coolant loop.
coolant_supply_temperature_celsius: Temperature at which the coolant reaches the rack.
coolant_return_temperature_celsius: Temperature at which the coolant leaves the rack.
coolant_supply_pressure_pascals: Pressure at which the coolant reaches the rack.
coolant_return_pressure_pascals: Pressure at which the coolant leaves the rack.
coolant_differential_pressure_pascals: Pressure that the coolant loses in the loop.
coolant_leak: Present while a sensor detects a leak.

workload_step_seconds: Mean duration of recent training steps.
workload_tokens_per_second: Tokens that the workload trains on or generates.
workload_prompt_tokens_per_second: Tokens of prompts that the workload reads.
workload_gradient_norm: Norm of the gradient in training.
workload_loss: Training loss.
workload_loss_not_finite: 1 while the training loss is NaN or infinite.
workload_checkpoint_seconds: Duration of a training checkpoint that has just ended.
workload_first_token_seconds: Mean time to the first token of recent requests.
workload_request_seconds: Mean duration of recent requests.
workload_first_token_p95_seconds: 95th percentile of the time to the first token, on the slowest replica.
workload_first_token_p99_seconds: 99th percentile of the time to the first token, on the slowest replica.
workload_request_p95_seconds: 95th percentile of the duration of requests, on the slowest replica.
workload_request_p99_seconds: 99th percentile of the duration of requests, on the slowest replica.
workload_running_requests: Requests that all replicas are working on.
workload_stuck_requests: Requests of a replica that has processed no token for five minutes, if any.
workload_waiting_requests: Requests in the queues of all replicas.
workload_kv_cache_ratio: Fraction of the KV cache in use, in the fullest replica.

ledger_gpu_seconds: Time of a GPU in each state during one step. Add it up with sum_over_time.
ledger_gpu_joules: Energy of a GPU in each state during one step. Add it up with sum_over_time.
ledger_node_unowned_seconds: GPU-seconds of one step without an owner that are busy, or silent and not counted.
ledger_unowned_seconds: The sum of varve:ledger_node_unowned_seconds for each cluster.
ledger_unaccounted_seconds: GPU-seconds of one step that the scheduler counts and the ledger has lacked for 15 minutes.
ledger_gpu_failures: 1 at the step at which a GPU or another part fails. Add it up with sum_over_time.
ledger_failure_end_timestamp_seconds: Time of the next step, for each reason of an open failure.
ledger_failure_workloads: 1 at the step at which a failure opens, for each workload that held its node at its start.
ledger_failure_down_seconds: Downtime of a failure during one step. Add it up with sum_over_time.
ledger_workload_seconds: GPU time of a workload in each state during one step. Add it up with sum_over_time.
ledger_team_seconds: GPU time of a team in each state during one step. Add it up with sum_over_time.
ledger_team_changed_seconds: GPU time that a recomputation has added to a team in a closed month, by cause.
ledger_total_seconds: Time of all GPUs during one step. Add it up with sum_over_time.
ledger_team_joules: GPU energy of a team in each state during one step. Add it up with sum_over_time.
ledger_rack_seconds: GPU time of a rack in each state during one step. Add it up with sum_over_time.
ledger_exporter_only_seconds: GPU time of one step on nodes whose state no scheduler reports.
ledger_stranded_seconds: Free GPU time in nodes that are in use, during one step. Add it up with sum_over_time.
ledger_outage_end_timestamp_seconds: Time of the next step, for each reason for which a node is out of service.
ledger_check_seconds: GPU time during one step according to the scheduler, and according to the ledger.
ledger_quota_gpus: The quota of a scheduler's queue, in GPUs, or NaN if it includes parts of GPUs.
ledger_tokens: Tokens of a workload during one step. Add them up with sum_over_time.
ledger_token_seconds: Charged GPU time of a workload during a step in which it counts tokens.
ledger_token_joules: GPU energy of a workload during a step in which it counts tokens.
ledger_served_tokens: Generated or prompt tokens of a served model during one step. Add them up with sum_over_time.
ledger_served_seconds: Charged GPU time of the replicas of a served model that have counted tokens during one step.
ledger_served_joules: GPU energy of the replicas of a served model that have counted tokens during one step.
ledger_recorded_seconds: Length of each recorded step.

usage_workload_active_seconds: GPU time of a workload during one step, times a reading such as its utilization.
usage_workload_measured_seconds: GPU time of a workload during one step for which a reading is known.
usage_workload_memory_bytes: Memory in use on a workload's fullest GPU or partition.
usage_workload_oversized_seconds: GPU time of a workload during one step in which a smaller MIG profile would have done.
usage_team_active_seconds: GPU time of a team during one step, times a reading such as its utilization.
usage_team_measured_seconds: GPU time of a team during one step for which a reading is known.
usage_team_memory_bytes: Memory in use on a team's fullest GPU or partition.
run_info_timestamp_seconds: Time of the evaluation, with the state and the name of a run.
run_start_timestamp_seconds: Time at which the run first started.
run_end_timestamp_seconds: Last time at which the run had GPUs.
run_gpus: GPUs that the run holds.
run_seconds: GPU-seconds of a run that one evaluation has booked, by phase.
run_open_seconds: GPU-seconds of a job that have no phase yet.
run_unsaved_seconds: Busy GPU-seconds since the last training checkpoint of a job that lost its GPUs without success.
run_billed_seconds: GPU-seconds of a run in one evaluation interval that its team pays for.
run_node_seconds: Node-seconds of a job in one evaluation interval.
run_interruptions: Interruptions of a job in one evaluation interval.
run_attempt_wait_seconds: Time that a run has waited in the queue before one of its starts.
run_team_seconds: Sum of varve:run_seconds by team.
run_team_node_seconds: Sum of varve:run_node_seconds by team.
run_team_interruptions: Sum of varve:run_interruptions by team.
run_team_wait_seconds: Time that a team's runs have waited in the queue, once for each start.
run_team_waits: Starts of a team's runs whose wait is known.
run_pause_seconds: Time since the last training step of the run.
run_stop_timestamp_seconds: Time of the last training step of a run that has stopped.
run_steps_per_second: Speed of the run since its previous training step.
team_spend: What a team owes for its budget's period so far, or else for the month. Recorded hourly.
team_budget: Budget of a team for the period. Recorded hourly.
team_projected_spend: What a team is expected to owe at the end of the period. Recorded hourly.
team_projection_error: Mean error of the projection of a team's spend on its own past. Recorded hourly.
team_overrun_projection: Last known projection of a team's spend while an overrun is expected, and otherwise 0. Recorded hourly.
team_period_end_timestamp_seconds: Time at which the period of a team's budget ends. Recorded hourly.
team_day_spend: Spend of a team in the last 24 hours. Recorded hourly.
team_usual_day_spend: Spend of a team on the costliest day of a usual week. Recorded hourly.
served_cost_per_million_tokens: Cost of a million generated tokens, or of all tokens, in the last 24 hours. Recorded hourly.
served_uncounted_ratio: Share of a served model's GPU time in the last 24 hours that had no token counts. Recorded hourly.
department_spend: What a department owes for its budget's period so far, or else for the month. Recorded hourly.
department_budget: Budget of a department for the period. Recorded hourly.
department_projected_spend: What a department is expected to owe at the end of the period. Recorded hourly.
department_projection_error: Mean error of the projection of a department's spend on its own past. Recorded hourly.
department_overrun_projection: Last known projection of a department's spend while an overrun is expected, and otherwise 0. Recorded hourly.
department_period_end_timestamp_seconds: Time at which the period of a department's budget ends. Recorded hourly.
department_day_spend: Spend of a department in the last 24 hours. Recorded hourly.
department_usual_day_spend: Spend of a department on the costliest day of a usual week. Recorded hourly.
team_bill: Total of a team for a month, recorded once when the month can be closed, and once for each closing.
