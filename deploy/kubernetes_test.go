package deploy_test

import (
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
)

// controlPlane is a Kubernetes cluster without kubelets. Its pods are admitted and scheduled, but never run.
type controlPlane struct {
	url, token string
	caFile     string
	client     http.Client
}

// do sends a request with a YAML body, and decodes the response into result, unless that is nil.
func (c *controlPlane) do(t require.TestingT, method, path, body string, result any) {
	req, err := http.NewRequest(method, c.url+path, strings.NewReader(body))
	require.NoError(t, err)
	req.Header.Set("Authorization", "Bearer "+c.token)
	req.Header.Set("Content-Type", "application/yaml")
	resp, err := c.client.Do(req)
	require.NoError(t, err)
	defer resp.Body.Close()
	content, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	require.Less(t, resp.StatusCode, 300, "%s %s: %s", method, path, content)
	if result != nil {
		require.NoError(t, json.Unmarshal(content, result))
	}
}

// startControlPlane starts etcd, the API server, the controllers and the scheduler, and points Helm to them.
func startControlPlane(t *testing.T) *controlPlane {
	t.Helper()
	dir := t.TempDir()
	write := func(name string, content []byte) string {
		path := filepath.Join(dir, name)
		require.NoError(t, os.WriteFile(path, content, 0o600))
		return path
	}
	start := func(name string, args ...string) {
		path, err := filepath.Abs("../.tools/kubernetes/bin/" + name)
		require.NoError(t, err)
		var out strings.Builder
		cmd := exec.CommandContext(t.Context(), path, args...)
		cmd.Dir = dir
		cmd.Stdout = &out
		cmd.Stderr = &out
		require.NoError(t, cmd.Start())
		t.Cleanup(func() {
			_ = cmd.Wait() // The end of the test's context has killed it.
			if t.Failed() {
				t.Logf("%s:\n%s", name, out.String()[max(0, out.Len()-2000):])
			}
		})
	}

	// Find a free port for the API server.
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	require.NoError(t, l.Close())
	c := &controlPlane{url: "https://" + l.Addr().String(), token: rand.Text(), client: http.Client{
		Timeout: time.Minute, Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}},
	}}
	c.caFile = filepath.Join(dir, "apiserver.crt") // The API server creates it.
	private, err := rsa.GenerateKey(rand.Reader, 2048)
	require.NoError(t, err)
	block := &pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(private)}
	key := write("key", pem.EncodeToMemory(block))
	config := write("config", fmt.Appendf(nil, `
current-context: test
contexts: [{name: test, context: {cluster: test, user: test}}]
clusters: [{name: test, cluster: {server: %q, insecure-skip-tls-verify: true}}]
users: [{name: test, user: {token: %q}}]`, c.url, c.token))
	t.Setenv("KUBECONFIG", config)
	t.Setenv("KUBECACHEDIR", dir)

	const etcd = "unix://etcd:1" // A socket in dir. etcd requires the form host:port.
	start("etcd", "--listen-client-urls="+etcd, "--advertise-client-urls="+etcd, "--listen-peer-urls=unix://etcd:2")
	start("kube-apiserver", "--etcd-servers="+etcd, "--cert-dir=.", "--service-cluster-ip-range=10.0.0.0/24",
		"--bind-address=127.0.0.1", fmt.Sprint("--secure-port=", l.Addr().(*net.TCPAddr).Port),
		"--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none", "--authorization-mode=RBAC",
		"--token-auth-file="+write("tokens", []byte(c.token+",admin,1,system:masters")),
		"--service-account-issuer=test", "--service-account-key-file="+key, "--service-account-signing-key-file="+key,
		"--watch-cache=false",                               // It needs a newer etcd than conda-forge has.
		"--disable-admission-plugins=TaintNodesByCondition") // The nodes never become ready.
	eventually(t, func(t *assert.CollectT) { c.do(t, "GET", "/readyz", "", nil) })
	args := []string{"--kubeconfig=" + config, "--secure-port=0", "--leader-elect=false"}
	start("kube-scheduler", args...)
	start("kube-controller-manager", append(args, "--controllers=*,-nodelifecycle", "--kube-api-qps=200")...)
	return c
}

func eventually(t *testing.T, check func(*assert.CollectT)) {
	t.Helper()
	require.EventuallyWithT(t, check, time.Minute, 200*time.Millisecond)
}

// TestHelmKubernetes installs, upgrades and uninstalls the chart in a namespace that admits only restricted pods.
func TestHelmKubernetes(t *testing.T) {
	requireHelm(t)
	if runtime.GOOS != "linux" {
		t.Skip("the control plane runs only on Linux")
	}
	c := startControlPlane(t)
	create := func(path, format string, args ...any) { c.do(t, "POST", path, fmt.Sprintf(format, args...), nil) }
	create("/api/v1/namespaces", "metadata: {name: metrics, labels: {pod-security.kubernetes.io/enforce: restricted}}")
	create("/apis/scheduling.k8s.io/v1/priorityclasses", "metadata: {name: monitoring}")
	// Unless pods are spread, they all go to the large node.
	for name, cores := range map[string]int{"cpu1": 256, "cpu2": 16, "cpu3": 16, "gpu1": 64} {
		taints := ""
		if name == "gpu1" {
			taints = "{key: nvidia.com/gpu, effect: NoSchedule}"
		}
		create("/api/v1/nodes", `
metadata: {name: %[1]s, labels: {kubernetes.io/hostname: %[1]s, pool: general, disk: nvme}}
spec: {taints: [%[2]s]}
status: {capacity: {cpu: %[3]d, memory: %[4]dGi, pods: 110}}`, name, taints, cores, 4*cores)
	}
	// Nothing provisions volumes here. The single process asks for the class fast (see fullValues), and each of the
	// four ingesters for a volume without a class.
	for i, class := range []string{"fast", "", "", "", ""} {
		create("/api/v1/persistentvolumes", `
metadata: {name: volume%d}
spec: {storageClassName: %q, capacity: {storage: 100Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /data}}`,
			i, class)
	}
	run := func(command, release string, args ...string) error {
		_, err := helm(append([]string{command, release, chart, "--namespace=metrics", minimalValues, fullValues,
			"--set=serviceMonitor.enabled=false,prometheusRule.enabled=false"}, args...)...) // They need the operator.
		return err
	}
	// awaitPods waits until there are n pods, all of them scheduled, and returns the node of each pod by role.
	awaitPods := func(n int) (nodes map[string][]string) {
		t.Helper()
		eventually(t, func(t *assert.CollectT) {
			var pods corev1.PodList
			c.do(t, "GET", "/api/v1/namespaces/metrics/pods", "", &pods)
			require.Equal(t, n, len(pods.Items))
			nodes = map[string][]string{}
			for _, p := range pods.Items {
				require.Regexp(t, "^cpu", p.Spec.NodeName, "%s: %v", p.Name, p.Status.Conditions)
				role := p.Labels["app.kubernetes.io/component"]
				nodes[role] = append(nodes[role], p.Spec.NodeName)
			}
		})
		return nodes
	}
	secret := func() (s corev1.Secret) {
		c.do(t, "GET", "/api/v1/namespaces/metrics/secrets/varve-cluster", "", &s)
		return s
	}

	// The chart's defaults make 10 pods: 3 ingesters, 2 distributors, 2 queriers, 2 rulers and a compactor. The backup
	// is scheduled for February 29, so that it adds none.
	require.NoError(t, run("install", "varve", clusterValues,
		"--set=backup.enabled=true,backup.existingSecret=my-backup,backup.schedule=0 0 29 2 *"))
	for role, nodes := range awaitPods(10) {
		require.ElementsMatch(t, slices.Compact(slices.Sorted(slices.Values(nodes))), nodes, "%ss share a node", role)
	}
	before := secret()
	// The fourth ingester has to share a node, although the tainted one has none.
	require.NoError(t, run("upgrade", "varve", clusterValues, "--set=ingester.replicas=4"))
	awaitPods(11)
	require.Equal(t, before.Data, secret().Data)
	// Without clusterValues, the mode is single.
	require.ErrorContains(t, run("upgrade", "varve"), "mode cannot change in an upgrade")

	require.NoError(t, run("install", "single"))
	awaitPods(12)
	require.NoError(t, run("upgrade", "single", "--set=config.log.level=debug"))
	require.ErrorContains(t, run("upgrade", "single", clusterValues), "mode cannot change in an upgrade")

	_, err := helm("uninstall", "varve", "single", "--namespace=metrics")
	require.NoError(t, err)
	// The volumes of the four ingesters and of the single process must survive.
	var claims corev1.PersistentVolumeClaimList
	c.do(t, "GET", "/api/v1/namespaces/metrics/persistentvolumeclaims", "", &claims)
	require.Len(t, claims.Items, 5)
	for _, claim := range claims.Items {
		require.Nil(t, claim.DeletionTimestamp, claim.Name)
		require.Empty(t, claim.OwnerReferences, claim.Name)
	}
}
