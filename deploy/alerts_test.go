package deploy_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// alertTests maps the test files for promtool to a pattern for the rule files that they cover.
var alertTests = map[string]string{
	"testdata/alerts_test.yml":        "prometheus/*alerts.yml",
	"../gpu/testdata/alerts_test.yml": "../gpu/rules/*.yml",
}

func ruleFiles(t *testing.T, pattern string) []string {
	files, err := filepath.Glob(pattern)
	require.NoError(t, err)
	require.NotEmpty(t, files)
	return files
}

func TestEveryAlertFiresInATest(t *testing.T) {
	// A promtool test expects an alert either as a sample of an expression, or in a non-empty exp_alerts.
	const expectation = `labels: '\{alertname="NAME"|alertname: NAME\s+exp_alerts:\s+- exp_labels`
	for tests, pattern := range alertTests {
		for _, file := range ruleFiles(t, pattern) {
			for _, m := range regexp.MustCompile(`\balert: (\w+)`).FindAllStringSubmatch(string(readFile(t, file)), -1) {
				fires := regexp.MustCompile(strings.ReplaceAll(expectation, "NAME", m[1])).Match(readFile(t, tests))
				assert.True(t, fires, "%s never fires in %s", m[1], tests)
			}
		}
	}
}

func TestAlertsWithPromtool(t *testing.T) {
	t.Parallel()
	const promtool = "../.tools/promtool-2"
	if _, err := os.Stat(promtool); err != nil {
		require.Empty(t, os.Getenv("VARVE_TOOLS_REQUIRED"), "%s is missing: run make tools", promtool)
		t.Skipf("%s is missing: run make tools to enable this test", promtool)
	}
	for tests, pattern := range alertTests {
		check := append([]string{"check", "rules", "--lint-fatal"}, ruleFiles(t, pattern)...)
		for _, args := range [][]string{check, {"test", "rules", tests}} {
			out, err := exec.CommandContext(t.Context(), promtool, args...).CombinedOutput()
			assert.NoError(t, err, "%s", out)
		}
	}
}
