package deploy_test

import (
	"fmt"
	"maps"
	"net/http"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// readTelegrafExample returns the example's values by table and key, without quotes.
func readTelegrafExample(t *testing.T, env map[string]string) map[string]map[string]string {
	t.Helper()
	text := string(readFile(t, "examples/telegraf/telegraf.conf"))
	text = regexp.MustCompile(` *#.*`).ReplaceAllString(text, "")
	text = os.Expand(text, func(name string) string { return env[name] })

	tables := map[string]map[string]string{}
	var table string
	for line := range strings.SplitSeq(text, "\n") {
		if strings.HasPrefix(line, "[") {
			table = strings.Trim(line, "[]")
			tables[table] = map[string]string{}
		} else if key, value, ok := strings.Cut(line, " = "); ok {
			tables[table][key] = strings.Trim(value, `"`)
		}
	}
	return tables
}

// TestTelegrafExample imitates Telegraf, which neither Debian nor conda-forge has: it sends the exporter's series with
// the example's tags and headers, and without metadata or "up".
func TestTelegrafExample(t *testing.T) {
	if testing.Short() {
		t.Skip("runs in make test-long")
	}
	example := readTelegrafExample(t, map[string]string{"NODE": "gpu001", "RACK": "r01", "VARVE_TOKEN": testToken})
	require.Equal(t, "2", example["inputs.prometheus"]["metric_version"], "only version 2 keeps the names of metrics")
	tags := example["global_tags"]
	maps.Copy(tags, example["inputs.prometheus.tags"])
	headers := map[string]string{"Content-Type": "text/plain; charset=utf-8"} // Telegraf's default.
	maps.Copy(headers, example["outputs.http.headers"])

	server := startVarve(t, buildVarve(t), "--storage.path="+t.TempDir())
	eventually(t, func(t *assert.CollectT) { server.get(t, "/-/ready") })
	require.Equal(t, http.StatusNoContent, server.write(t, headers, gpuTemperature(0, time.Now(), tags)))

	// A batch with a sample that Varve rejects must not be retried, and the rest of it must be stored.
	nextYear := time.Now().AddDate(1, 0, 0)
	status := server.write(t, headers, gpuTemperature(0, nextYear, tags), gpuTemperature(1, time.Now(), tags))
	require.Contains(t, example["outputs.http"]["non_retryable_statuscodes"], fmt.Sprint(status))

	eventually(t, func(t *assert.CollectT) {
		require.Len(t, server.query(t, `varve:gpu_temperature_celsius{cluster="gpu-1",node="gpu001",rack="r01"}`), 2)
	})
}
