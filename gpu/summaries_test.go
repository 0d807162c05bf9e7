package gpu_test

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"testing"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu/gputest"
	"github.com/varvedb/varve/pkg/rules"
)

func TestSummariesCountGPUsInDecimals(t *testing.T) {
	t.Parallel()
	db := memDB{}
	const instance = `{UUID="GPU-m", Hostname="n1", gpu="0", modelName="A100", GPU_I_ID="1", GPU_I_PROFILE="2g.20gb", ` +
		`namespace="ml", pod="part"}`
	db.Constant("DCGM_FI_DEV_GPU_TEMP"+instance, 0, 2, 40)
	db.Constant("DCGM_FI_PROF_GR_ENGINE_ACTIVE"+instance, 0, 2, 0)
	for pod, gpus := range map[string]int{"one": 1, "ten": 10} {
		for i := range gpus {
			ls := fmt.Sprintf(`{UUID="%s%d", Hostname=%[1]q, gpu="%[2]d", namespace="ml", pod=%[1]q}`, pod, i)
			db.Constant("DCGM_FI_DEV_GPU_UTIL"+ls, 0, 2, 0)
		}
	}
	spec := defaultSpec(t, time.Minute)
	recorded := gputest.Replay(t, spec, db, minute(0), minute(2)).Recorded

	// Only live evaluation expands annotations.
	group := *spec.Group
	group.Rules = slices.DeleteFunc(slices.Clone(group.Rules), func(r *rules.Rule) bool {
		return r.Name != "GPUAllocatedButIdle"
	})
	discard := func(context.Context, *rules.Rule, promql.Matrix) error { return nil }
	e := rules.NewEvaluator(&group, rules.Env{Query: recorded.Query, Append: discard, Live: true, ExternalURL: &url.URL{}})
	require.NoError(t, errors.Join(e.Eval(t.Context(), rules.StepsIn(minute(2), minute(2), time.Minute))...))
	var summaries []string
	for _, a := range e.States[0].Alerts {
		summaries = append(summaries, a.Annotations.Get("summary"))
	}
	require.ElementsMatch(t, []string{
		"part is not using its 0.29 GPUs.", "one is not using its 1 GPU.", "ten is not using its 10 GPUs.",
	}, summaries)
}
