"""Exports the steps and checkpoints of a training loop. See ../README.md#training-loops."""
import contextlib, os, time, warnings
from prometheus_client import Gauge, Summary, start_http_server
JOB = os.environ.get("SLURM_JOB_ID", "")  # On Kubernetes, Prometheus adds the pod instead.
STEP = Summary("train_step_seconds", "Finished steps.", ["slurm_job_id"]).labels(JOB)
GLOBAL_STEP = Gauge("train_step_total", "Steps, including loaded ones.", ["slurm_job_id"]).labels(JOB)
CHECKPOINT = Summary("train_checkpoint_duration_seconds", "Saved checkpoints.", ["slurm_job_id"]).labels(JOB)

@contextlib.contextmanager
def timed(metric):  # Unlike metric.time(), it does not count a step or a checkpoint that fails.
    start = time.monotonic()
    yield
    metric.observe(time.monotonic() - start)

def serve(ports=range(9500, 9508), address="0.0.0.0"):  # Slurm jobs may share a node, so take the first free port.
    for port in ports:
        with contextlib.suppress(OSError):
            return start_http_server(port, address)
    warnings.warn(f"training metrics are not exported: cannot listen on {address} at any port in {ports}")
