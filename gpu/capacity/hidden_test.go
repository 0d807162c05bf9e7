package capacity

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/runs"
)

// newFleetWithSecret runs the GPU model on two GPUs that share only their cluster. The secret one has the given load.
func newFleetWithSecret(t *testing.T, load float64, isFaulty bool) *Handler {
	s := newStore(t)
	all := minutes(0, 181)
	exposeGPU := func(name string, index int, load float64) string {
		gpu := fmt.Sprintf(`{UUID="GPU-%[1]s", gpu="%[2]d", Hostname=%[1]q, rack=%[1]q, modelName=%[1]q, `+
			`namespace=%[1]q, pod=%[1]q, label_user=%[1]q}`, name, index)
		s.expose(all, load, "DCGM_FI_DEV_GPU_UTIL%s", gpu)
		s.expose(all, load/100, "DCGM_FI_PROF_SM_ACTIVE%s", gpu)
		s.expose(all, load*500, "DCGM_FI_DEV_FB_USED%s", gpu)
		s.expose(all, load*5, "DCGM_FI_DEV_POWER_USAGE%s", gpu)
		return gpu
	}
	exposeGPU("open", 0, 20)
	secret := exposeGPU("secret", 1, load)
	if isFaulty {
		s.expose(minutes(0, 60), 0, "DCGM_FI_DEV_XID_ERRORS%s", secret)
		s.expose(minutes(65, 181), 79, "DCGM_FI_DEV_XID_ERRORS%s", secret)
	}
	s.record(all.Start, all.End, testStep)
	h := s.handler(billing.Settings{Currency: "EUR", Prices: billing.Prices{{PerHour: 2}}}, all.End)
	h.source.Query = s.restrictedQuery
	return h
}

func TestReportIsIndependentOfWhatMatchersExclude(t *testing.T) {
	t.Parallel()
	busy, idle := newFleetWithSecret(t, 90, false), newFleetWithSecret(t, 0, false)
	faulty := newFleetWithSecret(t, 50, true)
	answers := func(t *testing.T, h *Handler, restriction ...*labels.Matcher) string {
		text, err := json.MarshalIndent([]any{
			fetchData[Report](t, h, "/?"+onMonday, restriction...),
			fetchData[runs.Page](t, h, runsOnMonday, restriction...),
		}, "", " ")
		require.NoError(t, err)
		return string(text)
	}
	require.NotEqual(t, answers(t, busy), answers(t, idle))
	require.Len(t, fetchData[Report](t, faulty, "/?"+onMonday).records("failures"), 1)

	for _, c := range []struct {
		label, open       string
		busy, utilization string
	}{
		{"node", "open", "3", "-"},
		{"rack", "open", "3", "-"},
		{"uuid", "open", "3", "-"},
		{"gpu", "0", "3", "-"},
		{"model", "open", "3", "0.20"},
		{"pod", "open", "-", "-"},
		{"team", "open", "3", "0.20"},
		{"namespace", "open", "3", "0.20"},
		{"workload", "open", "3", "0.20"},
		{"user", "open", "3", "0.20"},
	} {
		for _, m := range []*labels.Matcher{
			labels.MustNewMatcher(labels.MatchEqual, c.label, c.open),
			labels.MustNewMatcher(labels.MatchRegexp, c.label, c.open+"|other"),
		} {
			t.Run(m.String(), func(t *testing.T) {
				assert.Equal(t, answers(t, busy, m), answers(t, idle, m))
				// A failure has no owner, so only a matcher on hardware excludes it.
				if slices.Contains(strings.Fields("cluster model rack node gpu uuid"), c.label) {
					assert.Equal(t, answers(t, busy, m), answers(t, faulty, m))
				}
				report := fetchData[Report](t, busy, "/?"+onMonday, m)
				figures := map[string]string{}
				for _, f := range report.Summary {
					figures[f.ID] = formatCell(f.Value)
				}
				assert.Equal(t, c.busy, figures["busy"])
				assert.Equal(t, c.utilization, figures["utilization"])
			})
		}
	}
}

func TestReportSaysWhatMatchersHide(t *testing.T) {
	t.Parallel()
	h := newFleetWithSecret(t, 50, true)
	t.Run("runs need no backfill", func(t *testing.T) {
		m := labels.MustNewMatcher(labels.MatchEqual, "node", "open")
		page := fetchData[runs.Page](t, h, runsOnMonday, m)
		require.Empty(t, page.Runs)
		for _, notes := range [][]string{page.Notes, fetchData[Report](t, h, "/?"+onMonday, m).Notes} {
			text := strings.Join(notes, " ")
			require.Contains(t, text, "Runs and goodput are hidden, because this credential has a matcher on node")
			require.NotContains(t, text, "backfill")
		}
	})
	t.Run("the ledger is not empty", func(t *testing.T) {
		report := fetchData[Report](t, h, "/?"+onMonday, labels.MustNewMatcher(labels.MatchRegexp, "pod", "open|secret"))
		text := strings.Join(report.Notes, " ")
		require.Contains(t, text, "GPU-hours and costs are hidden, because this credential has a matcher on pod")
		require.NotContains(t, text, "no entries")
		require.Empty(t, report.records("failures"))
		require.Empty(t, report.Findings)
	})
}
