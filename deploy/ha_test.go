package deploy_test

import (
	"fmt"
	"net/http"
	"os/exec"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
)

// TestHelmHighAvailability installs three pods in three zones of Kubernetes 1.34, runs their containers as local
// processes, and kills one.
func TestHelmHighAvailability(t *testing.T) {
	requireHelm(t)
	if runtime.GOOS != "linux" {
		t.Skip("the control plane runs only on Linux")
	}
	varve := buildVarve(t)
	c := startZonedControlPlane(t)
	values := []string{
		clusterValues, haMode, threeZones,
		"--set=auth.anonymousScopes={read,admin},config.tenant.default=fleet",
	}
	apply := func(changes ...string) error {
		command := []string{"upgrade", "--install", "varve", chart, "--namespace=metrics", minimalValues}
		_, err := helm(slices.Concat(command, values, changes)...)
		return err
	}
	require.NoError(t, apply())
	var pods corev1.PodList
	eventually(t, func(t *assert.CollectT) {
		c.do(t, "GET", "/api/v1/namespaces/metrics/pods", "", &pods)
		require.Len(t, pods.Items, 3)
		for _, p := range pods.Items {
			require.NotEmpty(t, p.Spec.NodeName)
		}
	})

	r := render(t, append(values, oldKubernetes)...)
	w := r.workloads["varve-ingester"]
	runInitContainer := func(t *testing.T, pod localPod, account string) (output string, err error) {
		var request struct{ Status struct{ Token string } }
		c.do(t, "POST", "/api/v1/namespaces/metrics/serviceaccounts/"+account+"/token", "spec: {}", &request)
		writeFile(t, pod.root+"/etc/varve/kubernetes/token", request.Status.Token)
		writeFile(t, pod.root+"/etc/varve/kubernetes/ca.crt", string(readFile(t, c.caFile)))
		args := r.containerArgs(t, w, w.Spec.InitContainers[0], pod)
		out, err := exec.Command(varve, append(args, "--server="+c.url)...).CombinedOutput()
		return string(out), err
	}

	for _, tc := range []struct {
		name, node, account, want string
		fails                     bool
	}{
		{name: "account without the role", node: "a1", account: "default", want: "may get nodes", fails: true},
		{name: "unknown node", node: "gone", account: "varve", want: "404", fails: true},
		{name: "node without a zone", node: "zoneless", account: "varve", want: "has no label"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			pod := localPod{root: t.TempDir(), env: map[string]string{"NODE_NAME": tc.node}}
			out, err := runInitContainer(t, pod, tc.account)
			require.Equal(t, tc.fails, err != nil, out)
			require.Contains(t, out, tc.want)

			// The server must not start without its zone.
			args := append([]string{"config", "check"}, r.containerArgs(t, w, w.Spec.Containers[0], pod)...)
			checked, _ := exec.Command(varve, args...).CombinedOutput()
			require.Equal(t, tc.fails, strings.Contains(string(checked), "--node.zone-file"), "%s", checked)
		})
	}

	t.Run("loss of a pod", func(t *testing.T) {
		bucket := fmt.Sprintf("{type: FILESYSTEM, config: {directory: %q}}", t.TempDir())
		gossip := []string{freeAddress(t), freeAddress(t), freeAddress(t)}
		var members []process
		for i, p := range pods.Items {
			pod := localPod{
				root: t.TempDir(),
				env:  map[string]string{"POD_IP": "127.0.0.1", "POD_NAME": p.Name, "NODE_NAME": p.Spec.NodeName},
			}
			out, err := runInitContainer(t, pod, p.Spec.ServiceAccountName)
			require.NoError(t, err, out)

			args := r.containerArgs(t, w, w.Spec.Containers[0], pod)
			writeFile(t, pod.root+"/etc/varve/bucket/bucket.yaml", bucket)
			args[slices.Index(args, "--cluster.join=varve-headless:9435")] = "--cluster.join=" + strings.Join(gossip, ",")
			args = append(args, "--gossip.listen-address="+gossip[i], "--grpc.listen-address="+freeAddress(t))
			members = append(members, startVarve(t, varve, args...))
		}
		for _, m := range members {
			eventually(t, func(t *assert.CollectT) { m.get(t, w.Spec.Containers[0].StartupProbe.HTTPGet.Path) })
		}
		status := string(members[0].get(t, "/cluster"))
		for _, zone := range []string{"a", "b", "c"} {
			require.Regexp(t, `"zone": ?"`+zone+`"`, status)
		}
		checkSurvivesLoss(t, members[0], members[1:])
	})

	t.Run("upgrades", func(t *testing.T) {
		require.NoError(t, apply("--set=commonLabels.team=gpus", proxyValues, proxyFiles))
		require.NoError(t, apply("--set=mode=cluster"))
		require.ErrorContains(t, apply(), "cannot change from cluster to ha")
	})
}

// startZonedControlPlane has three volumes, and nodes in three zones. Zone a alone would have enough nodes.
func startZonedControlPlane(t *testing.T) *controlPlane {
	t.Helper()
	c := startControlPlane(t)
	create := func(path, format string, args ...any) { c.do(t, "POST", path, fmt.Sprintf(format, args...), nil) }
	create("/api/v1/namespaces", "metadata: {name: metrics, labels: {pod-security.kubernetes.io/enforce: restricted}}")
	create("/api/v1/nodes", "metadata: {name: zoneless}")
	for node, zone := range map[string]string{"a1": "a", "a2": "a", "a3": "a", "b1": "b", "c1": "c"} {
		create("/api/v1/nodes", `
metadata: {name: %[1]s, labels: {kubernetes.io/hostname: %[1]s, topology.kubernetes.io/zone: %[2]s}}
status: {capacity: {cpu: 16, memory: 64Gi, pods: 110}}`, node, zone)
	}
	for i := range 3 {
		create("/api/v1/persistentvolumes", `
metadata: {name: volume%d}
spec: {capacity: {storage: 1Ti}, accessModes: [ReadWriteOnce], hostPath: {path: /data}}`, i)
	}
	return c
}

// checkSurvivesLoss writes a GPU through a member, kills it, and writes another GPU through each survivor. Queries and
// the GPU model must have all of them.
func checkSurvivesLoss(t *testing.T, victim process, survivors []process) {
	t.Helper()
	headers := map[string]string{
		"Authorization": "Bearer " + testToken, "Content-Type": "application/x-protobuf", "Content-Encoding": "snappy",
	}
	require.Equal(t, http.StatusNoContent, victim.write(t, headers, gpuTemperature(0, time.Now(), nil)))
	require.NoError(t, victim.cmd.Process.Kill())
	for i, m := range survivors {
		require.Equal(t, http.StatusNoContent, m.write(t, headers, gpuTemperature(1+i, time.Now(), nil)))
	}

	gpus := 1 + len(survivors)
	for _, m := range survivors {
		require.Len(t, m.query(t, "DCGM_FI_DEV_GPU_TEMP"), gpus)
		eventually(t, func(t *assert.CollectT) { require.Len(t, m.query(t, "varve:gpu_temperature_celsius"), gpus) })
		m.get(t, "/-/ready")
	}
}
