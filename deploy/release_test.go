package deploy_test

import (
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestReleaseNotes(t *testing.T) {
	const changelog = `# Changelog

## 0.3.0 (unreleased)

Undated.

## 0.2.1 (2027-02-02)

## 0.2.0 (2027-02-01)

### Added

A [guide](dir/a.md#b) and a [site](https://example.net).

## 0.1.0-rc.1 (2027-01-01)

A candidate.
`
	t.Setenv("GITHUB_REPOSITORY", "o/r")
	notes := func(version string) (string, error) {
		cmd := exec.Command("../scripts/release-notes.sh", version)
		cmd.Stdin = strings.NewReader(changelog)
		out, err := cmd.CombinedOutput()
		return string(out), err
	}

	for version, want := range map[string]string{
		"0.1.0-rc.1": "A candidate.\n",
		"0.2.0": "### Added\n\n" +
			"A [guide](https://github.com/o/r/blob/v0.2.0/dir/a.md#b) and a [site](https://example.net).\n",
	} {
		out, err := notes(version)
		require.NoError(t, err, out)
		require.Equal(t, want, out)
	}
	for version, want := range map[string]string{
		// 0.3.0 has no date, the section of 0.2.1 is empty, and 0.1.0 must not match that of its release candidate.
		"0.3.0": "## 0.3.0 (YYYY-MM-DD)",
		"0.2.1": "has no notes",
		"0.1.0": "has no notes",
		"0.2":   "is not a release version",
	} {
		out, err := notes(version)
		require.Error(t, err, version)
		require.Contains(t, out, want)
	}
}
