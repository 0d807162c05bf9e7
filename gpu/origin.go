package gpu

import (
	"context"
	"fmt"
	"io/fs"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/common/model"
	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/rules"
)

// QuerySettings returns the value of Config.QuerySettings for a server's flags. The text is hashed into the model's
// settings, so if its form changes, earlier results are no longer recomputed.
func QuerySettings(
	aliases []alias.Pair, replicaLabels []string, tenantReplicaLabels map[string]string, lookback time.Duration,
) string {
	return fmt.Sprint(aliases, replicaLabels, tenantReplicaLabels, lookback)
}

// hashSettings identifies what determines the recorded series, apart from samples. Alerts and the offset do not.
func (s *Spec) hashSettings() float64 {
	h := xxhash.New()
	c := s.cfg
	custom := SplitSources(s.Sources)
	group := rules.Group{Interval: c.Interval, Rules: s.Group.Recording().Rules}
	fmt.Fprintf(h, "%q", []any{
		c.ClusterLabels, c.NodeLabels, c.RackLabels, c.TeamLabels, c.Expiry, c.QuerySettings, group.Fingerprint(),
		c.UserLabels, output.CheckpointVersion,
	})
	names, _ := fs.Glob(files, "sources/*") // It fails only for an invalid pattern.
	for _, name := range names {
		content, _ := files.ReadFile(name) // It is embedded.
		custom = append(custom, content)
	}
	for _, content := range custom {
		var source any                       // Comments and layout do not count.
		_ = yaml.Unmarshal(content, &source) // New and Parse have checked the files.
		fmt.Fprintf(h, "%#v", source)
	}
	return float64(h.Sum64() >> 16) // A sample holds 48 bits exactly.
}

// Origin says how a step of the model has been recorded.
type Origin int

// Origins.
const (
	Unrecorded    Origin = iota
	SameSettings         // With the sources, recording rules and flags that the group has now.
	OtherSettings        // With different or unknown settings.
)

// maxInterval is the longest interval of earlier settings that Origins allows for.
const maxInterval = time.Hour

// AsRecorded returns s with the interval of the recorded step that covers the time t, if its other settings are those
// of s. Otherwise it returns s. Steps of another length would round the start and end of every job differently, and so
// change every bill.
func (s *Spec) AsRecorded(ctx context.Context, query rules.QueryFunc, t int64) (*Spec, error) {
	// A marker's value is its own time, so this gives the first step from t on.
	expr := fmt.Sprintf("min(min_over_time(%s[%dms]))", output.MetricCompletion, maxInterval.Milliseconds())
	step, err := readStep(ctx, query, expr, t-1+maxInterval.Milliseconds())
	if err != nil || step < t {
		return s, err
	}
	records, err := readRecords(ctx, query, step, rules.Named(ledger.RecordedSeconds, metricSettings))
	if err != nil {
		return nil, fmt.Errorf("read the settings of a recorded step: %w", err)
	}
	values := map[string]float64{}
	for _, r := range records {
		values[r.Get(model.MetricNameLabel)] = r.Value
	}
	length := source.Millis(values[ledger.RecordedSeconds])
	covers := step-length < t
	if !covers || values[metricSettings] == s.settings {
		return s, nil
	}
	recorded := s.withInterval(time.Duration(length) * time.Millisecond)
	if recorded.settings != values[metricSettings] {
		return s, nil
	}
	return recorded, nil
}

func (s *Spec) withInterval(interval time.Duration) *Spec {
	group := *s.Group
	group.Interval = interval
	clone := *s
	clone.Group = &group
	clone.cfg.Interval = interval
	clone.settings = clone.hashSettings()
	return &clone
}

// Origins returns the origin of each of the given steps.
func (s *Spec) Origins(ctx context.Context, query rules.QueryFunc, steps rules.Steps) ([]Origin, error) {
	over := func(f, metric string) string {
		return fmt.Sprintf("%s(%[1]s_over_time(%s[%dms]))", f, metric, steps.Interval)
	}
	// The result is 0 for the same settings, and otherwise the seconds that the recorded step stands for.
	// metricSettings holds the result of hashSettings. A step that has no ledger, but only its completion marker, gives 1.
	expr := fmt.Sprintf("0 * (%s == %s == %.0f) or %s or group(%s)", over("min", metricSettings),
		over("max", metricSettings), s.settings, over("max", ledger.RecordedSeconds), over("max", output.MetricCompletion))
	// A step stands for the interval that ends with it. If the interval used to be five minutes, the step at 10:05 also
	// covers today's steps from 10:01 to 10:04. So read beyond the end, and mark backward from each recorded step.
	ahead := steps
	ahead.End += maxInterval.Milliseconds() / steps.Interval * steps.Interval
	m, err := query(ctx, rules.Query{Expr: expr, Steps: ahead, Internal: true})
	if err != nil {
		return nil, fmt.Errorf("read the settings of recorded steps: %w", err)
	}

	origins := make([]Origin, ahead.Len())
	for _, result := range m {
		for _, p := range result.Floats {
			// This stands only if p.F is 0. Otherwise the loop below overwrites it.
			origins[ahead.Index(p.T)] = SameSettings
			for t := p.T; t >= steps.Start && source.Seconds(p.T-t) < p.F; t -= steps.Interval {
				origins[ahead.Index(t)] = OtherSettings
			}
		}
	}
	return origins[:steps.Len()], nil
}
