package deploy_test

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/config"
	"github.com/prometheus/prometheus/discovery"
	"github.com/prometheus/prometheus/discovery/http"
	"github.com/prometheus/prometheus/model/rulefmt"
	"github.com/prometheus/prometheus/promql/parser"
	"go.yaml.in/yaml/v3"
)

func readFile(t *testing.T, path string) []byte {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// decodeYAML decodes a file strictly: unknown keys, duplicate keys and additional documents are errors.
func decodeYAML(t *testing.T, path string, into any) {
	t.Helper()
	dec := yaml.NewDecoder(bytes.NewReader(readFile(t, path)))
	dec.KnownFields(true)
	if err := dec.Decode(into); err != nil {
		t.Fatalf("%s: %v", path, err)
	}
	if err := dec.Decode(into); !errors.Is(err, io.EOF) {
		t.Fatalf("%s: more than one document (%v)", path, err)
	}
}

// compose is the subset of the Compose format that compose.yaml uses.
type compose struct {
	Name     string                    `yaml:"name"`
	Services map[string]composeService `yaml:"services"`
	Volumes  map[string]struct{}       `yaml:"volumes"`
}

type composeService struct {
	Image string `yaml:"image"`
	Build struct {
		Context    string `yaml:"context"`
		Dockerfile string `yaml:"dockerfile"`
	} `yaml:"build"`
	DependsOn       []string          `yaml:"depends_on"`
	Entrypoint      []string          `yaml:"entrypoint"`
	Command         []string          `yaml:"command"`
	Environment     map[string]string `yaml:"environment"`
	Ports           []string          `yaml:"ports"`
	Volumes         []string          `yaml:"volumes"`
	StopGracePeriod string            `yaml:"stop_grace_period"`
	Restart         string            `yaml:"restart"`
}

func readCompose(t *testing.T) compose {
	t.Helper()
	var c compose
	decodeYAML(t, "compose.yaml", &c)
	return c
}

func TestYAMLFilesParse(t *testing.T) {
	n := 0
	err := filepath.WalkDir(".", func(path string, e fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if e.Name() == "templates" { // TestHelm renders them.
			return filepath.SkipDir
		}
		isYAML := filepath.Ext(path) == ".yaml" || filepath.Ext(path) == ".yml"
		if e.IsDir() || !isYAML {
			return nil
		}
		n++
		var doc any // A credentials file is a list.
		decodeYAML(t, path, &doc)
		if doc == nil {
			t.Errorf("%s is empty", path)
		}
		return nil
	})
	if err != nil || n < 6 {
		t.Fatalf("got %d YAML files and error %v, want at least 6 files", n, err)
	}
}

func TestComposeReferences(t *testing.T) {
	c := readCompose(t)
	image := regexp.MustCompile(`^[a-z0-9./-]+:v?[0-9]+\.[0-9]+\.[0-9]+$`)
	hostPorts := map[string]string{}
	for name, s := range c.Services {
		if s.Image != "varve" && !image.MatchString(s.Image) {
			t.Errorf("service %s: image %q is not pinned to a version", name, s.Image)
		}
		if s.Build.Context != "" {
			dockerfile := filepath.Join(s.Build.Context, s.Build.Dockerfile)
			if _, err := os.Stat(dockerfile); err != nil {
				t.Errorf("service %s: %v", name, err)
			}
		}
		for _, d := range s.DependsOn {
			if _, ok := c.Services[d]; !ok {
				t.Errorf("service %s depends on unknown service %s", name, d)
			}
		}
		for _, p := range s.Ports {
			parts := strings.Split(p, ":")
			if len(parts) != 3 || parts[0] != "127.0.0.1" {
				t.Errorf("service %s: port %s is not bound to loopback", name, p)
				continue
			}
			if other := hostPorts[parts[1]]; other != "" {
				t.Errorf("services %s and %s share host port %s", name, other, parts[1])
			}
			hostPorts[parts[1]] = name
		}
		for _, v := range s.Volumes {
			checkMount(t, c, name, v)
		}
	}
}

func checkMount(t *testing.T, c compose, service, mount string) {
	t.Helper()
	parts := strings.Split(mount, ":")
	if len(parts) < 2 || !strings.HasPrefix(parts[1], "/") {
		t.Errorf("service %s: mount %q has no absolute target", service, mount)
		return
	}
	if strings.HasPrefix(parts[0], ".") {
		if _, err := os.Stat(parts[0]); err != nil {
			t.Errorf("service %s: %v", service, err)
		}
		if len(parts) != 3 || parts[2] != "ro" {
			t.Errorf("service %s: %s is not mounted read-only", service, parts[0])
		}
		return
	}
	if _, ok := c.Volumes[parts[0]]; !ok {
		t.Errorf("service %s: volume %s is not declared", service, parts[0])
	}
}

// checkAddress checks that a URL refers to a Compose service that listens on the URL's port.
func checkAddress(t *testing.T, c compose, where, address string) {
	t.Helper()
	u, err := url.Parse(address)
	if err != nil {
		t.Errorf("%s: %v", where, err)
		return
	}
	s, ok := c.Services[u.Hostname()]
	if !ok {
		t.Errorf("%s: %s is not a service in compose.yaml", where, u.Hostname())
		return
	}
	listens := slices.ContainsFunc(s.Command, func(arg string) bool {
		return arg == "--web.listen-address=:"+u.Port() || arg == "--listen=:"+u.Port()
	})
	if !listens {
		t.Errorf("%s: service %s does not listen on port %s: %v", where, u.Hostname(), u.Port(), s.Command)
	}
}

// checkTargets checks that static targets are Compose services. A localhost target would be a different process for
// each HA replica, and the two would be deduplicated into one series.
func checkTargets(t *testing.T, c compose, where string, groups discovery.StaticConfig) {
	t.Helper()
	for _, g := range groups {
		for _, target := range g.Targets {
			host, _, _ := strings.Cut(string(target[model.AddressLabel]), ":")
			if _, ok := c.Services[host]; !ok {
				t.Errorf("%s: target %s is not a service in compose.yaml", where, target[model.AddressLabel])
			}
		}
	}
}

func TestPrometheusHAPair(t *testing.T) {
	c := readCompose(t)
	replicas := map[string]bool{}
	var bodies []string
	for _, replica := range []string{"a", "b"} {
		path := filepath.Join("prometheus", "prometheus-"+replica+".yml")
		cfg, err := config.LoadFile(path, false, slog.New(slog.DiscardHandler))
		if err != nil {
			t.Fatal(err)
		}
		replicas[cfg.GlobalConfig.ExternalLabels.Get("prometheus_replica")] = true
		for _, rw := range cfg.RemoteWriteConfigs {
			if !rw.SendNativeHistograms || !rw.SendExemplars {
				t.Errorf("%s: the queue %s does not send native histograms and exemplars", path, rw.Name)
			}
			checkAddress(t, c, path, rw.URL.String())
		}
		for _, sc := range cfg.ScrapeConfigs {
			for _, r := range sc.RelabelConfigs {
				if r.TargetLabel == "__address__" {
					checkAddress(t, c, path, "http://"+r.Replacement)
				}
			}
			for _, sd := range sc.ServiceDiscoveryConfigs {
				switch sd := sd.(type) {
				case *http.SDConfig:
					checkAddress(t, c, path, sd.URL)
				case discovery.StaticConfig:
					checkTargets(t, c, path, sd)
				}
			}
		}
		b := readFile(t, path)
		// The first line is a comment, which may differ.
		_, body, _ := strings.Cut(string(b), "\n")
		bodies = append(bodies, strings.ReplaceAll(body, "prometheus_replica: "+replica, "prometheus_replica: x"))
	}
	if len(replicas) != 2 || replicas[""] {
		t.Errorf("got replica labels %v, want two distinct values", replicas)
	}
	if bodies[0] != bodies[1] {
		t.Error("the configurations differ in more than the replica label")
	}
}

func TestGrafanaProvisioning(t *testing.T) {
	c := readCompose(t)
	var sources struct {
		APIVersion  int `yaml:"apiVersion"`
		Datasources []struct {
			Name      string         `yaml:"name"`
			UID       string         `yaml:"uid"`
			Type      string         `yaml:"type"`
			Access    string         `yaml:"access"`
			URL       string         `yaml:"url"`
			IsDefault bool           `yaml:"isDefault"`
			Editable  bool           `yaml:"editable"`
			JSONData  map[string]any `yaml:"jsonData"`
		} `yaml:"datasources"`
	}
	decodeYAML(t, "grafana/provisioning/datasources/varve.yaml", &sources)
	if len(sources.Datasources) != 1 || sources.Datasources[0].Type != "prometheus" {
		t.Fatalf("got data sources %+v, want one of type prometheus", sources.Datasources)
	}
	checkAddress(t, c, "data source", sources.Datasources[0].URL)

	var providers struct {
		APIVersion int `yaml:"apiVersion"`
		Providers  []struct {
			Name            string `yaml:"name"`
			Folder          string `yaml:"folder"`
			Type            string `yaml:"type"`
			DisableDeletion bool   `yaml:"disableDeletion"`
			AllowUIUpdates  bool   `yaml:"allowUiUpdates"`
			Options         struct {
				Path string `yaml:"path"`
			} `yaml:"options"`
		} `yaml:"providers"`
	}
	decodeYAML(t, "grafana/provisioning/dashboards/fleet.yaml", &providers)
	grafana := c.Services["grafana"]
	dir := providers.Providers[0].Options.Path
	mounted := slices.ContainsFunc(grafana.Volumes, func(v string) bool {
		return strings.HasPrefix(v, "./grafana/dashboards:"+dir+":")
	})
	if !mounted {
		t.Errorf("got mounts %v, want the dashboards mounted at %s", grafana.Volumes, dir)
	}
	home := grafana.Environment["GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"]
	if _, err := os.Stat(filepath.Join("grafana", "dashboards", filepath.Base(home))); err != nil {
		t.Errorf("home dashboard: %v", err)
	}
}

func TestSystemdUnit(t *testing.T) {
	unit := string(readFile(t, "systemd/varve.service"))
	for _, want := range []string{
		"NoNewPrivileges=yes", "ProtectSystem=strict", "DynamicUser=yes", "StateDirectory=varve",
		"CapabilityBoundingSet=\n",
	} {
		if !strings.Contains(unit, want) {
			t.Errorf("unit does not contain %q", want)
		}
	}
	var conf struct {
		Web struct {
			ListenAddress string `yaml:"listen-address"`
		}
		Storage struct{ Path string }
		Log     struct{ Format string }
	}
	decodeYAML(t, "systemd/varve.yaml", &conf)
	if conf.Storage.Path != "/var/lib/varve" {
		t.Errorf("got storage.path %q, want the unit's state directory /var/lib/varve", conf.Storage.Path)
	}
	tool, err := exec.LookPath("systemd-analyze")
	if err != nil {
		t.Skip("systemd-analyze is not installed, skipping the syntax check")
	}
	// Ignore the error about the varve binary, which is not installed.
	out, _ := exec.Command(tool, "verify", "--man=no",
		"systemd/varve.service", "systemd/varve-report.service", "systemd/varve-report.timer").CombinedOutput()
	for line := range strings.Lines(string(out)) {
		if strings.TrimSpace(line) != "" && !strings.Contains(line, "is not executable: No such file") {
			t.Error(strings.TrimSpace(line))
		}
	}
}

func TestDockerfile(t *testing.T) {
	b := readFile(t, "Dockerfile")
	for _, dir := range []string{"cmd/varve", "cmd/fleetgen"} {
		if !strings.Contains(string(b), "./"+dir) {
			t.Errorf("Dockerfile does not build %s", dir)
		}
		if _, err := os.Stat(filepath.Join("..", dir)); err != nil {
			t.Error(err)
		}
	}
	mod := readFile(t, "../go.mod")
	version := regexp.MustCompile(`(?m)^go (\d+\.\d+)`).FindStringSubmatch(string(mod))
	if version == nil || !strings.Contains(string(b), fmt.Sprintf(" golang:%s-", version[1])) {
		t.Errorf("Dockerfile does not use the Go version from go.mod (%v)", version)
	}
}

// TestAlerts checks that the alerting rules are valid and refer only to metrics that Varve exports.
func TestAlerts(t *testing.T) {
	path := filepath.Join("prometheus", "varve-alerts.yml")
	p := parser.NewParser(parser.Options{})
	groups, errs := rulefmt.ParseFile(path, false, model.UTF8Validation, p, slog.New(slog.DiscardHandler))
	if len(errs) > 0 {
		t.Fatal(errs)
	}
	var sources strings.Builder
	err := filepath.WalkDir("..", func(path string, e fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if e.IsDir() && strings.HasPrefix(e.Name(), ".") && path != ".." {
			return filepath.SkipDir
		}
		if e.IsDir() || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return nil
		}
		b, err := os.ReadFile(path)
		sources.Write(b)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	for _, r := range groups.Groups[0].Rules {
		names := regexp.MustCompile(`varve_[a-z_]+`).FindAllString(r.Expr, -1)
		if len(names) == 0 {
			t.Errorf("%s does not use any Varve metric", r.Alert)
		}
		for _, name := range names {
			// A metric counts as exported if its name is a string literal in the code. A histogram is declared
			// without the _count suffix.
			if !strings.Contains(sources.String(), `"`+strings.TrimSuffix(name, "_count")+`"`) {
				t.Errorf("%s: unknown metric %s", r.Alert, name)
			}
		}
	}
}
