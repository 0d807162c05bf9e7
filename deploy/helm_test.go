package deploy_test

import (
	"archive/zip"
	"bytes"
	"cmp"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	appsv1 "k8s.io/api/apps/v1"
	batchv1 "k8s.io/api/batch/v1"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	policyv1 "k8s.io/api/policy/v1"
	rbacv1 "k8s.io/api/rbac/v1"
	"sigs.k8s.io/yaml"
)

const (
	chart    = "helm/varve"
	helmPath = "../.tools/helm/bin/helm"

	minimalValues = "--values=testdata/values-minimal.yaml"
	clusterValues = "--values=testdata/values-cluster.yaml"
	fullValues    = "--values=testdata/values-full.yaml"
	siteValues    = "--values=testdata/values-site.yaml"
	threeZones    = "--set=cluster.zones={a,b,c}"
	haMode        = "--set=mode=ha"
	oldKubernetes = "--kube-version=1.34.2-eks"

	proxyValues = "--set=oauth2Proxy.enabled=true,oauth2Proxy.existingSecret=my-sign-on," +
		"oauth2Proxy.ingress.enabled=true,oauth2Proxy.ingress.host=gpus.example.net"
	proxyFiles = "--set-file=oauth2Proxy.config=examples/oauth2-proxy/oauth2-proxy.cfg," +
		"auth.credentials=examples/oauth2-proxy/credentials.yaml"
)

// requireHelm skips the test with -short, and if Helm is missing unless VARVE_TOOLS_REQUIRED is set.
func requireHelm(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("runs in make test-long")
	}
	if _, err := os.Stat(helmPath); err != nil && os.Getenv("VARVE_TOOLS_REQUIRED") == "" {
		t.Skip("Helm is missing: run scripts/integration-tools.sh")
	}
}

// helm runs Helm, and returns its standard output. An error includes its standard error.
func helm(args ...string) (string, error) {
	var stderr bytes.Buffer
	cmd := exec.Command(helmPath, args...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("helm %s: %w\n%s%s", args[0], err, out, &stderr)
	}
	return string(out), err
}

// helmRelease holds the objects of a rendered chart by name.
type helmRelease struct {
	workloads  map[string]workload
	services   map[string]corev1.Service
	configMaps map[string]corev1.ConfigMap
	secrets    map[string]corev1.Secret
	accounts   map[string]corev1.ServiceAccount
	budgets    map[string]policyv1.PodDisruptionBudget
	policies   map[string]networkingv1.NetworkPolicy
	ingresses  map[string]networkingv1.Ingress
	cronJobs   map[string]batchv1.CronJob
	roles      map[string]rbacv1.ClusterRole
	bindings   map[string]rbacv1.ClusterRoleBinding
	custom     map[string][]byte            // By kind.
	labels     map[string]map[string]string // Of all objects, by kind/name.
}

// workload is a Deployment or a StatefulSet.
type workload struct {
	corev1.PodTemplateSpec
	selector map[string]string
	claims   []corev1.PersistentVolumeClaim
}

// decodeInto adds a document to a map. Unknown fields, duplicate fields and duplicate names are errors.
func decodeInto[T any](t *testing.T, objects *map[string]T, name, doc string) T {
	t.Helper()
	var object T
	require.NoError(t, yaml.UnmarshalStrict([]byte(doc), &object), doc)
	if *objects == nil {
		*objects = map[string]T{}
	}
	require.NotContains(t, *objects, name)
	(*objects)[name] = object
	return object
}

// render renders the chart as the release varve, and decodes it with the types of the Kubernetes API.
func render(t *testing.T, args ...string) helmRelease {
	t.Helper()
	out, err := helm(append([]string{"template", "varve", chart, "--namespace=metrics", minimalValues}, args...)...)
	require.NoError(t, err)
	r := helmRelease{
		workloads: map[string]workload{}, custom: map[string][]byte{}, labels: map[string]map[string]string{},
	}
	for _, doc := range strings.Split("\n"+out, "\n---\n")[1:] {
		var head struct {
			Kind     string
			Metadata struct {
				Name, Namespace string
				Labels          map[string]string
			}
		}
		require.NoError(t, yaml.Unmarshal([]byte(doc), &head))
		if !strings.HasPrefix(head.Kind, "Cluster") {
			require.Equal(t, "metrics", head.Metadata.Namespace, doc)
		}
		name := head.Metadata.Name
		r.labels[head.Kind+"/"+name] = head.Metadata.Labels
		switch head.Kind {
		case "ClusterRole":
			decodeInto(t, &r.roles, name, doc)
		case "ClusterRoleBinding":
			decodeInto(t, &r.bindings, name, doc)
		case "Deployment":
			// Workloads need only the strict decoding, so their map is thrown away.
			s := decodeInto(t, new(map[string]appsv1.Deployment), name, doc).Spec
			r.workloads[name] = workload{PodTemplateSpec: s.Template, selector: s.Selector.MatchLabels}
		case "StatefulSet":
			s := decodeInto(t, new(map[string]appsv1.StatefulSet), name, doc).Spec
			r.workloads[name] = workload{
				PodTemplateSpec: s.Template, selector: s.Selector.MatchLabels, claims: s.VolumeClaimTemplates,
			}
		case "CronJob":
			decodeInto(t, &r.cronJobs, name, doc)
		case "Service":
			decodeInto(t, &r.services, name, doc)
		case "ConfigMap":
			decodeInto(t, &r.configMaps, name, doc)
		case "Secret":
			decodeInto(t, &r.secrets, name, doc)
		case "ServiceAccount":
			decodeInto(t, &r.accounts, name, doc)
		case "PodDisruptionBudget":
			decodeInto(t, &r.budgets, name, doc)
		case "NetworkPolicy":
			decodeInto(t, &r.policies, name, doc)
		case "Ingress":
			decodeInto(t, &r.ingresses, name, doc)
		case "ServiceMonitor", "PrometheusRule":
			require.NoError(t, yaml.UnmarshalStrict([]byte(doc), new(any)), "duplicate keys")
			r.custom[head.Kind] = []byte(doc)
		default:
			t.Fatalf("unexpected kind %q", head.Kind)
		}
	}
	return r
}

func matches(selector, labels map[string]string) bool {
	for name, value := range selector {
		if labels[name] != value {
			return false
		}
	}
	return len(selector) > 0
}

// selected returns the sorted names of the workloads whose pods match a selector.
func (r helmRelease) selected(selector map[string]string) []string {
	var names []string
	for name, w := range r.workloads {
		if matches(selector, w.Labels) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

func buildVarve(t *testing.T) string {
	t.Helper()
	varve := filepath.Join(t.TempDir(), "varve")
	out, err := exec.Command("go", "build", "-ldflags=-s -w", "-o", varve, "../cmd/varve").CombinedOutput()
	require.NoError(t, err, "%s", out)
	return varve
}

// TestHelm lints and renders the chart, and checks each pod's security, references and configuration.
func TestHelm(t *testing.T) {
	requireHelm(t)
	varve := buildVarve(t)
	sizing := filepath.Join(t.TempDir(), "values.yaml")
	example := regexp.MustCompile("(?s)```yaml\n(.*?)```").FindSubmatch(readFile(t, "../docs/guides/sizing.md"))
	require.NoError(t, os.WriteFile(sizing, example[1], 0o600))

	for name, args := range map[string][]string{
		"single":                nil,
		"single, full":          {fullValues},
		"single, anonymous":     {"--set=auth.credentials=null,auth.anonymousScopes={read,write}"},
		"single, named account": {"--set=serviceAccount.name=metrics"},
		"ha":                    {clusterValues, haMode},
		"ha, full":              {clusterValues, haMode, fullValues, threeZones},
		"cluster":               {clusterValues},
		"cluster, full":         {clusterValues, fullValues, threeZones},
		"cluster, sizing":       {clusterValues, "--values=" + sizing},
		"cluster, existing secrets": {
			"--set=mode=cluster,auth.credentials=null,auth.existingSecret=my-credentials",
			"--set=objstore.existingSecret=my-bucket,cluster.existingSecret=my-cluster",
		},
		"kube-prometheus-stack": {"--values=examples/kube-prometheus-stack/varve-values.yaml"},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := helm(append([]string{"lint", "--strict", chart, minimalValues}, args...)...)
			require.NoError(t, err)
			r := render(t, args...)

			all := []string{"varve"}
			writer := "varve"
			reader := "varve"
			if strings.HasPrefix(name, "ha") {
				writer, reader = "varve-ingester", "varve-ingester"
				all = []string{"varve-ingester"}
				require.Equal(t, all, r.selected(r.budgets["varve-ingester"].Spec.Selector.MatchLabels))
			}
			if strings.HasPrefix(name, "cluster") {
				writer, reader = "varve-distributor", "varve-querier"
				all = []string{"varve-compactor", writer, "varve-ingester", reader, "varve-ruler"}
				require.True(t, r.services["varve-headless"].Spec.PublishNotReadyAddresses)
				for _, name := range all {
					require.Equal(t, []string{name}, r.selected(r.budgets[name].Spec.Selector.MatchLabels))
					require.Subset(t, r.workloads[name].Spec.Containers[0].Args,
						[]string{"--target=" + strings.TrimPrefix(name, "varve-"), "--cluster.join=varve-headless:9435"})
				}
			}
			require.ElementsMatch(t, all, slices.Collect(maps.Keys(r.workloads)))
			for service, want := range map[string][]string{
				"varve-headless": all, "varve-write": {writer}, "varve-read": {reader},
			} {
				spec := r.services[service].Spec
				require.Equal(t, want, r.selected(spec.Selector), service)
				for _, p := range spec.Ports {
					for _, name := range want {
						require.Contains(t, r.workloads[name].Spec.Containers[0].Ports,
							corev1.ContainerPort{Name: p.Name, ContainerPort: p.Port, Protocol: p.Protocol})
					}
				}
			}
			require.Equal(t, all, r.selected(r.policies["varve"].Spec.PodSelector.MatchLabels))
			for name, w := range r.workloads {
				require.Equal(t, []string{name}, r.selected(w.selector))
				require.Contains(t, r.accounts, w.Spec.ServiceAccountName)
				checkRestricted(t, w.Spec)
				require.Contains(t, w.Spec.Containers[0].Env, corev1.EnvVar{Name: "TMPDIR", Value: "/var/lib/varve"})
				checkPorts(t, w.Spec.Containers[0], r.policies["varve"].Spec)
				checkConfig(t, varve, r, w)
			}
		})
	}
}

// checkRestricted checks that a pod meets the "restricted" Pod Security Standard and has a read-only root file system.
func checkRestricted(t *testing.T, pod corev1.PodSpec) {
	t.Helper()
	require.Len(t, pod.Containers, 1)
	c := pod.Containers[0].SecurityContext
	require.Equal(t, new(true), pod.SecurityContext.RunAsNonRoot)
	require.Equal(t, corev1.SeccompProfileTypeRuntimeDefault, pod.SecurityContext.SeccompProfile.Type)
	require.Equal(t, new(false), pod.AutomountServiceAccountToken)
	require.Equal(t, new(false), c.AllowPrivilegeEscalation)
	require.Equal(t, new(true), c.ReadOnlyRootFilesystem)
	require.Equal(t, &corev1.Capabilities{Drop: []corev1.Capability{"ALL"}}, c.Capabilities)
	// The kubelet can verify only a numeric user.
	require.Regexp(t, fmt.Sprintf(`(?m)^USER [1-9]\d*:%d$`, *pod.SecurityContext.FSGroup),
		string(readFile(t, "Dockerfile")))
}

// checkPorts checks that the probes use the HTTP port, and that the policy opens the other ports only to members.
func checkPorts(t *testing.T, c corev1.Container, policy networkingv1.NetworkPolicySpec) {
	t.Helper()
	secure := slices.ContainsFunc(c.Args, func(a string) bool { return strings.HasPrefix(a, "--web.tls.cert-file") })
	for _, p := range []*corev1.Probe{c.ReadinessProbe, c.LivenessProbe} {
		require.Equal(t, "http", p.HTTPGet.Port.StrVal)
		require.Equal(t, secure, p.HTTPGet.Scheme == corev1.URISchemeHTTPS)
	}
	members := []networkingv1.NetworkPolicyPeer{{PodSelector: &policy.PodSelector}}
	for _, port := range c.Ports {
		var rules []networkingv1.NetworkPolicyIngressRule
		for _, rule := range policy.Ingress {
			if opensPort(rule, port) {
				rules = append(rules, rule)
			}
		}
		require.Len(t, rules, 1, port.Name)
		if port.Name == "http" {
			require.NotEqual(t, members, rules[0].From)
		} else {
			require.Equal(t, members, rules[0].From, port.Name)
		}
	}
}

// opensPort reports whether a rule applies to a port. A rule that lists no ports applies to all.
func opensPort(rule networkingv1.NetworkPolicyIngressRule, port corev1.ContainerPort) bool {
	for _, p := range rule.Ports {
		if p.Port.IntVal == port.ContainerPort && *p.Protocol == port.Protocol {
			return true
		}
	}
	return len(rule.Ports) == 0
}

// checkConfig runs varve config check with a container's arguments and files.
func checkConfig(t *testing.T, varve string, r helmRelease, w workload) {
	t.Helper()
	c := w.Spec.Containers[0]
	args := append([]string{"config", "check"}, r.localArgs(t, w)...)
	// In a pod, --memory.limit would default to 90% of the container's limit.
	args = append(args, fmt.Sprintf("--memory.limit=%dMiB", c.Resources.Limits.Memory().Value()*9/10>>20))
	out, err := exec.Command(varve, args...).CombinedOutput()
	require.NoError(t, err, "%v\n%s", c.Args, out)
}

// localArgs recreates a container's volumes in a directory, and returns its arguments for that directory.
func (r helmRelease) localArgs(t *testing.T, w workload) []string {
	t.Helper()
	pod := localPod{root: t.TempDir(), env: map[string]string{"POD_IP": "10.0.0.1"}}
	return r.containerArgs(t, w, w.Spec.Containers[0], pod)
}

// localPod is what the containers of a pod share when they run as local processes.
type localPod struct {
	root string            // Volumes are mounted below this directory.
	env  map[string]string // Other variables have the value "example".
}

// containerArgs is like localArgs, for any container of a given pod.
func (r helmRelease) containerArgs(t *testing.T, w workload, c corev1.Container, pod localPod) []string {
	t.Helper()
	volumes := map[string]map[string][]byte{}
	for _, claim := range w.claims {
		volumes[claim.Name] = nil
	}
	for _, v := range w.Spec.Volumes {
		require.NotContains(t, volumes, v.Name)
		volumes[v.Name] = r.files(t, v)
	}
	root := pod.root
	var replacements []string
	for _, m := range c.VolumeMounts {
		require.Contains(t, volumes, m.Name)
		require.NoError(t, os.MkdirAll(root+m.MountPath, 0o700))
		replacements = append(replacements, m.MountPath, root+m.MountPath)
	}
	for _, e := range c.Env {
		value := cmp.Or(pod.env[e.Name], "example")
		replacements = append(replacements, "$("+e.Name+")", value)
	}
	expand := strings.NewReplacer(replacements...).Replace
	for _, m := range c.VolumeMounts {
		for name, content := range volumes[m.Name] {
			path := filepath.Join(root, m.MountPath, name)
			require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
			require.NoError(t, os.WriteFile(path, []byte(expand(string(content))), 0o600))
		}
	}
	var args []string
	for _, a := range c.Args {
		a = expand(a)
		require.NotContains(t, a, "$(", "undefined variable")
		if _, value, _ := strings.Cut(a, "="); strings.HasPrefix(value, "/") {
			require.Contains(t, value, root, "path is not on a volume")
		}
		args = append(args, a)
	}
	return args
}

// files returns the files of a volume by their relative path.
func (r helmRelease) files(t *testing.T, v corev1.Volume) map[string][]byte {
	t.Helper()
	files := map[string][]byte{}
	switch {
	case v.Secret != nil && strings.HasPrefix(v.Secret.SecretName, "my-"):
		// The tests give this prefix to the Secrets that the user creates, rather than the chart.
		return existingSecret(t, v.Secret.SecretName)
	case v.Secret != nil:
		require.Contains(t, r.secrets, v.Secret.SecretName)
		return r.secrets[v.Secret.SecretName].Data
	case v.ConfigMap != nil:
		require.Contains(t, r.configMaps, v.ConfigMap.Name)
		data := r.configMaps[v.ConfigMap.Name].Data
		for _, item := range v.ConfigMap.Items {
			require.Contains(t, data, item.Key)
			files[item.Path] = []byte(data[item.Key])
		}
		if len(files) == 0 {
			for key, content := range data {
				files[key] = []byte(content)
			}
		}
	}
	return files
}

// existingSecret returns a Secret that a user would create, with the keys that values.yaml asks for.
func existingSecret(t *testing.T, name string) map[string][]byte {
	t.Helper()
	switch name {
	case "my-credentials":
		return map[string][]byte{"credentials.yaml": []byte("- {name: a, tenants: [a], scopes: [read], certificate: a}")}
	case "my-bucket":
		return map[string][]byte{"bucket.yaml": []byte("{type: GCS, config: {bucket: varve}}")}
	case "my-cluster":
		return map[string][]byte{"cluster-secret": base64.StdEncoding.AppendEncode(nil, []byte(rand.Text()+rand.Text()))}
	case "my-token":
		return map[string][]byte{"token": []byte(testToken)}
	case "my-alertmanager":
		return map[string][]byte{"http-config.yaml": []byte("authorization: {credentials: token}")}
	}
	require.Equal(t, "my-tls", name)
	public, private, err := ed25519.GenerateKey(nil)
	require.NoError(t, err)
	certificate, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{}, &x509.Certificate{}, public, private)
	require.NoError(t, err)
	key, err := x509.MarshalPKCS8PrivateKey(private)
	require.NoError(t, err)
	return map[string][]byte{
		"tls.crt": pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate}),
		"tls.key": pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}),
	}
}

func TestHelmOptions(t *testing.T) {
	requireHelm(t)
	r := render(t, clusterValues, fullValues, threeZones)

	ingester, ruler := r.workloads["varve-ingester"].Spec, r.workloads["varve-ruler"].Spec
	require.Equal(t, map[string]string{"disk": "nvme"}, ingester.NodeSelector)
	require.Equal(t, map[string]string{"pool": "general"}, ruler.NodeSelector)
	require.Nil(t, ruler.Affinity.NodeAffinity)
	terms := ingester.Affinity.NodeAffinity.RequiredDuringSchedulingIgnoredDuringExecution.NodeSelectorTerms
	require.Equal(t, []string{"a", "b", "c"}, terms[0].MatchExpressions[0].Values)
	require.Len(t, ingester.TopologySpreadConstraints, 2)
	hosts, zones := ingester.TopologySpreadConstraints[0], ingester.TopologySpreadConstraints[1]
	require.Equal(t, corev1.ScheduleAnyway, hosts.WhenUnsatisfiable)
	require.Equal(t, corev1.DoNotSchedule, zones.WhenUnsatisfiable)
	require.Equal(t, new(int32(3)), zones.MinDomains)

	require.Subset(t, ruler.Containers[0].Args, []string{
		"--rules.dir=/etc/varve/rules", "--web.external-url=https://varve.example.net",
		"--alertmanager.url=dns+http://alertmanager-operated.monitoring.svc:9093",
		"--alertmanager.url=https://alerts.example.net",
	})
	require.Subset(t, r.workloads["varve-querier"].Spec.Containers[0].Args, []string{
		"--alertmanager.url=https://alerts.example.net",
		"--alertmanager.http-config-file=/etc/varve/alertmanager/http-config.yaml",
	})
	for _, name := range []string{"varve-querier", "varve-ruler"} {
		require.Subset(t, r.workloads[name].Spec.Containers[0].Args, []string{
			"--capacity.prices-file=/etc/varve/config/prices.yaml",
			"--capacity.organization-file=/etc/varve/config/organization.yaml",
		}, name)
	}
	configVolume := slices.IndexFunc(ruler.Volumes, func(v corev1.Volume) bool { return v.Name == "config" })
	require.Contains(t, string(r.files(t, ruler.Volumes[configVolume])["organization.yaml"]), `cost_center: "0047"`)
	require.NotContains(t, r.policies["varve"].Spec.PolicyTypes, networkingv1.PolicyTypeEgress,
		"queriers and rulers must reach Alertmanager")
	rulesVolume := slices.IndexFunc(ruler.Volumes, func(v corev1.Volume) bool { return v.Name == "rules" })
	rules := r.files(t, ruler.Volumes[rulesVolume])
	require.ElementsMatch(t, []string{"fleet/text.yml", "team(a)/object.yaml", "team(a)/operator.yaml"},
		slices.Collect(maps.Keys(rules)))
	require.Contains(t, string(rules["team(a)/object.yaml"]), "{{ $labels.instance }} is down.")

	backends := map[string]string{}
	for _, p := range r.ingresses["varve"].Spec.Rules[0].HTTP.Paths {
		backends[p.Path] = p.Backend.Service.Name
		require.Equal(t, new("https"), r.services[p.Backend.Service.Name].Spec.Ports[0].AppProtocol)
	}
	require.Subset(t, backends, map[string]string{
		"/": "varve-read", "/api/v1/write": "varve-write", "/otlp": "varve-write", "/prometheus/api/v1/push": "varve-write",
	})

	// Several matching services would make Prometheus scrape each pod more than once.
	var monitor struct {
		Spec struct {
			Selector struct{ MatchLabels map[string]string }
		}
	}
	require.NoError(t, yaml.Unmarshal(r.custom["ServiceMonitor"], &monitor))
	for name, s := range r.services {
		require.Equal(t, name == "varve-headless", matches(monitor.Spec.Selector.MatchLabels, s.Labels), name)
	}

	var got, want map[string]any
	require.NoError(t, yaml.Unmarshal(r.custom["PrometheusRule"], &got))
	require.NoError(t, yaml.Unmarshal(readFile(t, "prometheus/varve-alerts.yml"), &want))
	require.Equal(t, want, got["spec"])

	dashboards, err := filepath.Glob("grafana/dashboards/*.json")
	require.NoError(t, err)
	require.NotEmpty(t, dashboards)
	for _, path := range dashboards {
		file := filepath.Base(path)
		c := r.configMaps["varve-dashboard-"+strings.TrimSuffix(file, ".json")]
		require.Equal(t, "1", c.Labels["grafana_dashboard"], file)
		want := strings.ReplaceAll(string(readFile(t, path)), "http://127.0.0.1:9433", "https://varve.example.net")
		require.JSONEq(t, want, c.Data["varve-"+file])
	}

	r = render(t, fullValues, "--set=dashboards.varveURL=https://example.net/varve/,auth.anonymousScopes={silence}")
	require.Contains(t, r.configMaps["varve-dashboard-node"].Data["varve-node.json"], `"https://example.net/varve"`)
}

func TestHelmGivesIngestersTheFilesOfTheModel(t *testing.T) {
	requireHelm(t)
	r := render(t, clusterValues, fullValues, `--set=rules.fleet.source\.yml.source=acme`,
		`--set=rules.fleet.override\.yml.groups[0].name=varve.gpu`)
	for _, name := range []string{"varve-ingester", "varve-distributor"} {
		pod := r.workloads[name].Spec
		require.Contains(t, pod.Containers[0].Args, "--rules.dir=/etc/varve/rules")
		i := slices.IndexFunc(pod.Volumes, func(v corev1.Volume) bool { return v.Name == "rules" })
		files := slices.Sorted(maps.Keys(r.files(t, pod.Volumes[i])))
		require.Equal(t, []string{"fleet/override.yml", "fleet/source.yml"}, files)
	}
}

func containerNames(containers []corev1.Container) []string {
	var names []string
	for _, c := range containers {
		names = append(names, c.Name)
	}
	return names
}

func TestHelmSiteValues(t *testing.T) {
	requireHelm(t)
	args := []string{clusterValues, fullValues, threeZones, oldKubernetes, proxyValues, proxyFiles}
	before := render(t, args...)
	r := render(t, append(args, siteValues)...)
	ingester := r.workloads["varve-ingester"].Spec
	job := r.cronJobs["varve-backup"].Spec.JobTemplate
	backup := job.Spec.Template

	t.Run("common labels", func(t *testing.T) {
		for name, labels := range r.labels {
			require.Equal(t, "42", labels["cost-center"], name)
		}
		for name, w := range r.workloads {
			require.Equal(t, "42", w.Labels["cost-center"], name)
		}
		require.Equal(t, "42", job.Labels["cost-center"])
		require.Equal(t, "42", backup.Labels["cost-center"])
		require.Equal(t, "monitoring", r.labels["ServiceMonitor/varve"]["release"], "an object's own label wins")
	})
	t.Run("selectors and claims do not change", func(t *testing.T) {
		for name, w := range before.workloads {
			require.Equal(t, w.selector, r.workloads[name].selector, name)
			require.Equal(t, w.claims, r.workloads[name].claims, name)
		}
		for name, s := range before.services {
			require.Equal(t, s.Spec.Selector, r.services[name].Spec.Selector, name)
		}
	})
	t.Run("digest", func(t *testing.T) {
		require.Equal(t, "registry.example.net/varve:1.0", before.workloads["varve-ruler"].Spec.Containers[0].Image)
		for _, c := range []corev1.Container{ingester.InitContainers[0], ingester.Containers[0], backup.Spec.Containers[0]} {
			require.Regexp(t, `^registry.example.net/varve@sha256:9f86\w{60}$`, c.Image, c.Name)
		}
	})
	t.Run("existing account", func(t *testing.T) {
		require.Empty(t, r.accounts)
		require.Equal(t, "my-account", ingester.ServiceAccountName)
		require.Equal(t, "my-account", backup.Spec.ServiceAccountName)
		require.Equal(t, "my-account", r.bindings["varve.metrics.zones"].Subjects[0].Name)
	})
	t.Run("extra containers", func(t *testing.T) {
		require.Equal(t, []string{"zone", "prepare"}, containerNames(ingester.InitContainers))
		require.Equal(t, []string{"varve", "logs"}, containerNames(ingester.Containers))
		require.Equal(t, []string{"varve", "cache"}, containerNames(r.workloads["varve-querier"].Spec.Containers))
		require.Equal(t, []string{"prepare"}, containerNames(backup.Spec.InitContainers))
		require.Equal(t, []string{"backup"}, containerNames(backup.Spec.Containers))
		rules := r.policies["varve"].Spec.Ingress
		require.EqualValues(t, 8080, rules[len(rules)-1].Ports[0].Port.IntVal)
	})
	t.Run("extra objects", func(t *testing.T) {
		require.Contains(t, r.configMaps, "varve-object")
		require.Equal(t, "{{ $value }}", r.configMaps["text"].Data["literal"])
	})
}

func TestHelmRoutesWritesBySender(t *testing.T) {
	requireHelm(t)
	const bySender = "--set=service.writeSessionAffinity=ClientIP"
	for _, c := range []struct {
		name string
		args []string
		want corev1.ServiceAffinity
	}{
		{name: "not by default", args: []string{clusterValues}, want: corev1.ServiceAffinityNone},
		{name: "cluster", args: []string{clusterValues, bySender}, want: corev1.ServiceAffinityClientIP},
		{name: "ha", args: []string{clusterValues, haMode, bySender}, want: corev1.ServiceAffinityClientIP},
	} {
		t.Run(c.name, func(t *testing.T) {
			services := render(t, c.args...).services
			require.Equal(t, c.want, services["varve-write"].Spec.SessionAffinity)
			require.Contains(t, services, "varve-read")
			require.Empty(t, services["varve-read"].Spec.SessionAffinity, "one Grafana must reach all queriers")
		})
	}
}

func TestHelmOmitsClusterRole(t *testing.T) {
	requireHelm(t)
	for name, args := range map[string][]string{
		"no zones":             {oldKubernetes},
		"pods know their zone": {threeZones, "--kube-version=1.35.0-gke.1"},
		"the site grants it":   {threeZones, oldKubernetes, "--set=rbac.create=false"},
	} {
		t.Run(name, func(t *testing.T) {
			r := render(t, append(args, clusterValues)...)
			require.Empty(t, r.roles)
			require.Empty(t, r.bindings)
		})
	}
}

func TestHelmSignOn(t *testing.T) {
	requireHelm(t)
	const name = "varve-oauth2-proxy"
	r := render(t, clusterValues, haMode, fullValues, proxyValues, proxyFiles)
	proxy := r.workloads[name]
	server := r.workloads["varve-ingester"]

	checkRestricted(t, proxy.Spec)
	require.Empty(t, proxy.Spec.ServiceAccountName, "the servers' account may have access to the bucket")
	require.Empty(t, proxy.Spec.Containers[0].EnvFrom, "so may their environment")
	require.Subset(t, r.localArgs(t, proxy), []string{
		"--upstream=https://varve-read.metrics.svc:9433/", "--redirect-url=https://gpus.example.net/oauth2/callback",
	})
	require.Equal(t, name, r.ingresses[name].Spec.Rules[0].HTTP.Paths[0].Backend.Service.Name)
	for service, s := range r.services {
		require.Equal(t, service == name, matches(s.Spec.Selector, proxy.Labels), service)
	}
	peers := r.policies["varve"].Spec.Ingress[0].From
	require.Len(t, peers, 2, "networkPolicy.httpFrom, and the proxy")
	require.Equal(t, []string{name}, r.selected(peers[1].PodSelector.MatchLabels))

	require.Subset(t, server.Spec.Containers[0].Args, []string{
		"--web.external-url=https://gpus.example.net", "--alertmanager.url=https://alerts.example.net",
	})
	var credentials []struct{ Scopes []string }
	require.NoError(t, yaml.Unmarshal(r.secrets["varve-credentials"].Data["credentials.yaml"], &credentials))
	require.Contains(t, credentials[0].Scopes, "silence")
	checkConfig(t, buildVarve(t), r, server)
}

// TestHelmBackup runs the command of the CronJob on a bucket with blocks.
func TestHelmBackup(t *testing.T) {
	requireHelm(t)
	varve := buildVarve(t)
	data := t.TempDir()
	destination := t.TempDir()
	r := render(t, fullValues, "--set=backup.enabled=true,backup.keep=1",
		"--set=objstore.config.type=FILESYSTEM,objstore.config.config.directory="+filepath.Join(data, "bucket"),
		"--set=backup.destination.type=FILESYSTEM,backup.destination.config.directory="+destination)
	pod := r.cronJobs["varve-backup"].Spec.JobTemplate.Spec.Template
	checkRestricted(t, pod.Spec)
	require.Contains(t, r.accounts, pod.Spec.ServiceAccountName)
	require.Equal(t, map[string]string{"pool": "general"}, pod.Spec.NodeSelector)
	for name, s := range r.services {
		require.False(t, matches(s.Spec.Selector, pod.Labels), "%s selects the backup's pod", name)
	}

	fixture, err := zip.OpenReader("../cmd/varve/testdata/compat/v0.1.0.zip")
	require.NoError(t, err)
	defer fixture.Close()
	require.NoError(t, os.CopyFS(data, fixture))
	for range 2 {
		out, err := exec.Command(varve, r.localArgs(t, workload{PodTemplateSpec: pod})...).CombinedOutput()
		require.NoError(t, err, "%s", out)
	}
	out, err := exec.Command(varve, "bucket", "backups", destination).CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.Regexp(t, `^.*\n *2 .*\n$`, string(out), "only the second backup is kept")
	require.FileExists(t, filepath.Join(data, "bucket/__varve__/backup-due.json"), "the next backup is expected")
}

// TestHelmRestarts checks that changes restart the pods only if Varve does not reload them.
func TestHelmRestarts(t *testing.T) {
	requireHelm(t)
	before := render(t, clusterValues, fullValues).workloads
	for change, restarts := range map[string]bool{
		"config.log.level=debug":                              true,
		"objstore.config.prefix=other":                        true,
		"auth.credentials[0].name=other":                      false,
		"prices[0].price=3":                                   false,
		"organization.teams[0].budget=3":                      false,
		"limits.defaults.max_series=1":                        false,
		`rules.team(a).object\.yaml.groups[0].interval=1m30s`: false,
	} {
		after := render(t, clusterValues, fullValues, "--set="+change).workloads
		for name, w := range before {
			require.Equal(t, restarts, w.String() != new(after[name]).String(), "%s: %s", change, name)
		}
	}
}

// TestHelmUpgrade renders the chart against an API server that holds the objects of a cluster.
func TestHelmUpgrade(t *testing.T) {
	requireHelm(t)
	const secret = "the secret of the first installation"
	resources := func(version string, kinds ...string) string {
		for i, kind := range kinds {
			kinds[i] = fmt.Sprintf(`{"name": "%ss", "kind": %q, "namespaced": true}`, strings.ToLower(kind), kind)
		}
		return fmt.Sprintf(`{"groupVersion": %q, "resources": [%s]}`, version, strings.Join(kinds, ","))
	}
	responses := map[string]string{
		"/version":      `{"major": "1", "minor": "36", "gitVersion": "v1.36.0"}`,
		"/api":          `{"versions": ["v1"]}`,
		"/apis":         `{"groups": [{"name": "apps", "versions": [{"groupVersion": "apps/v1", "version": "v1"}]}]}`,
		"/api/v1":       resources("v1", "ConfigMap", "Secret", "Service", "ServiceAccount"),
		"/apis/apps/v1": resources("apps/v1", "Deployment", "StatefulSet"),
		"/api/v1/namespaces/metrics/secrets/varve-cluster": fmt.Sprintf(
			`{"apiVersion": "v1", "kind": "Secret", "data": {"cluster-secret": %q}}`,
			base64.StdEncoding.EncodeToString([]byte(secret))),
		"/apis/apps/v1/namespaces/metrics/statefulsets/varve-ingester": `{"apiVersion": "apps/v1", "kind": "StatefulSet"}`,
	}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		response, ok := responses[r.URL.Path]
		if !ok {
			http.NotFound(w, r)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		fmt.Fprint(w, response)
	}))
	defer server.Close()
	t.Setenv("KUBECONFIG", os.DevNull)
	t.Setenv("KUBECACHEDIR", t.TempDir())
	t.Setenv("HELM_KUBEAPISERVER", server.URL)

	generated := func(args ...string) string {
		s := render(t, append(args, clusterValues)...).secrets["varve-cluster"]
		require.Equal(t, new(true), s.Immutable)
		return string(s.Data["cluster-secret"])
	}
	// Without --dry-run=server, Helm looks nothing up, so the chart generates a new secret each time.
	require.NotEqual(t, generated(), generated())
	upgrade := []string{
		"--is-upgrade", "--dry-run=server", "--disable-openapi-validation",
		"--set=networkPolicy.enabled=false,podDisruptionBudget.enabled=false", // The server lacks their APIs.
	}
	require.Equal(t, secret, generated(upgrade...))

	// Without clusterValues the mode is single, but the server has the StatefulSet of a cluster's ingesters.
	_, err := helm(append([]string{"template", "varve", chart, "--namespace=metrics", minimalValues}, upgrade...)...)
	require.ErrorContains(t, err, "mode cannot change in an upgrade")
}

func TestHelmInvalidValues(t *testing.T) {
	requireHelm(t)
	for _, c := range []struct{ args, want string }{
		{"--set=image.repository=,auth.credentials=null", `image.repository is required.*\n- auth.credentials or`},
		{"--set=auth.existingSecret=a", "only one of auth.credentials"},
		{"--set=auth.anonymousScopes={everything}", "/auth/anonymousScopes/0"},
		{"--set=service.writeSessionAffinity=true", "/service/writeSessionAffinity"},
		{"--set=mode=distributed", "/mode"},
		{"--set=mode=cluster", "needs a bucket"},
		{"--set=querier.replica=3", "/querier.*'replica' not allowed"},
		{"--set=querier.replicas=0", "/querier/replicas"},
		{"--set=rules.fleet.alerts=text", "'alerts' does not match"},
		{"--set=alertmanager.urls={alertmanager:9093}", "/alertmanager/urls/0"},
		{"--set=config.web.listen-address=:80", "config.web.listen-address is set by the chart"},
		{`--set=config.rules\.dir=/rules`, "config.rules.dir is set by the chart"},
		{"--set=prices[0].price=1", "/prices/0"},
		{fullValues + " --set=organization.teams[0].cost_center=47", "/organization/teams/0/cost_center"},
		{fullValues + " --set=config.capacity.organization-file=a", "organization-file is set by the chart"},
		{fullValues + " --set=config.capacity.price={1}", "config.capacity.price is set by the chart"},
		{"--set=backup.enabled=true,backup.existingSecret=a", "backup needs objstore.config"},
		{clusterValues + " --set=backup.enabled=true", "exactly one of backup.destination"},
		{"--set=report.enabled=true", `report.existingClaim is required.*\n- report.tokenSecret is required`},
		{"--set=report.file=../a.html", "/report/file"},
		{"--set=dashboards.varveURL=example.net", "/dashboards/varveURL"},
		{"--set=ingress.enabled=true", "ingress.host is required"},
		{"--set=serviceMonitor.enabled=true", "serviceMonitor.tokenSecret is required"},
		{"--set=serviceMonitor.enabled=true,tls.existingSecret=a", "serviceMonitor.tlsConfig is required"},
		{threeZones, "cluster.zones needs mode: cluster"},
		{clusterValues + " --set=objstore.existingSecret=a", "only one of objstore.config"},
		{clusterValues + " --set=objstore.config.type=filesystem", "cannot share a FILESYSTEM bucket"},
		{clusterValues + " --set=ingester.replicas=2", "at least cluster.replicationFactor"},
		{clusterValues + " --set=ruler.replicas=0 " + fullValues, "no effect while ruler.replicas is 0"},
		{clusterValues + " --set=cluster.zones={a,b}", "a zone for each of the 3 replicas"},
		{clusterValues + " --set=ingester.replicas=4 " + threeZones, "multiple of the 3 zones"},
		{haMode, "needs a bucket"},
		{clusterValues + " --set=cluster.replicationFactor=1 " + haMode, "replicationFactor of at least 3"},
		{"--set=image.digest=9f86", "/image/digest"},
		{"--set=image.repository=varve@sha256", "Set image.digest"},
		{`--set=commonLabels.app\.kubernetes\.io/name=a`, "cannot change app.kubernetes.io/name"},
		{fullValues + " --set=serviceAccount.create=false", "serviceAccount.annotations have no effect"},
		{"--set=pod.extraContainers[0].name=a", "/pod/extraContainers/0"},
		{"--set=backup.extraContainers[0].name=a", "'extraContainers' not allowed"},
		{"--set=extraObjects[0].kind=Secret", "/extraObjects/0"},
		{proxyValues, `oauth2Proxy.config and .*\n- oauth2Proxy needs an oidc entry`},
		{proxyValues + " --set=oauth2Proxy.ingress.host=", "oauth2Proxy.ingress.host is required"},
		{proxyValues + " --set=ingress.enabled=true,ingress.host=gpus.example.net", "must differ from ingress.host"},
		{clusterValues + " --set=pod.affinity.nodeAffinity.a=b " + threeZones, "sets the ingesters' nodeAffinity"},
	} {
		_, err := helm(append([]string{"template", chart, minimalValues}, strings.Fields(c.args)...)...)
		require.Error(t, err, c.args)
		require.Regexp(t, c.want, err.Error(), c.args)
	}
}
