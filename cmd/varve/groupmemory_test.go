package main

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// The groups of each kind stop at the limit, and until then take no more memory than they are counted as.
func TestRuleGroupsCountAgainstTheMemoryLimit(t *testing.T) {
	var set []string
	for i := range 500 {
		set = append(set, fmt.Sprint("GPU-", i))
	}
	long := strings.Repeat("x", 18_000)
	template := strings.Repeat("{{.Value}}", 100)
	for _, c := range []struct {
		name, rule     string
		rules          int
		tenantPerGroup bool
	}{
		{"annotations", "{alert: A$, expr: up == 0, annotations: {text: $" + long + "}}", 200, false},
		{"labels", "{record: r$, expr: up, labels: {text: $" + long + "}}", 200, false},
		{"templates", `{alert: A$, expr: up == 0, annotations: {text: "$` + template + `"}}`, 200, false},
		{"sets", `{record: r$, expr: 'up{UUID=~"$|` + strings.Join(set, "|") + `"}'}`, 50, false},
		{"patterns", `{record: r$, expr: 'up{UUID=~"$` + strings.Repeat("a.b", 100) + `"}'}`, 50, false},
		{"small rules", "{alert: A$, expr: up == $}", 200, false},
		{"many tenants", "{alert: A$, expr: up == $}", 10, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			if c.name != "annotations" {
				skipIfShort(t)
			}
			limit := "512MiB"
			if c.tenantPerGroup {
				limit = "128MiB"
			}
			s, _ := startServer(t, "--storage.path="+t.TempDir(), "--memory.limit="+limit, "--gpu.model")
			s.waitReady(t, http.StatusOK, "ready")
			store := func(tenant string, group int) (int, string) {
				body := fmt.Sprintf("name: g%d\nrules:\n", group)
				for i := range c.rules {
					body += "- " + strings.ReplaceAll(c.rule, "$", fmt.Sprint(group*c.rules+i)) + "\n"
				}
				return s.requestWith(t, http.MethodPost, "/config/v1/rules/n", body, "X-Scope-OrgID", tenant)
			}

			before := liveMemory()
			stored, tenant := 0, "a"
			for ; ; stored++ {
				if c.tenantPerGroup {
					tenant = fmt.Sprint("t", stored)
				}
				code, body := store(tenant, stored)
				if code != http.StatusAccepted {
					require.Equal(t, http.StatusBadRequest, code, body)
					require.Regexp(t, "rule groups would take .* their limit is .*--memory.limit", body)
					break
				}
			}
			require.Positive(t, stored)
			share := s.flags.memory.ruleGroups
			running := 2 * stored // Each tenant has a GPU model too.
			if !c.tenantPerGroup {
				share /= 4
				running = stored + 1
			}
			s.waitResponse(t, "/metrics", fmt.Sprintf("varve_ruler_groups %d\n", running))
			grown := liveMemory() - before
			t.Logf("%d groups take %d of %d KiB", stored, grown>>10, share>>10)
			assert.Less(t, grown, share)

			s.writeSample(t)
			if !c.tenantPerGroup {
				code, body := store("b", 0)
				require.Equal(t, http.StatusAccepted, code, body)
			}
		})
	}
}
