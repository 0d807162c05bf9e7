package e2e

import (
	"fmt"
	"net/http"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/disk"
)

// runBinary runs varve or fleetgen, which must succeed, and returns the standard output.
func runBinary(t *testing.T, name string, args ...string) string {
	t.Helper()
	var stderr strings.Builder
	cmd := exec.Command(filepath.Join(binDir, name), args...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	require.NoError(t, err, "%s %s: %s", name, args, &stderr)
	return string(out)
}

// A real Prometheus writes and reads over TLS with a token that is rotated twice. No request may be denied, and a
// second Prometheus must get every sample of the first through remote read.
func TestTokenRotation(t *testing.T) {
	t.Parallel()
	prometheus := toolPath(t, "prometheus-3")
	dir := t.TempDir()
	addr := freeAddress(t)
	ca := newAuthority(t, "trusted")
	serverKeys := ca.newKeyPair()
	clientKeys := ca.newKeyPair()
	credentials := filepath.Join(dir, "credentials.yaml")
	tokenFile := filepath.Join(dir, "token")
	write := func(path, text string) { require.NoError(t, disk.WriteFile(path, []byte(text))) }
	// "member" is the common name of the certificates from newKeyPair.
	const certificate = "- {name: cli, tenants: [fleet], scopes: [read], certificate: member}\n"
	createToken := func() (token, entry string) {
		before := readFile(t, credentials)
		token = runBinary(t, "varve", "token", "create", "--file="+credentials, "--name=prometheus", "--tenant=fleet",
			"--scope=read,write")
		return strings.TrimSpace(token), strings.TrimPrefix(readFile(t, credentials), before)
	}
	write(credentials, certificate)
	token, _ := createToken()
	write(tokenFile, token)

	varve := startProcess(t, filepath.Join(binDir, "varve"), "--web.listen-address="+addr, "--storage.path="+dir,
		"--no-gpu.model",
		"--auth.credentials-file="+credentials, "--web.tls.cert-file="+serverKeys.cert,
		"--web.tls.key-file="+serverKeys.key, "--web.tls.client-ca-file="+ca.file)
	client := ca.client()
	status := func(path, token string) int {
		varve.requireRunning()
		req, err := http.NewRequest(http.MethodGet, "https://"+addr+path, nil)
		require.NoError(t, err)
		req.Header.Set("Authorization", "Bearer "+token)
		resp, err := client.Do(req)
		if err != nil {
			return 0
		}
		resp.Body.Close()
		return resp.StatusCode
	}
	waitFor(t, "Varve is ready", func() bool { return status("/-/ready", "") == 200 })

	start := func(name, config string) *server {
		file := filepath.Join(dir, name+".yml")
		listen := freeAddress(t)
		write(file, config+fmt.Sprintf("    authorization: {credentials_file: %s}\n    tls_config: {ca_file: %s}\n",
			tokenFile, ca.file))
		s := &server{url: "http://" + listen, process: startProcess(t, prometheus, "--config.file="+file,
			"--storage.tsdb.path="+filepath.Join(dir, name), "--web.listen-address="+listen)}
		s.waitReady()
		return s
	}
	writer := start("writer", fmt.Sprintf(`
scrape_configs:
  - {job_name: trainer, scrape_interval: 100ms, static_configs: [{targets: [%q]}]}
remote_write:
  - url: https://%s/api/v1/write
    queue_config: {batch_send_deadline: 50ms}
`, startTrainer(t), addr))
	reader := start("reader", fmt.Sprintf("remote_read:\n  - url: https://%s/api/v1/read\n    read_recent: true\n", addr))
	const all = `{job="trainer"}[1h]`
	waitForSamples := func() {
		until := time.Now().Add(500 * time.Millisecond)
		waitFor(t, "new samples are written and read", func() bool {
			resp := reader.query("timestamp(up) > "+formatTime(until), time.Now())
			require.Empty(t, resp.Warnings)
			return len(resp.result(t)) > 0
		})
	}
	waitForSamples()

	for range 2 {
		old := token
		var entry string
		token, entry = createToken()
		waitFor(t, "the new token works", func() bool { return status("/api/v1/labels", token) == 200 })
		write(tokenFile, token)
		waitForSamples()
		write(credentials, certificate+entry)
		waitFor(t, "the old token is revoked", func() bool { return status("/api/v1/labels", old) == 401 })
		waitForSamples()
	}

	end := time.Now()
	waitForSamples()
	want := writer.instant(all, end)
	require.Greater(t, countSamples(want), 50)
	require.Equal(t, want, reader.instant(all, end))
	require.Zero(t, metricValue(t, writer, "prometheus_remote_storage_samples_failed_total"))
	// The audit log would have the path of a denied write.
	require.NotContains(t, varve.log.String(), "path=/api/v1/write")
	require.NotContains(t, varve.log.String(), token)

	t.Log("the commands, with a token and with a client certificate")
	runBinary(t, "fleetgen", "load", "--url=https://"+addr+"/api/v1/write", "--tls.ca-file="+ca.file,
		"--token-file="+tokenFile, "--nodes=1", "--from=-1m", "--to=now")
	require.Contains(t, runBinary(t, "varve", "query", "--url=https://"+addr, "--tls.ca-file="+ca.file,
		"--tls.cert-file="+clientKeys.cert, "--tls.key-file="+clientKeys.key, "DCGM_FI_DEV_GPU_TEMP"), "DCGM_FI_DEV_GPU_TEMP")
}
