package main

import (
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const module = "github.com/varvedb/varve/"

// layerings order the packages from top to bottom, with layers separated by ">". A package may import only from lower
// layers, so packages in the same layer never import each other. A name also covers its subpackages, unless they are
// listed themselves. The first layering names only top-level folders, so no two of those import each other.
var layerings = []string{
	"cmd > benchmarks e2e deploy docs web > cluster > distributor ingester querier compactor ruler > " +
		"admin gpu simulator > blocks > pkg > proto",
	"blocks/store > blocks/build > blocks/scan > " +
		"blocks/retention > blocks/catalog blocks/late > blocks/source > blocks/block blocks/states > " +
		"blocks/downsample > blocks/dedup blocks/encoding blocks/rangecache blocks/replicas blocks/versions > " +
		"blocks/samples",
	"querier/internal/queriertest > querier/api > querier > querier/cache querier/exec querier/reader querier/quorum > " +
		"querier/merge querier/rangefn querier/split > querier/steps > querier/plan querier/stream querier/vector > " +
		"querier/internal",
	"gpu/capacity > gpu > gpu/run > gpu/ledger gpu/verdict > gpu/failure > gpu/activity > gpu/progress gpu/finding > " +
		"gpu/signal > gpu/allocation > gpu/inventory > gpu/output > gpu/source",
	"gpu/capacity > gpu/capacity/report > gpu/capacity/runs gpu/capacity/spending gpu/capacity/demand > " +
		"gpu/capacity/tokens > gpu/capacity/billing > gpu/capacity/org > " +
		"gpu/capacity/tally gpu/capacity/table > gpu/capacity/money",
	"admin/exporter > admin/backup admin/importer admin/inventory",
	"gpu/gputest > gpu",
	"ingester/rpc > ingester > ingester/shipper ingester/memory > " +
		"ingester/datadir ingester/exemplars ingester/local ingester/placement > ingester/admit ingester/clock ingester/head",
	rulerLayering,
	"cmd/varve > cmd/varve/client > cmd/varve/cli",
	"cluster > cluster/state > cluster/gossip cluster/registry",
	"pkg > pkg/series > pkg/invariants",
}

const rulerLayering = "ruler/internal/rulertest > ruler/api > ruler > ruler/gpumodel > " +
	"ruler/groups ruler/live ruler/recompute > ruler/alertmanager ruler/quarantine > ruler/host"

// restricted maps a dependency to the only packages that may import it, which keeps it easy to replace.
var restricted = map[string]string{
	module + "benchmarks": "benchmarks",
	module + "simulator":  "simulator benchmarks cmd/fleetgen",

	"github.com/alecthomas/kong":                "cmd benchmarks",
	"github.com/golang/snappy":                  "pkg/remotewrite benchmarks admin/importer ingester querier",
	"github.com/grafana/grafana-foundation-sdk": "deploy/grafana",
	"github.com/hashicorp/memberlist":           "cluster/gossip",
	"github.com/thanos-io/objstore/providers":   "pkg/bucket",
	"google.golang.org/grpc":                    "ingester/rpc proto cluster pkg/transport querier/split",

	"github.com/prometheus/prometheus/storage/remote/otlptranslator": "distributor",
	"github.com/prometheus/prometheus/web/api/v1":                    "querier",
	"github.com/prometheus/prometheus/tsdb": "ingester querier compactor ruler blocks benchmarks " +
		"admin simulator pkg/bucket pkg/rules pkg/alias",
}

// excluded maps a package to what it must not import, although the layerings would allow it.
var excluded = map[string]string{
	// Evaluating and recomputing rules knows nothing about GPUs, and neither does anything that they import.
	"ruler/live":         "gpu",
	"ruler/recompute":    "gpu ruler/alertmanager",
	"ruler/alertmanager": "gpu",
	"ruler/quarantine":   "gpu",
	"ruler/host":         "gpu",
	"ruler/gpumodel":     "gpu/capacity/report",
	"gpu/capacity/table": "gpu/ledger",
	"ruler/groups":       "ruler/alertmanager ruler/quarantine",
}

func within(pkg, dir string) bool { return pkg == dir || strings.HasPrefix(pkg, dir+"/") }

// locate returns the longest name in layering that covers pkg, and the index of its layer.
func locate(layering, pkg string) (name string, layer int) {
	for i, names := range strings.Split(layering, ">") {
		for _, n := range strings.Fields(names) {
			if within(pkg, n) && len(n) > len(name) {
				name, layer = n, i
			}
		}
	}
	return name, layer
}

// importAllowed reports whether pkg, a path relative to the module, may import the package with the full path imported.
func importAllowed(pkg, imported string) bool {
	for dependency, dirs := range restricted {
		mayUse := slices.ContainsFunc(strings.Fields(dirs), func(dir string) bool { return within(pkg, dir) })
		if within(imported, dependency) && !mayUse {
			return false
		}
	}
	target, ok := strings.CutPrefix(imported, module)
	if !ok {
		return true
	}
	if slices.ContainsFunc(strings.Fields(excluded[pkg]), func(dir string) bool { return within(target, dir) }) {
		return false
	}
	if within(pkg, "benchmarks") && !within(target, "benchmarks") {
		// Benchmarks must use the server over HTTP.
		return within(target, "simulator") || within(target, "blocks") || within(target, "pkg")
	}
	if pkg == "querier/internal/queriertest" && (target == "ingester/head" || target == "ingester/local") {
		return true // Only tests use it, and they should read what a real ingester would serve.
	}
	for _, layering := range layerings {
		from, fromLayer := locate(layering, pkg)
		to, toLayer := locate(layering, target)
		if from != "" && to != "" && from != to && fromLayer >= toLayer {
			return false
		}
	}
	return true
}

// TestImports checks the layering of non-test code.
func TestImports(t *testing.T) {
	out, err := exec.Command("go", "list", "-f", `{{.ImportPath}} {{join .Imports " "}}`, module+"...").Output()
	require.NoError(t, err)
	for line := range strings.Lines(string(out)) {
		fields := strings.Fields(line)
		pkg := strings.TrimPrefix(fields[0], module)
		top, _ := locate(layerings[0], pkg)
		inBlocks, _ := locate(layerings[1], pkg)
		isUnlistedInRuler := top == "ruler" && !slices.Contains(strings.Fields(rulerLayering), pkg)
		if top == "" || top == "blocks" && inBlocks == "" || isUnlistedInRuler {
			t.Errorf("package %s is missing from layerings", pkg)
		}
		for _, imported := range fields[1:] {
			if !importAllowed(pkg, imported) {
				t.Errorf("%s must not import %s", pkg, imported)
			}
		}
	}
}

// Go skips a file whose name ends like that of an operating system or a processor, such as sliding_windows_test.go.
func TestNoFileIsSkippedByAccident(t *testing.T) {
	const format = `{{range .IgnoredGoFiles}}{{$.Dir}}/{{.}}{{"\n"}}{{end}}`
	out, err := exec.Command("go", "list", "-f", format, module+"...").Output()
	require.NoError(t, err)
	for line := range strings.Lines(string(out)) {
		path := strings.TrimSpace(line)
		source, err := os.ReadFile(path)
		require.NoError(t, err)
		require.True(t, strings.Contains(string(source), "//go:build "), "%s is skipped because of its name", path)
	}
}

func TestImportRulesRejectViolations(t *testing.T) {
	for _, c := range []struct{ pkg, imported string }{
		{"querier/api", module + "ingester"},
		{"querier", module + "ingester/local"},
		{"ingester/head", module + "ingester/local"},
		{"distributor", module + "cluster/gossip"},
		{"cmd/varve", module + "simulator/fleet"},
		{"cmd/varve/cli", module + "cmd/varve/client"},
		{"benchmarks", module + "querier"},
		{"blocks/catalog", module + "blocks/scan"},
		{"blocks/store", module + "admin/importer"},
		{"querier/plan", module + "querier/reader"},
		{"cluster/state", module + "cluster"},
		{"admin/importer", module + "gpu/capacity"},
		{"gpu/capacity/billing", module + "gpu/capacity/runs"},
		{"ruler", module + "ruler/api"},
		{"ruler/gpumodel", module + "ruler"},
		{"ruler/live", module + "ruler/groups"},
		{"ruler/live", module + "gpu"},
		{"ruler/recompute", module + "gpu/verdict"},
		{"gpu/verdict", module + "gpu/ledger"},
		{"pkg/series", module + "pkg/tenant"},
		{"ingester", "google.golang.org/grpc/codes"},
	} {
		require.False(t, importAllowed(c.pkg, c.imported), "%s imports %s", c.pkg, c.imported)
	}
}

func TestDependenciesAreDocumented(t *testing.T) {
	out, err := exec.Command("go", "list", "-m", "-f", "{{if not (or .Indirect .Main)}}{{.Path}}{{end}}", "all").Output()
	require.NoError(t, err)
	page, err := os.ReadFile("../../docs/reference/dependencies.md")
	require.NoError(t, err)
	words := strings.FieldsFunc(string(page), func(r rune) bool { return strings.ContainsRune("`, \n", r) })
	for _, path := range strings.Fields(string(out)) {
		if !slices.Contains(words, path) {
			t.Errorf("%s is in go.mod but not in docs/reference/dependencies.md", path)
		}
	}
}
