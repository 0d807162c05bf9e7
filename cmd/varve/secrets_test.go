package main

import (
	"bytes"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// canary stands for a secret. It starts with a short unique part, because YAML errors quote seven characters.
const canary = "zqxcanary0123456"

func assertNoCanary(t *testing.T, text string) {
	t.Helper()
	assert.NotContains(t, strings.ToLower(text), canary[:4])
}

func TestErrorsHideSecrets(t *testing.T) {
	const s3 = "type: S3\nconfig:\n  bucket: metrics\n  endpoint: localhost:1\n  access_key: a\n"
	const azure = "type: AZURE\nconfig:\n  storage_account: a\n  container: b\n"
	// In each configuration, $ stands for the secret.
	for config, want := range map[string]string{
		s3 + "  secret_kye: $\n":                     "line 6: unknown key",
		s3 + "  secret_key:$: x\n":                   "line 6: unknown key",
		s3 + "  secret_key:$\n":                      "line 6: could not find expected ':'",
		s3 + "  secret_key: [$]\n":                   "line 6: invalid value, expected string",
		s3 + "  secret_key: *$\n":                    "invalid YAML",
		s3 + "  secret_key: !!int $\n":               "invalid YAML",
		s3 + "  insecure: $\n":                       "line 6: invalid value, expected bool",
		s3 + "  bucket_lookup_type: $\n":             "lookup type",
		s3 + "  region: eu\n    secret_key $\n":      "line 6: region must not contain",
		s3 + "secret_key: $\n":                       "line 6: unknown key",
		"{type: S3, config: {secret_key:$}}":         "line 1: unknown key",
		"type: S3\nconfig:\n  secret_key:$":          "line 3: invalid value",
		"type: S3\n  secret_key $":                   "type must be",
		"type: S3\nconfig: {endpoint: 'u:$@host:1'}": "line 2: endpoint must not contain",
		"$": "line 1: invalid value",
		"type: GCS\nconfig: {bucket: b, service_account: '{\"type\": \"$\"}'}": "open GCS bucket",
		azure + "  storage_account_key: $!\n":                                  "open AZURE bucket",
		azure + "  storage_connection_string: AccountName=a;$\n":               "open AZURE bucket",
	} {
		path := writeConfig(t, strings.ReplaceAll(config, "$", canary))
		_, err := execute(t, "bucket", "ls", "--storage.path="+t.TempDir(), "--objstore.config-file="+path)
		if assert.ErrorContains(t, err, want, config) {
			assertNoCanary(t, err.Error())
		}
		_, err = execute(t, "config", "check", path) // The wrong file.
		require.Error(t, err)
		assertNoCanary(t, err.Error())
	}
	for _, args := range [][]string{
		{"serve", "--web.listen-address=127.0.0.1:0", "--objstore.config-file=" + s3 + "  secret_key: " + canary},
		{"bucket", "ls", `--objstore.config-file={"config":{"secret_key":"` + canary + `"}}`},
		{"query", "--url=http://u:" + canary + "@host:port", "up"},
		{"query", "--url=http://" + canary + "@127.0.0.1:1/?token=" + canary, "up"},
		{"import", "--tenant=a", "https://account.example/container?sig=" + canary},
	} {
		_, err := execute(t, args...)
		require.Error(t, err)
		assertNoCanary(t, err.Error())
	}
}

// The bucket responds with errors that quote the request, including its credentials.
func TestServerHidesSecrets(t *testing.T) {
	t.Parallel()
	echo := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.WriteHeader(http.StatusForbidden)
		fmt.Fprintf(w, "<Error><Code>Denied</Code><Message>Denied %s %s %s</Message></Error>", r.Header.Get("Authorization"),
			r.Header.Get("X-Amz-Security-Token"), r.URL.Query().Get("sig"))
	}))
	t.Cleanup(echo.Close)
	for _, config := range []string{
		"{type: S3, config: {bucket: metrics, endpoint: '%s', region: x, insecure: true, max_retries: 1, " +
			"access_key: $1, secret_key: $2, session_token: $3}}",
		"{type: AZURE, config: {storage_account: a, container: b, " +
			"storage_connection_string: 'BlobEndpoint=http://%s/a;SharedAccessSignature=sv=1&sig=$'}}",
	} {
		bucketFile := writeConfig(t, strings.ReplaceAll(fmt.Sprintf(config, echo.Listener.Addr()), "$", canary))
		file := writeConfig(t, strings.ReplaceAll("# $\nnode: {zone: 'http://u:$@host'} # $\n", "$", canary))
		s, _ := startServer(t, "--storage.path="+t.TempDir(), "--objstore.config-file="+bucketFile, "--config.file="+file)
		s.waitReady(t, 503, "Denied")
		for path, want := range map[string]string{
			"/-/ready":                      "Denied",
			"/api/v1/query?query=up&time=1": "Denied",
			"/api/v1/status/flags":          "@host",
			"/api/v1/status/config":         "@host",
			"/api/v1/status/runtimeinfo":    "",
			"/metrics":                      "",
			"/":                             "",
		} {
			_, body := s.request(t, http.MethodGet, path, "")
			assert.Contains(t, body, want, path)
			assertNoCanary(t, body)
		}
		status, _ := s.request(t, http.MethodGet, "/debug/pprof/cmdline", "")
		assert.Equal(t, http.StatusNotFound, status)

		var log bytes.Buffer
		s.flags.logger(&log).Error("failed", "err", fmt.Errorf("Get %q: EOF", "http://u:"+canary+"@host"))
		assert.Contains(t, log.String(), "@host")
		assertNoCanary(t, log.String())
	}
}
