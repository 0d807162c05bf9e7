package e2e

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// TestNotificationLinksToItsGPU follows an XID through a real Alertmanager with the example's template.
func TestNotificationLinksToItsGPU(t *testing.T) {
	t.Parallel()
	type attachment struct{ Title, Text, Fallback string }
	var received atomic.Pointer[attachment]
	slack := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var message struct{ Attachments [1]attachment }
		assert.NoError(t, json.NewDecoder(r.Body).Decode(&message))
		received.CompareAndSwap(nil, &message.Attachments[0])
		fmt.Fprint(w, "ok")
	}))
	t.Cleanup(slack.Close)
	template, err := filepath.Abs("../deploy/examples/alertmanager/varve.tmpl")
	require.NoError(t, err)
	alertmanager := startAlertmanagerWith(t, fmt.Sprintf(`
templates: [%q]
route: {receiver: slack, group_wait: 0s}
receivers:
  - name: slack
    slack_configs:
      - api_url: %q
        title: '{{ template "varve.title" . }}'
        title_link: '{{ template "varve.link" . }}'
        text: '{{ template "varve.slack" . }}'
        fallback: '{{ template "varve.text" . }}'`, template, slack.URL))

	varve := startVarve(t, t.TempDir(), "--gpu.model", "--alertmanager.url="+alertmanager.url,
		"--rules.evaluation-interval=1s", "--rules.query-offset=0s", "--rules.poll-interval=200ms").withTenant("acme")
	scrape := func(xid float64) {
		now := time.Now()
		for _, metric := range []string{"XID_ERRORS", "GPU_UTIL"} { // The second shows the model that there is a scrape.
			status, body := varve.write(newSeries(now, xid,
				"Hostname", "n1", "UUID", "GPU-abc", "__name__", "DCGM_FI_DEV_"+metric, "cluster", "east", "gpu", "3"))
			require.Less(t, status, 300, body)
		}
	}
	scrape(0)
	waitFor(t, "the model has the GPU", func() bool { return len(varve.instant("varve:gpu_info", time.Now())) > 0 })
	// XID 79 means that the GPU has fallen off the bus, which fires GPULost.
	scrape(79)
	waitFor(t, "Slack is notified", func() bool { return received.Load() != nil })

	message := received.Load()
	require.Equal(t, "[FIRING] GPULost: n1 in east", message.Title)
	link := regexp.QuoteMeta(varve.url) + `/gpu\?end=\d+&range=2h&tenant=acme&uuid=abc`
	for _, text := range []string{message.Text, message.Fallback} {
		require.Regexp(t, `(?s)GPU 3 of n1 has lost.*`+link+`.*Drain and reboot.*/runbook#`, text)
	}
}

// startAlertmanagerWith starts an Alertmanager with the given configuration, and waits until it is ready.
func startAlertmanagerWith(t *testing.T, yaml string) *server {
	t.Helper()
	config := filepath.Join(t.TempDir(), "alertmanager.yml")
	address := freeAddress(t)
	require.NoError(t, os.WriteFile(config, []byte(yaml), 0o666))
	alertmanager := &server{url: "http://" + address, process: startProcess(t, toolPath(t, "alertmanager"),
		"--config.file="+config, "--storage.path="+t.TempDir(), "--web.listen-address="+address, "--cluster.listen-address=")}
	alertmanager.waitReady()
	return alertmanager
}
