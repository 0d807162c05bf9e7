package e2e

import (
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// objectStore is a running object store with an empty bucket.
type objectStore struct {
	// Paths of bucket configuration files for the access levels in docs/guides/object-storage.md.
	writer, querier, reader string
	s3Address               string // Empty unless the store speaks S3.
}

const minioSecret = "not-a-secret"

// startMinIO starts MinIO with a user for each of the policies in docs/guides/object-storage.md.
func startMinIO(t *testing.T) objectStore {
	address := freeAddress(t)
	dir := t.TempDir()
	minio := startProcess(t, "env", "MINIO_ROOT_USER=admin", "MINIO_ROOT_PASSWORD="+minioSecret, "MINIO_BROWSER=off",
		"MINIO_UPDATE=off", toolPath(t, "conda/bin/minio"), "server", "--address="+address,
		"--certs-dir="+filepath.Join(dir, "certs"), filepath.Join(dir, "data"))
	waitForHTTP(minio, "http://"+address+"/minio/health/cluster", http.StatusOK)
	mc := func(args ...string) {
		env := []string{"MC_CONFIG_DIR=" + filepath.Join(dir, "mc"), "MC_HOST_s3=http://admin:" + minioSecret + "@" + address}
		runTool(t, env, toolPath(t, "conda/bin/mc"), args...)
	}
	mc("mb", "s3/metrics")

	page, err := os.ReadFile("../docs/guides/object-storage.md")
	require.NoError(t, err)
	// The page has the reader's whole policy, followed by the statements to add for a querier and for a writer.
	policies := codeBlocks(string(page), "json")
	require.Len(t, policies, 3)
	addUser := func(name, statements string) (config string) {
		var policy struct {
			Version   string
			Statement []any
		}
		var extra []any
		mustUnmarshal(t, []byte(policies[0]), &policy)
		mustUnmarshal(t, []byte(statements), &extra)
		policy.Statement = append(policy.Statement, extra...)
		data, err := json.Marshal(policy)
		require.NoError(t, err)
		mc("admin", "policy", "create", "s3", name, writeTempFile(t, string(data)))
		mc("admin", "user", "add", "s3", name, minioSecret)
		mc("admin", "policy", "attach", "s3", name, "--user="+name)
		return writeTempFile(t, fmt.Sprintf("{type: S3, prefix: varve, config: {bucket: metrics, endpoint: %q, "+
			"region: us-east-1, insecure: true, access_key: %s, secret_key: %s}}", address, name, minioSecret))
	}
	return objectStore{
		reader: addUser("reader", "[]"), querier: addUser("querier", policies[1]), writer: addUser("writer", policies[2]),
		s3Address: address,
	}
}

// startAzurite starts the Azure Storage emulator. It has no access control, so all levels use the account key.
func startAzurite(t *testing.T) objectStore {
	const key = "bm90LWEtc2VjcmV0"
	address := freeAddress(t)
	host, port, err := net.SplitHostPort(address)
	require.NoError(t, err)
	azurite := startProcess(t, "env", "AZURITE_ACCOUNTS=varve:"+key, toolPath(t, "npm/node_modules/.bin/azurite-blob"),
		"--blobHost="+host, "--blobPort="+port, "--inMemoryPersistence", "--skipApiVersionCheck", "--disableTelemetry",
		"--silent")
	// The request names no account, so a running Azurite answers it with 400.
	waitForHTTP(azurite, "http://"+address+"/", http.StatusBadRequest)
	config := writeTempFile(t, fmt.Sprintf("{type: AZURE, prefix: varve, config: {storage_account: varve, "+
		"storage_create_container: true, "+
		"container: metrics, storage_connection_string: 'AccountName=varve;AccountKey=%s;BlobEndpoint=http://%s/varve'}}",
		key, address))
	return objectStore{writer: config, querier: config, reader: config}
}

func waitForHTTP(p *process, url string, status int) {
	p.t.Helper()
	waitFor(p.t, url+" responds", func() bool {
		p.requireRunning()
		resp, err := http.Get(url)
		if err != nil {
			return false
		}
		resp.Body.Close()
		return resp.StatusCode == status
	})
}

func writeTempFile(t *testing.T, content string) string {
	t.Helper()
	name := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(name, []byte(content), 0o600))
	return name
}

// runTool runs a program that must succeed, with additional environment variables, and returns its standard output.
func runTool(t *testing.T, env []string, name string, args ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), name, args...)
	stderr := &strings.Builder{}
	cmd.Env = slices.Concat(os.Environ(), env)
	cmd.Stderr = stderr
	out, err := cmd.Output()
	require.NoError(t, err, "%s %.200q: %s%s", name, args, out, stderr)
	return string(out)
}
