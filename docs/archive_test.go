package docs

import (
	"io/fs"
	"os"
	"os/exec"
	"path"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/docs/markdown"
)

func TestReleaseArchive(t *testing.T) {
	const site = "https://example.net/blob/abc/"
	dir := t.TempDir()
	cmd := exec.Command("go", "run", "./docs/archive", dir, site)
	cmd.Dir = ".."
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", out)

	archive := os.DirFS(dir)
	var names []string
	require.NoError(t, fs.WalkDir(archive, ".", func(name string, _ fs.DirEntry, err error) error {
		names = append(names, name)
		return err
	}))

	t.Run("has the manual and what operators deploy", func(t *testing.T) {
		assert.Subset(t, names, []string{
			"LICENSE", "NOTICE", "README.md", "CHANGELOG.md", "SECURITY.md", "docs/README.md", "docs/guides/runbook.md",
		})
		for _, name := range []string{
			"deploy/grafana/dashboards/fleet.json",
			"deploy/grafana/provisioning/datasources/varve.yaml",
			"deploy/prometheus/varve-alerts.yml",
			"deploy/examples/dcgm-exporter/counters.csv",
			"deploy/examples/slurm/job-info.sh",
			"deploy/systemd/varve.service",
			"deploy/systemd/varve.yaml",
			"deploy/helm/varve/Chart.yaml",
			"deploy/helm/varve/templates/_helpers.tpl",
			"deploy/helm/varve/files/dashboards/fleet.json", // This and the next are behind symbolic links.
			"deploy/helm/varve/files/varve-alerts.yml",
		} {
			content, err := fs.ReadFile(archive, name)
			require.NoError(t, err)
			assert.Equal(t, readFile(t, name), string(content), name)
		}
	})

	t.Run("keeps scripts executable", func(t *testing.T) {
		info, err := fs.Stat(archive, "deploy/examples/slurm/job-info.sh")
		require.NoError(t, err)
		assert.NotZero(t, info.Mode()&0o100)
	})

	t.Run("has no sources or tests", func(t *testing.T) {
		for _, name := range names {
			assert.NotRegexp(t, `\.go$|_test\.|testdata`, name)
		}
	})

	t.Run("has no dead links", func(t *testing.T) {
		toRepository := 0
		for _, page := range names {
			if path.Ext(page) != ".md" {
				continue
			}
			text, err := fs.ReadFile(archive, page)
			require.NoError(t, err)
			for _, link := range markdown.Links(string(text)) {
				err := checkLink(archive, page, link.Destination)
				if fromRoot, ok := strings.CutPrefix(link.Destination, site); ok {
					toRepository++
					err = checkLink(repo, "README.md", fromRoot)
				}
				assert.NoError(t, err, "%s: link %s", page, link.Destination)
			}
		}
		assert.Positive(t, toRepository)
	})
}
