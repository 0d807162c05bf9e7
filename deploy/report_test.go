package deploy_test

import (
	"crypto/x509"
	"encoding/pem"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
)

// reportServer is a server that needs HTTPS, testToken, and the name of a tenant.
type reportServer struct {
	varve, url string
	ca         []byte
}

func startReportServer(t *testing.T) reportServer {
	t.Helper()
	// The certificate of httptest is valid for 127.0.0.1.
	donor := httptest.NewTLSServer(http.NotFoundHandler())
	defer donor.Close()
	key, err := x509.MarshalPKCS8PrivateKey(donor.TLS.Certificates[0].PrivateKey)
	require.NoError(t, err)
	s := reportServer{
		varve: buildVarve(t), ca: pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: donor.Certificate().Raw}),
	}
	dir := t.TempDir()
	writeFile(t, dir+"/tls.crt", string(s.ca))
	writeFile(t, dir+"/tls.key", string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})))
	writeFile(t, dir+"/credentials.yaml", "- {name: report, tenants: [fleet, lab], scopes: [read], "+
		"token_sha256: 9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08}")
	server := startVarve(t, s.varve, "--storage.path="+dir+"/data", "--auth.credentials-file="+dir+"/credentials.yaml",
		"--web.tls.cert-file="+dir+"/tls.crt", "--web.tls.key-file="+dir+"/tls.key")
	s.url = strings.Replace(server.url, "http:", "https:", 1)

	client := donor.Client()
	defer client.CloseIdleConnections()
	require.Eventually(t, func() bool {
		resp, err := client.Get(s.url + "/-/ready")
		if err != nil {
			return false
		}
		defer resp.Body.Close()
		return resp.StatusCode == http.StatusOK
	}, time.Minute, 50*time.Millisecond)
	return s
}

// run runs varve with only the given environment.
func (s reportServer) run(args []string, env ...string) (string, error) {
	cmd := exec.Command(s.varve, args...)
	cmd.Env = append([]string{}, env...)
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// requireReport checks that a directory holds one dated report, and nothing else.
func requireReport(t *testing.T, dir string) {
	t.Helper()
	files, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Len(t, files, 1)
	require.Regexp(t, `^capacity-\d{4}-\d\d-\d\d\.html$`, files[0].Name())
	require.Regexp(t, `(?s)<h1>GPU capacity</h1>.*</html>`, string(readFile(t, filepath.Join(dir, files[0].Name()))))
}

// TestHelmReport runs the command of the CronJob against a server.
func TestHelmReport(t *testing.T) {
	requireHelm(t)
	s := startReportServer(t)
	values := "--set=report.enabled=true,report.existingClaim=reports,report.tokenSecret=my-token,report.tenant=fleet"
	r := render(t, fullValues, values)
	pod := r.cronJobs["varve-report"].Spec.JobTemplate.Spec.Template
	checkRestricted(t, pod.Spec)
	require.Empty(t, pod.Spec.ServiceAccountName, "the servers' account may have access to the bucket")
	require.Empty(t, pod.Spec.Containers[0].EnvFrom, "so may their environment")
	require.Equal(t, "reports", pod.Spec.Volumes[0].PersistentVolumeClaim.ClaimName)
	require.Equal(t, []corev1.KeyToPath{{Key: "ca.crt", Path: "ca.crt"}}, pod.Spec.Volumes[2].Secret.Items)
	for name, service := range r.services {
		require.False(t, matches(service.Spec.Selector, pod.Labels), "%s selects the report's pod", name)
	}
	peers := r.policies["varve"].Spec.Ingress[0].From
	require.True(t, matches(peers[len(peers)-1].PodSelector.MatchLabels, pod.Labels), "the policy must admit the pod")

	local := localPod{root: t.TempDir()}
	args := r.containerArgs(t, workload{PodTemplateSpec: pod}, pod.Spec.Containers[0], local)
	writeFile(t, local.root+"/etc/varve/tls/ca.crt", string(s.ca))
	i := slices.Index(args, "--url=https://varve-read.metrics.svc:9433")
	require.Positive(t, i, args)
	args[i] = "--url=" + s.url
	out, err := s.run(args)
	require.NoError(t, err, out)
	requireReport(t, local.root+"/var/lib/varve")

	r = render(t, "--set=report.enabled=true,report.existingClaim=reports,auth.anonymousScopes={read}")
	require.Equal(t, []string{
		"capacity", "--url=http://varve-read.metrics.svc:9433", "--range=last-week",
		"--output-file=/var/lib/varve/capacity-{date}.html",
	}, r.cronJobs["varve-report"].Spec.JobTemplate.Spec.Template.Spec.Containers[0].Args)
}

// TestSystemdReport runs the command of the unit against a server.
func TestSystemdReport(t *testing.T) {
	if testing.Short() {
		t.Skip("runs in make test-long")
	}
	s := startReportServer(t)
	unit := string(readFile(t, "systemd/varve-report.service"))
	setting := func(name string) string {
		return regexp.MustCompile("(?m)^" + name + "=(.*)$").FindStringSubmatch(unit)[1]
	}
	root := t.TempDir()
	reports := filepath.Join(root, setting("StateDirectory"))
	require.NoError(t, os.Mkdir(reports, 0o700))
	writeFile(t, root+"/ca.crt", string(s.ca))
	expand := strings.NewReplacer("%S", root, "$OPTIONS", "--tenant=fleet --tls.ca-file="+root+"/ca.crt").Replace
	args := strings.Fields(expand(setting("ExecStart")))[1:]
	env := []string{"VARVE_URL=" + s.url, "VARVE_TOKEN=" + testToken}

	out, err := s.run(args, env...)
	require.NoError(t, err, out)
	requireReport(t, reports)

	t.Run("a failed run keeps the file", func(t *testing.T) {
		out, err := s.run(args, "VARVE_URL="+s.url, "VARVE_TOKEN=wrong")
		require.Error(t, err)
		require.Contains(t, out, "pass a valid token")
		requireReport(t, reports)
	})
	t.Run("a link is not replaced", func(t *testing.T) {
		require.NoError(t, os.Symlink(root+"/target", root+"/link"))
		out, err := s.run([]string{"capacity", "--output-file=" + root + "/link"}, env...)
		require.NoError(t, err, out)
		require.Contains(t, string(readFile(t, root+"/target")), "GPU capacity")
	})
}
