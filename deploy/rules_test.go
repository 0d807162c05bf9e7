package deploy_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// rulesGuide is a directory with the examples of docs/guides/rules.md whose first line is a comment with a file name.
type rulesGuide string

func newRulesGuide(t *testing.T) rulesGuide {
	t.Helper()
	dir := t.TempDir()
	example := regexp.MustCompile("(?s)\n```\\w+\n# (\\S+)\n(.*?)```")
	for _, m := range example.FindAllSubmatch(readFile(t, "../docs/guides/rules.md"), -1) {
		path := filepath.Join(dir, string(m[1]))
		require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
		require.NoError(t, os.WriteFile(path, m[2], 0o600))
	}
	g := rulesGuide(dir)
	g.install(t, "kubectl", "../.tools/kubectl/bin/kubectl")
	return g
}

// install puts a program on the PATH of the scripts.
func (g rulesGuide) install(t *testing.T, name, path string) {
	t.Helper()
	if _, err := os.Stat(path); err != nil {
		require.Empty(t, os.Getenv("VARVE_TOOLS_REQUIRED"), "%s is missing: see CONTRIBUTING.md", path)
		t.Skipf("%s is missing: see CONTRIBUTING.md", path)
	}
	path, err := filepath.Abs(path)
	require.NoError(t, err)
	require.NoError(t, os.Symlink(path, filepath.Join(string(g), name)))
}

func (g rulesGuide) run(t *testing.T, script string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "sh", "-ec", script)
	cmd.Dir = string(g)
	cmd.Env = append(os.Environ(), "PATH="+string(g)+":"+os.Getenv("PATH"))
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s\n%s", script, out)
	return string(out)
}

func TestRulesGuidePromtool(t *testing.T) {
	if testing.Short() {
		t.Skip("runs in make test-long")
	}
	t.Setenv("KUBECONFIG", os.DevNull)
	g := newRulesGuide(t)
	g.install(t, "promtool", "../.tools/promtool-2")
	g.install(t, "jq", "../.tools/kubectl/bin/jq")
	require.Contains(t, g.run(t, "sh -e test-rules.sh"), "SUCCESS")
	// With another threshold in the guide's rule, the guide's test must fail. The "!" makes run expect that.
	require.Contains(t, g.run(t, "sed -i.old 's/> 80/> 90/' hot.yml; ! sh -e test-rules.sh"), "alertname: RackHot")
}

func TestRulesGuideKubernetes(t *testing.T) {
	requireHelm(t)
	if runtime.GOOS != "linux" {
		t.Skip("the control plane runs only on Linux")
	}
	g := newRulesGuide(t)
	varve := buildVarve(t)
	g.install(t, "varve", varve)
	c := startControlPlane(t)
	// This stands in for the operator's definition, without its schema.
	c.do(t, "POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", `
metadata: {name: prometheusrules.monitoring.coreos.com}
spec:
  group: monitoring.coreos.com
  scope: Namespaced
  names: {kind: PrometheusRule, plural: prometheusrules}
  versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}`, nil)
	g.run(t, "kubectl wait --for=condition=Established crd --all; kubectl create namespace other")
	require.Contains(t, g.run(t, "sh sync-rules.sh"), "valid: 0 rules")

	g.run(t, "kubectl apply -f hot.yml; sed s/default/other/ hot.yml | kubectl apply -f -")
	require.Contains(t, g.run(t, "sh sync-rules.sh; varve config check --rules.dir=rules"), "valid: 2 rules")
	file := filepath.Join(string(g), "rules/anonymous/cluster.yml")
	loaded := string(readFile(t, file))
	// The Helm chart must accept the same file, and put it into its ConfigMap unchanged.
	r := render(t, `--set-file=rules.anonymous.cluster\.yml=`+file)
	checkConfig(t, varve, r, r.workloads["varve"])
	require.Len(t, r.configMaps["varve-rules"].Data, 1)
	for _, content := range r.configMaps["varve-rules"].Data {
		require.Equal(t, strings.TrimSpace(loaded), strings.TrimSpace(content))
	}

	// Break the rule's expression. The error must name the PrometheusRule that has it.
	g.run(t, "sed 's/> 80/>/' hot.yml | kubectl apply -f -")
	require.Regexp(t, `cluster.new:default/hot: \d+:\d+: group "temperature"`, g.run(t, "! sh sync-rules.sh"))
	// hot.yml is no kubeconfig, so this time it is kubectl that fails.
	g.run(t, "! KUBECONFIG=hot.yml sh sync-rules.sh")
	require.Equal(t, loaded, string(readFile(t, file)), "a failure must not change the rules")

	g.run(t, "kubectl get prometheusrules -A -o json >rules/anonymous/all.json")
	require.Contains(t, g.run(t, "! varve config check --rules.dir=rules"), "all.json:default/hot: ")
}
