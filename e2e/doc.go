// Package e2e contains Varve's end-to-end tests. They build and run the real binaries, drive them over the network with
// real clients, and inject crashes and other faults.
//
// With -short, a sample of them runs in about a minute. These environment variables control the tests:
//
//   - VARVE_RACE builds Varve with the race detector.
//   - VARVE_SEED repeats a randomized run.
//   - VARVE_FAULTS sets the number of faults in TestClusterFaults, and VARVE_FAULT filters them by name.
//   - VARVE_GPUS sets the size of the fleet in TestClusterScalesUnderLoad.
//   - VARVE_UPGRADE_FROM enables the upgrade tests. It is a Git revision or the absolute path of a binary.
//   - VARVE_SOAK enables TestSoak and sets its duration, which must be at least 4m.
//   - VARVE_SOAK_BINARY is the path of a binary for TestSoak to run instead of the one that the tests build.
//   - VARVE_MINIO is the address of a MinIO server that replaces the in-memory S3 server. TestSoak requires it, and
//     scripts/with-stores.sh sets it.
//   - VARVE_TOOLS_REQUIRED fails tests that would otherwise be skipped because a program in .tools is missing.
//   - VARVE_SLURM_REQUIRED fails TestSlurm if it cannot run Slurm, instead of skipping it.
package e2e
