package source

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"math"
	"math/bits"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/pkg/input"
	"github.com/varvedb/varve/pkg/promparser"
	"github.com/varvedb/varve/pkg/rules"
)

// Source describes an exporter or a scheduler. docs/reference/gpu-model.md explains the keys of its file.
// Presence selects the metrics by which its GPUs are discovered.
type Source struct {
	Name      string `yaml:"source"`
	Exporter  string
	Vendor    string
	Scheduler string
	Prefixes  []string
	Presence  []Selector
	Labels    struct {
		ID, Index, Slot, Model, Partition, Profile, XID, Check []string
		Driver, Serial, Title, Queue, State, Slice             []string
		Job, User, Pod, Namespace, Workload, Kind, Resource    []string
		Claim, Consumer, Pool                                  []string
		Host, Device, Port, Rack, CDU, Loop, Replica, Engine   []string

		ServedModel []string `yaml:"served_model"`
	}
	Fields map[Field][]metric
	Enable struct {
		Where, Line string
		Defaults    pattern // The metrics that the exporter's default configuration enables.
	}

	IDsMayRepeat          bool    `yaml:"ids_may_repeat"`
	PlaceholderIDs        pattern `yaml:"placeholder_ids"`
	ExporterPods          pattern `yaml:"exporter_pods"`
	ReservationNamespaces pattern `yaml:"reservation_namespaces"`
	IndependentKinds      pattern `yaml:"independent_kinds"`
	ExcludedDevices       pattern `yaml:"excluded_devices"`
	Partitions            []struct {
		Model, Profile pattern
		Share          string
	}
	PartitionsAreComplete bool    `yaml:"partitions_are_complete"`
	PartitionsHaveIndexes bool    `yaml:"partitions_have_indexes"`
	IdlePartitionBytes    float64 `yaml:"idle_partition_bytes"`

	RatedPower []struct {
		Model pattern
		Watts float64
	} `yaml:"rated_power"`
}

// metric supplies a field.
type metric struct {
	Selector Selector `yaml:"metric"`
	If       condition
	Function Function
	Factor   float64 // Converts to the field's unit. Zero means 1.
	Limit    float64 // The limit of a temperature, for GPUs that report none.
	Combine  string  // How the series of one workload become one.
	Kind     string  // The kind of port errors that it counts, or of the workload or scheduler that it describes.
	Bits     bitMask
	Reason   string   // Explains a statement about a node. $name stands for the value of a label.
	Per      []string // The labels that tell the parts of a total apart. Series that agree in them count once.
	OnlyNew  bool     `yaml:"only_new"` // The statement counts only if its node was once seen without the statement.
	Optional bool     // The doctor does not ask for the metric, because enabling it is not safe everywhere.
	Model    pattern  // The GPUs for which the doctor asks for the metric; see Source.suits.
	Help     string   // Describes the metric in the line that enables it.
}

func (m metric) isCounter(f Field) bool { return Traits[f]&isCounter != 0 || m.Function == rate }

// The errors of the YAML decoder name Go types, which mean nothing to an operator. goType cuts the type short, and
// yamlTerms rewords the rest: "cannot unmarshal !!map into []string" becomes "unexpected mapping, want a list".
var (
	goType    = regexp.MustCompile(`(?m)( in type| into (?:\[\]|\w+)).*$`)
	yamlTerms = strings.NewReplacer("yaml: unmarshal errors:\n  ", "", " in type", "", "cannot unmarshal", "unexpected",
		"!!seq", "list", "!!map", "mapping", "!!str", "string", "!!", "", " into []", ", want a list",
		" into map", ", want a mapping", " into struct", ", want a mapping", " into source", ", want a mapping",
		" into float64", ", want a number", " into bool", ", want true or false", " into string", ", want a string")
)

// Parse applies a source file to s. The keys that the file lacks keep their values.
func Parse(s *Source, content []byte) error {
	file, err := input.ParseYAML(content)
	if err != nil {
		return err
	}
	if err := file.CheckCommas(); err != nil {
		return err
	}
	if err := file.Decode(s); err != nil {
		return errors.New(yamlTerms.Replace(goType.ReplaceAllString(err.Error(), "$1")))
	}

	// Decode the file again, to learn which entries and keys it sets itself, and to check how it writes numbers.
	var written struct {
		Fields             map[Field][]writtenKeys
		IdlePartitionBytes input.Float                   `yaml:"idle_partition_bytes"`
		RatedPower         []struct{ Watts input.Float } `yaml:"rated_power"`
	}
	if err := yaml.Unmarshal(content, &written); err != nil {
		return errors.New(yamlTerms.Replace(err.Error()))
	}
	for _, name := range slices.Sorted(maps.Keys(s.Fields)) {
		for i, keys := range written.Fields[name] {
			if err := s.Fields[name][i].check(name, keys); err != nil {
				return err
			}
		}
		switch {
		case slices.ContainsFunc(s.Fields[name], func(m metric) bool { return m.Selector == nil }):
			return fmt.Errorf("field %s: an entry has no metric", name)
		case len(s.Presence) == 0 && Traits[name]&(ofScheduler|isSignal|ofSharing) == 0:
			return fmt.Errorf("field %s: the source has no presence, the metrics that every GPU reports", name)
		}
	}

	if err := s.checkModels(); err != nil {
		return err
	}
	if len(s.Presence) == 0 && s.Fields == nil {
		return errors.New("the source has neither presence nor fields")
	}
	if slices.ContainsFunc(s.Presence, func(s Selector) bool { return s == nil }) {
		return errors.New("presence: an entry is empty")
	}
	if len(s.Presence) > 0 && len(s.Labels.ID)+len(s.Labels.Index)+len(s.Labels.Slot) == 0 {
		return errors.New("labels: id, index or slot is required")
	}
	return nil
}

// checkModels validates the rules for models of GPUs.
func (s *Source) checkModels() error {
	for i, p := range s.Partitions {
		// A group of the profile's pattern may be the numerator or the denominator, so try a small and a large number.
		isShare := func(number string) bool { return !math.IsNaN(parseShare(p.Profile.expandAll(p.Share, number))) }
		if !isShare("1") && !isShare("1000") {
			return fmt.Errorf("partitions: entry %d has the share %q, want a fraction up to 1, such as $1/7", i+1, p.Share)
		}
	}
	for i, p := range s.RatedPower {
		if !(p.Watts > 0 && p.Watts <= MaxWatts) {
			return fmt.Errorf("rated_power: entry %d has %g watts, want above 0 and at most %g", i+1, p.Watts, MaxWatts)
		}
	}
	return nil
}

// expandAll returns a template as it would be if every group of the pattern had matched the same text.
func (p pattern) expandAll(template, text string) string {
	if p.Regexp == nil {
		return template
	}
	return string(p.ExpandString(nil, template, text, slices.Repeat([]int{0, len(text)}, p.NumSubexp()+1)))
}

// parseShare returns the value of a fraction such as 3/7, or NaN if it is no part of a GPU.
func parseShare(fraction string) float64 {
	numerator, denominator, _ := strings.Cut(fraction, "/")
	n, _ := strconv.ParseFloat(numerator, 64)
	d, _ := strconv.ParseFloat(denominator, 64)
	if share := n / d; share > 0 && share <= 1 {
		return share
	}
	return math.NaN()
}

// writtenKeys holds keys of a metric as YAML nodes, which tell "factor: 0" from an absent key, and know their line.
type writtenKeys struct{ Factor, Limit yaml.Node }

// check validates an entry of the field f.
func (m metric) check(f Field, written writtenKeys) error {
	for _, n := range []*yaml.Node{&written.Factor, &written.Limit} {
		if _, err := input.Decimal(cmp.Or(n.Alias, n).Value); err != nil && !n.IsZero() {
			return errorAt(n, "%w", err)
		}
	}
	hasFactor := !written.Factor.IsZero()
	if hasFactor && m.Factor == 0 {
		return errorAt(&written.Factor, "factor must be a number other than 0")
	}
	hasLimit := !written.Limit.IsZero()
	if hasLimit && f != FieldTemperature && f != FieldMemoryTemperature {
		return errorAt(&written.Limit, "only %s and %s have a limit", FieldTemperature, FieldMemoryTemperature)
	}
	if len(m.Per) > 0 && Traits[f]&isTotal == 0 {
		return fmt.Errorf("field %s: only the totals of a scheduler have per", f)
	}
	if err := m.checkSignal(f); err != nil {
		return err
	}
	return m.checkReason(f)
}

// NameOf returns the name of the source that a file describes, or "" if it is not a source file.
func NameOf(content []byte) string {
	var file struct{ Source string }
	if !bytes.Contains(content, []byte("source")) || rules.CheckYAML(content) != nil {
		return ""
	}
	_ = yaml.Unmarshal(content, &file) // The parser of rule files reports what is wrong.
	return file.Source
}

func errorAt(n *yaml.Node, format string, args ...any) error {
	return fmt.Errorf("line %d: %w", n.Line, fmt.Errorf(format, args...))
}

// Selector selects the series of one metric. Its first matcher is that of the name.
type Selector rules.Selector

// UnmarshalYAML implements yaml.Unmarshaler.
func (s *Selector) UnmarshalYAML(n *yaml.Node) error {
	parsed, err := promparser.Parser{Limiter: &promparser.Limiter{}}.ParseMetricSelectors([]string{n.Value})
	if err != nil {
		return errorAt(n, "%w", err)
	}
	matchers := parsed[0]
	i := slices.IndexFunc(matchers, func(m *labels.Matcher) bool {
		return m.Name == model.MetricNameLabel && m.Type == labels.MatchEqual
	})
	if i < 0 {
		return errorAt(n, "selector %s must name one metric", n.Value)
	}
	*s = slices.Concat(matchers[i:i+1], matchers[:i], matchers[i+1:])
	return nil
}

// renamed adds a prefix and a suffix to the metric's name.
func (s Selector) renamed(prefix, suffix string) rules.Selector {
	return append(rules.Named(prefix+s[0].Value+suffix), s[1:]...)
}

// pattern is an anchored regular expression. The zero value matches nothing.
type pattern struct{ *regexp.Regexp }

// UnmarshalYAML implements yaml.Unmarshaler.
func (p *pattern) UnmarshalYAML(n *yaml.Node) (err error) {
	if p.Regexp, err = regexp.Compile("^(?:" + n.Value + ")$"); err != nil {
		return errorAt(n, "%w", err)
	}
	return nil
}

// Matches reports whether the pattern matches all of s.
func (p pattern) Matches(s string) bool { return p.Regexp != nil && p.MatchString(s) }

// condition compares a sample with a number.
type condition string

const isPositive condition = "> 0"

var validCondition = regexp.MustCompile(`^([<>]=?|[=!]=)(?: bool)? *(-?\d+(?:\.\d+)?)$`)

// UnmarshalYAML implements yaml.Unmarshaler.
func (c *condition) UnmarshalYAML(n *yaml.Node) error {
	*c = condition(n.Value)
	if !validCondition.MatchString(n.Value) {
		return errorAt(n, "invalid condition %q, want a comparison with a number such as \"> 0\"", n.Value)
	}
	return nil
}

// Holds reports whether a value satisfies a valid condition.
func (c condition) Holds(v float64) bool {
	parts := validCondition.FindStringSubmatch(string(c))
	operator := parts[1]
	limit, _ := strconv.ParseFloat(parts[2], 64) // The pattern has checked it.
	switch operator {
	case "<":
		return v < limit
	case "<=":
		return v <= limit
	case ">":
		return v > limit
	case ">=":
		return v >= limit
	case "==":
		return v == limit
	}
	return v != limit
}

// bitMask selects adjacent bits of a sample, whose value becomes 1 if any of them is set. A mask of zero leaves the
// sample as it is.
type bitMask uint32

func (b *bitMask) UnmarshalYAML(n *yaml.Node) error {
	mask, err := strconv.ParseUint(n.Value, 0, 32)
	width := bits.Len64(mask) - bits.TrailingZeros64(mask)
	isOctal := strings.HasPrefix(n.Value, "0") && strings.Trim(n.Value, "01234567") == "" && mask > 0
	if err != nil || isOctal || bits.OnesCount64(mask) != width {
		return errorAt(n, "invalid bits %q, want a mask of adjacent bits such as 0x60", n.Value)
	}
	*b = bitMask(mask)
	return nil
}

// apply tests the bits in PromQL, which has no bitwise operators. For example, 0x60 gives (expr % 128 >= bool 32).
func (b bitMask) apply(expr string) string {
	if b == 0 {
		return expr
	}
	return fmt.Sprintf("((%s) %% %d >= bool %d)", expr, 1<<bits.Len32(uint32(b)), 1<<bits.TrailingZeros32(uint32(b)))
}

// UnmarshalYAML implements yaml.Unmarshaler.
func (f *Function) UnmarshalYAML(n *yaml.Node) error {
	*f = Function(n.Value)
	valid := []Function{average, histogramCount, HistogramMean, histogramP95, histogramP99, histogramSum, increase, rate}
	if !slices.Contains(valid, *f) {
		return errorAt(n, "unknown function %q, want one of %v", n.Value, valid)
	}
	return nil
}

// Share returns the fraction of a GPU that a partition has, or NaN if that is unknown.
func (s *Source) Share(model, profile string) float64 {
	for _, p := range s.Partitions {
		matchesModel := p.Model.Regexp == nil || p.Model.Matches(model)
		if !matchesModel || !p.Profile.Matches(profile) {
			continue
		}
		// Share is a fraction that may refer to groups of the profile's pattern, such as "$1/7".
		if share := parseShare(p.Profile.ReplaceAllString(profile, p.Share)); !math.IsNaN(share) {
			return share
		}
	}
	return math.NaN()
}

// RatedPowerOf returns the watts for which a model of GPU is designed, or 0 if they are unknown.
func (s *Source) RatedPowerOf(model string) float64 {
	for _, p := range s.RatedPower {
		if p.Model.Matches(model) {
			return p.Watts
		}
	}
	return 0
}

// Reader holds the reads of a source for one of its prefixes. If Presence finds no GPU, the others are skipped.
type Reader struct {
	Presence   *Read // Nil for a source without GPUs.
	Reads      []*Read
	signals    []*Read // They do not depend on presence.
	thresholds []*Read // They run no query; see metric.isThreshold.
}

// AllReads returns the reads that run a query.
func AllReads(readers []Reader) (reads []*Read) {
	for _, r := range readers {
		reads = slices.Concat(reads, r.Reads, r.signals)
		if r.Presence != nil {
			reads = append(reads, r.Presence)
		}
	}
	return reads
}

// Read supplies a field from one metric.
type Read struct {
	*Source
	metric
	Scan         Scan
	Field        Field
	Traits       Trait
	RecordedName string  // The metric name under which a reading is recorded.
	Schema       *Schema // The labels that the model keeps. Series that differ only in others count once.
	Then         *Read   // A follow-up read, which runs only if needsMore says so. It may be nil.
	Custom       bool    // A tenant has written or changed the scan.
	Weighs       bool    // Its values are the weights of a HistogramMean.
	readings     span    // See IsReading.
	rank         int     // Its position among all reads.
}

func (s *Source) newRead(name Field, m metric, schema *Schema, sc Scan) *Read {
	return &Read{
		Source: s, metric: m, Scan: sc, Field: name, Traits: Traits[name], RecordedName: name.MetricName(), Schema: schema,
		readings: readingsOf(name, m.Function),
	}
}

// Readers returns the reads of some sources.
func Readers(sources []*Source, cfg Config) (readers []Reader) {
	for _, s := range sources {
		prefixes := s.Prefixes
		if len(prefixes) == 0 {
			prefixes = []string{""}
		}
		fieldSchema := s.fieldSchema(cfg, sources)
		signalSchema := s.signalSchema(cfg)
		for _, prefix := range prefixes {
			readers = append(readers, s.newReader(prefix, fieldSchema, signalSchema))
		}
	}
	for i, r := range AllReads(readers) {
		if r.rank = 2 * i; r.Then != nil {
			r.Then.rank = r.rank + 1
		}
	}
	return readers
}

// newReader returns the reads of a source for one prefix of its metrics, sorted by field.
func (s *Source) newReader(prefix string, fieldSchema, signalSchema *Schema) Reader {
	r := Reader{Presence: s.presenceRead(fieldSchema, prefix)}
	for _, name := range slices.Sorted(maps.Keys(s.Fields)) {
		for _, m := range s.Fields[name] {
			if m.isThreshold(name) {
				r.thresholds = append(r.thresholds, s.newRead(name, m, fieldSchema, Scan{}))
				continue
			}
			suffixes := []string{""}
			if m.isCounter(name) && !strings.HasSuffix(m.Selector[0].Value, "_total") {
				suffixes = append(suffixes, "_total") // OTLP's translation adds it to counters.
			}
			for _, suffix := range suffixes {
				if Traits[name]&isSignal != 0 {
					r.signals = append(r.signals, s.signalReads(signalSchema, name, m, prefix, suffix)...)
				} else {
					r.Reads = append(r.Reads, s.fieldRead(fieldSchema, name, m, m.Selector.renamed(prefix, suffix)))
				}
			}
		}
	}
	return r
}

// presenceRead returns the read of the presence rows, or nil for a source that reports no GPUs.
func (s *Source) presenceRead(schema *Schema, prefix string) *Read {
	if len(s.Presence) == 0 {
		return nil
	}
	sc := Scan{function: scrapeTime}
	for _, m := range s.Presence {
		sc.Inputs = append(sc.Inputs, m.renamed(prefix, ""))
	}
	return s.newRead(FieldPresence, metric{}, schema, sc)
}

// fieldRead returns the read for one entry of a field of GPUs or schedulers.
func (s *Source) fieldRead(schema *Schema, name Field, m metric, input rules.Selector) *Read {
	isRecent := Traits[name]&IsRecent != 0
	if isRecent && m.If != "" { // The condition is on the increase.
		m.Function = cmp.Or(m.Function, increase)
	}
	if Traits[name]&IsFault != 0 {
		m.If = cmp.Or(m.If, isPositive)
	}
	sc := Scan{Inputs: []rules.Selector{input}, function: m.Function, bits: m.Bits, condition: m.If}
	r := s.newRead(name, m, schema, sc)
	switch {
	case m.Function != "": // The function gives the value, without a follow-up read.
	case isRecent: // Package inventory subtracts the recent minimum from the current value.
		r.Then = s.newRead(name, m, schema, Scan{Inputs: sc.Inputs, function: recentMinimum})
	case name == fieldScrapeTime:
		r.Scan.function = scrapeTime
	case Traits[name]&isFact != 0:
		r.Then = r.sampleTimes(MinSilence)
	case Traits[name]&ofSharing != 0:
		r.Then = r.sampleTimes(Lookback)
	case Traits[name]&isDescription != 0:
		// Step.dropSuperseded combines these two reads.
		r.Scan.function = lastValue
		r.Scan.ahead = descriptionDelay
		if m.If == "" {
			sc.function = scrapeTime
		}
		r.Then = s.newRead(name, m, schema, sc)
	case name == FieldTargetInfo:
		// A target must be known for as long as its descriptions and its last known facts are in use.
		r.Scan.function = lastValue
		r.Scan.ahead = descriptionDelay
		r.Scan.window = MinSilence
	}
	return r
}

// sampleTimes returns the read of the times of r's samples, which count for the given lookback.
func (r *Read) sampleTimes(lookback time.Duration) *Read {
	sc := Scan{Inputs: r.Scan.Inputs, function: scrapeTime, window: lookback}
	times := r.newRead(fieldSampleTime, metric{Selector: r.Selector}, r.Schema, sc)
	times.Custom = r.Custom
	return times
}

// descriptionDelay is how much later than the exporter a scheduler may tell of a workload. Live evaluation sees only as
// far ahead as its query offset.
const descriptionDelay = 2 * time.Minute

// needsMore reports whether the rows of a read call for the rows of r.Then: the earlier values of counters that are not
// zero, the times of facts, or the current description of a workload that has had several.
func (r *Read) needsMore(rows []Row) bool {
	if r.Traits&isDescription == 0 {
		return len(rows) > 0 // The scan's condition, isPositive, has dropped the counters that are zero.
	}
	workloads := make(map[WorkloadKey]bool, len(rows))
	for i := range rows {
		workloads[rows[i].subject()] = true
	}
	return len(workloads) < len(rows)
}

// fieldSchema lists the labels that the model reads from the fields of GPUs and schedulers.
func (s *Source) fieldSchema(cfg Config, all []*Source) *Schema {
	names := s.labelNames(cfg)
	for _, name := range s.statedLabels(cfg) {
		names = append(names, model.ExportedLabelPrefix+name)
	}
	if len(s.Fields[FieldTargetInfo]) > 0 { // Targets are compared with the rows of every source.
		for _, other := range all {
			names = slices.Concat(names, other.statedLabels(cfg), other.Labels.Job, other.Labels.Pod)
		}
	}
	schema := newSchema(names)
	for f := range s.Fields {
		schema.keepsOthers = schema.keepsOthers || (Traits[f]&ofScheduler != 0 && f != FieldTargetInfo)
	}
	schema.keepsOthers = schema.keepsOthers && len(s.Presence) == 0
	return schema
}

// statedLabels lists the labels that are read with Step.Stated.
func (s *Source) statedLabels(cfg Config) []string {
	l := &s.Labels
	return slices.Concat(cfg.RackLabels, cfg.TeamLabels, cfg.UserLabels, l.User, l.Workload, l.Replica, l.Title, l.Queue)
}

func (s *Source) labelNames(cfg Config) []string {
	l := &s.Labels
	return slices.Concat(
		cfg.ClusterLabels, cfg.NodeLabels, FactNodeLabels, []string{model.InstanceLabel, model.JobLabel},
		l.ID, l.Index, l.Slot, l.Model, l.Partition, l.Profile, l.XID, l.Check, l.Job, l.Pod, l.Namespace,
		l.Claim, l.Consumer, l.Pool,
		l.Kind, l.Resource, l.Driver, l.Serial, l.State, l.Slice, s.statedLabels(cfg), s.reasonLabels(),
	)
}
