package deploy_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	"github.com/stretchr/testify/require"
)

// testToken is the token whose hash is in testdata/values-minimal.yaml.
const testToken = "test"

// process is a running server.
type process struct {
	url string
	cmd *exec.Cmd
}

func freeAddress(t *testing.T) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	require.NoError(t, l.Close())
	return l.Addr().String()
}

// startVarve starts a server on a free port, with a GPU model that follows its inputs within seconds.
func startVarve(t *testing.T, varve string, args ...string) process {
	t.Helper()
	address := freeAddress(t)
	args = append(args, "--web.listen-address="+address, "--rules.evaluation-interval=1s", "--rules.query-offset=0s")
	var log strings.Builder
	cmd := exec.CommandContext(t.Context(), varve, args...)
	cmd.Stderr = &log
	require.NoError(t, cmd.Start())
	t.Cleanup(func() {
		_ = cmd.Wait() // The end of the test's context has killed it.
		if t.Failed() {
			t.Logf("%s:\n%s", address, log.String()[max(0, log.Len()-2000):])
		}
	})
	return process{url: "http://" + address, cmd: cmd}
}

// get returns the body of a response, which must have status 200.
func (p process) get(t require.TestingT, path string) []byte {
	resp, err := http.Get(p.url + path)
	require.NoError(t, err)
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	require.Equal(t, http.StatusOK, resp.StatusCode, "%s", body)
	return body
}

// query returns the result of an instant query, which must be complete.
func (p process) query(t require.TestingT, expr string) model.Vector {
	var response struct {
		Data     struct{ Result model.Vector }
		Warnings []string
	}
	require.NoError(t, json.Unmarshal(p.get(t, "/api/v1/query?query="+url.QueryEscape(expr)), &response))
	require.Empty(t, response.Warnings)
	return response.Data.Result
}

// write sends a remote write request, and returns the status of the response.
func (p process) write(t require.TestingT, headers map[string]string, series ...prompb.TimeSeries) int {
	message, err := (&prompb.WriteRequest{Timeseries: series}).Marshal()
	require.NoError(t, err)
	req, err := http.NewRequest(http.MethodPost, p.url+"/api/v1/write", bytes.NewReader(snappy.Encode(nil, message)))
	require.NoError(t, err)
	for name, value := range headers {
		req.Header.Set(name, value)
	}
	resp, err := http.DefaultClient.Do(req)
	require.NoError(t, err)
	defer resp.Body.Close()
	return resp.StatusCode
}

// gpuTemperature returns a sample as dcgm-exporter reports it, with the labels that a sender adds.
func gpuTemperature(gpu int, at time.Time, senderLabels map[string]string) prompb.TimeSeries {
	b := labels.NewBuilder(labels.FromMap(senderLabels))
	b.Set("__name__", "DCGM_FI_DEV_GPU_TEMP")
	b.Set("Hostname", "exporter")
	b.Set("UUID", fmt.Sprint("GPU-5fd4a3b", gpu))
	b.Set("gpu", fmt.Sprint(gpu))
	return prompb.TimeSeries{
		Labels:  prompb.FromLabels(b.Labels(), nil),
		Samples: []prompb.Sample{{Timestamp: at.UnixMilli(), Value: 60}},
	}
}

// writeFile writes a file, and creates its directory.
func writeFile(t *testing.T, path, content string) {
	t.Helper()
	require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
	require.NoError(t, os.WriteFile(path, []byte(content), 0o600))
}
