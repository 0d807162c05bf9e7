package deploy_test

import (
	"cmp"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	policyv1 "k8s.io/api/policy/v1"
	"sigs.k8s.io/yaml"
)

// kustomization is the subset of the Kustomize format that kustomization.yaml uses.
type kustomization struct {
	APIVersion string `json:"apiVersion"`
	Kind       string `json:"kind"`
	Images     []struct {
		Name    string `json:"name"`
		NewName string `json:"newName"`
		NewTag  string `json:"newTag"`
	} `json:"images"`
	Resources []string `json:"resources"`
	Labels    []struct {
		Pairs            map[string]string `json:"pairs"`
		IncludeSelectors bool              `json:"includeSelectors"`
		IncludeTemplates bool              `json:"includeTemplates"`
	} `json:"labels"`
	ConfigMapGenerator []generator `json:"configMapGenerator"`
	SecretGenerator    []generator `json:"secretGenerator"`
}

type generator struct {
	Name    string   `json:"name"`
	Files   []string `json:"files"`
	Options struct {
		DisableNameSuffixHash bool `json:"disableNameSuffixHash"`
	} `json:"options"`
}

// decodeObject strictly decodes a file in deploy/kubernetes. Unknown fields are errors.
func decodeObject(t *testing.T, file string, into any) {
	t.Helper()
	if err := yaml.UnmarshalStrict(readFile(t, filepath.Join("kubernetes", file)), into); err != nil {
		t.Fatalf("%s: %v", file, err)
	}
}

// TestKubernetes validates the manifests against the Kubernetes API types and checks their cross-references.
func TestKubernetes(t *testing.T) {
	var k kustomization
	decodeObject(t, "kustomization.yaml", &k)
	pods := map[string]corev1.PodTemplateSpec{} // Keyed by component.
	claims := map[string][]corev1.PersistentVolumeClaim{}
	var services []corev1.Service
	var policy networkingv1.NetworkPolicy
	for _, file := range k.Resources {
		var kind struct{ Kind string }
		if err := yaml.Unmarshal(readFile(t, filepath.Join("kubernetes", file)), &kind); err != nil {
			t.Fatalf("%s: %v", file, err)
		}
		componentOf := func(labels map[string]string) string { return labels["app.kubernetes.io/component"] }
		switch kind.Kind {
		case "Service":
			var s corev1.Service
			decodeObject(t, file, &s)
			services = append(services, s)
		case "Deployment":
			var d appsv1.Deployment
			decodeObject(t, file, &d)
			pods[componentOf(d.Spec.Selector.MatchLabels)] = d.Spec.Template
		case "StatefulSet":
			var s appsv1.StatefulSet
			decodeObject(t, file, &s)
			pods[componentOf(s.Spec.Selector.MatchLabels)] = s.Spec.Template
			claims[componentOf(s.Spec.Selector.MatchLabels)] = s.Spec.VolumeClaimTemplates
		case "NetworkPolicy":
			decodeObject(t, file, &policy)
		case "PodDisruptionBudget":
			var p policyv1.PodDisruptionBudget
			decodeObject(t, file, &p)
			if _, ok := pods[componentOf(p.Spec.Selector.MatchLabels)]; !ok {
				t.Errorf("%s selects no pods", file)
			}
		default:
			t.Errorf("%s: unexpected kind %s", file, kind.Kind)
		}
	}
	if len(pods) != 4 {
		t.Fatalf("got %d components, want 4", len(pods))
	}
	user := imageUser(t)
	for component, pod := range pods {
		checkPod(t, k, component, pod, claims[component])
		checkRestricted(t, component, pod.Spec, user)
		checkClosed(t, component, pod.Spec, k.Labels[0].Pairs, policy.Spec)
	}
	for _, s := range services {
		component, hasComponent := s.Spec.Selector["app.kubernetes.io/component"]
		for _, p := range s.Spec.Ports {
			for name, pod := range pods {
				if hasComponent && name != component {
					continue
				}
				matches := func(c corev1.ContainerPort) bool { return c.ContainerPort == p.Port }
				if !slices.ContainsFunc(pod.Spec.Containers[0].Ports, matches) {
					t.Errorf("service %s: %s has no port %d", s.Name, name, p.Port)
				}
			}
		}
	}
}

// checkClosed checks that a pod with the given labels has the cluster secret, and that the network policy opens its
// HTTP port to everyone and its other ports only to members.
func checkClosed(
	t *testing.T, component string, pod corev1.PodSpec, labels map[string]string, policy networkingv1.NetworkPolicySpec,
) {
	t.Helper()
	config := string(readFile(t, filepath.Join("kubernetes", "varve.yaml")))
	if !slices.ContainsFunc(pod.Containers[0].VolumeMounts, func(m corev1.VolumeMount) bool {
		return strings.Contains(config, "secret-file: "+m.MountPath+"/cluster-secret\n")
	}) {
		t.Errorf("%s: the cluster secret is not mounted", component)
	}
	members := policy.PodSelector
	require.Equal(t, labels, members.MatchLabels)
	for _, port := range pod.Containers[0].Ports {
		want := [][]networkingv1.NetworkPolicyPeer{{{PodSelector: &members}}}
		if port.Name == "http" {
			want[0] = nil
		}
		var got [][]networkingv1.NetworkPolicyPeer
		for _, rule := range policy.Ingress {
			if len(rule.Ports) == 0 || slices.ContainsFunc(rule.Ports, func(p networkingv1.NetworkPolicyPort) bool {
				return p.Port.IntVal == port.ContainerPort && *p.Protocol == cmp.Or(port.Protocol, corev1.ProtocolTCP)
			}) {
				got = append(got, rule.From)
			}
		}
		require.Equal(t, want, got, "%s: sources of port %s", component, port.Name)
	}
}

// imageUser returns the user, without the group, that the Dockerfile's image runs as.
func imageUser(t *testing.T) string {
	t.Helper()
	users := regexp.MustCompile(`(?m)^USER ([^:\s]+)`).FindAllSubmatch(readFile(t, "Dockerfile"), -1)
	if len(users) == 0 {
		t.Fatal("Dockerfile has no USER")
	}
	return string(users[len(users)-1][1])
}

// checkRestricted checks that a pod meets the "restricted" Pod Security Standard and that the kubelet can verify that
// its user is not root.
func checkRestricted(t *testing.T, component string, pod corev1.PodSpec, user string) {
	t.Helper()
	s, c := pod.SecurityContext, pod.Containers[0].SecurityContext
	if s == nil || s.RunAsNonRoot == nil || !*s.RunAsNonRoot ||
		s.SeccompProfile == nil || s.SeccompProfile.Type != corev1.SeccompProfileTypeRuntimeDefault {
		t.Fatalf("%s: pod may run as root or without seccomp: %+v", component, s)
	}
	if c == nil || c.AllowPrivilegeEscalation == nil || *c.AllowPrivilegeEscalation ||
		c.Capabilities == nil || !slices.Contains(c.Capabilities.Drop, "ALL") {
		t.Errorf("%s: container keeps capabilities or allows privilege escalation: %+v", component, c)
	}
	if _, err := strconv.Atoi(user); err != nil && s.RunAsUser == nil {
		t.Errorf("%s: runAsNonRoot requires a numeric user, got %q", component, user)
	}
}

func checkPod(
	t *testing.T, k kustomization, component string, pod corev1.PodTemplateSpec, claims []corev1.PersistentVolumeClaim,
) {
	t.Helper()
	if got := pod.Labels["app.kubernetes.io/component"]; got != component {
		t.Errorf("%s: pod template has component label %q", component, got)
	}
	c := pod.Spec.Containers[0]
	if !slices.Contains(c.Args, "--target="+component) {
		t.Errorf("%s: args %v do not set the matching --target", component, c.Args)
	}
	for _, a := range c.Args {
		for _, v := range regexp.MustCompile(`\$\((\w+)\)`).FindAllStringSubmatch(a, -1) {
			if !slices.ContainsFunc(c.Env, func(e corev1.EnvVar) bool { return e.Name == v[1] }) {
				t.Errorf("%s: %s refers to an undefined variable", component, a)
			}
		}
	}
	volumes := map[string]bool{}
	for _, v := range claims {
		volumes[v.Name] = true
	}
	generated := func(generators []generator, name string) bool {
		return slices.ContainsFunc(generators, func(g generator) bool { return g.Name == name })
	}
	for _, v := range pod.Spec.Volumes {
		volumes[v.Name] = true
		if v.ConfigMap != nil && !generated(k.ConfigMapGenerator, v.ConfigMap.Name) ||
			v.Secret != nil && !generated(k.SecretGenerator, v.Secret.SecretName) {
			t.Errorf("%s: volume %s refers to an undefined ConfigMap or Secret", component, v.Name)
		}
	}
	for _, m := range c.VolumeMounts {
		if !volumes[m.Name] {
			t.Errorf("%s: volume %s is missing", component, m.Name)
		}
	}
	for _, p := range []*corev1.Probe{c.ReadinessProbe, c.LivenessProbe} {
		name := p.HTTPGet.Port.StrVal
		if !slices.ContainsFunc(c.Ports, func(port corev1.ContainerPort) bool { return port.Name == name }) {
			t.Errorf("%s: probe refers to undefined port %s", component, name)
		}
	}
}
